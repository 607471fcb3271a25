//! Tracks open route confirmation requests, both this host's and its peers'. Pure.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use catalog::{RecordExpiryPolicy, Snapshot};
use sys::backoff::Backoff;

use super::{
    AppliedRoutes, HostRouteAck, RecordExpectedInRoutes, RecordProgress, RouteAckResult,
    RouteAckSubject,
};
use crate::drains::InstanceKey;

/// Backoff between repeated confirmation requests to a host that has not responded.
const REQUEST_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(4));
/// Maximum number of confirmation requests sent per [`BURST_INTERVAL`]. The rate is
/// limited because all responses return to this one host.
const REQUESTS_PER_BURST_MAX: usize = 64;
const BURST_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of concurrent confirmation queries. Further ones finish immediately, unconfirmed.
const ACK_QUERIES_MAX: usize = 64;
/// Maximum number of peers' confirmation requests that wait for an answer. Beyond that, the oldest
/// request is dropped.
const PENDING_REQUESTS_MAX: usize = 1024;
/// How long this host keeps a peer's request that it cannot confirm yet. A peer that is still
/// waiting sends the request again.
const PENDING_PEER_REQUEST_TTL: Duration = Duration::from_secs(10);

/// The other members involved in a confirmation query. By default there are none.
#[derive(Debug, Default)]
pub(crate) struct RouteAckPeers {
    to_ask: Vec<String>,
    /// Members that do not support the request.
    not_asked: Vec<String>,
}

impl RouteAckPeers {
    /// Splits the other members into those to ask and those that cannot be asked. `supports` tells
    /// whether an agent supports routing confirmations.
    pub(crate) fn from_members(
        snapshot: &Snapshot,
        subject: &RouteAckSubject,
        supports: impl Fn(&str) -> bool,
    ) -> Self {
        let is_routing = matches!(subject, RouteAckSubject::Routing(_));
        let mut peers = Self::default();
        for (name, expiry_policy) in &snapshot.members {
            if **name == *snapshot.hostname {
                continue;
            }
            let name = name.to_string();
            if *expiry_policy == RecordExpiryPolicy::Membership && (!is_routing || supports(&name))
            {
                peers.to_ask.push(name);
            } else {
                peers.not_asked.push(name);
            }
        }
        peers
    }
}

/// This host's query asking all agents to confirm a routing change.
#[derive(Debug)]
struct RouteAckQuery {
    subject: RouteAckSubject,
    began: Instant,
    until: Instant,
    /// Whether this host has started to send the requests. It waits while the record to confirm has
    /// only a temporary status, such as `Unknown` during an undrain.
    has_started: bool,
    /// Agents that have not responded, each with the time of the next request and its backoff.
    unanswered: BTreeMap<String, (Instant, Backoff)>,
    /// The result so far.
    result: RouteAckResult,
}

/// A peer's request, to be answered once the data plane has applied the records.
#[derive(Debug)]
struct PendingAckRequest {
    to: String,
    query_id: u64,
    expected: Vec<RecordExpectedInRoutes>,
    /// Expiry of the request.
    until: Instant,
    /// Version of the first catalog snapshot that contains the expected records; `None` while the
    /// catalog lacks them.
    version: Option<u64>,
}

/// An output of [`RouteAckTracker::poll`]: a message to send, or the result of a finished query.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RouteAckTrackerOutput {
    /// Ask a host for its confirmation.
    Request {
        /// Name of the host.
        to: String,
        /// ID of the confirmation query.
        query_id: u64,
        /// What the host has to confirm.
        subject: RouteAckSubject,
    },
    /// Confirm a peer's request.
    Confirm {
        /// Name of the peer.
        to: String,
        /// ID of the peer's confirmation query.
        query_id: u64,
    },
    /// Report the result of a confirmation query.
    Done {
        /// ID of the confirmation query.
        query_id: u64,
        /// Which hosts have confirmed, and which have not.
        result: RouteAckResult,
    },
}

/// All of this host's confirmation queries, and the pending requests from peers.
#[derive(Debug, Default)]
pub(crate) struct RouteAckTracker {
    queries: BTreeMap<u64, RouteAckQuery>,
    pending_acks: VecDeque<PendingAckRequest>,
    applied_routes: AppliedRoutes,
    next_burst: Option<Instant>,
}

impl RouteAckTracker {
    /// Starts a confirmation query that covers this host (`us`) and `peers`.
    pub(crate) fn start_query(
        &mut self,
        query_id: u64,
        subject: RouteAckSubject,
        within: Duration,
        us: &str,
        peers: RouteAckPeers,
        now: Instant,
    ) {
        let mut unanswered = BTreeMap::new();
        // This host must confirm too, but is never sent a request. Set the time of its next request
        // to the query's deadline, so that none becomes due.
        unanswered.insert(us.to_owned(), (now + within, REQUEST_RETRY_BACKOFF));
        for name in peers.to_ask {
            unanswered.insert(name, (now, REQUEST_RETRY_BACKOFF));
        }
        let has_capacity = self.queries.len() < ACK_QUERIES_MAX;
        let query = RouteAckQuery {
            subject,
            began: now,
            until: if has_capacity { now + within } else { now },
            has_started: false,
            unanswered,
            result: RouteAckResult {
                not_asked: peers.not_asked,
                ..RouteAckResult::default()
            },
        };
        self.queries.insert(query_id, query);
    }

    /// Cancels a confirmation query whose result is no longer needed.
    pub(crate) fn cancel(&mut self, query_id: u64) {
        self.queries.remove(&query_id);
        self.pending_acks
            .retain(|pending| pending.query_id != query_id);
    }

    /// Handles a peer's request to confirm records.
    pub(crate) fn handle_request(
        &mut self,
        to: &str,
        query_id: u64,
        expected: Vec<RecordExpectedInRoutes>,
        now: Instant,
    ) {
        let until = now + PENDING_PEER_REQUEST_TTL;
        let mut pending_acks = self.pending_acks.iter_mut();
        if let Some(ack) = pending_acks.find(|ack| ack.query_id == query_id && ack.to == to) {
            ack.until = until;
            return;
        }
        if self.pending_acks.len() >= PENDING_REQUESTS_MAX {
            self.pending_acks.pop_front();
        }
        self.pending_acks.push_back(PendingAckRequest {
            to: to.to_owned(),
            query_id,
            expected,
            until,
            version: None,
        });
    }

    /// Handles a peer's confirmation.
    pub(crate) fn handle_confirmation(&mut self, from: &str, query_id: u64, now: Instant) {
        if let Some(query) = self.queries.get_mut(&query_id)
            && query.unanswered.remove(from).is_some()
        {
            query.result.confirmed.push(HostRouteAck {
                host: from.to_owned(),
                after: now.saturating_duration_since(query.began),
            });
        }
    }

    /// Records the routes that the data plane has applied.
    pub(crate) fn set_applied_routes(&mut self, routed: AppliedRoutes) {
        self.applied_routes = routed;
    }

    /// The routes that the data plane has applied.
    pub(crate) fn applied_routes(&self) -> &AppliedRoutes {
        &self.applied_routes
    }

    /// Returns the messages and query results that are due. `settled_record` returns the record of
    /// a local instance once it has its final status. `lookup` returns the routing state of any
    /// record.
    pub(crate) fn poll(
        &mut self,
        snapshot: &Snapshot,
        settled_record: impl Fn(&str) -> Option<RecordExpectedInRoutes>,
        lookup: impl Fn(&InstanceKey) -> Option<RecordProgress>,
        now: Instant,
    ) -> Vec<RouteAckTrackerOutput> {
        if self.queries.is_empty() && self.pending_acks.is_empty() {
            return Vec::new();
        }
        let mut outputs = Vec::new();
        let us = &*snapshot.hostname;
        self.send_requests(snapshot, settled_record, now, &mut outputs);
        let routed = self.applied_routes.version;
        self.pending_acks.retain_mut(|pending| {
            let mut records = pending.expected.iter();
            if !records.all(|expected| expected.is_satisfied_by(lookup(&expected.key))) {
                pending.version = None;
            } else if pending.version.is_none() {
                pending.version = Some(snapshot.version);
            }
            if pending.version.is_some_and(|version| version <= routed) {
                let (to, query_id) = (pending.to.clone(), pending.query_id);
                outputs.push(RouteAckTrackerOutput::Confirm { to, query_id });
                return false;
            }
            now < pending.until
        });
        outputs.retain(|output| match output {
            RouteAckTrackerOutput::Confirm { to, query_id } if to == us => {
                self.handle_confirmation(us, *query_id, now);
                false
            }
            _ => true,
        });
        self.finish_queries(us, now, &mut outputs);
        outputs
    }

    fn send_requests(
        &mut self,
        snapshot: &Snapshot,
        settled_record: impl Fn(&str) -> Option<RecordExpectedInRoutes>,
        now: Instant,
        outputs: &mut Vec<RouteAckTrackerOutput>,
    ) {
        let us = &*snapshot.hostname;
        let mut requests_left = match self.next_burst {
            Some(next) if now < next => 0,
            _ => REQUESTS_PER_BURST_MAX,
        };
        for (query_id, query) in &mut self.queries {
            query
                .unanswered
                .retain(|name, _| snapshot.members.contains_key(name.as_str()));
            if !query.has_started {
                let expected = match &query.subject {
                    RouteAckSubject::OwnRecord(id) => {
                        settled_record(id).map(|expected| vec![expected])
                    }
                    RouteAckSubject::Routing(routing) => Some(routing.expected_records()),
                };
                let Some(expected) = expected else {
                    continue;
                };
                query.has_started = true;
                self.pending_acks.push_back(PendingAckRequest {
                    to: us.to_owned(),
                    query_id: *query_id,
                    expected,
                    // Keep this host's own pending confirmation until the query ends. A peer's
                    // entry may expire sooner because the peer repeats its request, but this entry
                    // is never added again.
                    until: query.until,
                    version: None,
                });
            }
            for (name, (at, backoff)) in &mut query.unanswered {
                if requests_left == 0 {
                    break;
                }
                if *name != us && *at <= now {
                    *at = now + backoff.next_delay();
                    requests_left -= 1;
                    self.next_burst = Some(now + BURST_INTERVAL);
                    outputs.push(RouteAckTrackerOutput::Request {
                        to: name.clone(),
                        query_id: *query_id,
                        subject: query.subject.clone(),
                    });
                }
            }
        }
    }

    /// Finishes the queries that have all responses or have timed out.
    fn finish_queries(&mut self, us: &str, now: Instant, outputs: &mut Vec<RouteAckTrackerOutput>) {
        let over = self.queries.extract_if(.., |_, query| {
            query.unanswered.is_empty() || query.until <= now
        });
        for (query_id, query) in over {
            self.pending_acks
                .retain(|pending| pending.to != us || pending.query_id != query_id);
            let mut applied = query.result;
            applied.unconfirmed.extend(query.unanswered.into_keys());
            applied.unconfirmed.sort_unstable();
            applied.confirmed.sort_unstable();
            outputs.push(RouteAckTrackerOutput::Done {
                query_id,
                result: applied,
            });
        }
    }

    /// When [`RouteAckTracker::poll`] must next be called, even if no event arrives.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let query_deadlines = self.queries.values().flat_map(|query| {
            let due = query.unanswered.values().map(|request| request.0).min();
            let due = due.filter(|_| query.has_started);
            let due = due.map(|at| self.next_burst.map_or(at, |burst| at.max(burst)));
            [Some(query.until), due]
        });
        let pending = self.pending_acks.iter().map(|pending| pending.until).min();
        query_deadlines.chain([pending]).flatten().min()
    }
}

#[cfg(test)]
mod tests;
