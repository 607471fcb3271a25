//! Endpoints that have left their routes, and the treatment of their connections.
//!
//! Such an endpoint *lingers*, and keeps its connections, while an alive or draining instance is at
//! its address, or while its host runs without an agent. Otherwise it is *dead*, and its
//! connections are closed. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use catalog::{InstanceRecord, LocalHost, Snapshot};

use routes::PortKey;

/// How long a dead endpoint is remembered. It is forgotten earlier if an instance returns to its
/// address.
const DEAD_ENDPOINT_TTL: Duration = Duration::from_secs(23 * 3600);
/// Maximum number of dead endpoints that are remembered. The oldest is evicted first.
const DEAD_ENDPOINTS_MAX: usize = 8192;
/// Number of passes that close the connections to a dead endpoint. The second pass catches
/// connections that were still being opened during the first.
const CLOSE_ATTEMPTS: u8 = 2;

/// Identifies an endpoint: the protocol and service port of its route, and its address.
pub type ServiceEndpoint = (PortKey, SocketAddr);
/// An instance: its host and its ID.
type InstanceKey = (String, String);

/// Endpoints that are no longer in a route. One whose instance may still be running is *lingering*,
/// and keeps its connections. Any other is *dead*, and its connections are closed.
#[derive(Debug, Default)]
pub struct RemovedEndpoints {
    lingering: BTreeMap<ServiceEndpoint, InstanceKey>,
    /// Dead endpoints, with the time of their death.
    dead: BTreeMap<ServiceEndpoint, Instant>,
    /// Dead endpoints whose connections still have to be closed, each with its number of remaining
    /// close passes.
    closings: HashMap<ServiceEndpoint, u8>,
    /// For endpoints on this host: maps the local IP address that routes use to the host's
    /// advertised address, which the catalog uses. Entries are never removed, as connections
    /// outlive a change of the local address.
    advertised: HashMap<IpAddr, IpAddr>,
}

impl RemovedEndpoints {
    /// Records which local IP addresses the routes use for endpoints on this host, where the
    /// catalog uses the host's advertised address.
    pub(super) fn record_local_addresses(&mut self, host: &LocalHost) {
        let local = host
            .nat_local_addresses
            .values()
            .chain(host.loopback_ports.values());
        self.advertised
            .extend(local.filter_map(|ip| Some((*ip, host.address?))));
    }

    /// Returns the addresses under which an endpoint may appear in the catalog: `address` itself
    /// and, for an endpoint on this host, the same port at the host's advertised IP address.
    fn catalog_addresses(&self, address: SocketAddr) -> impl Iterator<Item = SocketAddr> + use<> {
        let advertised = self.advertised.get(&address.ip());
        let advertised = advertised.map(|ip| SocketAddr::new(*ip, address.port()));
        [address].into_iter().chain(advertised)
    }

    /// Starts tracking an endpoint that has left its route. Its connections stay open until
    /// [`Self::mark_dead_endpoints`] finds that `instance` is gone.
    pub(super) fn track_removed_endpoint(
        &mut self,
        endpoint: ServiceEndpoint,
        instance: InstanceKey,
    ) {
        self.lingering.insert(endpoint, instance);
    }

    /// Starts tracking the endpoints that an earlier agent left in the BPF maps. The maps do not
    /// record which instances they belong to.
    pub fn track_inherited(
        &mut self,
        endpoints: BTreeSet<ServiceEndpoint>,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let holders = instances_by_address(snapshot);
        for endpoint in endpoints {
            match self
                .catalog_addresses(endpoint.1)
                .find_map(|at| holders.get(&at))
            {
                Some(instance) => self.track_removed_endpoint(endpoint, instance.clone()),
                None => self.mark_dead(endpoint, now),
            }
        }
    }

    /// Stops tracking an endpoint that is back in a route. Its remaining connections stay open.
    pub(super) fn remove(&mut self, endpoint: &ServiceEndpoint) {
        self.lingering.remove(endpoint);
        self.dead.remove(endpoint);
        self.closings.remove(endpoint);
    }

    /// Marks removed endpoints as dead if their instance is gone, or if they are on one of the
    /// `lost_hosts`.
    pub fn mark_dead_endpoints(
        &mut self,
        snapshot: &Snapshot,
        lost_hosts: &BTreeSet<IpAddr>,
        now: Instant,
    ) {
        let ended = self.lingering.iter().filter(|((_, address), instance)| {
            lost_hosts.contains(&address.ip())
                || !self
                    .catalog_addresses(*address)
                    .any(|at| should_keep_connections(snapshot, instance, at))
        });
        for endpoint in ended.map(|(endpoint, _)| *endpoint).collect::<Vec<_>>() {
            self.mark_dead(endpoint, now);
        }
    }

    /// Removes expired dead endpoints, and the oldest above [`DEAD_ENDPOINTS_MAX`].
    pub(super) fn prune_dead(&mut self, now: Instant) {
        self.dead
            .retain(|_, since| now < *since + DEAD_ENDPOINT_TTL);
        if self.dead.len() > DEAD_ENDPOINTS_MAX {
            let mut dead = Vec::from_iter(std::mem::take(&mut self.dead));
            dead.sort_by_key(|(_, since)| *since);
            self.dead = dead.into_iter().rev().take(DEAD_ENDPOINTS_MAX).collect();
        }
    }

    /// Returns the endpoints whose connections are to be closed now.
    pub fn take_endpoints_to_close(&mut self) -> BTreeSet<ServiceEndpoint> {
        let endpoints = self.closings.keys().copied().collect();
        self.closings.retain(|_, remaining| {
            *remaining -= 1;
            *remaining > 0
        });
        endpoints
    }

    /// Addresses of the endpoints that have left their route, but whose connections may stay open.
    pub(super) fn kept_open_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.lingering.keys().map(|(_, address)| *address)
    }

    /// Returns the IP addresses to probe, to find out whether hosts without a running agent are
    /// still up. Only hosts with a removed endpoint whose connections are being kept open are
    /// included. A host whose agent is expected to return is not probed.
    pub fn hosts_without_agent(&self, snapshot: &Snapshot) -> BTreeSet<IpAddr> {
        let endpoints = self.lingering.iter();
        let orphaned = endpoints.filter(|(_, (host, _))| {
            !host_has_agent(snapshot, host) && !snapshot.silent.contains_key(&**host)
        });
        orphaned.map(|((_, address), _)| address.ip()).collect()
    }

    pub(super) fn dead_endpoint_count(&self) -> usize {
        self.dead.len()
    }

    fn mark_dead(&mut self, endpoint: ServiceEndpoint, now: Instant) {
        self.lingering.remove(&endpoint);
        self.dead.insert(endpoint, now);
        self.closings.insert(endpoint, CLOSE_ATTEMPTS);
    }
}

fn public_socket_addresses(record: &InstanceRecord) -> impl Iterator<Item = SocketAddr> {
    record.public_ports().filter_map(|port| {
        let ip: IpAddr = InstanceRecord::port_ip_address(port)?;
        Some(SocketAddr::new(ip, port.port))
    })
}

/// Whether connections to an endpoint that has left its route should stay open. They stay open
/// while the instance is alive or draining at that address. They also stay open if the instance's
/// host has no agent, as nothing could then report that the instance has stopped.
fn should_keep_connections(
    snapshot: &Snapshot,
    (hostname, id): &InstanceKey,
    address: SocketAddr,
) -> bool {
    let record = snapshot.instance_by_host_and_id(hostname, id);
    !host_has_agent(snapshot, hostname)
        || record.is_some_and(|record| {
            record.is_alive_or_draining()
                && public_socket_addresses(record).any(|own| own == address)
        })
}

fn host_has_agent(snapshot: &Snapshot, hostname: &str) -> bool {
    snapshot.members.contains_key(hostname)
}

/// Maps the address of each instance in the catalog to that instance's host name and ID.
fn instances_by_address(snapshot: &Snapshot) -> HashMap<SocketAddr, InstanceKey> {
    let records = snapshot.instances();
    let there = records.filter(|record| {
        record.is_alive_or_draining() || !host_has_agent(snapshot, &record.hostname)
    });
    there
        .flat_map(|record| {
            public_socket_addresses(record)
                .map(|address| (address, (record.hostname.clone(), record.id.clone())))
        })
        .collect()
}

#[cfg(test)]
mod tests;
