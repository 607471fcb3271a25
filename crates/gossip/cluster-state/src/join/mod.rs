//! Cluster join: joins the seeds at start, and again whenever one of them is missing from the
//! cluster, so that an agent that started before its seeds or was cut off for long rejoins.

pub mod known_members;
pub mod seeds;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use memberlist::{JoinOutcome, Member};
use problem::{Problem, ProblemReporter};
use rand::RngExt;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::info;

use self::seeds::{JoinLineSource, Seed, SeedError, SeedErrorKind, Seeds};
use crate::status::{ClusterStatus, SeedStatus};
use net::{bind_address, resolver::Resolver};
use sys::backoff::Backoff;

/// Initial retry delay after an attempt that left seeds missing.
const JOIN_RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// Maximum retry delay while this host is alone.
const ALONE_RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// Maximum retry delay while there are other members and only some seeds are missing.
pub const JOIN_RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Backoff between join attempts; see [`next_join_retry_delay`].
pub const JOIN_BACKOFF: Backoff = Backoff::new(JOIN_RETRY_DELAY_MIN, JOIN_RETRY_DELAY_MAX);

/// Returns the delay before the next attempt. `is_complete` means that all seeds are joined.
pub fn next_join_retry_delay(backoff: &mut Backoff, is_complete: bool, is_alone: bool) -> Duration {
    if is_complete {
        *backoff = Backoff::new(JOIN_RETRY_DELAY_MAX, JOIN_RETRY_DELAY_MAX);
    }
    match is_alone {
        true => backoff.next_delay_up_to(ALONE_RETRY_DELAY_MAX),
        false => backoff.next_delay(),
    }
}

/// Source of gossip keys for a host that its seeds reject.
pub trait GossipKeyFetcher: Send + Sync {
    /// Whether this host must fetch gossip keys before it can join. That is the case if it has no
    /// key yet or was expelled, since every seed would then reject it. If fetching the keys fails
    /// in that state, the result contains an error for each seed.
    fn is_renewal_needed(&self) -> bool;

    /// Whether this host was expelled. If so, the joiner does not report that the host is alone,
    /// because the key store already reports the expulsion.
    fn is_expelled(&self) -> bool;

    /// Asks these seeds for the current gossip keys.
    fn renew(&self, seeds: Vec<SocketAddr>) -> BoxFuture<'_, KeyRenewalOutcome>;
}

/// Result of [`GossipKeyFetcher::renew`].
#[derive(Debug)]
pub enum KeyRenewalOutcome {
    /// This host has newer keys, so the seeds may accept it now.
    Renewed,
    /// This host got no newer keys. The map has the reason for each seed, which is reported in
    /// place of the less specific error from gossip.
    Unchanged(BTreeMap<SocketAddr, SeedError>),
}

/// Joins the seeds, and joins them again when one is missing from the cluster.
#[derive(derive_more::Debug)]
#[debug("SeedJoiner({seeds:?})")]
pub struct SeedJoiner {
    seeds: Seeds,
    gossip: memberlist::Handle,
    /// Address at which peers reach this host.
    advertise_rx: watch::Receiver<IpAddr>,
    resolver: Resolver,
    status_tx: watch::Sender<ClusterStatus>,
    /// The seeds by address, as of the latest attempt.
    addresses: BTreeMap<SocketAddr, Seed>,
    aliases: UnadvertisedAddresses,
    /// Seeds that have been joined, or are this host.
    joined: BTreeSet<Seed>,
    /// Seeds that are this host.
    own: BTreeSet<Seed>,
    /// The problem to report for each seed that could not be joined.
    seed_errors: BTreeMap<Seed, Problem>,
    /// The failing seeds that have rejected this host.
    rejecting_seeds: BTreeSet<Seed>,
    reporter: ProblemReporter,
    /// Whether a join was attempted before. The first attempt also contacts seeds that are already
    /// members. Gossip may have told this host that they exist, but their service records only
    /// arrive in a state exchange.
    has_attempted: bool,
    key_renewal: Option<Box<dyn GossipKeyFetcher>>,
}

/// Addresses at which members are reachable but which they do not advertise, such as a seed's
/// additional addresses. Each address maps to the names of all members known after the last
/// exchange with it; the agent at that address is one of them.
#[derive(Debug, Default)]
struct UnadvertisedAddresses(BTreeMap<SocketAddr, BTreeSet<String>>);

impl UnadvertisedAddresses {
    fn record_members_seen_via(&mut self, address: SocketAddr, members: &[Member]) {
        let names = members.iter().map(|member| member.name.clone());
        self.0.insert(address, names.collect());
    }

    /// Whether the agent at `address` is a member. Returns `false` if that is uncertain.
    fn is_member(&self, address: SocketAddr, members: &[Member]) -> bool {
        let is_alive = |name: &String| members.iter().any(|member| member.name == *name);
        members.iter().any(|member| member.addr == address)
            || (members.len() > 1
                && self
                    .0
                    .get(&address)
                    .is_some_and(|names| names.iter().all(is_alive)))
    }
}

impl SeedJoiner {
    /// Creates a joiner for the configured seeds.
    pub fn new(
        seeds: Seeds,
        gossip: memberlist::Handle,
        advertise_rx: watch::Receiver<IpAddr>,
        resolver: Resolver,
        status_tx: watch::Sender<ClusterStatus>,
    ) -> Self {
        Self {
            seeds,
            gossip,
            advertise_rx,
            resolver,
            status_tx,
            addresses: BTreeMap::new(),
            aliases: UnadvertisedAddresses::default(),
            joined: BTreeSet::new(),
            seed_errors: BTreeMap::new(),
            rejecting_seeds: BTreeSet::new(),
            has_attempted: false,
            own: BTreeSet::new(),
            reporter: ProblemReporter::default(),
            key_renewal: None,
        }
    }

    /// Adds a way to get newer gossip keys from seeds that reject this host.
    #[must_use]
    pub fn with_key_renewal(self, key_renewal: Box<dyn GossipKeyFetcher>) -> Self {
        let key_renewal = Some(key_renewal);
        Self {
            key_renewal,
            ..self
        }
    }

    /// Joins these seeds. If they reject this host because its gossip keys are outdated, renews the
    /// keys and tries again. Returns the number of joined seeds, and the error for each remaining
    /// seed.
    async fn join(&self, seeds: &[SocketAddr]) -> (usize, Vec<(SocketAddr, SeedError)>) {
        let keys = self.key_renewal.as_ref();
        let mut outcome = JoinOutcome::default();
        let mut refused = seeds.to_vec();
        if keys.is_none_or(|keys| !keys.is_renewal_needed()) {
            outcome = self.gossip.join(seeds).await;
            let errors = outcome.errors.iter();
            let errors = errors.filter(|(_, error)| error.suggests_key_mismatch());
            refused = errors.map(|(address, _)| *address).collect();
        }
        let mut reasons = BTreeMap::new();
        if let Some(keys) = keys
            && !refused.is_empty()
        {
            match keys.renew(refused).await {
                KeyRenewalOutcome::Renewed => outcome = self.gossip.join(seeds).await,
                KeyRenewalOutcome::Unchanged(of_keys) => reasons = of_keys,
            }
        }
        outcome
            .errors
            .retain(|(seed, _)| !reasons.contains_key(seed));
        let errors = outcome
            .errors
            .into_iter()
            .map(|(seed, error)| (seed, error.into()));
        (outcome.contacted, errors.chain(reasons).collect())
    }

    /// Keeps the seeds joined until `shutdown`. Runs `first_attempt` once, after the first attempt,
    /// whether it has succeeded or not.
    pub async fn run(mut self, first_attempt: impl AsyncFnOnce(), shutdown: CancellationToken) {
        self.join_missing_seeds().await;
        first_attempt().await;
        let mut backoff = JOIN_BACKOFF;
        let mut delay = backoff.next_delay();
        while !self.seeds.list.is_empty() {
            let jitter = 0.8 + 0.4 * rand::rng().random::<f64>();
            let due = Instant::now() + delay.mul_f64(jitter);
            let mut members = self.gossip.watch_members();
            loop {
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    Ok(()) = members.changed(), if !self.seed_errors.is_empty() || self.all_seeds_are_this_host() => {
                        self.clear_joined_seed_errors().await;
                    }
                    Ok(()) = self.advertise_rx.changed() => {
                        // This host's address has changed. Retry at once, since the seeds may be
                        // reachable from the new address.
                        backoff = JOIN_BACKOFF;
                        break;
                    }
                    () = tokio::time::sleep_until(due) => break,
                }
            }
            let complete = self.join_missing_seeds().await;
            let alone = self.gossip.members().len() <= 1;
            delay = next_join_retry_delay(&mut backoff, complete, alone);
        }
    }

    /// Removes the errors of seeds that have joined this host meanwhile.
    async fn clear_joined_seed_errors(&mut self) {
        for member in self.gossip.members() {
            if let Some(seed) = self.addresses.get(&member.addr) {
                self.seed_errors.remove(seed);
            }
        }
        self.publish_seed_statuses().await;
    }

    /// Joins the seeds that are not members yet. Returns whether all seeds are joined afterwards.
    async fn join_missing_seeds(&mut self) -> bool {
        let (mut addresses, mut seed_errors) = resolve_seeds(&self.seeds, &self.resolver).await;
        self.addresses.clone_from(&addresses);
        if self.advertises_loopback_to_remote_seed(&addresses) {
            // Do not join yet: a seed would announce this host's loopback address to the cluster.
            let problem = Problem::failed(
                "seeds",
                "this host cannot join a cluster until it has an address",
            );
            self.reporter.replace_problems([
                problem.with_remedy("connect it to a network, or set SIDECAR_ADVERTISE_IP")
            ]);
            return false;
        }
        // Forget addresses that a seed name no longer resolves to: they may be reassigned to
        // another cluster.
        if seed_errors.is_empty() || !addresses.is_empty() {
            let own = SocketAddr::new(*self.advertise_rx.borrow(), self.gossip.local_addr().port());
            let seeds = addresses.keys().map(|seed| {
                if self.is_own_address(*seed) {
                    own
                } else {
                    *seed
                }
            });
            self.gossip.set_seeds(seeds.collect()).await;
        }
        let (own, others) = addresses
            .into_iter()
            .partition(|(address, _)| self.is_own_address(*address));
        addresses = others;
        self.own = BTreeMap::into_values(own).collect();
        self.own
            .retain(|own| addresses.values().all(|seed| seed != own));
        // A seed counts as joined if any one of its addresses works. Its other addresses may belong
        // to networks that this host is not in.
        let mut reached = BTreeSet::new();
        if self.has_attempted {
            let members = self.gossip.members();
            let (joined, missing) = addresses
                .into_iter()
                .partition(|(address, _)| self.aliases.is_member(*address, &members));
            addresses = missing;
            reached.extend(BTreeMap::into_values(joined));
        }
        self.has_attempted = true;
        self.rejecting_seeds.clear();
        if !addresses.is_empty() {
            let missing: Vec<SocketAddr> = addresses.keys().copied().collect();
            let (contacted, errors) = self.join(&missing).await;
            let mut failures = BTreeMap::new();
            for (address, error) in errors {
                if let Some(seed) = addresses.remove(&address) {
                    self.rejecting_seeds
                        .extend(error.kind.is_rejection().then(|| seed.clone()));
                    let problem = self
                        .seeds
                        .join_failure_problem(&seed, error.kind, error.reason);
                    failures.insert(seed, problem);
                }
            }
            let members = self.gossip.members();
            for (address, seed) in addresses {
                self.aliases.record_members_seen_via(address, &members);
                reached.insert(seed);
            }
            failures.retain(|seed, _| !reached.contains(seed));
            seed_errors.append(&mut failures);
            if contacted > 0 && members.len() > 1 {
                info!(contacted, members = members.len(), "joined the cluster");
            }
        }
        let complete = seed_errors.is_empty();
        self.seed_errors = seed_errors;
        self.publish_seed_statuses().await;
        complete
    }

    /// Whether this host advertises a loopback address although it listens on all interfaces and
    /// one of the `seeds` is on another machine. That seed could not connect back.
    fn advertises_loopback_to_remote_seed(&self, seeds: &BTreeMap<SocketAddr, Seed>) -> bool {
        let is_remote = |seed: &SocketAddr| !seed.ip().is_loopback() && !self.is_own_address(*seed);
        self.advertise_rx.borrow().is_loopback()
            && self.gossip.local_addr().ip().is_unspecified()
            && seeds.keys().any(is_remote)
    }

    fn all_seeds_are_this_host(&self) -> bool {
        self.seeds.list.iter().all(|seed| self.own.contains(seed))
    }

    /// Publishes each seed's status, and reports its problem. Once any seed is joined, the problems
    /// of the remaining seeds are downgraded to warnings. A seed that is this host itself counts as
    /// joined only if this host has peers.
    async fn publish_seed_statuses(&mut self) {
        let has_lost_members = !self.gossip.lost_members().await.is_empty();
        let seeds = self.seeds.list.iter().map(|seed| {
            let problem = self.seed_errors.get(seed);
            if problem.is_none() {
                self.joined.insert(seed.clone());
            }
            SeedStatus {
                seed: seed.to_string(),
                joined: self.joined.contains(seed),
                refuses: problem.is_some() && self.rejecting_seeds.contains(seed),
                reason: problem.map(|problem| problem.cause.clone()),
                remedy: problem.map(Problem::remedy_with_command),
            }
        });
        let seeds = seeds.collect();
        self.status_tx.send_modify(|cluster| cluster.seeds = seeds);

        let has_peers = self.gossip.watch_members().borrow().len() > 1;
        let has_joined = (self.joined.iter()).any(|seed| has_peers || !self.own.contains(seed));
        // Hide seed errors if this host has peers and its seeds come from a stored join line. Those
        // seeds were members when the line was created, and nobody keeps them up to date.
        let needs_seeds = !has_peers || self.seeds.line != Some(JoinLineSource::Stored);
        let problems = self.seed_errors.values().filter(|_| needs_seeds).cloned();
        let problems = problems.map(|problem| {
            if has_joined {
                problem.into_warning()
            } else {
                problem
            }
        });
        let is_expelled = self
            .key_renewal
            .as_ref()
            .is_some_and(|keys| keys.is_expelled());
        let is_alone =
            !has_peers && !self.own.is_empty() && self.all_seeds_are_this_host() && !is_expelled;
        self.reporter.replace_problems(
            problems.chain(is_alone.then(|| self.seeds.no_peers_problem(has_lost_members))),
        );
    }

    fn is_own_address(&self, address: SocketAddr) -> bool {
        is_own_address(
            address,
            *self.advertise_rx.borrow(),
            self.gossip.local_addr(),
        )
    }
}

/// Resolves the seeds. Returns their addresses, and the errors of those without an address.
pub async fn resolve_seeds(
    seeds: &Seeds,
    resolver: &Resolver,
) -> (BTreeMap<SocketAddr, Seed>, BTreeMap<Seed, Problem>) {
    let lookups = seeds.list.iter().map(async |seed| {
        let endpoints = resolver
            .lookup_socket_addresses(&seed.host, seed.port)
            .await;
        (seed, endpoints)
    });
    let (mut addresses, mut seed_errors) = (BTreeMap::new(), BTreeMap::new());
    for (seed, endpoints) in join_all(lookups).await {
        match endpoints {
            Ok(endpoints) => {
                addresses.extend(endpoints.into_iter().map(|address| (address, seed.clone())));
            }
            Err(error) => {
                seed_errors.insert(
                    seed.clone(),
                    seeds.join_failure_problem(seed, SeedErrorKind::Unresolved, error),
                );
            }
        }
    }
    (addresses, seed_errors)
}

/// Whether `address` is this agent's own gossip address, given the address that it is `bound` to.
/// If it is bound to all interfaces, every address of this host counts, including 127.0.0.1 and
/// those of its name in `/etc/hosts`.
pub fn is_own_address(address: SocketAddr, advertised: IpAddr, bound: SocketAddr) -> bool {
    address == SocketAddr::new(advertised, bound.port())
        || address == bound
        || (bound.ip().is_unspecified()
            && address.port() == bound.port()
            && bind_address::host_has_address(address.ip()))
}

#[cfg(test)]
mod tests {

    use super::*;

    fn members(names: &[&str]) -> Vec<Member> {
        let member = |name: &&str| crate::test_cluster::member(name, name.len(), "");
        names.iter().map(member).collect()
    }

    #[test]
    fn seed_alias_is_rejoined_only_after_a_member_dies() {
        let second: SocketAddr = "[fd00::1]:7946".parse().unwrap();
        let mut aliases = UnadvertisedAddresses::default();
        let three = members(&["a", "bb", "ccc"]);
        assert!(!aliases.is_member(second, &three));
        assert!(aliases.is_member(three[1].addr, &three));
        aliases.record_members_seen_via(second, &three);
        assert!(aliases.is_member(second, &three));
        assert!(aliases.is_member(second, &members(&["a", "bb", "ccc", "dddd"])));
        assert!(!aliases.is_member(second, &members(&["a", "bb"])));
        aliases.record_members_seen_via(second, &members(&["a"]));
        assert!(!aliases.is_member(second, &members(&["a"])), "alone");
    }
}
