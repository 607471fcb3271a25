//! The address that an agent with these settings advertises on this host.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use net::{
    advertise::{
        AdvertisedAddress, AdvertisedAddressSource, SeedRoute, best_advertise_candidates,
        choose_advertised_address,
    },
    interfaces::{interfaces, source_address_for},
    resolver::Resolver,
};
use problem::Problem;
use tokio::time::Instant;

use super::{Config, Seed};

/// Interval between DNS lookups of the seeds.
const SEED_RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for resolving all seeds once.
const SEED_RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Selects the advertised address according to the agent's settings.
#[derive(Debug)]
pub struct AddressSelector {
    /// Address from the settings; `None` to choose one.
    pub configured: Option<AdvertisedAddress>,
    seeds: Vec<Seed>,
    /// IP addresses of the seeds, as last resolved.
    resolved: Vec<IpAddr>,
    resolved_at: Option<Instant>,
    resolver: Resolver,
    exclude: Vec<IpAddr>,
    /// Whether gossip is bound to IPv4 alone.
    pub is_v4_only: bool,
}

impl AddressSelector {
    pub fn new(config: &Config, resolver: Resolver) -> Self {
        let bound = config.gossip_bind.ip();
        let bound = Some(bound).filter(|ip| !ip.is_unspecified());
        let by = |rule| move |ip| AdvertisedAddress { ip, rule };
        let configured = config
            .advertise_ip
            .map(by(AdvertisedAddressSource::Configured));
        let mut exclude = config.exclude_ips.clone();
        // Never advertise the services' bind address: it is the same on every host.
        exclude.push(config.bind_ip);
        Self {
            configured: configured.or_else(|| bound.map(by(AdvertisedAddressSource::Bound))),
            seeds: config.seeds.clone(),
            resolved: Vec::new(),
            resolved_at: None,
            resolver,
            exclude,
            is_v4_only: false,
        }
    }

    /// Returns the best address now; keeps `current` unless another one is better.
    pub async fn select_address(&mut self, current: Option<IpAddr>) -> AdvertisedAddress {
        if let Some(configured) = self.configured {
            return configured;
        }
        self.resolve_seeds().await;
        let seeds = self.resolved.iter().copied();
        self.best_address(seeds, current)
            .unwrap_or_else(|| AdvertisedAddress {
                ip: Ipv4Addr::LOCALHOST.into(),
                rule: AdvertisedAddressSource::LoopbackFallback,
            })
    }

    fn best_address(
        &self,
        seeds: impl Iterator<Item = IpAddr>,
        current: Option<IpAddr>,
    ) -> Option<AdvertisedAddress> {
        let fits = |ip: &IpAddr| ip.is_ipv4() || !self.is_v4_only;
        let routes = seeds.filter(fits).map(|seed| SeedRoute {
            seed,
            source: source_address_for(seed),
        });
        let mut interfaces = interfaces();
        for interface in &mut interfaces {
            interface.addresses.retain(fits);
        }
        choose_advertised_address(&interfaces, &Vec::from_iter(routes), &self.exclude, current)
    }

    /// Refreshes the seeds' IP addresses once [`SEED_RESOLVE_INTERVAL`] has passed. After a failed
    /// lookup, the next call tries again.
    async fn resolve_seeds(&mut self) {
        if self
            .resolved_at
            .is_some_and(|at| at.elapsed() < SEED_RESOLVE_INTERVAL)
        {
            return;
        }
        let mut addresses = Vec::new();
        let mut is_complete = true;
        let deadline = Instant::now() + SEED_RESOLVE_TIMEOUT;
        for seed in &self.seeds {
            let lookup = self.resolver.lookup_socket_addresses(&seed.host, seed.port);
            match tokio::time::timeout_at(deadline, lookup).await {
                Ok(Ok(ips)) => {
                    let mut ips: Vec<IpAddr> = ips.iter().map(SocketAddr::ip).collect();
                    // Sort the addresses, because name servers rotate the order of their answers.
                    ips.sort_unstable();
                    addresses.extend(ips);
                }
                Ok(Err(_)) | Err(_) => is_complete = false,
            }
        }
        // If a lookup failed, keep the addresses that are already known.
        if is_complete || self.resolved.is_empty() {
            self.resolved = addresses;
        }
        self.resolved_at = is_complete.then(Instant::now);
    }
}

/// Returns the address that an agent with this configuration would advertise, as far as it is known
/// without DNS lookups.
///
/// # Errors
/// No network interface has a suitable address.
pub fn advertise_address(config: &Config) -> Result<IpAddr, Problem> {
    Ok(select_address_without_dns(config)?.ip)
}

/// Returns the other addresses of this host that would be as suitable to advertise as `chosen`. The
/// list is empty unless the address was picked from the network interfaces, rather than determined
/// by the settings.
pub fn alternative_addresses(config: &Config, chosen: IpAddr) -> Vec<IpAddr> {
    if !select_address_without_dns(config)
        .is_ok_and(|address| address.rule == AdvertisedAddressSource::Interface)
    {
        return Vec::new();
    }
    let exclude = AddressSelector::new(config, Resolver::default()).exclude;
    let mut others = best_advertise_candidates(&interfaces(), &exclude);
    others.retain(|ip| *ip != chosen);
    others
}

fn select_address_without_dns(config: &Config) -> Result<AdvertisedAddress, Problem> {
    let selector = AddressSelector::new(config, Resolver::default());
    let seeds = config.seeds.iter();
    let seeds = seeds.filter_map(|seed| seed.host.parse().ok());
    let best = || selector.best_address(seeds, None);
    selector
        .configured
        .or_else(best)
        .ok_or_else(no_address_problem)
}

/// Returns the problem for a host without an address that other hosts can reach.
pub fn no_address_problem() -> Problem {
    Problem::failed(
        "address",
        "no network interface has an address that other hosts can reach",
    )
    .with_remedy("connect this host to a network, or set SIDECAR_ADVERTISE_IP")
}
