//! Decides which member a joining agent asks for the next [page](super::pages) of the catalog, and
//! when. Pure.
//!
//! One request is under way at a time. The member that has served a page is asked for the next one.
//! If it declines or stays silent, random members are asked, and every third time the seed.

use std::time::{Duration, Instant};

use sys::backoff::Backoff;

use super::message::PageStart;

/// Time that a member has for its response, before another one is asked. The first allows for one
/// lost SYN. A late response still counts.
const RESPONSE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2500), Duration::from_secs(10));
/// Delay after a member has declined, because it is still joining itself.
const DECLINE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// After this long without a page, the agent starts with the records that it has.
pub const STALLED_FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Of this many requests for one page, the last goes to the seed.
const REQUESTS_PER_SEED_REQUEST: u32 = 3;

/// The next step of a [`CatalogFetch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchStep {
    /// Ask this member for the page.
    Ask(String, PageStart),
    /// No member has sent the page within [`STALLED_FETCH_TIMEOUT`].
    GiveUp,
}

/// The fetch of the page at `start`, and of all that follow it.
#[derive(Debug)]
pub struct CatalogFetch {
    seed: String,
    start: PageStart,
    /// The member to ask first; a random one if `None`.
    source: Option<String>,
    requests: u32,
    due: Instant,
    give_up_at: Instant,
    responses: Backoff,
    declines: Backoff,
}

impl CatalogFetch {
    /// Begins to fetch at `start`, from `source` or else from a random member.
    pub fn new(seed: &str, source: Option<&str>, start: PageStart, now: Instant) -> Self {
        Self {
            seed: seed.to_owned(),
            start,
            source: source.map(str::to_owned),
            requests: 0,
            due: now,
            give_up_at: now + STALLED_FETCH_TIMEOUT,
            responses: RESPONSE_BACKOFF,
            declines: DECLINE_BACKOFF,
        }
    }

    /// Handles a page with records that is followed by the one at `next`. A late duplicate of an
    /// earlier page changes nothing.
    pub fn handle_page(&mut self, from: &str, next: PageStart, now: Instant) {
        if next > self.start {
            *self = Self::new(&self.seed, Some(from), next, now);
        }
    }

    /// Handles a member that has declined.
    pub fn handle_decline(&mut self, now: Instant) {
        self.responses.reset();
        self.due = self.due.min(now + self.declines.next_delay());
    }

    /// When [`CatalogFetch::take_due_step`] must next be called.
    pub fn next_deadline(&self) -> Instant {
        self.due.min(self.give_up_at)
    }

    /// Returns the step that is due. `random_member` chooses a member that serves pages.
    pub fn take_due_step(
        &mut self,
        now: Instant,
        random_member: impl FnOnce() -> Option<String>,
    ) -> Option<FetchStep> {
        if now >= self.give_up_at {
            return Some(FetchStep::GiveUp);
        }
        if now < self.due {
            return None;
        }
        self.requests += 1;
        self.due = now + self.responses.next_delay();
        let member = match self.requests.is_multiple_of(REQUESTS_PER_SEED_REQUEST) {
            true => None,
            false => self.source.take().or_else(random_member),
        };
        let member = member.unwrap_or_else(|| self.seed.clone());
        Some(FetchStep::Ask(member, self.start.clone()))
    }
}
