//! A guest's short-lived connections: those that find a member, and those that test which other
//! hosts it can reach directly.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use catalog::Fingerprint;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use keys::{
    guest_connection::{ConnectError, GuestClient},
    peer_connection::{GuestConnectPurpose, PeerConnection},
    trust::TrustRejection,
};
use net::connector::{Address, Deadline, Dialer};
use problem::{Problem, ProblemReporter};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::mirror::ClusterMirror;

/// Timeout for connecting, and again for the handshake and hello messages.
const CONNECT_STEP_TIMEOUT: Duration = Duration::from_secs(4);
/// Time between two rounds of connection attempts. A round starts without waiting for the previous
/// one: after a network outage, a new attempt succeeds sooner than an old attempt's retransmitted
/// SYN.
const CONNECT_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Number of addresses tried in each round. Their attempts start [`CONNECT_STAGGER_DELAY`] apart.
const ADDRESSES_PER_ROUND: usize = 4;
const CONNECT_STAGGER_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of hosts that are probed for a direct connection at a time.
const CONCURRENT_PROBES_MAX: usize = 16;
const DIRECT_PROBE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// A connection that a member has accepted.
#[derive(Debug)]
pub(crate) struct GuestConnection {
    pub(crate) transport: PeerConnection,
    /// Name of the member.
    pub(crate) member: String,
    /// Address at which the guest reached the member, which may differ from the advertised one.
    pub(crate) address: SocketAddr,
    /// The guest's own (source) IP address on this connection.
    pub(crate) source: IpAddr,
    /// How long the three round trips of connection setup took.
    pub(crate) setup_time: Duration,
}

type ConnectAttempts =
    FuturesUnordered<BoxFuture<'static, (Address, Result<GuestConnection, ConnectError>)>>;

/// Finds a member that accepts this guest.
#[derive(Debug)]
pub struct MemberSearch {
    guest: GuestClient,
    dialer: Dialer,
    /// The addresses from the guest's join line. They may be the only addresses at which the guest
    /// can reach a member.
    seeds: Vec<Address>,
    /// The address that responded most recently.
    last: Option<Address>,
    next_round: Instant,
}

impl MemberSearch {
    /// Creates a search that begins with `seeds`, which must not be empty.
    pub fn new(guest: GuestClient, dialer: Dialer, seeds: Vec<Address>) -> Self {
        Self {
            guest,
            dialer,
            seeds,
            last: None,
            next_round: Instant::now(),
        }
    }

    fn connect_attempt(
        &self,
        address: Address,
        purpose: GuestConnectPurpose,
        delay: Duration,
        expelled: BTreeSet<Fingerprint>,
    ) -> BoxFuture<'static, (Address, Result<GuestConnection, ConnectError>)> {
        let (guest, dialer) = (self.guest.clone(), self.dialer.clone());
        Box::pin(async move {
            sleep(delay).await;
            let connecting = async {
                let began = Instant::now();
                let tcp = dialer
                    .connect(&address, Deadline::after(CONNECT_STEP_TIMEOUT))
                    .await;
                let tcp = tcp.map_err(io::Error::other)?;
                let (address, source) = (tcp.peer_addr()?, tcp.local_addr()?.ip());
                let greeted =
                    timeout(CONNECT_STEP_TIMEOUT, guest.connect(tcp, purpose, &expelled)).await;
                let (transport, member) = greeted.map_err(io::Error::from)??;
                Ok(GuestConnection {
                    transport,
                    member,
                    address,
                    source,
                    setup_time: began.elapsed(),
                })
            };
            let outcome = connecting.await;
            (address, outcome)
        })
    }

    /// Tries the seeds and the known members until one of them accepts the guest. Reports a problem
    /// while none does.
    ///
    /// # Errors
    /// If the invitation has ended.
    pub(crate) async fn connect_to_any_member(
        &mut self,
        mirror: Option<&ClusterMirror>,
    ) -> Result<GuestConnection, TrustRejection> {
        let expelled = mirror
            .map(|mirror| mirror.expelled.clone())
            .unwrap_or_default();
        let mut candidates = self.candidate_addresses(mirror);
        let mut attempts = ConnectAttempts::new();
        // The latest error of each seed.
        let mut errors = BTreeMap::<String, ConnectError>::new();
        let mut reporter = ProblemReporter::default();
        loop {
            let (address, outcome) = tokio::select! {
                Some(ended) = attempts.next() => ended,
                () = sleep_until(self.next_round) => {
                    self.next_round = Instant::now() + CONNECT_ROUND_INTERVAL;
                    for (position, address) in (0..).zip(self.next_round_addresses(&mut candidates)) {
                        attempts.push(self.connect_attempt(address, GuestConnectPurpose::Follow, CONNECT_STAGGER_DELAY * position, expelled.clone()));
                    }
                    continue;
                }
            };
            match outcome {
                Ok(connection) => {
                    self.last = Some(address);
                    reporter.replace_problems(None);
                    return Ok(connection);
                }
                Err(ConnectError::Ended(rejection)) => return Err(rejection),
                Err(error) if self.seeds.contains(&address) => {
                    errors.insert(address.authority(), error)
                }
                Err(_) => continue,
            };
            if self
                .seeds
                .iter()
                .any(|seed| !errors.contains_key(&seed.authority()))
            {
                continue;
            }
            let is_unknown = |error: &ConnectError| {
                matches!(error, ConnectError::Refused(TrustRejection::UnknownGuest))
            };
            // Give up if no seed knows this guest, but only before the first connection. Later, the
            // machine may be in another network, where the seeds' addresses belong to unrelated
            // hosts.
            if mirror.is_none() && errors.values().all(is_unknown) {
                return Err(TrustRejection::Forgotten);
            }
            reporter.replace_problems([no_member_problem(&errors)]);
        }
    }

    /// Returns the addresses of the seeds and known members, except the one that responded most
    /// recently.
    fn candidate_addresses(&self, mirror: Option<&ClusterMirror>) -> VecDeque<Address> {
        let members = mirror
            .into_iter()
            .flat_map(ClusterMirror::guest_serving_members);
        let members = members.map(|member| address_of(member.addr));
        let others = members.filter(|address| !self.seeds.contains(address));
        let all = self.seeds.iter().cloned().chain(others);
        all.filter(|address| Some(address) != self.last.as_ref())
            .collect()
    }

    /// Returns the addresses to try in the next round: the one that responded most recently, plus
    /// the next few `candidates` in round-robin order.
    fn next_round_addresses(&self, candidates: &mut VecDeque<Address>) -> Vec<Address> {
        let mut round = Vec::from_iter(self.last.clone());
        let count = candidates.len().min(ADDRESSES_PER_ROUND - round.len());
        round.extend(candidates.iter().take(count).cloned());
        candidates.rotate_left(count);
        round
    }
}

fn address_of(socket: SocketAddr) -> Address {
    Address {
        host: socket.ip().to_string(),
        port: socket.port(),
    }
}

fn no_member_problem(errors: &BTreeMap<String, ConnectError>) -> Problem {
    let causes = errors.iter().map(|(address, error)| match error {
        // This error has two possible causes, and the message lists both. The guest cannot
        // tell them apart, because in each case the connection is closed without a response.
        ConnectError::Failed(error) if is_closed_by_peer(error) => {
            format!(
                "{address} closed the connection: its agent is down, \
                 or does not list this machine in SIDECAR_GOSSIP_ALLOW"
            )
        }
        error => format!("{address}: {error}"),
    });
    let was_reached = errors
        .values()
        .any(|error| matches!(error, ConnectError::Failed(error) if is_closed_by_peer(error)));
    let remedy = if was_reached {
        "on the host that closed the connection, start or upgrade the agent, or add this \
         machine's address to SIDECAR_GOSSIP_ALLOW"
    } else {
        "check this machine's network or VPN; if this machine reaches the cluster at \
         a different address, set SIDECAR_SEEDS to that address"
    };
    Problem::failed("guest", "no cluster member responds; retrying")
        .with_cause(Vec::from_iter(causes).join("; "))
        .with_remedy(remedy)
}

fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// Result of probing an address.
#[derive(Debug)]
enum ProbeResult {
    Testing,
    /// The probed address belongs to the host with this name, which accepts the guest.
    Host(String),
    /// No host accepted the guest at the probed address. The probe is repeated at this time.
    Unreachable(Instant),
}

/// Probes that test which of the hosts with instances the guest can reach directly. The results
/// last for one connection to a member.
#[derive(Debug, Default)]
pub(crate) struct DirectPathProbes {
    /// Probe results, by `host:port`.
    results: HashMap<String, ProbeResult>,
    running: ConnectAttempts,
}

impl DirectPathProbes {
    /// Starts the probes that are due. The connected `member` is skipped.
    pub(crate) fn start_due_probes(
        &mut self,
        search: &MemberSearch,
        mirror: &ClusterMirror,
        member: &str,
    ) {
        let now = Instant::now();
        self.results
            .retain(|_, reach| !matches!(reach, ProbeResult::Unreachable(until) if *until <= now));
        let hosts = mirror.guest_serving_members();
        for host in hosts.filter(|host| host.name != member && mirror.has_instance_on(&host.name)) {
            let address = address_of(host.addr);
            if self.running.len() < CONCURRENT_PROBES_MAX
                && !self.results.contains_key(&address.authority())
            {
                self.results
                    .insert(address.authority(), ProbeResult::Testing);
                let expelled = mirror.expelled.clone();
                self.running.push(search.connect_attempt(
                    address,
                    GuestConnectPurpose::Probe,
                    Duration::ZERO,
                    expelled,
                ));
            }
        }
    }

    /// Waits for a probe to finish. Returns whether it found a host, or `None` immediately if no
    /// probe is running. Cancel safe.
    pub(crate) async fn await_next_result(&mut self) -> Option<bool> {
        let (address, outcome) = self.running.next().await?;
        let has_found = outcome.is_ok();
        let reach = match outcome {
            Ok(connection) => ProbeResult::Host(connection.member),
            Err(_) => ProbeResult::Unreachable(Instant::now() + DIRECT_PROBE_RETRY_DELAY),
        };
        self.results.insert(address.authority(), reach);
        Some(has_found)
    }

    /// Returns the gossip address of the host `name` if a probe has reached that host directly, and
    /// the host still serves guests.
    pub(crate) fn direct_address(&self, mirror: &ClusterMirror, name: &str) -> Option<SocketAddr> {
        let host = mirror.guest_serving_member(name)?;
        let reach = self.results.get(&address_of(host.addr).authority())?;
        matches!(reach, ProbeResult::Host(found) if found == name).then_some(host.addr)
    }
}
