//! Advertised address of a running agent: chosen at the start, and updated when interfaces, routes or seeds change.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use problem::{Problem, Reporter};
use tokio::{sync::watch, time::Instant};
use tracing::info;

use super::Agent;
use crate::config::{Config, Seed};
use catalog::LocalHost;
use cluster::status::ClusterStatus;
use net::{
    advertise::{Advertised, Rule, SeedRoute, choose, equally_good},
    interfaces::{Reach, interfaces, reach, source_towards},
    resolver::Resolver,
};

/// Interval between checks of the network interfaces. One check takes about 50 µs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between DNS lookups of the seeds.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout of the DNS lookups of one check, for all seeds together.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Selects the advertised address according to the agent's settings.
#[derive(Debug)]
pub(super) struct AddressSelector {
    /// Address from the settings; `None` to choose one.
    configured: Option<Advertised>,
    seeds: Vec<Seed>,
    /// Addresses of the seeds, and the time of their lookup.
    resolved: Vec<IpAddr>,
    resolved_at: Option<Instant>,
    resolver: Resolver,
    exclude: Vec<IpAddr>,
    /// Whether gossip is bound to IPv4 alone.
    is_v4_only: bool,
}

impl AddressSelector {
    pub(super) fn new(config: &Config, resolver: Resolver) -> Self {
        let bound = config.gossip_bind.ip();
        let bound = Some(bound).filter(|ip| !ip.is_unspecified());
        let by = |rule| move |ip| Advertised { ip, rule };
        let configured = config.advertise_ip.map(by(Rule::Configured));
        let mut exclude = config.exclude_ips.clone();
        // The bind address of services is the same on every host.
        exclude.push(config.bind_ip);
        Self {
            configured: configured.or_else(|| bound.map(by(Rule::Bound))),
            seeds: config.seeds.clone(),
            resolved: Vec::new(),
            resolved_at: None,
            resolver,
            exclude,
            is_v4_only: false,
        }
    }

    /// Returns the best address now; keeps `current` unless another one is better.
    pub(super) async fn choose(&mut self, current: Option<IpAddr>) -> Advertised {
        if let Some(configured) = self.configured {
            return configured;
        }
        self.resolve().await;
        let seeds = self.resolved.iter().copied();
        self.best_address(seeds, current)
            .unwrap_or_else(|| Advertised {
                ip: Ipv4Addr::LOCALHOST.into(),
                rule: Rule::Nothing,
            })
    }

    fn best_address(
        &self,
        seeds: impl Iterator<Item = IpAddr>,
        current: Option<IpAddr>,
    ) -> Option<Advertised> {
        let fits = |ip: &IpAddr| ip.is_ipv4() || !self.is_v4_only;
        let routes = seeds.filter(fits).map(|seed| SeedRoute {
            seed,
            source: source_towards(seed),
        });
        let mut interfaces = interfaces();
        for interface in &mut interfaces {
            interface.addresses.retain(fits);
        }
        choose(&interfaces, &Vec::from_iter(routes), &self.exclude, current)
    }

    /// Resolves the seeds every [`RESOLVE_INTERVAL`], and on each call while a lookup fails.
    async fn resolve(&mut self) {
        if self
            .resolved_at
            .is_some_and(|at| at.elapsed() < RESOLVE_INTERVAL)
        {
            return;
        }
        let mut addresses = Vec::new();
        let mut is_complete = true;
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        for seed in &self.seeds {
            let lookup = self.resolver.endpoints(&seed.host, seed.port);
            match tokio::time::timeout_at(deadline, lookup).await {
                Ok(Ok(ips)) => {
                    let mut ips: Vec<IpAddr> = ips.iter().map(SocketAddr::ip).collect();
                    // Name servers rotate their answers; the order has no meaning here.
                    ips.sort_unstable();
                    addresses.extend(ips);
                }
                Ok(Err(_)) | Err(_) => is_complete = false,
            }
        }
        // An unreachable name server leaves the known addresses in place.
        if is_complete || self.resolved.is_empty() {
            self.resolved = addresses;
        }
        self.resolved_at = is_complete.then(Instant::now);
    }
}

/// Returns the facts about this host that are known at the start.
pub(super) fn local_host(config: &Config, advertised: IpAddr) -> LocalHost {
    LocalHost {
        address: Some(advertised),
        bind: Some(config.bind_ip),
        inner: inner_addresses(),
        is_private: config.gossip_security.is_private,
        ..LocalHost::default()
    }
}

/// Returns the addresses of bridges inside this host, such as Docker's.
fn inner_addresses() -> BTreeSet<IpAddr> {
    let interfaces = interfaces();
    let inner = interfaces
        .iter()
        .filter(|interface| reach(interface, &interfaces) == Reach::Inside);
    inner
        .flat_map(|interface| interface.addresses.iter().copied())
        .collect()
}

/// Returns the address that an agent with this configuration would advertise, as far as it is known without DNS
/// lookups.
///
/// # Errors
/// No network interface has a suitable address.
pub(crate) fn advertise_address(config: &Config) -> Result<IpAddr, Problem> {
    Ok(advertised(config)?.ip)
}

/// Returns the other addresses of this host that are as suitable as `chosen`; none if the settings have decided.
pub(crate) fn other_addresses(config: &Config, chosen: IpAddr) -> Vec<IpAddr> {
    if !advertised(config).is_ok_and(|address| address.rule == Rule::Interface) {
        return Vec::new();
    }
    let exclude = AddressSelector::new(config, Resolver::default()).exclude;
    let mut others = equally_good(&interfaces(), &exclude);
    others.retain(|ip| *ip != chosen);
    others
}

fn advertised(config: &Config) -> Result<Advertised, Problem> {
    let selector = AddressSelector::new(config, Resolver::default());
    let seeds = config.seeds.iter();
    let seeds = seeds.filter_map(|seed| seed.host.parse().ok());
    let best = || selector.best_address(seeds, None);
    selector.configured.or_else(best).ok_or_else(no_address)
}

/// Returns the socket address for gossip. IPv6 peers cannot reach a socket that is bound to IPv4 only, so an
/// advertised IPv6 address turns `0.0.0.0` into `::`.
pub(super) fn gossip_bind(config: &Config, advertised: &Advertised) -> SocketAddr {
    let bind = config.gossip_bind;
    let is_any_v4 = bind.ip() == IpAddr::from(Ipv4Addr::UNSPECIFIED);
    if is_any_v4 && advertised.ip.is_ipv6() {
        return SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), bind.port());
    }
    bind
}

/// Publishes the advertised address and the rule that chose it in the cluster status.
pub(super) fn publish_address(
    status_tx: &watch::Sender<ClusterStatus>,
    advertised: &Advertised,
    port: u16,
) {
    status_tx.send_modify(|cluster| {
        cluster.advertised = Some(SocketAddr::new(advertised.ip, port));
        cluster.chosen_by = advertised.rule.to_string();
    });
}

impl Agent {
    /// Announces a new address when the network changes.
    pub(super) fn start_address_monitor(
        &self,
        mut selector: AddressSelector,
        gossip: memberlist::Handle,
        advertised: &Advertised,
    ) {
        // The agent serves its own host at 127.0.0.1 until there is an address.
        let mut reporter = Reporter::default();
        reporter.set((advertised.rule == Rule::Nothing).then(|| no_address().demoted()));
        let bound = gossip.local_addr();
        selector.is_v4_only = bound.is_ipv4();
        let (advertise_tx, status_tx) =
            (self.advertise_tx.clone(), self.statuses.cluster_tx.clone());
        let host_tx = self.host_tx.clone();
        self.spawn(async move {
            let mut candidate = None;
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                host_tx.send_if_modified(|host| {
                    let before = std::mem::replace(&mut host.inner, inner_addresses());
                    before != host.inner
                });
                if selector.configured.is_some() {
                    continue;
                }
                let current = *advertise_tx.borrow();
                let chosen = selector.choose(Some(current)).await;
                if chosen.ip == current || chosen.rule == Rule::Nothing {
                    candidate = None;
                    continue;
                }
                // An address often disappears for a moment only, so a new one has to be chosen in two checks in a
                // row.
                if candidate.replace(chosen.ip) != Some(chosen.ip) {
                    continue;
                }
                info!(
                    from = %current, to = %chosen.ip, chosen_by = %chosen.rule,
                    "this host's address has changed; announcing the new one"
                );
                reporter.set(None);
                publish_address(&status_tx, &chosen, bound.port());
                gossip.set_advertise(chosen.ip).await;
                advertise_tx.send_replace(chosen.ip);
                host_tx.send_modify(|host| host.address = Some(chosen.ip));
            }
        });
    }
}

/// Returns the problem of a host that other hosts cannot join.
fn no_address() -> Problem {
    Problem::failed(
        "address",
        "no network interface has an address that other hosts can reach",
    )
    .fix("connect this host to a network, or set SIDECAR_ADVERTISE_IP")
}
