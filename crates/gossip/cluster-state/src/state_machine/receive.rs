//! Handlers for messages from peers: records, status updates, and the steps of a state exchange.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use catalog::{Digest, InstanceRecord, Moment, RecordExpiryPolicy, Status, json};
use tracing::{debug, warn};

use super::{Action, ClusterStateMachine, add_to_counter, members::JOIN_BURST_THRESHOLD};
use crate::{
    attachment_state::GossipAttachmentState,
    route_ack::RecordExpectedInRoutes,
    sync::{
        anti_entropy,
        catalog_fetch::SeedCatalog,
        message::{MemberTableComparison, Message, MessageHeader},
        pages::SEED_FETCH_MEMBERS_MAX,
        short_status_message::StatusUpdate,
    },
};

/// Minimum time between two member table exchanges that this host starts because a reply said that
/// the tables differ. The limit applies across all peers. It is slightly shorter than the interval
/// between extra state exchanges, so that each of those can still trigger a table exchange.
const TABLE_EXCHANGE_INTERVAL_MIN: Duration = Duration::from_millis(900);
/// The same while many hosts start. The tables then always differ, by the joins that gossip is just
/// spreading.
const BURST_EXCHANGE_INTERVAL_MIN: Duration = Duration::from_secs(8);

impl ClusterStateMachine {
    pub(super) fn handle_gossip_message(&mut self, payload: &Bytes, now: Moment) {
        if payload.is_empty() {
            return;
        }
        if StatusUpdate::is_status_update(payload) {
            return self.handle_status_update(payload, now);
        }
        if Message::starts_with_magic_byte(payload) {
            return self.handle_anti_entropy(payload, false, now);
        }
        add_to_counter(&self.counters.records_received, 1);
        match json::decode_record(payload) {
            Ok(record) => {
                let record = Arc::new(record);
                self.replica.merge_remote(record.clone(), now);
                let broadcasts = self.replica.effects.broadcasts.iter_mut();
                for news in broadcasts.filter(|broadcast| Arc::ptr_eq(&broadcast.record, &record)) {
                    news.received = Some(payload.clone());
                }
                if let Some(updated) = self.early_updates.apply_newest_to(&record) {
                    self.replica.merge_remote(updated, now);
                }
            }
            Err(error) => self.count_undecodable("record", &error, now),
        }
    }

    /// Handles a short status update. If this host lacks the record that the update refers to, it
    /// has missed a message, and requests the record from the announcing host.
    fn handle_status_update(&mut self, payload: &Bytes, now: Moment) {
        add_to_counter(&self.counters.records_received, 1);
        let Some(update) = StatusUpdate::decode(payload) else {
            add_to_counter(&self.counters.records_undecodable, 1);
            return;
        };
        let stored = self.replica.record(&update.hostname, &update.id);
        match stored.and_then(|stored| update.applied_to(stored)) {
            Some(record) => self.replica.merge_remote(record, now),
            None if update.status == Status::Tombstone
                && self.snapshot().newest_dropped_tombstone(&update.hostname)
                    >= Some(update.updated) => {}
            None => {
                add_to_counter(&self.counters.updates_unusable, 1);
                let snapshot = self.snapshot();
                match snapshot.members.get(update.hostname.as_str()) {
                    _ if *snapshot.hostname == *update.hostname => {}
                    Some(RecordExpiryPolicy::Membership) => {
                        self.sync_scheduler
                            .queue_sync_with(&update.hostname, now.monotonic);
                    }
                    Some(_) => {}
                    None => self.sync_scheduler.queue_sync_once_joined(&update.hostname),
                }
                self.early_updates.buffer_update(update);
            }
        }
    }

    pub(super) fn handle_remote_state(&mut self, state: &Bytes, join: bool, now: Moment) {
        if Message::starts_with_magic_byte(state) {
            return self.handle_anti_entropy(state, join, now);
        }
        let records = match json::decode_state_records(state) {
            Ok(records) => self.discard_undecodable(records, now),
            Err(error) => {
                self.count_undecodable("state", &error, now);
                return;
            }
        };
        // Count the exchange as completed only now that the state has decoded: other software, such
        // as Serf, sends a state without records.
        self.new_member_sync.exchange_completed();
        if join {
            // A JSON state carries no clock, so request another exchange to compare clocks.
            self.sync_scheduler.request_random(now.monotonic);
        }
        debug!(records = records.len(), join, "merging a peer's state");
        self.replica.merge_exchanged_records(None, records, now);
    }

    /// Merges the catalog state that this host has fetched by polling a member. Returns whether
    /// this host now has the same records as that member. Also returns `true` if the state has no
    /// root hash to compare with.
    pub fn merge_fetched_state(
        &mut self,
        state: &Bytes,
        attachment: GossipAttachmentState,
        own: Moment,
    ) -> bool {
        let mut now = self.advance_cluster_clock(own);
        let mut root = None;
        if let Ok((
            head,
            Message::FeedUpdate {
                position,
                is_full_catalog: is_whole,
                records,
            },
        )) = Message::decode(state)
        {
            now = self.record_peer_clock(&head, now);
            let records = self.decode_records(&records, now);
            // Drop the records that a full reply lacks only if this host has left gossip. A host
            // that takes part in gossip may know of hosts that the sender cannot reach.
            let is_complete = is_whole && attachment == GossipAttachmentState::Detached;
            self.replica
                .merge_fetched_records(records, is_complete, now);
            root = Some(position.root);
        } else {
            self.handle_remote_state(state, false, now);
        }
        self.apply_replica_effects(now);
        // Compare the sender's digest both with and without this host's records. The sender
        // includes them only while it lists this host as alive.
        let own_roots = [
            self.snapshot().root_hash_of_others(),
            self.snapshot().digest.root_hash(),
        ];
        let is_same = root.is_none_or(|root| own_roots.contains(&root));
        if is_same && root.is_some() {
            self.paused_total = Duration::ZERO;
        }
        is_same
    }

    /// Handles one message of the anti-entropy protocol from another agent.
    fn handle_anti_entropy(&mut self, bytes: &Bytes, join: bool, now: Moment) {
        let (head, message) = match Message::decode(bytes) {
            Ok(read) => read,
            Err(error) => {
                add_to_counter(&self.counters.records_undecodable, 1);
                if self.log_limit.try_admit_message("exchange", now.monotonic) {
                    warn!(%error, remedy = "run the same version on all hosts", "dropped a peer's message");
                }
                return;
            }
        };
        self.cancel_redundant_syncs(&message, now);
        let now = self.record_peer_clock(&head, now);
        let from = head.from.as_str();
        match message {
            // The records may arrive by other ways than pages, for example if a firewall limits the
            // connections of this host.
            Message::Root { records, .. } if records == self.snapshot().digest.root_hash() => {
                self.fetch.take_if(|fetch| fetch.seed().name == from);
            }
            // These requests and replies travel on the request's own connection, and are handled
            // there.
            Message::Root { .. }
            | Message::WantPage(_)
            | Message::Follow { .. }
            | Message::FeedUpdate { .. }
            | Message::Reach { .. }
            | Message::ReachReport { .. }
            | Message::Query { .. }
            | Message::QueryResponse { .. } => {}
            Message::Same { members } => {
                add_to_counter(&self.counters.exchanges_same, 1);
                self.initial_sync.mark_in_sync();
                self.sync_tables_if_different(from, members, now);
            }
            Message::Digest { members, digest } => {
                let has_follow_up = self.sync_tables_if_different(from, members, now);
                // All starting agents contact the same few seeds, so in a large cluster a random
                // member sends the records instead.
                let spares_seed = join && self.snapshot().members.size() > SEED_FETCH_MEMBERS_MAX;
                let is_deferred = has_follow_up || spares_seed || self.fetch.is_some();
                self.handle_digest(&head, digest, is_deferred, now);
            }
            Message::Page {
                is_first: true,
                instances,
                next,
                records,
            } => {
                let name = from.to_owned();
                self.handle_first_page(SeedCatalog { name, instances }, next, &records, now);
            }
            // The pages are bringing the records that this host would request.
            Message::HostDigests(_) if self.fetch.is_some() => {}
            Message::HostDigests(host_digests) => {
                let messages = anti_entropy::respond_to_host_digests(
                    self.snapshot(),
                    &host_digests,
                    self.own_clock,
                );
                self.send(from, messages);
            }
            Message::WantHosts(hosts) => {
                let messages =
                    anti_entropy::reply_with_host_records(self.snapshot(), hosts, self.own_clock);
                self.send(from, messages);
            }
            // Ignore records from a non-member, which may belong to a cluster that this host has
            // left. Nothing is lost if the sender is a new member: it repeats the exchange, and
            // then includes its member table.
            Message::Offer { .. } | Message::Records { .. } | Message::Page { .. }
                if !self.snapshot().members.contains_key(from) => {}
            Message::Page { next, records, .. } => {
                self.handle_later_page(from, next, &records, now);
            }
            // Merge the offered records, and reply with those that the sender lacks or has in an
            // older version.
            Message::Offer { buckets, records } => {
                let records = self.decode_records(&records, now);
                let better = self.replica.merge_offer(from, &buckets, records, now);
                self.send_records(from, &better);
            }
            Message::Records { records } => {
                let records = self.decode_records(&records, now);
                let better = self
                    .replica
                    .merge_exchanged_records(Some(from), records, now);
                self.send_records(from, &better);
            }
            // Ignore the request unless its sender is a known agent: other software would mistake
            // the confirmation for a record.
            Message::Confirm { .. } if !self.is_peer_agent(from) => {}
            Message::Confirm {
                number,
                is_routed,
                records,
            } => {
                let records = self.decode_records(&records, now);
                self.handle_route_ack_request(from, number, is_routed, records, now);
            }
            Message::Confirmed { number } => {
                self.route_acks
                    .handle_confirmation(from, number, now.monotonic);
            }
        }
    }

    /// Cancels scheduled exchanges if `message` is the result of a catalog comparison, which makes
    /// them unnecessary.
    fn cancel_redundant_syncs(&mut self, message: &Message, now: Moment) {
        if let Message::Same { members } | Message::Digest { members, .. } = message {
            self.new_member_sync.exchange_completed();
            // `NotCompared` marks the follow-up exchange that transfers the member tables after a
            // first exchange found them different. That follow-up must not cancel the extra
            // exchanges that the first one scheduled.
            if *members != MemberTableComparison::NotCompared {
                self.sync_scheduler.exchange_completed(now.monotonic);
            }
        }
        if matches!(message, Message::Same { .. }) {
            // The catalogs are equal, so earlier pauses no longer matter. Reset the total before
            // reading the peer's clock, because that reading may reveal a new suspend.
            self.paused_total = Duration::ZERO;
        }
    }

    /// Handles the digest of a peer whose catalog differs, and begins to exchange the differing
    /// buckets. If many differ and their transfer `is_deferred`, another exchange will bring them.
    fn handle_digest(
        &mut self,
        head: &MessageHeader,
        digest: Box<Digest>,
        is_deferred: bool,
        now: Moment,
    ) {
        add_to_counter(&self.counters.exchanges_different, 1);
        let ours = self.replica.snapshot();
        let differing = ours.digest.differing_buckets(&digest);
        let many_differ = differing.len() > anti_entropy::DIFFERING_BUCKETS_MAX;
        // Do not retry while some host is at its instance limit. The peer may keep more of that
        // host's records than this host does, and no exchange can remove that difference.
        let is_difference_permanent = self
            .replica
            .hosts_at_limit()
            .any(|(_, load)| load.is_at_instance_limit());
        if many_differ && !is_difference_permanent {
            // Request another exchange with a random member, since this peer may have missed many
            // records too.
            self.sync_scheduler.request_random(now.monotonic);
        }
        debug!(
            peer = head.from,
            differing = differing.len(),
            "catalogs differ"
        );
        // A starting agent is ready only once the records of these buckets have arrived.
        if !self.replica.has_attempted_first_join() {
            self.initial_sync
                .set_target_digest(digest, head.clock, &differing);
        }
        if many_differ && is_deferred {
            return;
        }
        let messages = anti_entropy::respond_to_digest(ours, &differing, self.own_clock);
        self.send(&head.from, messages);
    }

    /// Handles a peer's request to confirm that this host's routes reflect some records. Merges
    /// those records first, since gossip may not have delivered them yet.
    fn handle_route_ack_request(
        &mut self,
        from: &str,
        number: u64,
        is_routed: Option<bool>,
        mut records: Vec<InstanceRecord>,
        now: Moment,
    ) {
        // Without `is_routed`, the request is about exactly one record. Drop the request if that
        // record could not be decoded, since an empty list would be confirmed immediately.
        if is_routed.is_none() {
            if records.is_empty() {
                return;
            }
            records.truncate(1);
        }
        let expected = records
            .iter()
            .map(|record| RecordExpectedInRoutes::from_record(record, is_routed));
        self.route_acks
            .handle_request(from, number, expected.collect(), now.monotonic);
        self.replica
            .merge_exchanged_records(Some(from), records, now);
    }

    /// Starts a full exchange of member tables if a digest-only exchange found that they differ.
    /// The new exchange does not compare the tables again, so that two hosts whose tables cannot
    /// converge do not exchange them forever. Returns whether it has started one.
    fn sync_tables_if_different(
        &mut self,
        with: &str,
        members: MemberTableComparison,
        now: Moment,
    ) -> bool {
        let interval = match self.replica.burst.is_active(now.monotonic) {
            true => BURST_EXCHANGE_INTERVAL_MIN,
            false => TABLE_EXCHANGE_INTERVAL_MIN,
        };
        let soon = self
            .last_table_exchange
            .is_some_and(|at| now.monotonic.saturating_duration_since(at) < interval);
        let differ = members == MemberTableComparison::Differ;
        if members == MemberTableComparison::Same {
            self.joins_since_sync = 0;
        } else if differ && self.joins_since_sync >= JOIN_BURST_THRESHOLD {
            self.sync_scheduler.request_random(now.monotonic);
        }
        if differ && !soon {
            self.last_table_exchange = Some(now.monotonic);
            debug!(peer = with, "member tables differ");
            self.actions.push(Action::ExchangeTables {
                with: with.to_owned(),
            });
        }
        differ && !soon
    }

    pub(super) fn send_records(&mut self, to: &str, records: &[Arc<InstanceRecord>]) {
        let head = MessageHeader::from_snapshot(self.replica.snapshot(), self.own_clock);
        let batches = anti_entropy::encode_record_batches(&head, records);
        self.send(to, batches);
    }

    /// Decodes a JSON list of records, skipping malformed ones.
    pub(super) fn decode_records(&mut self, list: &[u8], now: Moment) -> Vec<InstanceRecord> {
        match json::decode_records(list) {
            Ok(records) => self.discard_undecodable(records, now),
            Err(error) => {
                self.count_undecodable("list of records", &error, now);
                Vec::new()
            }
        }
    }

    fn discard_undecodable(
        &mut self,
        records: Vec<Result<InstanceRecord, json::DecodeError>>,
        now: Moment,
    ) -> Vec<InstanceRecord> {
        add_to_counter(&self.counters.records_received, records.len());
        let mut readable = Vec::with_capacity(records.len());
        for record in records {
            match record {
                Ok(record) => readable.push(record),
                Err(error) => self.count_undecodable("record", &error, now),
            }
        }
        readable
    }

    pub(super) fn send(&mut self, to: &str, messages: Vec<Bytes>) {
        if !messages.is_empty() {
            let to = to.to_owned();
            self.actions.push(Action::Send { to, messages });
        }
    }

    fn count_undecodable(&mut self, subject: &str, error: &json::DecodeError, now: Moment) {
        add_to_counter(&self.counters.records_undecodable, 1);
        // Rate-limit by kind of error: malformed data differs each time, and would flood the log.
        let kind = match error {
            json::DecodeError::Syntax(_) => "syntax",
            json::DecodeError::Shape { field, .. } => field,
            json::DecodeError::Invalid(_) => "invalid",
        };
        let complaint = format!("{subject} {kind}");
        if self.log_limit.try_admit_message(&complaint, now.monotonic) {
            warn!(reason = %error, "dropped a peer's {subject} that cannot be read");
        }
    }
}
