//! Reachability test: peers test whether they can connect to this host, as only they can know.
//!
//! The request goes to members that support it according to their metadata. A peer connects to the requesting host's
//! gossip address, and to endpoints of its instances as listed in the peer's own catalog. The request names the address,
//! since a host that peers cannot reach is dead or detached for them; an announcement would direct their probes there as
//! well. The report returns on the connection of the request. A missing report is not an error.
//!
//! The results decide whether this host is a member, see [`super::attachment`].

mod prober;

use std::{collections::BTreeSet, io, net::SocketAddr, sync::Arc, time::Duration};

use catalog::{Protocol, Service, Snapshot};
use problem::Problem;
use rand::seq::IndexedRandom as _;
use serde::{Deserialize, Serialize};
use tokio::{
    net::TcpStream,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::timeout,
};

pub use self::prober::ReachProber;
use super::{problems::unreachable_address, query::Answerer};
use crate::status::{Reachability, ReachabilityState, UnreachableInstance};
use net::half_open;
use routes::{View, is_loopback};

/// Maximum endpoints that a peer tests for one request, chosen at random.
const ENDPOINTS_MAX: usize = 16;
/// Maximum concurrent requests that a host handles; others get no answer.
const TESTS_MAX: usize = 4;
/// Connect timeout. Linux repeats a lost connection request after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Report of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct ReachReport {
    /// The tested gossip address.
    address: Option<SocketAddr>,
    /// Error of the connection to the gossip address; `None` if it succeeded.
    gossip: Option<String>,
    /// Endpoints that refused the connection.
    instances: Vec<UnreachableEndpoint>,
}

/// An endpoint that a peer could not connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct UnreachableEndpoint {
    id: String,
    service: String,
    endpoint: SocketAddr,
    reason: String,
}

/// An announced endpoint of a healthy instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AnnouncedEndpoint {
    address: SocketAddr,
    id: String,
    service: String,
}

/// Returns the endpoints at which other hosts reach the healthy instances of a host.
fn endpoints(snapshot: &Snapshot, host: &str) -> BTreeSet<AnnouncedEndpoint> {
    let host = snapshot.hosts.get(host);
    let services = host.into_iter().flat_map(|host| host.services());
    let alive = services.filter(|service| service.is_alive());
    alive.flat_map(|service| endpoints_of(service)).collect()
}

/// Returns those to which this host connects. Between private hosts there are none, and their ports may be closed.
fn direct_endpoints(view: &View, host: &str) -> Vec<AnnouncedEndpoint> {
    let peer = view.catalog.tunnel_hosts.get(host);
    match view.host.is_private || peer.is_some_and(|peer| peer.is_private) {
        true => Vec::new(),
        false => Vec::from_iter(endpoints(&view.catalog, host)),
    }
}

fn endpoints_of(service: &Service) -> impl Iterator<Item = AnnouncedEndpoint> {
    let ports = service.public_ports();
    let routed = ports.filter(|port| {
        port.service_port != 0 && port.port != 0 && port.protocol() == Some(Protocol::Tcp)
    });
    routed.filter_map(|port| {
        let ip = Service::address_of(port).filter(|ip| !is_loopback(ip) && !ip.is_unspecified())?;
        Some(AnnouncedEndpoint {
            address: SocketAddr::new(ip, port.port),
            id: service.id.clone(),
            service: service.name.clone(),
        })
    })
}

/// Returns the reason why a connection fails.
pub(crate) async fn failure<T>(connecting: impl Future<Output = io::Result<T>>) -> Option<String> {
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!("no answer within {CONNECT_TIMEOUT:?}")),
    }
}

/// Returns the answerer for test requests of other hosts. It blocks until the connections are tested.
pub fn answerer(gossip: memberlist::Handle, view_rx: watch::Receiver<Arc<View>>) -> Answerer {
    let tests = Semaphore::new(TESTS_MAX);
    Box::new(move |request| {
        let (address, name) = str::from_utf8(request).ok()?.split_once(' ')?;
        let listed = gossip.member(name).map(|member| member.addr);
        let address = address.parse().ok().or(listed)?;
        let _permit = tests.try_acquire().ok()?;
        let view = view_rx.borrow().clone();
        let all = direct_endpoints(&view, name);
        let chosen = all.sample(&mut rand::rng(), ENDPOINTS_MAX).cloned();
        let test = test(address, chosen.collect());
        let report = tokio::runtime::Handle::current().block_on(test);
        Some(serde_json::to_vec(&report).ok()?.into())
    })
}

async fn test(address: SocketAddr, endpoints: Vec<AnnouncedEndpoint>) -> ReachReport {
    let mut tests = JoinSet::new();
    for endpoint in endpoints {
        tests.spawn(async move {
            let reason = failure(half_open::test(endpoint.address)).await?;
            Some(UnreachableEndpoint {
                id: endpoint.id,
                service: endpoint.service,
                endpoint: endpoint.address,
                reason,
            })
        });
    }
    // Members count a reset as an error, and a connection without a message as a test.
    let gossip = failure(TcpStream::connect(address)).await;
    let mut instances: Vec<UnreachableEndpoint> =
        tests.join_all().await.into_iter().flatten().collect();
    instances.sort_by_key(|instance| instance.endpoint);
    ReachReport {
        address: Some(address),
        gossip,
        instances,
    }
}

/// Evaluates the reports. One peer that can connect is enough: others may be cut off themselves.
fn evaluate_reports(reports: &[(String, ReachReport)], address: SocketAddr) -> Reachability {
    let peers = reports.iter().map(|(peer, _)| peer.clone()).collect();
    let mut errors = reports.iter().map(|(_, report)| report.gossip.as_ref());
    let state = match reports {
        [] => ReachabilityState::Unknown,
        _ if errors.clone().any(|error| error.is_none()) => ReachabilityState::Reachable,
        _ => ReachabilityState::Unreachable,
    };
    let reason = errors.next().flatten().cloned();
    let reason = reason.filter(|_| state == ReachabilityState::Unreachable);
    let problem = reason
        .as_ref()
        .map(|reason| unreachable_address(address, reason));
    Reachability {
        state,
        peers,
        reason,
        remedy: problem.as_ref().map(Problem::advice),
        problem,
    }
}

/// Returns the endpoints that a peer could not connect to, each once.
fn unreachable_instances(reports: &[(String, ReachReport)]) -> Vec<UnreachableInstance> {
    let mut instances: Vec<UnreachableInstance> = Vec::new();
    for (peer, report) in reports {
        for refusal in &report.instances {
            if instances
                .iter()
                .all(|seen| seen.endpoint != refusal.endpoint)
            {
                instances.push(UnreachableInstance {
                    id: refusal.id.clone(),
                    service: refusal.service.clone(),
                    endpoint: refusal.endpoint,
                    peer: peer.clone(),
                    reason: refusal.reason.clone(),
                });
            }
        }
    }
    instances
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(peer: &str, gossip: Option<&str>) -> (String, ReachReport) {
        let gossip = gossip.map(str::to_owned);
        let report = ReachReport {
            gossip,
            ..ReachReport::default()
        };
        (peer.to_owned(), report)
    }

    #[test]
    fn host_is_unreachable_only_if_no_peer_can_connect() {
        let address = "10.0.0.1:7946".parse().unwrap();
        let state = |reports: &[(String, ReachReport)]| evaluate_reports(reports, address).state;
        assert_eq!(state(&[]), ReachabilityState::Unknown);
        let refused = || report("b", Some("Connection refused"));
        assert_eq!(
            state(&[report("a", None), refused()]),
            ReachabilityState::Reachable
        );
        let verdict = evaluate_reports(&[refused()], address);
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
        let record = catalog::json::decode_service(record.as_bytes()).unwrap();
        let (mut state, mut now) = (catalog::State::new("a", "lab"), crate::registry::now());
        now.wall = record.updated;
        state.apply(record, catalog::Author::Own, now).unwrap();
        for (is_own_private, is_private, count) in
            [(false, false, 1), (true, false, 0), (false, true, 0)]
        {
            let address = ([10, 0, 0, 2], 7946).into();
            state.set_tunnel_host(
                "b",
                Some(catalog::TunnelHost {
                    address,
                    is_private,
                }),
            );
            let mut view = View::of(state.snapshot().clone());
            Arc::make_mut(&mut view.host).is_private = is_own_private;
            assert_eq!(direct_endpoints(&view, "b").len(), count);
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
        let report = test(open, vec![endpoint(open), endpoint(closed)]).await;
        assert_eq!(report.gossip, None);
        let [refusal] = &report.instances[..] else {
            panic!("{report:?}");
        };
        assert_eq!(refusal.endpoint, closed);
        assert!(refusal.reason.contains("refused"), "{refusal:?}");
        let unreachable = unreachable_instances(&[("b".to_owned(), report)]);
        assert_eq!(
            (unreachable[0].peer.as_str(), unreachable[0].endpoint),
            ("b", closed)
        );
    }

    #[test]
    fn messages_of_released_versions_survive() {
        use host::released::{assert_messages_survive, gossip};
        assert_messages_survive::<ReachReport>(gossip("reach-answer"));
    }
}
