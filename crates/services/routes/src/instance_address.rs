//! Determines the address of an instance's port, and whether other hosts can use that address.

use std::net::{IpAddr, SocketAddr};

use catalog::{InstanceRecord, LocalHost, Port, Protocol};

use super::{ExclusionReason, TunnelTarget};

/// Returns a port's protocol and address from its instance record, or the reason why it cannot
/// receive traffic.
pub(super) fn port_target_from_record(
    record: &InstanceRecord,
    port: &Port,
    protocol: Protocol,
) -> Result<TunnelTarget, ExclusionReason> {
    if protocol == Protocol::Tcp && record.parsed_proxy_mode().is_none() {
        return Err(ExclusionReason::UnknownMode(record.proxy_mode.clone()));
    }
    let no_address = || ExclusionReason::NoAddress(port.ip.clone());
    let ip = InstanceRecord::port_ip_address(port)
        .filter(is_unicast_address)
        .ok_or_else(no_address)?;
    if port.port == 0 {
        return Err(ExclusionReason::NoPort);
    }
    let address = SocketAddr::new(ip, port.port);
    Ok(TunnelTarget {
        protocol,
        address,
        address_ownership: None,
    })
}

/// Returns the announced address of the port that this host reaches at `local_address`. The inverse
/// of [`LocalHost::local_address_for`].
pub fn announced_address(
    record: &InstanceRecord,
    protocol: Protocol,
    local_address: SocketAddr,
) -> SocketAddr {
    let ports = record.port_list().iter();
    let ports =
        ports.filter(|port| port.port == local_address.port() && port.protocol() == Some(protocol));
    let ips = ports.filter_map(InstanceRecord::port_ip_address);
    let ip = ips.min_by_key(|ip| (*ip != local_address.ip(), is_loopback(ip)));
    ip.map_or(local_address, |ip| {
        SocketAddr::new(ip, local_address.port())
    })
}

/// Whether `ip` identifies a single host. `0.0.0.0` and `::` do not: a socket that connects to them
/// reaches its own host. Nor do multicast and broadcast addresses, on which no host accepts TCP
/// connections.
pub(super) fn is_unicast_address(ip: &IpAddr) -> bool {
    let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    !(ip.is_unspecified() || ip.is_multicast() || broadcast)
}

/// Whether `ip` is a loopback address, including IPv4-mapped IPv6 ones.
pub fn is_loopback(ip: &IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Whether a port that is announced for direct connections is in fact only reachable from its own
/// host, because it is bound to a host-local address such as loopback. `is_loopback_shared` means
/// that all hosts are on one machine.
pub(super) fn is_host_local(
    port: &Port,
    target: TunnelTarget,
    host: &LocalHost,
    is_loopback_shared: bool,
) -> bool {
    match target.address.ip() {
        _ if port.has_host_only_address() => false,
        ip if is_loopback(&ip) => !is_loopback_shared,
        ip => host.is_bind_or_bridge_address(ip),
    }
}
