//! Status and counters of the DNS server, for display only.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use hickory_proto::rr::RecordType;
use problem::{Problem, ProblemReporter};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{answer::AnswerStatsSample, zone::Zone};

/// Maximum number of services without a DNS name that the status lists.
const LISTED_SERVICES_MAX: usize = 1024;

/// Record types that have their own query counter. One more counter covers all other types, and
/// queries that could not be parsed.
const COUNTED_RECORD_TYPES: [RecordType; 6] = [
    RecordType::A,
    RecordType::AAAA,
    RecordType::SRV,
    RecordType::NS,
    RecordType::SOA,
    RecordType::ANY,
];
/// Names of the outcomes, in the order of [`super::answer::QueryOutcome`].
const QUERY_OUTCOME_NAMES: [&str; 5] = ["answered", "no-data", "no-name", "refused", "malformed"];

/// Status of the DNS server, as `/api/v2/local` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DnsStatus {
    /// Listening address; `None` while the server cannot listen.
    pub listening: Option<SocketAddr>,
    /// Reason why the server cannot listen; `None` when it does.
    pub trouble: Option<String>,
    /// Number of services that have a DNS name.
    pub services: usize,
    /// One sentence for each service that has no DNS name, giving the reason. At most 1,024 are
    /// listed.
    pub nameless: Vec<String>,
    /// Number of queries, by record type and outcome.
    #[serde(skip_deserializing)]
    pub queries: BTreeMap<&'static str, BTreeMap<&'static str, u64>>,
    /// Number of truncated answers, which clients request again over TCP.
    pub truncated: u64,
    /// Number of UDP answers that could not be sent.
    pub unsent: u64,
}

/// Status and counters that the server updates.
#[derive(Debug, Default)]
pub struct SharedDnsStatus {
    state: Mutex<DnsStatus>,
    reporter: Mutex<ProblemReporter>,
    queries: [[AtomicU64; QUERY_OUTCOME_NAMES.len()]; COUNTED_RECORD_TYPES.len() + 1],
    truncated: AtomicU64,
    unsent: AtomicU64,
}

impl SharedDnsStatus {
    fn lock(&self) -> MutexGuard<'_, DnsStatus> {
        // Ignoring lock poisoning is safe: no update leaves the status half changed.
        sys::lock(&self.state)
    }

    /// Returns a snapshot of the status and counters.
    pub fn snapshot(&self) -> DnsStatus {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let kinds = COUNTED_RECORD_TYPES.into_iter().map(<&str>::from);
        let kinds = kinds.chain(["other"]).zip(&self.queries);
        let queries = kinds.map(|(kind, counts)| {
            let outcomes = QUERY_OUTCOME_NAMES
                .into_iter()
                .zip(counts.iter().map(count));
            (kind, outcomes.collect())
        });
        DnsStatus {
            queries: queries.collect(),
            truncated: count(&self.truncated),
            unsent: count(&self.unsent),
            ..self.lock().clone()
        }
    }

    pub(super) fn set_listen_result(&self, at: Result<SocketAddr, Problem>) {
        let mut state = self.lock();
        state.listening = at.as_ref().ok().copied();
        state.trouble = at.as_ref().err().map(Problem::to_string);
        sys::lock(&self.reporter).replace_problems(at.err());
    }

    pub(super) fn update_zone_summary(&self, zone: &Zone) {
        let mut state = self.lock();
        state.services = zone.service_count();
        state.nameless = zone
            .nameless
            .iter()
            .take(LISTED_SERVICES_MAX)
            .cloned()
            .collect();
    }

    pub(super) fn count_answer(&self, answer: &AnswerStatsSample) {
        let mut kinds = COUNTED_RECORD_TYPES.iter();
        let kind = kinds.position(|kind| Some(*kind) == answer.kind);
        let counts = &self.queries[kind.unwrap_or(COUNTED_RECORD_TYPES.len())];
        counts[answer.outcome as usize].fetch_add(1, Ordering::Relaxed);
        if answer.truncated {
            self.truncated.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn count_send_failure(&self) {
        self.unsent.fetch_add(1, Ordering::Relaxed);
    }
}
