//! Queries all agents for their traffic, and responds to their queries.

use std::time::{Duration, SystemTime};

use catalog::{DepartedHost, DepartureKind, MemberImplementation, Snapshot, Timestamp};
use cluster_state::{
    member_meta,
    peer_query::{self, QueryTopic},
};
use memberlist::{Handle, Member, PeerRequestError, PeerRequestErrorKind};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use sys::task::run_blocking_work;

use crate::{HostTrafficHandle, TrafficQuery, TrafficSummary, report::HostTrafficReport};

const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between two traffic summaries. In a large cluster, the minimum is instead
/// [`REFRESH_INTERVAL_PER_HOST`] times the number of peers. Querying one peer takes less
/// than 0.5 ms of CPU time, so this keeps the CPU load low at any cluster size.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(2);
const REFRESH_INTERVAL_PER_HOST: Duration = Duration::from_millis(40);
/// Limit on the average bandwidth for the peers' responses, before compression. The refresh
/// interval grows to stay below it. This also bounds the traffic to the web page, because a summary
/// is smaller than the responses it is made from.
const RESPONSE_BYTES_PER_SECOND_MAX: f64 = 50_000.0;
/// Bytes on the wire for one query, excluding its response.
const PEER_QUERY_REQUEST_BYTES: usize = 1000;

/// Each queried member, with its undecoded traffic report or the error.
pub(crate) type PeerResponses = Vec<(Member, Result<Box<RawValue>, PeerRequestError>)>;

/// A traffic query as it is sent to another agent. The receiver recognises its [`QueryTopic`] by
/// the JSON key `traffic`.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerTrafficQuery {
    traffic: TrafficQuery,
}

impl peer_query::PeerQuery for PeerTrafficQuery {
    const TOPIC: QueryTopic = QueryTopic::Traffic;
    const TIMEOUT: Duration = PEER_QUERY_TIMEOUT;
    type Response = Box<RawValue>;
}

/// Collects the traffic stats of all hosts.
#[derive(Debug, Clone, Default)]
pub struct ClusterTrafficCollector {
    /// This host's own traffic stats.
    pub own: HostTrafficHandle,
    /// Gossip handle, used to query peers; `None` to read only this host's calls.
    pub gossip: Option<Handle>,
}

impl HostTrafficHandle {
    /// Responds to another agent's traffic query.
    pub async fn answer_peer_query(&self, query: PeerTrafficQuery) -> Option<Box<RawValue>> {
        let mut report = self.refresh_and_get_history().await.report(&query.traffic);
        report.guests = self.connected_guest_names();
        to_raw_value(&report).ok()
    }
}

impl ClusterTrafficCollector {
    /// Queries all agents and sums their traffic. `snapshot` is the local host's catalog. Hosts
    /// that cannot be queried are listed as missing.
    pub async fn collect_summary(
        &self,
        snapshot: &Snapshot,
        query: TrafficQuery,
    ) -> TrafficSummary {
        let host = snapshot.hostname.to_string();
        let departed = snapshot.departed.clone();
        let (hour, peers) = tokio::join!(
            self.own.refresh_and_get_history(),
            self.query_all_agents(&host, &query)
        );
        let (query, peers) = self.query_instance_stats(&host, &hour, query, peers).await;
        let guests = self.own.connected_guest_names();
        run_blocking_work(move || {
            let mut own = hour.report(&query);
            own.guests = guests;
            let refresh = summary_refresh_interval(peers.len(), bytes_per_summary(&own, &peers));
            let mut responses = Vec::with_capacity(peers.len() + 1);
            for (member, response) in peers {
                responses.push((member.name, decode_response(response)));
            }
            responses.push((host, Ok(own)));
            let now = Timestamp::from(SystemTime::now());
            let window_start = now.minus(Duration::from_secs(query.window_seconds));
            for host in departed.values() {
                // The host may have returned since the snapshot was taken.
                if responses.iter().any(|(name, _)| *name == host.name) {
                    continue;
                }
                if let Some(reason) = missing_stats_reason(host, window_start) {
                    responses.push((host.name.clone(), Err(reason.to_owned())));
                }
            }
            TrafficSummary::from_responses(now, query.window_seconds, refresh, &responses)
        })
        .await
    }

    /// Queries all other members, except those that run other software such as Serf.
    async fn query_all_agents(&self, from: &str, query: &TrafficQuery) -> PeerResponses {
        let mut members = self
            .gossip
            .as_ref()
            .map(Handle::members)
            .unwrap_or_default();
        members.retain(|member| {
            member.name != from
                && member_meta::software_kind(&member.meta) != MemberImplementation::Foreign
        });
        self.query_members(from, query, members).await
    }

    /// Sends the query to `members`, and returns each one's response or error. Returns an empty
    /// list if there is no gossip handle.
    pub(crate) async fn query_members(
        &self,
        from: &str,
        query: &TrafficQuery,
        members: Vec<Member>,
    ) -> PeerResponses {
        let traffic = query.clone();
        match &self.gossip {
            Some(gossip) => {
                peer_query::query_members(gossip, from, members, &PeerTrafficQuery { traffic })
                    .await
            }
            None => Vec::new(),
        }
    }
}

/// Returns the reason to show for the missing calls of a former member. Returns `None` if that host
/// cannot have made any calls since `window_start`.
fn missing_stats_reason(host: &DepartedHost, window_start: Timestamp) -> Option<&'static str> {
    match host.departure {
        _ if host.kind == Some(MemberImplementation::Foreign) => None,
        // Always report a dead host as missing. Its proxy may still serve clients, if only its
        // agent is down or the host is behind a partition.
        DepartureKind::Dead => Some("it is dead"),
        DepartureKind::Left => {
            let last_contact = host.last_heard.unwrap_or(host.since);
            (last_contact >= window_start).then_some("it has left the cluster")
        }
    }
}

fn decode_response(
    response: Result<Box<RawValue>, PeerRequestError>,
) -> Result<HostTrafficReport, String> {
    let response = response.map_err(|error| match error.kind {
        PeerRequestErrorKind::Unsupported => "its agent does not count traffic".to_owned(),
        _ => error.reason,
    })?;
    sys::json::decode(response.get()).map_err(|_| "malformed response".to_owned())
}

/// Returns how many bytes are sent over the network to produce and deliver one summary.
fn bytes_per_summary(own: &HostTrafficReport, peers: &PeerResponses) -> usize {
    let responses = peers
        .iter()
        .filter_map(|(_, response)| response.as_ref().ok());
    let of_peers: usize = responses
        .map(|response| response.get().len() + PEER_QUERY_REQUEST_BYTES)
        .sum();
    // Also count this host's own report, because it reaches the web page as part of each summary.
    of_peers + sys::json::encode(own).len()
}

/// Returns a refresh interval that keeps summaries cheap, however large the cluster is.
fn summary_refresh_interval(peers: usize, bytes: usize) -> Duration {
    let for_processor = REFRESH_INTERVAL_PER_HOST.mul_f64(peers as f64);
    let for_network = Duration::from_secs_f64(bytes as f64 / RESPONSE_BYTES_PER_SECOND_MAX);
    REFRESH_INTERVAL_MIN.max(for_processor).max(for_network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_clusters_refresh_less_often() {
        let seconds = |peers, bytes| summary_refresh_interval(peers, bytes).as_secs_f64();
        assert_eq!(seconds(9, 60_000), 2.0);
        assert_eq!(seconds(100, 110_000), 4.0);
        assert_eq!(seconds(100, 1_000_000), 20.0);
    }

    #[test]
    fn dead_hosts_are_missing_and_so_are_those_that_left_in_the_window() {
        let time = |seconds| Timestamp::EPOCH.plus(Duration::from_secs(seconds));
        for (departure, kind, at, expected) in [
            (
                DepartureKind::Dead,
                MemberImplementation::Ours,
                10,
                Some("it is dead"),
            ),
            (
                DepartureKind::Dead,
                MemberImplementation::Go,
                10,
                Some("it is dead"),
            ),
            (
                DepartureKind::Dead,
                MemberImplementation::Foreign,
                110,
                None,
            ),
            (
                DepartureKind::Left,
                MemberImplementation::Ours,
                110,
                Some("it has left the cluster"),
            ),
            (DepartureKind::Left, MemberImplementation::Ours, 10, None),
        ] {
            let host = DepartedHost {
                name: "b".to_owned(),
                address: ([10, 0, 0, 2], 7946).into(),
                kind: Some(kind),
                departure,
                since: time(at),
                last_heard: Some(time(at)),
                instances: Vec::new(),
            };
            assert_eq!(missing_stats_reason(&host, time(100)), expected, "{host:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn question_with_any_window_and_unknown_keys_is_answered() {
        let traffic = HostTrafficHandle::default();
        let query = r#"{"traffic":{"window_seconds":18446744073709551615,"later":1}}"#;
        let query = serde_json::from_str(query).unwrap();
        let response = traffic.answer_peer_query(query).await.unwrap();
        assert_eq!(
            response.get(),
            r#"{"seconds":0.0,"trouble":null,"services":[]}"#
        );
    }

    #[test]
    fn messages_of_released_versions_survive() {
        use sys::release_fixtures::{assert_messages_round_trip, recorded_gossip_messages};
        assert_messages_round_trip::<PeerTrafficQuery>(recorded_gossip_messages(
            "traffic-question",
        ));
        assert_messages_round_trip::<HostTrafficReport>(recorded_gossip_messages("traffic-answer"));
    }
}
