//! Queries to other agents: for their history, and for the details of a failed health check.

use std::{sync::Arc, time::Duration};

use catalog::{Service, Snapshot, Timestamp};
use cluster_state::peer_query::{self, QueryTopic};
use health::CheckStatuses;

use memberlist::{Handle, Member, PeerRequestError};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{Event, History, merge::HostHistory, recorder::check_failure_text};

/// Maximum number of events in a response.
pub const EVENTS_PER_RESPONSE_MAX: usize = 1000;
/// Maximum number of agents that are asked.
const QUERIED_HOSTS_MAX: usize = 256;
/// Timeout for a peer's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request for an agent's recorded events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// If set, instance events are limited to this service. Host events are always included.
    pub service: Option<String>,
    /// Only events since this time, in seconds since 1970.
    pub since: u64,
}

impl HistoryQuery {
    fn matching_events(&self, history: &History) -> Vec<Arc<Event>> {
        let since = Timestamp::EPOCH.plus(Duration::from_secs(self.since));
        history.events(self.service.as_deref(), since, EVENTS_PER_RESPONSE_MAX)
    }
}

/// A query to another agent. Its response uses the same JSON key.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerHistoryQuery {
    /// A request for an agent's recorded events.
    History(HistoryQuery),
    /// Request for the details of the last failed check of an instance on the queried host.
    Failure { host: String, id: String },
}

impl peer_query::PeerQuery for PeerHistoryQuery {
    const TOPIC: QueryTopic = QueryTopic::History;
    const TIMEOUT: Duration = RESPONSE_TIMEOUT;
    type Response = PeerHistoryResponse;
}

/// Another agent's response to a [`PeerHistoryQuery`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerHistoryResponse {
    History(Vec<Arc<Event>>),
    Failure(Option<String>),
}

/// Responds to another agent's query.
pub fn respond(
    history: &History,
    checks_rx: &watch::Receiver<CheckStatuses>,
    query: PeerHistoryQuery,
) -> PeerHistoryResponse {
    match query {
        PeerHistoryQuery::History(query) => {
            PeerHistoryResponse::History(query.matching_events(history))
        }
        PeerHistoryQuery::Failure { host, id } => {
            PeerHistoryResponse::Failure(last_local_check_failure(history, checks_rx, &host, &id))
        }
    }
}

/// Returns the details of the last failed check of a local instance. If the latest check passed, or
/// no check has run since the agent restarted, the details come from the history instead. The
/// history records only the first of several consecutive failures.
fn last_local_check_failure(
    history: &History,
    checks_rx: &watch::Receiver<CheckStatuses>,
    host: &str,
    id: &str,
) -> Option<String> {
    let latest = check_failure_text(&checks_rx.borrow(), id);
    latest.or_else(|| history.last_check_failure(host, id))
}

/// The histories collected from all agents.
#[derive(Debug, Clone)]
pub struct CollectedHistories {
    /// The histories, this agent's first.
    pub reports: Vec<HostHistory>,
    /// Names of the members that did not respond, sorted.
    pub unanswered: Vec<String>,
}

/// Reader of the histories of all agents.
#[derive(Debug, Clone, Default)]
pub struct ClusterHistoryReader {
    /// History of this agent.
    pub own: Arc<History>,
    /// Gossip handle, used to query peers; `None` to read only this agent's history.
    pub gossip: Option<Handle>,
}

impl ClusterHistoryReader {
    /// Queries all agents for their events.
    pub async fn collect(&self, snapshot: &Snapshot, query: &HistoryQuery) -> CollectedHistories {
        let own = HostHistory {
            from: snapshot.hostname.to_string(),
            events: query.matching_events(&self.own),
        };
        let members = self.gossip.as_ref().map(Handle::members);
        let mut members = members.unwrap_or_default();
        members.retain(|member| *member.name != *snapshot.hostname);
        let left_out = members.split_off(members.len().min(QUERIED_HOSTS_MAX));
        let mut collected = CollectedHistories {
            reports: vec![own],
            unanswered: left_out.into_iter().map(|member| member.name).collect(),
        };
        let request = PeerHistoryQuery::History(query.clone());
        for (Member { name: from, .. }, response) in
            self.query_agents(snapshot, members, &request).await
        {
            match response {
                Ok(PeerHistoryResponse::History(events)) => {
                    collected.reports.push(HostHistory { from, events });
                }
                _ => collected.unanswered.push(from),
            }
        }
        collected.unanswered.sort_unstable();
        collected
    }

    /// Fetches the details of an instance's last failed check from its host. `checks_rx` has this
    /// host's checks.
    pub async fn fetch_last_check_failure(
        &self,
        checks_rx: &watch::Receiver<CheckStatuses>,
        snapshot: &Snapshot,
        service: &Service,
    ) -> Option<String> {
        let (host, id) = (&service.hostname, &service.id);
        if **host == *snapshot.hostname {
            return last_local_check_failure(&self.own, checks_rx, host, id);
        }
        let member = self.gossip.as_ref()?.member(host)?;
        let (host, id) = (host.clone(), id.clone());
        let query = PeerHistoryQuery::Failure { host, id };
        match self
            .query_agents(snapshot, vec![member], &query)
            .await
            .pop()?
        {
            (_, Ok(PeerHistoryResponse::Failure(evidence))) => evidence,
            _ => None,
        }
    }

    async fn query_agents(
        &self,
        snapshot: &Snapshot,
        members: Vec<Member>,
        query: &PeerHistoryQuery,
    ) -> Vec<(Member, Result<PeerHistoryResponse, PeerRequestError>)> {
        match &self.gossip {
            Some(gossip) => {
                peer_query::query_members(gossip, &snapshot.hostname, members, query).await
            }
            None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use catalog::Status;
    use health::{CheckResultReport, CheckStatus};
    use tokio::time::Instant;

    use super::*;
    use crate::event::tests::{at, event, with_reason};

    fn checks(healthy: bool) -> CheckStatuses {
        let last = CheckResultReport {
            verdict: String::new(),
            healthy,
            at: at(9).to_string(),
            ended: Instant::now(),
            took: Duration::from_millis(3),
            summary: "status 503".into(),
            output: "wrong password\nfor orders-db\n".into(),
        };
        let check = CheckStatus {
            service: "web".into(),
            kind: "HttpGet".into(),
            args: String::new(),
            notices: Vec::new(),
            interval_ms: 3000,
            timeout_ms: 3000,
            rise: 2,
            fall: 1,
            status: Status::Unhealthy,
            in_a_row: 1,
            last: Some(last),
            damped: None,
        };
        CheckStatuses {
            by_instance: [("1".to_owned(), check)].into(),
            ..CheckStatuses::default()
        }
    }

    #[test]
    fn agents_answer_with_the_latest_failed_check() {
        let failed = event("b", "1", 5, Status::Unhealthy);
        let history = History::from_events([with_reason(failed, "connection refused")], at(9));
        let query = r#"{"failure":{"host":"b","id":"1"}}"#;
        for (healthy, evidence) in [
            (false, "status 503: wrong password for orders-db"),
            (true, "connection refused"),
        ] {
            let checks_rx = watch::channel(checks(healthy)).1;
            let response = respond(&history, &checks_rx, serde_json::from_str(query).unwrap());
            assert_eq!(
                sys::json::encode_to_string(&response),
                format!(r#"{{"failure":"{evidence}"}}"#)
            );
        }
        let query = r#"{"history":{"service":null,"since":9}}"#;
        let checks_rx = watch::channel(CheckStatuses::default()).1;
        let response = respond(&history, &checks_rx, serde_json::from_str(query).unwrap());
        assert_eq!(sys::json::encode_to_string(&response), r#"{"history":[]}"#);
    }

    #[test]
    fn messages_of_released_versions_survive() {
        use sys::release_fixtures::{assert_messages_round_trip, recorded_gossip_messages};
        assert_messages_round_trip::<PeerHistoryQuery>(recorded_gossip_messages(
            "history-question",
        ));
        assert_messages_round_trip::<PeerHistoryResponse>(recorded_gossip_messages(
            "history-answer",
        ));
    }
}
