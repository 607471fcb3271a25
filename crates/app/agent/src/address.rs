//! Advertised address of a running agent: chosen at the start, and updated when interfaces, routes
//! or seeds change.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use catalog::LocalHost;
use cluster_state::status::ClusterStatus;
use config::{
    Config,
    advertise::{AddressSelector, no_address_problem},
};
use net::{
    advertise::{AdvertisedAddress, AdvertisedAddressSource},
    interfaces::{InterfaceReachability, interfaces, reachability},
};
use problem::ProblemReporter;
use tokio::sync::watch;
use tracing::info;

use super::Agent;

/// Interval between checks of the network interfaces. One check takes about 50 µs.
const INTERFACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Builds the initial `LocalHost` (this host's addresses and tunnel mode) from the configuration.
pub(super) fn initial_local_host(config: &Config, advertised: IpAddr) -> LocalHost {
    LocalHost {
        address: Some(advertised),
        bind: Some(config.bind_ip),
        bridge_addresses: bridge_addresses(),
        is_private: config.gossip_security.is_private,
        ..LocalHost::default()
    }
}

/// Returns the addresses of bridges inside this host, such as Docker's.
fn bridge_addresses() -> BTreeSet<IpAddr> {
    let interfaces = interfaces();
    let inner = interfaces.iter().filter(|interface| {
        reachability(interface, &interfaces) == InterfaceReachability::HostOnly
    });
    inner
        .flat_map(|interface| interface.addresses.iter().copied())
        .collect()
}

/// Returns the socket address for gossip. IPv6 peers cannot reach a socket that is bound to IPv4
/// only, so an advertised IPv6 address turns `0.0.0.0` into `::`.
pub(super) fn gossip_bind_address(config: &Config, advertised: &AdvertisedAddress) -> SocketAddr {
    let bind = config.gossip_bind;
    let is_any_v4 = bind.ip() == IpAddr::from(Ipv4Addr::UNSPECIFIED);
    if is_any_v4 && advertised.ip.is_ipv6() {
        return SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), bind.port());
    }
    bind
}

/// Updates the cluster status with the advertised address, and with the rule that chose it.
pub(super) fn publish_advertised_address(
    status_tx: &watch::Sender<ClusterStatus>,
    advertised: &AdvertisedAddress,
    port: u16,
) {
    status_tx.send_modify(|cluster| {
        cluster.advertised = Some(SocketAddr::new(advertised.ip, port));
        cluster.chosen_by = advertised.rule.to_string();
    });
}

impl Agent {
    /// Starts the task that watches the network, and advertises a new address when necessary.
    pub(super) fn start_address_monitor(
        &self,
        mut selector: AddressSelector,
        gossip: memberlist::Handle,
        advertised: &AdvertisedAddress,
    ) {
        // Having no address to advertise is only a warning: until one appears, the agent still
        // serves its own host at 127.0.0.1.
        let mut reporter = ProblemReporter::default();
        reporter.replace_problems(
            (advertised.rule == AdvertisedAddressSource::LoopbackFallback)
                .then(|| no_address_problem().into_warning()),
        );
        let bound = gossip.local_addr();
        selector.is_v4_only = bound.is_ipv4();
        let (advertise_tx, status_tx) =
            (self.advertise_tx.clone(), self.statuses.cluster_tx.clone());
        let host_tx = self.host_tx.clone();
        self.spawn_until_shutdown(async move {
            let mut candidate = None;
            loop {
                tokio::time::sleep(INTERFACE_CHECK_INTERVAL).await;
                host_tx.send_if_modified(|host| {
                    let before = std::mem::replace(&mut host.bridge_addresses, bridge_addresses());
                    before != host.bridge_addresses
                });
                if selector.configured.is_some() {
                    continue;
                }
                let current = *advertise_tx.borrow();
                let chosen = selector.select_address(Some(current)).await;
                if chosen.ip == current || chosen.rule == AdvertisedAddressSource::LoopbackFallback
                {
                    candidate = None;
                    continue;
                }
                // An address often disappears only briefly, so switch only if two consecutive
                // checks choose the same new one.
                if candidate.replace(chosen.ip) != Some(chosen.ip) {
                    continue;
                }
                info!(
                    from = %current, to = %chosen.ip, chosen_by = %chosen.rule,
                    "this host's address has changed; announcing the new one"
                );
                reporter.replace_problems(None);
                publish_advertised_address(&status_tx, &chosen, bound.port());
                gossip.set_advertised_ip(chosen.ip).await;
                advertise_tx.send_replace(chosen.ip);
                host_tx.send_modify(|host| host.address = Some(chosen.ip));
            }
        });
    }
}
