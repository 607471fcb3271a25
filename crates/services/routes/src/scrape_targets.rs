//! Prometheus scrape targets: one for each TCP port that stand-ins forward to, on each instance of
//! a multi-host project. A target's destination reaches only that instance.
//!
//! Health, draining and locality are ignored. An instance that this host cannot reach is a target
//! without a destination, so that Prometheus shows it as down. An instance on a dead host is also
//! such a target, for as long as that host is listed. It is dropped earlier if its service's data
//! gets a new home.
//!
//! Docker may reuse a container's IP address, so a scrape could reach the wrong container. On this
//! host, the proxy prevents that by verifying which container has the address. On another host, the
//! tunnel request identifies the service, which rules out containers of other services. If a
//! container of the same service reuses the address, that host withdraws the old container's record
//! when it announces the new one.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use catalog::{AddressOwnership, Homes, InstanceRecord, Port, Protocol, Snapshot};

use serde::{Deserialize, Serialize};

use super::{Destination, TunneledPort, offered_ports::ServiceInstances};

/// The port on which a stand-in serves its service's Prometheus targets. It is below the ephemeral
/// port range, and not registered for any other use.
const PROMETHEUS_TARGETS_PORT: u16 = 27777;

/// Targets by the name of their service. No entry is empty.
pub type ScrapeTargets = BTreeMap<String, Arc<Vec<ScrapeTarget>>>;

/// A Prometheus scrape target: one TCP port of one instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrapeTarget {
    /// Host of the instance.
    pub hostname: String,
    /// ID of the instance.
    pub id: String,
    /// The version of the instance's image; see [`InstanceRecord::image_version`].
    pub version: String,
    /// Port inside the container.
    pub port: u16,
    address: Option<SocketAddr>,
    tunnel: Option<TunneledPort>,
    #[serde(rename = "residence")]
    address_ownership: Option<AddressOwnership>,
}

impl ScrapeTarget {
    /// Where this host connects to reach the port; `None` if it cannot.
    pub fn destination(&self) -> Option<Destination> {
        Some(Destination {
            address: self.address?,
            tunnel: self.tunnel,
            address_ownership: self.address_ownership,
        })
    }

    fn new(instance: &InstanceRecord, port: u16, destination: Option<Destination>) -> Self {
        Self {
            hostname: instance.hostname.clone(),
            id: instance.id.clone(),
            version: instance.image_version().to_owned(),
            port,
            address: destination.map(|destination| destination.address),
            tunnel: destination.and_then(|destination| destination.tunnel),
            address_ownership: destination.and_then(|destination| destination.address_ownership),
        }
    }
}

/// Returns the port on which a stand-in serves a service's scrape targets, skipping ports that the
/// service itself uses.
pub fn choose_targets_port(is_used: &dyn Fn(u16) -> bool) -> u16 {
    let mut numbers = PROMETHEUS_TARGETS_PORT..=u16::MAX;
    numbers.find(|number| !is_used(*number)).unwrap_or(u16::MAX)
}

/// Returns the sorted targets of a service.
pub(super) fn service_scrape_targets(
    name: &str,
    instances: Option<&ServiceInstances>,
    snapshot: &Snapshot,
    homes: &Homes,
) -> Vec<ScrapeTarget> {
    let mut targets = Vec::new();
    for offer in instances
        .into_iter()
        .flat_map(ServiceInstances::routable_instance_ports)
    {
        for port in forwarded_tcp_ports(&offer.record) {
            let destination = offer.stand_in_destination((Protocol::Tcp, port));
            targets.push(ScrapeTarget::new(&offer.record, port, destination));
        }
    }
    // Add the instances of dead hosts. Skip those already added above: a host that was only just
    // declared dead still has its instances in `offers`.
    let offers = instances.map_or(&[][..], |instances| &instances.offers);
    let is_offered = |lost: &InstanceRecord| {
        let mut offered = offers.iter().map(|offer| &offer.record);
        offered.any(|other| other.id == lost.id && other.hostname == lost.hostname)
    };
    let lost = dead_host_instances(snapshot).filter(|lost| lost.name == name);
    for lost in lost.filter(|lost| !is_offered(lost) && !homes.is_away_from_home(lost)) {
        targets.extend(forwarded_tcp_ports(lost).map(|port| ScrapeTarget::new(lost, port, None)));
    }
    // Sort for a stable result, since `offers` is in the order in which the records arrived.
    targets.sort_by(|a, b| (&a.hostname, &a.id, a.port).cmp(&(&b.hostname, &b.id, b.port)));
    targets
}

pub(super) fn dead_host_instances(
    snapshot: &Snapshot,
) -> impl Iterator<Item = &Arc<InstanceRecord>> {
    snapshot.departed.values().flat_map(|host| &host.instances)
}

/// Returns the TCP ports of a project's instance that stand-ins forward to.
fn forwarded_tcp_ports(instance: &InstanceRecord) -> impl Iterator<Item = u16> {
    let is_target = |port: &&Port| {
        instance.tags.is_in_compose_project()
            && port.is_routed_by_name()
            && port.protocol() == Some(Protocol::Tcp)
    };
    instance
        .port_list()
        .iter()
        .filter(is_target)
        .map(|port| port.port)
}
