//! The state of one DNS name in the static file: the address in use, and the inputs for choosing
//! it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use catalog::Protocol;
use tokio::time::Instant;
use tracing::info;

use super::{
    failover::{AddressHealth, DnsNameInstancesHealth, DnsNameOutage},
    former_addresses::FormerDnsAddresses,
    own_hostname::ServerListenAddresses,
    port_tests::{PortKey, PortTests},
};

/// Maximum number of a DNS name's other addresses that are tested when its current address fails.
const ALTERNATIVE_ADDRESSES_MAX: usize = 8;

/// The addresses of one DNS name in the static file, and the instances and ports that use it.
#[derive(Debug, Default)]
pub(super) struct DnsName {
    /// IDs of the instances that use this name.
    pub(super) instances: BTreeSet<String>,
    /// The ports that use this name.
    pub(super) ports: BTreeSet<PortKey>,
    pub(super) address: Option<IpAddr>,
    pub(super) former: FormerDnsAddresses,
    /// The addresses on which each port's server was seen listening. Only set if the name is this
    /// host's own name.
    pub(super) own_ports: Option<BTreeMap<PortKey, ServerListenAddresses>>,
    outage: Option<DnsNameOutage>,
}

impl DnsName {
    /// Creates the state of a DNS name that is known to have last resolved to `address`.
    pub(super) fn with_address(address: IpAddr) -> Self {
        Self {
            address: Some(address),
            ..Self::default()
        }
    }

    /// Switches to `address`, which was selected from the `listed` DNS results.
    pub(super) fn set_resolved_address(
        &mut self,
        name: &str,
        address: IpAddr,
        listed: &[IpAddr],
        now: Instant,
    ) {
        let Some(old) = self.address.replace(address).filter(|old| *old != address) else {
            return;
        };
        self.outage = None;
        // If DNS still lists the old address, this is not a failover. The switch only happened
        // because an address of the preferred IP family has become available.
        if listed.contains(&old) {
            return;
        }
        let was_rotating = self.former.is_round_robin();
        self.former.record_former_address(old, address);
        self.former.count_dns_address_change(now);
        if self.former.is_round_robin() && !was_rotating {
            info!(
                name,
                "the DNS name rotates among several addresses, so its changes close no connections"
            );
        }
    }

    /// Returns the addresses and ports to test by connecting. `local_ip` is this host's advertised
    /// address or, behind NAT, the local address that it maps to.
    pub(super) fn ports_to_test(
        &self,
        alternatives: &[IpAddr],
        local_ip: IpAddr,
    ) -> Vec<(IpAddr, PortKey)> {
        let Some(address) = self.address else {
            return Vec::new();
        };
        if self.own_ports.is_some() {
            let ports = self.ports.iter();
            return Vec::from_iter(ports.flat_map(|port| [(address, *port), (local_ip, *port)]));
        }
        if alternatives.is_empty() {
            return Vec::new();
        }
        let count = if self.outage.is_some() {
            ALTERNATIVE_ADDRESSES_MAX
        } else {
            0
        };
        let addresses = alternatives.iter().copied().take(count).chain([address]);
        Vec::from_iter(addresses.flat_map(|ip| self.tcp_ports().map(move |port| (ip, port))))
    }

    /// If this DNS name is the host's own name, records from the port `tests` which addresses each
    /// server listens on. Returns whether that changed.
    pub(super) fn record_listen_addresses(&mut self, tests: &PortTests, local_ip: IpAddr) -> bool {
        let (Some(own_ports), Some(address)) = (&mut self.own_ports, self.address) else {
            return false;
        };
        let before = own_ports.clone();
        own_ports.retain(|port, _| self.ports.contains(port));
        own_ports.extend(self.ports.iter().filter_map(|&port| {
            let listening = ServerListenAddresses::from_port_test_results(
                tests.is_open(address, port)?,
                tests.is_open(local_ip, port)?,
            );
            Some((port, listening?))
        }));
        *own_ports != before
    }

    /// If the address in use has failed, switches to one of the `alternatives` and returns it.
    /// `failing` holds the addresses at which each instance's health check fails
    /// ([`catalog::LocalHost::failing_targets`]).
    pub(super) fn switch_address_if_failed(
        &mut self,
        alternatives: &[IpAddr],
        tests: &PortTests,
        failing: &BTreeMap<String, Vec<IpAddr>>,
        now: Instant,
    ) -> Option<IpAddr> {
        let old = self.address.filter(|_| self.own_ports.is_none())?;
        let open_ports = |ip| -> Option<usize> {
            let results = self
                .tcp_ports()
                .map(|port| tests.is_open(ip, port).map(usize::from));
            results.sum()
        };
        let checks = self.instances.iter().map(|id| match failing.get(id) {
            None => DnsNameInstancesHealth::Passing,
            Some(addresses) if addresses.contains(&old) => DnsNameInstancesHealth::Failed,
            Some(_) => DnsNameInstancesHealth::Pending,
        });
        let current = AddressHealth {
            address: old,
            checks: checks.min()?,
            ports: self.tcp_ports().count(),
            open_ports: open_ports(old)?,
        };
        if current.is_healthy_and_not_all_closed() {
            self.outage = None;
            return None;
        }
        let tested = Vec::from_iter(
            alternatives
                .iter()
                .filter_map(|ip| Some((*ip, open_ports(*ip)?))),
        );
        let outage = self.outage.get_or_insert_with(|| DnsNameOutage::new(now));
        let new = outage.next_failover_address(current, &tested, now)?;
        self.former.record_former_address(old, new);
        self.address = Some(new);
        Some(new)
    }

    /// Returns the addresses on which the server of a port listens. They are only tested if this
    /// DNS name is the host's own name; otherwise the default value is returned.
    pub(super) fn server_listen_addresses(&self, port: PortKey) -> ServerListenAddresses {
        let listening = self.own_ports.as_ref().and_then(|ports| ports.get(&port));
        listening.copied().unwrap_or_default()
    }

    fn tcp_ports(&self) -> impl Iterator<Item = PortKey> {
        self.ports
            .iter()
            .copied()
            .filter(|port| port.0 == Protocol::Tcp)
    }
}
