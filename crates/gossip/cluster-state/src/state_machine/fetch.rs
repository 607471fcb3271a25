//! Fetches the catalog after a join, see [`crate::sync::pages`].

use catalog::Moment;
use tracing::warn;

use super::{Action, ClusterStateMachine};
use crate::sync::{
    catalog_fetch::{CatalogFetch, FetchStep, STALLED_FETCH_TIMEOUT, SeedCatalog},
    message::{Message, MessageHeader, PageStart},
    pages::SEED_FETCH_MEMBERS_MAX,
};

impl ClusterStateMachine {
    /// Handles the page with which a seed replies to a join.
    pub(super) fn handle_first_page(
        &mut self,
        seed: SeedCatalog,
        next: Option<PageStart>,
        records: &[u8],
        now: Moment,
    ) {
        let records = self.decode_records(records, now);
        self.replica.merge_exchanged_records(None, records, now);
        self.new_member_sync.exchange_completed();
        // The seed has received only the records of this host. That exchange brings it the others.
        self.sync_scheduler.request_random(now.monotonic);
        let Some(next) = next else { return };
        if self.fetch.is_some() {
            // Seeds on two sides of a partition have different records.
            self.sync_scheduler
                .queue_sync_with(&seed.name, now.monotonic);
        } else {
            let is_small = self.snapshot().members.size() <= SEED_FETCH_MEMBERS_MAX;
            let source = is_small.then_some(&*seed.name);
            self.fetch = Some(CatalogFetch::new(seed.clone(), source, next, now.monotonic));
        }
    }

    /// Handles a page that this host has requested.
    pub(super) fn handle_later_page(
        &mut self,
        from: &str,
        next: Option<PageStart>,
        records: &[u8],
        now: Moment,
    ) {
        let Some(mut fetch) = self.fetch.take() else {
            return;
        };
        let records = self.decode_records(records, now);
        if let Some(next) = next {
            if records.is_empty() {
                fetch.handle_decline(now.monotonic);
            } else {
                fetch.handle_page(from, next, now.monotonic);
            }
            self.fetch = Some(fetch);
        }
        self.replica.merge_exchanged_records(None, records, now);
    }

    /// Requests the next page, if that is due.
    pub(super) fn continue_fetch(&mut self, now: Moment) {
        let Some(fetch) = &mut self.fetch else { return };
        let is_mass_start = self.replica.burst.is_active(now.monotonic);
        match fetch.take_due_step(
            now.monotonic,
            &self.page_sources,
            is_mass_start,
            &mut self.rng,
        ) {
            Some(FetchStep::Ask(from, request)) => {
                let head = MessageHeader::from_snapshot(self.snapshot(), self.own_clock);
                let request = Message::WantPage(request).encode(&head);
                self.actions.push(Action::Fetch { from, request });
            }
            Some(FetchStep::GiveUp) => {
                warn!(
                    remedy = "check the load of the other hosts, and that this host reaches their gossip port",
                    "no member has sent the rest of the catalog within {} s; services may be missing until one does",
                    STALLED_FETCH_TIMEOUT.as_secs()
                );
                self.fetch = None;
                self.sync_scheduler.request_until_answered(now.monotonic);
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests;
