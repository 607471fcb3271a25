//! Chooses the announced address of static services on this host that also listen on a loopback
//! address.
//!
//! Normally such a port is announced at the host's advertised address, with a `Locality` that keeps
//! each host's clients on their own host's instance.
//!
//! Another host may announce the same service at a loopback address and without a `Locality`, as
//! Go Sidecar does. That host may ignore this host's `Locality`, and send some of its clients
//! here. While the service has such an instance, this host announces loopback addresses too.

use std::{collections::BTreeSet, net::IpAddr};

use catalog::{InstanceRecord, LocalHost, Moment, PortClaimantFilter};

use super::CatalogReplica;

impl CatalogReplica {
    /// Updates the loopback ports from [`LocalHost::loopback_ports`], and re-announces the
    /// instances if they changed.
    pub fn set_loopback_ports(&mut self, host: &LocalHost, now: Moment) {
        if self.loopback_ports != host.loopback_ports {
            self.loopback_ports.clone_from(&host.loopback_ports);
            self.announce_all(now);
        }
    }

    /// Re-announces the local instances of the services that the current input has changed, if the
    /// choice between loopback and advertised address may have changed.
    pub fn reannounce_on_loopback_change(&mut self, now: Moment) {
        if self.loopback_ports.is_empty() {
            return;
        }
        let names = BTreeSet::from_iter(
            self.effects
                .changes
                .iter()
                .map(|change| &change.record.name),
        );
        let instances = names
            .into_iter()
            .flat_map(|name| self.instances.of_service(name));
        for key in Vec::from_iter(instances.map(|(key, _)| key.clone())) {
            self.announce_if_changed(&key, now);
        }
    }

    /// Switches a local record's ports back to their loopback addresses if another host announces
    /// the same service only on loopback. The module documentation explains why.
    pub(super) fn use_loopback_if_peer_does(&self, record: &mut InstanceRecord) {
        if self.loopback_ports.is_empty() || record.locality.is_none() {
            return;
        }
        let mut others = self
            .state
            .port_claimants(PortClaimantFilter::OfService(record.name.clone()));
        if !others.any(|other| other.hostname != record.hostname && is_loopback_only(other)) {
            return;
        }
        for port in record.ports.iter_mut().flatten() {
            let loopback = port
                .protocol()
                .and_then(|protocol| self.loopback_ports.get(&(protocol, port.port)));
            if let Some(ip) = loopback.filter(|_| port.service_port != 0) {
                port.ip = ip.to_string();
            }
        }
    }
}

fn is_loopback_only(record: &InstanceRecord) -> bool {
    let mut addresses = record
        .public_ports()
        .filter_map(InstanceRecord::port_ip_address);
    !record.is_tombstone()
        && record.locality.is_none()
        && addresses.any(|ip: IpAddr| ip.is_loopback())
}
