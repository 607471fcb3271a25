//! Reachability test: peers test whether they can connect to this host, as only they can know.
//!
//! This host sends a test request to members whose metadata says that they support it. The peer
//! connects to this host's gossip address, and to the endpoints of this host's instances that the
//! peer's catalog lists. It returns its report on the connection of the request. A missing report
//! is not an error.
//!
//! The request contains the address to test, because peers list an unreachable host as dead or
//! detached. Announcing the address through gossip instead would also direct their gossip probes to
//! it.
//!
//! The results decide whether this host is a member, see [`crate::detached`].

pub mod broken_paths;
pub mod problems;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use catalog::{InstanceRecord, Protocol, Snapshot};
use futures_util::future::join_all;
use memberlist::Member;
use problem::Problem;
use rand::seq::IndexedRandom as _;
use serde::{Deserialize, Serialize};
use tokio::{
    net::TcpStream,
    sync::{Semaphore, mpsc, watch},
    time::timeout,
};

use self::problems::{peers_cannot_reach_us_problem, unreachable_address_problem};
use crate::status::{Reachability, ReachabilityState, UnreachableInstance};
use crate::{
    connect_failure::TIMEOUT_REASON_PREFIX,
    member_meta,
    peer_query::{PeerQuery, QueryTopic},
};
use net::half_open;
use routes::{RoutingView, is_loopback};

/// Timeout for a peer's reachability report. It covers connecting to the peer, plus the 2.5 s that
/// a failing test takes.
pub const REACH_REPORT_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum endpoints that a peer tests for one request, chosen at random.
const TESTED_ENDPOINTS_MAX: usize = 16;
/// Maximum number of test requests that a host handles concurrently; further ones get no response.
const CONCURRENT_TESTS_MAX: usize = 4;
/// Connect timeout. Linux retransmits a lost SYN after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);

/// Reachability reports, keyed by the name of the peer that ran the test.
pub type ReachReportsByPeer = BTreeMap<String, ReachabilityTestReport>;

/// A peer's report on whether it can connect to this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReachabilityTestReport {
    /// The tested gossip address.
    pub(crate) address: Option<SocketAddr>,
    /// Error of the connection to the gossip address; `None` if it succeeded.
    gossip: Option<String>,
    /// Instance endpoints that the peer could not connect to.
    pub(crate) instances: Vec<UnreachableEndpoint>,
    /// The peer that ran the test; `None` if this host has concluded the result itself.
    pub(crate) tester: Option<ReachabilityReportSender>,
}

impl ReachabilityTestReport {
    /// Creates the report of a test of the gossip address alone.
    pub fn new(
        address: SocketAddr,
        error: Option<String>,
        tester: Option<ReachabilityReportSender>,
    ) -> Self {
        Self {
            address: Some(address),
            gossip: error,
            instances: Vec::new(),
            tester,
        }
    }

    /// Whether the peer could connect to the gossip address.
    pub(crate) fn has_reached_gossip_address(&self) -> bool {
        self.gossip.is_none()
    }
}

/// The host that ran a reachability test and sent the report. It need not be a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReachabilityReportSender {
    pub(crate) name: String,
    /// The tester's cluster ID. Together with `seeds`, it tells whether the tester belongs to the
    /// same cluster; see [`Self::shares_cluster_with`].
    cluster: Option<String>,
    seeds: u32,
    pub(crate) has_instances: bool,
}

impl ReachabilityReportSender {
    /// Builds this host's own description for the reports that it sends, from its catalog and
    /// member list.
    pub fn describe_this_host(catalog: &Snapshot, members: &[Member]) -> Self {
        let name = &*catalog.hostname;
        let own = members.iter().find(|member| member.name == name);
        let affiliation = own.and_then(|own| member_meta::read_affiliation(&own.meta));
        Self {
            name: name.to_owned(),
            cluster: affiliation.and_then(|own| Some(own.cluster?.to_string())),
            seeds: affiliation.map_or(0, |own| own.seeds),
            has_instances: has_instances(catalog, name),
        }
    }

    pub(crate) fn shares_cluster_with(&self, other: &Self) -> bool {
        match (&self.cluster, &other.cluster) {
            (Some(ours), Some(theirs)) => ours == theirs,
            // If either cluster ID is unknown, the hosts count as one cluster only if they have the
            // same seeds. A host with other seeds, or with none, may have been removed from the
            // cluster on purpose.
            _ => self.seeds != 0 && self.seeds == other.seeds,
        }
    }
}

/// An endpoint that a peer could not connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnreachableEndpoint {
    id: String,
    service: String,
    endpoint: SocketAddr,
    reason: String,
}

/// An announced endpoint of a healthy instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AnnouncedEndpoint {
    address: SocketAddr,
    id: String,
    service: String,
}

/// Whether a host announces any instance, healthy or not.
pub(crate) fn has_instances(snapshot: &Snapshot, host: &str) -> bool {
    let host = snapshot.hosts.get(host);
    host.is_some_and(|host| host.live_records().next().is_some())
}

/// Returns the endpoints at which other hosts reach the healthy instances of a host.
pub(crate) fn announced_endpoints(snapshot: &Snapshot, host: &str) -> BTreeSet<AnnouncedEndpoint> {
    let host = snapshot.hosts.get(host);
    let services = host.into_iter().flat_map(|host| host.instances());
    let alive = services.filter(|record| record.is_alive());
    alive.flat_map(|record| endpoints_of(record)).collect()
}

/// Returns the endpoints of `host` that this host connects to directly. There are none if either
/// host requires tunnels, as their ports may be closed.
fn untunneled_endpoints(view: &RoutingView, host: &str) -> Vec<AnnouncedEndpoint> {
    let peer = view.catalog.tunnel_hosts.get(host);
    match view.host.is_private || peer.is_some_and(|peer| peer.is_private) {
        true => Vec::new(),
        false => Vec::from_iter(announced_endpoints(&view.catalog, host)),
    }
}

fn endpoints_of(record: &InstanceRecord) -> impl Iterator<Item = AnnouncedEndpoint> {
    let ports = record.public_ports();
    let routed = ports.filter(|port| {
        port.service_port != 0 && port.port != 0 && port.protocol() == Some(Protocol::Tcp)
    });
    routed.filter_map(|port| {
        let ip = InstanceRecord::port_ip_address(port)
            .filter(|ip| !is_loopback(ip) && !ip.is_unspecified())?;
        Some(AnnouncedEndpoint {
            address: SocketAddr::new(ip, port.port),
            id: record.id.clone(),
            service: record.name.clone(),
        })
    })
}

/// Awaits a connection attempt with a timeout, and returns the error message if it fails.
pub(crate) async fn connect_error<T>(
    connecting: impl Future<Output = io::Result<T>>,
) -> Option<String> {
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!("{TIMEOUT_REASON_PREFIX} {CONNECT_TIMEOUT:?}")),
    }
}

/// Asks a peer to test whether it can connect to the sender.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReachabilityTestQuery {
    /// The sender's gossip address; `None` to use the one in the member list.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) name: String,
}

impl PeerQuery for ReachabilityTestQuery {
    const TOPIC: QueryTopic = QueryTopic::Reach;
    const TIMEOUT: Duration = REACH_REPORT_TIMEOUT;
    type Response = ReachabilityTestReport;

    /// Encodes only the address, as plain text. The sender's name is already in the message header.
    fn encode(&self) -> Bytes {
        self.address
            .map_or_else(Bytes::new, |address| address.to_string().into())
    }

    fn decode(content: &[u8]) -> Option<Self> {
        let (address, name) = str::from_utf8(content).ok()?.split_once(' ')?;
        Some(Self {
            address: address.parse().ok(),
            name: name.to_owned(),
        })
    }
}

/// Returns the handler for other hosts' requests for a reachability test. The handler blocks until
/// it has tested the connections.
///
/// If this host cannot connect to a requesting host that has instances, the handler sends that
/// host's name to `unreached_tx`, for [`crate::reachability::broken_paths`].
pub fn reachability_query_handler(
    gossip: memberlist::Handle,
    unreached_tx: mpsc::Sender<String>,
    view_rx: watch::Receiver<Arc<RoutingView>>,
) -> impl Fn(ReachabilityTestQuery) -> Option<ReachabilityTestReport> {
    let tests = Semaphore::new(CONCURRENT_TESTS_MAX);
    move |query| {
        let name = query.name.as_str();
        let listed = gossip.member(name).map(|member| member.addr);
        let address = query.address.or(listed)?;
        let _permit = tests.try_acquire().ok()?;
        let view = view_rx.borrow().clone();
        let all = untunneled_endpoints(&view, name);
        let chosen = all.sample(&mut rand::rng(), TESTED_ENDPOINTS_MAX).cloned();
        let test = test_reachability(address, chosen.collect());
        let mut report = tokio::runtime::Handle::current().block_on(test);
        if !report.has_reached_gossip_address() && has_instances(&view.catalog, name) {
            // If the queue is full, the host's next request reports the failure again.
            let _ = unreached_tx.try_send(name.to_owned());
        }
        let members = gossip.watch_members().borrow().clone();
        report.tester = Some(ReachabilityReportSender::describe_this_host(
            &view.catalog,
            &members,
        ));
        Some(report)
    }
}

async fn test_reachability(
    address: SocketAddr,
    endpoints: Vec<AnnouncedEndpoint>,
) -> ReachabilityTestReport {
    let tests = endpoints.into_iter().map(|endpoint| async move {
        let reason = connect_error(half_open::probe(endpoint.address)).await?;
        Some(UnreachableEndpoint {
            id: endpoint.id,
            service: endpoint.service,
            endpoint: endpoint.address,
            reason,
        })
    });
    // Test the gossip port with a normal connection that is closed cleanly. Members log a reset as
    // an error, but recognise a connection without a message as a test.
    let gossip = connect_error(TcpStream::connect(address));
    let (gossip, tested) = tokio::join!(gossip, join_all(tests));
    let mut instances = Vec::from_iter(tested.into_iter().flatten());
    instances.sort_by_key(|instance| instance.endpoint);
    ReachabilityTestReport {
        instances,
        ..ReachabilityTestReport::new(address, gossip, None)
    }
}

/// Derives the reachability of the host `own` from the peers' reports. The host is reachable if any
/// peer can connect, since the peers that cannot may be cut off themselves.
pub(crate) fn reachability_from_reports(
    reports: &ReachReportsByPeer,
    own: &str,
    address: SocketAddr,
) -> Reachability {
    let failures = reports.iter();
    let failures = failures.filter_map(|(peer, report)| Some((peer, report.gossip.as_ref()?)));
    let (failed, reasons): (Vec<&String>, Vec<&String>) = failures.unzip();
    let mut result = Reachability {
        peers: reports.keys().cloned().collect(),
        ..Reachability::default()
    };
    if failed.len() < reports.len() {
        result.state = ReachabilityState::Reachable;
        let reason = reasons.first();
        result.problem =
            reason.map(|reason| peers_cannot_reach_us_problem(&failed, own, address, reason));
    } else if let Some(&reason) = reasons.first() {
        result.state = ReachabilityState::Unreachable;
        result.reason = Some(reason.clone());
        result.problem = Some(unreachable_address_problem(address, reason));
        result.remedy = result.problem.as_ref().map(Problem::remedy_with_command);
    }
    result
}

/// Returns the endpoints that a peer could not connect to, each once.
pub(crate) fn unreachable_instances(reports: &ReachReportsByPeer) -> Vec<UnreachableInstance> {
    let mut instances: Vec<UnreachableInstance> = Vec::new();
    // If some peers can reach this host, skip the reports of those that cannot. Their broken
    // network path already explains why they cannot connect to the instances.
    let is_reachable = reports
        .values()
        .any(ReachabilityTestReport::has_reached_gossip_address);
    let reports = reports.iter();
    for (peer, report) in
        reports.filter(|(_, report)| report.has_reached_gossip_address() == is_reachable)
    {
        for failure in &report.instances {
            if instances
                .iter()
                .all(|seen| seen.endpoint != failure.endpoint)
            {
                instances.push(UnreachableInstance {
                    id: failure.id.clone(),
                    service: failure.service.clone(),
                    endpoint: failure.endpoint,
                    peer: peer.clone(),
                    reason: failure.reason.clone(),
                });
            }
        }
    }
    instances
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(peer: &str, gossip: Option<&str>) -> (String, ReachabilityTestReport) {
        let gossip = gossip.map(str::to_owned);
        let report = ReachabilityTestReport {
            gossip,
            ..ReachabilityTestReport::default()
        };
        (peer.to_owned(), report)
    }

    #[test]
    fn host_is_unreachable_only_if_no_peer_can_connect() {
        let address = "10.0.0.1:7946".parse().unwrap();
        let evaluate =
            |reports: ReachReportsByPeer| reachability_from_reports(&reports, "own", address);
        assert_eq!(evaluate([].into()).state, ReachabilityState::Unknown);
        let refused = || report("b", Some("Connection refused"));
        let verdict = evaluate([report("a", None), refused()].into());
        assert_eq!(verdict.state, ReachabilityState::Reachable);
        let path = verdict.problem.unwrap().cause;
        assert!(path.starts_with("b cannot connect to own"), "{path}");
        let verdict = evaluate([refused()].into());
        assert_eq!(verdict.state, ReachabilityState::Unreachable);
        assert_eq!(verdict.peers, ["b"]);
        assert_eq!(verdict.reason.as_deref(), Some("Connection refused"));
        let remedy = verdict.remedy.unwrap();
        assert!(remedy.contains("port 7946 to 10.0.0.1"), "{remedy}");
    }

    #[test]
    fn ports_behind_tunnels_are_not_tested() {
        let record = r#"{"ID":"1","Hostname":"b","Updated":"2026-01-01T00:00:00Z","Ports":[
            {"Type":"tcp","Port":32768,"ServicePort":9500,"IP":"10.0.0.2"},
            {"Type":"tunnel-tcp-9501","Port":80,"ServicePort":0,"IP":"172.17.0.2"}]}"#;
        let record = catalog::json::decode_record(record.as_bytes()).unwrap();
        let (mut state, mut now) = (catalog::CatalogState::new("a", "lab"), crate::writer::now());
        now.wall = record.updated;
        state
            .merge_record(record, catalog::RecordAuthor::Own, now)
            .unwrap();
        for (is_own_private, is_private, count) in
            [(false, false, 1), (true, false, 0), (false, true, 0)]
        {
            let address = ([10, 0, 0, 2], 7946).into();
            state.set_tunnel_endpoint(
                "b",
                Some(catalog::TunnelHost {
                    address,
                    is_private,
                }),
            );
            let mut view = RoutingView::from_snapshot(state.snapshot().clone());
            Arc::make_mut(&mut view.host).is_private = is_own_private;
            assert_eq!(untunneled_endpoints(&view, "b").len(), count);
        }
    }

    #[tokio::test]
    async fn reports_endpoints_that_refuse_connections() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let closed = {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            listener.local_addr().unwrap()
        };
        let endpoint = |address: SocketAddr| AnnouncedEndpoint {
            address,
            id: address.port().to_string(),
            service: "web".to_owned(),
        };
        let report = test_reachability(open, vec![endpoint(open), endpoint(closed)]).await;
        assert_eq!(report.gossip, None);
        let [failure] = &report.instances[..] else {
            panic!("{report:?}");
        };
        assert_eq!(failure.endpoint, closed);
        assert!(failure.reason.contains("refused"), "{failure:?}");
        let unreachable = unreachable_instances(&[("b".to_owned(), report)].into());
        assert_eq!(
            (unreachable[0].peer.as_str(), unreachable[0].endpoint),
            ("b", closed)
        );
    }

    #[test]
    fn messages_of_released_versions_survive() {
        use sys::release_fixtures::{assert_messages_round_trip, recorded_gossip_messages};
        assert_messages_round_trip::<ReachabilityTestReport>(recorded_gossip_messages(
            "reach-answer",
        ));
    }
}
