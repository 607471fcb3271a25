//! Notice for containers that their own host cannot reach: those in macvlan and ipvlan networks.
//!
//! The kernel passes no packets between the interface of a host and the macvlan and ipvlan interfaces on top of it. So
//! checks from the host fail, although other hosts reach the container.

use std::net::IpAddr;

use super::{
    super::{labels, types::Container},
    DockerWatcher,
};
use crate::Remark;
use net::interfaces::{interfaces, source_towards};

/// Drivers of networks that are isolated from their host, which are also the kinds of their interfaces.
const DRIVERS: [&str; 2] = ["macvlan", "ipvlan"];
/// The kind of check that always passes.
const NO_CHECK: &str = "AlwaysSuccessful";

impl DockerWatcher {
    /// The notice for a container that is announced in such a network, unless this host has an interface in it. It has a
    /// correction if the check needs a connection.
    pub(super) async fn isolation_notice(&mut self, container: &Container) -> Option<Remark> {
        let network = container.label(labels::NETWORK)?;
        let mut networks = container.networks();
        let address = networks.find(|(name, _)| *name == network)?.1?;
        let address: IpAddr = address.parse().ok()?;
        if !self.drivers.contains_key(network) {
            // A filter in front of the socket may refuse the request.
            let driver = match self.client.network(network).await {
                Ok(inspected) => inspected.driver,
                Err(error) => {
                    tracing::debug!(network, %error, "cannot inspect a network");
                    String::new()
                }
            };
            self.drivers.insert(network.to_owned(), driver);
        }
        let driver = self.drivers.get(network)?;
        let is_isolated = DRIVERS.contains(&driver.as_str()) && !has_interface(driver, address);
        let remark = Remark::new(format!(
            "a host cannot connect to its own containers in a {driver} network such as {network:?}: for other \
             hosts to use the service, set HealthCheck=Docker, or AlwaysSuccessful if the container has no \
             HEALTHCHECK; for this host to use it, add a {driver} interface with a route to {address}"
        ));
        let kind = container.label(labels::CHECK_KIND).unwrap_or_default();
        let is_kind = |passive: &&str| passive.eq_ignore_ascii_case(kind);
        is_isolated.then(|| match container.health() {
            _ if [labels::DOCKER_CHECK, NO_CHECK].iter().any(is_kind) => remark,
            Some(_) => remark.set(labels::CHECK_KIND, labels::DOCKER_CHECK),
            None => remark.set(labels::CHECK_KIND, NO_CHECK),
        })
    }
}

/// Whether packets to the address leave through an interface of this kind.
fn has_interface(kind: &str, address: IpAddr) -> bool {
    let source = source_towards(address);
    let all = interfaces();
    let mut through = all.iter().filter(|interface| interface.kind == kind);
    through.any(|interface| interface.addresses.iter().any(|ip| Some(*ip) == source))
}
