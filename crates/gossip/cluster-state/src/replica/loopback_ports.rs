//! Ports that the static file lists under the host's own name, and whose servers also listen on a
//! loopback address.
//!
//! They are announced at the advertised address, with a `Locality` that keeps each host's clients
//! at its own instance. But a host whose own instance has a loopback address and no `Locality`, as
//! with 0.7.0, may ignore that and share its clients. So while the service has such an instance,
//! these ports keep their loopback addresses too.

use std::{collections::BTreeSet, net::IpAddr};

use catalog::{Claimants, LocalHost, Now, Service};

use super::Replica;

impl Replica {
    /// Updates the loopback ports from [`LocalHost::loopback_ports`], and re-announces the
    /// instances if they changed.
    pub fn set_loopback_ports(&mut self, host: &LocalHost, now: Now) {
        if self.loopback_ports != host.loopback_ports {
            self.loopback_ports.clone_from(&host.loopback_ports);
            self.announce_all(now);
        }
    }

    /// Announces the instances of the services that the current input has changed, if their
    /// addresses may depend on that.
    pub fn review_loopback_ports(&mut self, now: Now) {
        if self.loopback_ports.is_empty() {
            return;
        }
        let names = BTreeSet::from_iter(
            self.effects
                .changes
                .iter()
                .map(|change| &change.service.name),
        );
        let instances = names
            .into_iter()
            .flat_map(|name| self.instances.of_service(name));
        for key in Vec::from_iter(instances.map(|(key, _)| key.clone())) {
            self.announce(&key, now);
        }
    }

    /// Restores the loopback addresses in a local record if another host announces the same service
    /// only on loopback.
    pub(super) fn restore_loopback_ports(&self, record: &mut Service) {
        if self.loopback_ports.is_empty() || record.locality.is_none() {
            return;
        }
        let mut others = self
            .state
            .claimants(Claimants::OfService(record.name.clone()));
        if !others.any(|other| other.hostname != record.hostname && is_host_only(other)) {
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

fn is_host_only(record: &Service) -> bool {
    let mut addresses = record.public_ports().filter_map(Service::address_of);
    !record.is_tombstone()
        && record.locality.is_none()
        && addresses.any(|ip: IpAddr| ip.is_loopback())
}
