//! Short-lived cache of the kernel's routes and interfaces. Failures are not cached.
//!
//! A new container or network is never rejected because of a cached entry: a new container has a
//! new address, and a new network has a new interface index.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use net::interfaces::{self, Interface, NextHop};

/// Time after which the whole cache is cleared.
pub(super) const TOPOLOGY_CACHE_TTL: Duration = Duration::from_secs(2);
/// Maximum number of cached next hops. Further addresses are looked up every time.
pub(super) const CACHED_NEXT_HOPS_MAX: usize = 4096;
/// The Open vSwitch ports through which pods reach their node, with Antrea, Kube-OVN, OVN-Kubernetes
/// and OpenShift SDN. The kernel does not show what is behind such a port, so only its name tells it
/// from an uplink.
const POD_GATEWAYS: [&str; 4] = ["antrea-gw0", "ovn0", "ovn-k8s-mp0", "tun0"];

/// Source of routes and interfaces, so that tests can replace the kernel.
pub(super) trait TopologySource {
    fn next_hop(&mut self, address: SocketAddr) -> io::Result<NextHop>;

    fn interfaces(&mut self) -> io::Result<Vec<Interface>>;
}

/// The kernel of this host.
#[derive(Debug)]
pub(super) struct HostKernel;

impl TopologySource for HostKernel {
    fn next_hop(&mut self, address: SocketAddr) -> io::Result<NextHop> {
        interfaces::next_hop_to(address)
    }

    #[cfg(target_os = "linux")]
    fn interfaces(&mut self) -> io::Result<Vec<Interface>> {
        net::linux::rtnetlink::interfaces().map_err(io::Error::other)
    }

    #[cfg(not(target_os = "linux"))]
    fn interfaces(&mut self) -> io::Result<Vec<Interface>> {
        Ok(Vec::new())
    }
}

/// The properties of an interface that determine whether its clients are admitted.
#[derive(Debug)]
pub(super) struct InterfaceAclProperties {
    pub(super) name: String,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) leads_to_containers: bool,
    /// Whether it is one of the [`POD_GATEWAYS`]. Pods may be behind a virtual router there.
    pub(super) is_pod_gateway: bool,
}

/// Cache of the kernel's recent responses about routes and interfaces.
#[derive(Debug)]
pub(super) struct TopologyCache<K> {
    pub(super) kernel: K,
    /// When the cache was last cleared.
    since: Option<Instant>,
    /// Next hops, keyed by address with port 0. The key includes the scope of a link-local address.
    next_hops: HashMap<SocketAddr, NextHop>,
    /// Interfaces by index.
    interfaces: HashMap<u32, InterfaceAclProperties>,
}

impl<K: TopologySource> TopologyCache<K> {
    pub(super) fn new(kernel: K) -> Self {
        Self {
            kernel,
            since: None,
            next_hops: HashMap::new(),
            interfaces: HashMap::new(),
        }
    }

    /// Clears the cache if it has expired.
    pub(super) fn clear_if_expired(&mut self, now: Instant) {
        let is_fresh = |since| now.saturating_duration_since(since) < TOPOLOGY_CACHE_TTL;
        if self.since.is_some_and(is_fresh) {
            return;
        }
        self.next_hops.clear();
        self.interfaces.clear();
        self.since = Some(now);
    }

    pub(super) fn next_hop(&mut self, mut address: SocketAddr) -> io::Result<NextHop> {
        address.set_port(0);
        if let Some(next_hop) = self.next_hops.get(&address) {
            return Ok(*next_hop);
        }
        let next_hop = self.kernel.next_hop(address)?;
        if self.next_hops.len() < CACHED_NEXT_HOPS_MAX {
            self.next_hops.insert(address, next_hop);
        }
        Ok(next_hop)
    }

    /// Returns the interface with this index; `None` if it does not exist or is a bridge with
    /// nothing attached. `host` is the address of this host in the cluster.
    pub(super) fn interface(
        &mut self,
        index: u32,
        host: Option<IpAddr>,
    ) -> io::Result<Option<&InterfaceAclProperties>> {
        if !self.interfaces.contains_key(&index) {
            self.interfaces = classify_interfaces(&self.kernel.interfaces()?, host);
        }
        Ok(self.interfaces.get(&index))
    }
}

/// Returns the interfaces by index. A bridge with nothing attached is left out, because only its
/// attached interfaces show whether it is a container bridge. Leaving it out makes the cache query
/// the kernel again when a client arrives on that bridge.
fn classify_interfaces(
    all: &[Interface],
    host: Option<IpAddr>,
) -> HashMap<u32, InterfaceAclProperties> {
    let is_decided = |interface: &&Interface| {
        interface.kind != "bridge"
            || interfaces::member_interfaces(interface, all)
                .next()
                .is_some()
    };
    let entry = |interface: &Interface| {
        let client_interface = InterfaceAclProperties {
            name: interface.name.clone(),
            addresses: interface.addresses.clone(),
            leads_to_containers: interfaces::leads_only_to_local_containers(interface, all, host),
            is_pod_gateway: interface.kind == "openvswitch"
                && POD_GATEWAYS.contains(&&*interface.name),
        };
        (interface.index, client_interface)
    };
    all.iter().filter(is_decided).map(entry).collect()
}
