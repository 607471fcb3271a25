//! Queries to other agents: for their history, and for the details of a failed health check.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use catalog::{InstanceRecord, Snapshot, Timestamp};
use cluster_state::peer_query::{self, QueryTopic};
use health::{CheckStatus, CheckStatuses};

use memberlist::{Handle, Member, PeerRequestError};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{Event, History, merge::HostHistory, recorder::failed_check};

/// Maximum number of events in a response.
pub const EVENTS_PER_RESPONSE_MAX: usize = 1000;
/// Maximum number of agents that are asked.
const QUERIED_HOSTS_MAX: usize = 256;
/// Timeout for a peer's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Names of containers, by the ID of their instance.
pub type ContainerNames = BTreeMap<String, String>;

/// A request for an agent's recorded events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// If set, instance events are limited to this service. Host events are always included.
    pub service: Option<String>,
    /// Only events since this time, in seconds since 1970.
    pub since: u64,
    /// Whether to send the names of the host's containers too, which the catalog lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub containers: bool,
}

impl HistoryQuery {
    fn matching_events(&self, history: &History) -> Vec<Arc<Event>> {
        let since = Timestamp::EPOCH.plus(Duration::from_secs(self.since));
        history.events(self.service.as_deref(), since, EVENTS_PER_RESPONSE_MAX)
    }
}

/// A query to another agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerHistoryQuery {
    /// A request for an agent's recorded events.
    History(HistoryQuery),
    /// Request for the details of the last failed check of an instance on the queried host.
    Failure {
        host: String,
        id: String,
        /// Whether to send only the short result, which holds no secret.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        redacted: bool,
    },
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
    HistoryAndContainers(Vec<Arc<Event>>, ContainerNames),
    Failure(Option<String>),
    Verdict(Option<String>),
}

/// Responds to another agent's query.
pub fn respond(
    history: &History,
    checks_rx: &watch::Receiver<CheckStatuses>,
    containers: impl FnOnce() -> ContainerNames,
    query: PeerHistoryQuery,
) -> PeerHistoryResponse {
    match query {
        PeerHistoryQuery::History(query) if query.containers => {
            PeerHistoryResponse::HistoryAndContainers(query.matching_events(history), containers())
        }
        PeerHistoryQuery::History(query) => {
            PeerHistoryResponse::History(query.matching_events(history))
        }
        PeerHistoryQuery::Failure {
            id, redacted: true, ..
        } => {
            let checks = checks_rx.borrow();
            PeerHistoryResponse::Verdict(
                failed_check(&checks, &id).map(|last| last.verdict.clone()),
            )
        }
        PeerHistoryQuery::Failure { host, id, .. } => {
            PeerHistoryResponse::Failure(last_local_check_failure(history, checks_rx, &host, &id))
        }
    }
}

/// Returns why a local instance is unhealthy. If no check has run since the agent restarted, the
/// reason comes from the history instead, which records only the first of several consecutive
/// failures.
fn last_local_check_failure(
    history: &History,
    checks_rx: &watch::Receiver<CheckStatuses>,
    host: &str,
    id: &str,
) -> Option<String> {
    let checks = checks_rx.borrow();
    let latest = checks
        .by_instance
        .get(id)
        .and_then(CheckStatus::unhealthy_reason);
    drop(checks);
    latest.or_else(|| history.last_check_failure(host, id))
}

/// The histories collected from all agents.
#[derive(Debug, Clone)]
pub struct CollectedHistories {
    /// The histories, this agent's first.
    pub reports: Vec<HostHistory>,
    /// Names of the members that did not respond, sorted.
    pub unanswered: Vec<String>,
    /// The containers of the other members, if the query asks for them.
    pub containers: ContainerNames,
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
            containers: ContainerNames::new(),
        };
        let request = PeerHistoryQuery::History(query.clone());
        for (Member { name: from, .. }, response) in
            self.query_agents(snapshot, members, &request).await
        {
            match response {
                Ok(PeerHistoryResponse::History(events)) => {
                    collected.reports.push(HostHistory { from, events });
                }
                Ok(PeerHistoryResponse::HistoryAndContainers(events, containers)) => {
                    collected.reports.push(HostHistory { from, events });
                    collected.containers.extend(containers);
                }
                _ => collected.unanswered.push(from),
            }
        }
        collected.unanswered.sort_unstable();
        collected
    }

    /// Fetches the details of an instance's last failed check from its host. `checks_rx` has this
    /// host's checks. With `redacted`, returns only the short result, which holds no secret.
    pub async fn fetch_last_check_failure(
        &self,
        checks_rx: &watch::Receiver<CheckStatuses>,
        snapshot: &Snapshot,
        record: &InstanceRecord,
        redacted: bool,
    ) -> Option<String> {
        let query = PeerHistoryQuery::Failure {
            host: record.hostname.clone(),
            id: record.id.clone(),
            redacted,
        };
        let response = if *record.hostname == *snapshot.hostname {
            respond(&self.own, checks_rx, ContainerNames::new, query)
        } else {
            let member = self.gossip.as_ref()?.member(&record.hostname)?;
            let mut responses = self.query_agents(snapshot, vec![member], &query).await;
            responses.pop()?.1.ok()?
        };
        match response {
            PeerHistoryResponse::Verdict(verdict) => verdict,
            PeerHistoryResponse::Failure(evidence) if !redacted => evidence,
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
    use health::CheckResultReport;
    use tokio::time::Instant;

    use super::*;
    use crate::event::tests::{at, event, with_reason};

    fn checks(healthy: bool) -> CheckStatuses {
        let last = CheckResultReport {
            verdict: "status 503".into(),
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

    fn response_to(query: &str, history: &History, checks: CheckStatuses) -> String {
        let containers = || [("1".to_owned(), "web-1".to_owned())].into();
        let query = serde_json::from_str(query).unwrap();
        sys::json::encode_to_string(&respond(
            history,
            &watch::channel(checks).1,
            containers,
            query,
        ))
    }

    #[test]
    fn agents_respond_with_the_current_reason() {
        let failed = event("b", "1", 5, Status::Unhealthy);
        let history = History::from_events([with_reason(failed, "connection refused")], at(9));
        let query = r#"{"failure":{"host":"b","id":"1"}}"#;
        for (checks, evidence) in [
            (checks(false), "status 503 (wrong password for orders-db)"),
            (
                checks(true),
                "its check passes again, but must pass 2 times in a row",
            ),
            (CheckStatuses::default(), "connection refused"),
        ] {
            let response = response_to(query, &history, checks);
            assert_eq!(response, format!(r#"{{"failure":"{evidence}"}}"#));
        }
    }

    #[test]
    fn redacted_failure_has_no_output() {
        let failed = event("b", "1", 5, Status::Unhealthy);
        let history = History::from_events([with_reason(failed, "wrong password")], at(9));
        let query = r#"{"failure":{"host":"b","id":"1","redacted":true}}"#;
        for (healthy, expected) in [
            (false, r#"{"verdict":"status 503"}"#),
            (true, r#"{"verdict":null}"#),
        ] {
            assert_eq!(response_to(query, &history, checks(healthy)), expected);
        }
    }

    #[test]
    fn containers_are_sent_only_on_request() {
        for (query, expected) in [
            (
                r#"{"history":{"service":null,"since":9}}"#,
                r#"{"history":[]}"#,
            ),
            (
                r#"{"history":{"service":null,"since":9,"containers":true}}"#,
                r#"{"history_and_containers":[[],{"1":"web-1"}]}"#,
            ),
        ] {
            assert_eq!(
                response_to(query, &History::default(), checks(true)),
                expected
            );
        }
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
