//! Decides which member a joining agent asks for the next [page](super::pages) of the catalog, and
//! when. Pure.
//!
//! One request is under way at a time. The member that has served a page is asked for the next one.
//! If it declines or stays silent, the other members take turns, with the seed among the first.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use rand::{Rng, seq::IteratorRandom as _};
use sys::backoff::Backoff;

use super::{
    message::{PageRequest, PageStart},
    pages::{PAGE_BYTES_MAX, PAGE_BYTES_MIN},
};

/// Time that a member has for its response, before another one is asked. The first allows for one
/// lost SYN. A late response still counts.
const RESPONSE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2500), Duration::from_secs(10));
/// Delay after a member has declined, because its own catalog is incomplete.
const DECLINE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// After this long without a page, the agent starts with the records that it has.
pub const STALLED_FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Pages are sized so that each takes about this long.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// A member serves pages only if it knows of this share of the seed's instances. One that was alone
/// until a moment ago has completed its own join, but would end the fetch early.
const SOURCE_INSTANCES_PERCENT_MIN: u64 = 90;
/// Number of members that are asked for a page before the seed is.
const MEMBERS_BEFORE_SEED: usize = 2;

/// The next step of a [`CatalogFetch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchStep {
    /// Ask this member for the page.
    Ask(String, PageRequest),
    /// No member has sent the page within [`STALLED_FETCH_TIMEOUT`].
    GiveUp,
}

/// The member that has replied to the join.
#[derive(Debug, Clone)]
pub struct SeedCatalog {
    /// Name of the member.
    pub name: String,
    /// Number of instances in its catalog, without tombstones.
    pub instances: u64,
}

/// The fetch of the page at `start`, and of all that follow it.
#[derive(Debug)]
pub struct CatalogFetch {
    seed: SeedCatalog,
    start: PageStart,
    /// Size of the page to request.
    bytes: u64,
    /// When the previous page arrived.
    began: Instant,
    /// The member to ask first; a random one if `None`.
    source: Option<String>,
    /// The members that have been asked for this page.
    asked: BTreeSet<String>,
    due: Instant,
    responses: Backoff,
    declines: Backoff,
}

impl CatalogFetch {
    /// Begins to fetch at `start`, from `source` or else from a random member.
    pub fn new(seed: SeedCatalog, source: Option<&str>, start: PageStart, now: Instant) -> Self {
        Self {
            seed,
            start,
            bytes: PAGE_BYTES_MIN,
            began: now,
            source: source.map(str::to_owned),
            asked: BTreeSet::new(),
            due: now,
            responses: RESPONSE_BACKOFF,
            declines: DECLINE_BACKOFF,
        }
    }

    /// The member whose catalog this host is fetching.
    pub fn seed(&self) -> &SeedCatalog {
        &self.seed
    }

    /// Handles a page with records that is followed by the one at `next`. A late duplicate of an
    /// earlier page changes nothing.
    pub fn handle_page(&mut self, from: &str, next: PageStart, now: Instant) {
        if next > self.start {
            let took = now.saturating_duration_since(self.began);
            let bytes = (self.bytes as f64 * PAGE_TIME.div_duration_f64(took)) as u64;
            *self = Self {
                bytes: bytes.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX),
                ..Self::new(self.seed.clone(), Some(from), next, now)
            };
        }
    }

    /// Handles a member that has declined.
    pub fn handle_decline(&mut self, now: Instant) {
        self.responses.reset();
        self.due = self.due.min(now + self.declines.next_delay());
    }

    /// When [`CatalogFetch::take_due_step`] must next be called.
    pub fn next_deadline(&self) -> Instant {
        self.due.min(self.began + STALLED_FETCH_TIMEOUT)
    }

    /// Returns the step that is due. `sources` are the other members that serve pages. During a
    /// mass start, any of them will do: no catalog is complete, and the seed has the most to do.
    pub fn take_due_step(
        &mut self,
        now: Instant,
        sources: &BTreeSet<String>,
        is_mass_start: bool,
        rng: &mut impl Rng,
    ) -> Option<FetchStep> {
        if now >= self.began + STALLED_FETCH_TIMEOUT {
            return Some(FetchStep::GiveUp);
        }
        if now < self.due {
            return None;
        }
        self.due = now + self.responses.next_delay();
        if !self.asked.is_empty() {
            self.bytes = PAGE_BYTES_MIN;
        }
        let member = self.choose_member(sources, rng);
        self.asked.insert(member.clone());
        let percent = if is_mass_start {
            0
        } else {
            SOURCE_INSTANCES_PERCENT_MIN
        };
        let request = PageRequest {
            start: self.start.clone(),
            bytes: self.bytes,
            instances_min: self.seed.instances.saturating_mul(percent) / 100,
        };
        Some(FetchStep::Ask(member, request))
    }

    fn choose_member(&mut self, sources: &BTreeSet<String>, rng: &mut impl Rng) -> String {
        if let Some(source) = self.source.take() {
            return source;
        }
        if sources.is_subset(&self.asked) {
            self.asked.clear();
        }
        let seed = &self.seed.name;
        let is_turn_of_seed = self.asked.len() >= MEMBERS_BEFORE_SEED
            && sources.contains(seed)
            && !self.asked.contains(seed);
        let random = sources.difference(&self.asked).choose(rng);
        random.filter(|_| !is_turn_of_seed).unwrap_or(seed).clone()
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn pages_grow_on_a_fast_link_and_shrink_without_a_response() {
        let start = |id: usize| PageStart {
            id: id.to_string(),
            ..PageStart::default()
        };
        let seed = SeedCatalog {
            name: "seed".to_owned(),
            instances: 0,
        };
        let (mut now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        let mut fetch = CatalogFetch::new(seed, None, start(0), now);
        let mut sizes = Vec::new();
        for (page, millis) in [Some(2000), Some(250), Some(0), None, None]
            .into_iter()
            .enumerate()
        {
            let step = fetch.take_due_step(now, &BTreeSet::new(), false, &mut rng);
            let Some(FetchStep::Ask(_, request)) = step else {
                panic!("{step:?}");
            };
            sizes.push(request.bytes / PAGE_BYTES_MIN);
            if let Some(millis) = millis {
                now += Duration::from_millis(millis);
                fetch.handle_page("seed", start(page + 1), now);
            } else {
                now = fetch.next_deadline();
            }
        }
        assert_eq!(sizes, [1, 1, 4, 16, 1]);
    }

    #[test]
    fn source_must_know_most_of_a_small_catalog_too() {
        let seed = SeedCatalog {
            name: "seed".to_owned(),
            instances: 50,
        };
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        for (is_mass_start, expected) in [(false, 45), (true, 0)] {
            let mut fetch = CatalogFetch::new(seed.clone(), None, PageStart::default(), now);
            let step = fetch.take_due_step(now, &BTreeSet::new(), is_mass_start, &mut rng);
            let Some(FetchStep::Ask(_, request)) = step else {
                panic!("{step:?}");
            };
            assert_eq!(request.instances_min, expected);
        }
    }
}
