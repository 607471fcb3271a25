//! Selects the port to check when a health check names no address, and finds the container
//! endpoints behind a published port. Pure.
//!
//! For a check, published ports come before unpublished ones, and each group is sorted by container
//! port. Static ports keep the file's order. A container that publishes only UDP ports gets no
//! default check.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use catalog::{InstanceRecord, Port, Protocol};

use super::ARGS_LABEL;
use crate::arguments::TemplatePortFunctionCall;
use discovery::{Diagnostic, Instance, binding::PublishedTcpPort};
use net::connector::Address;

/// Maximum number of service ports that a suggested fix names.
const SUGGESTED_PORTS_MAX: usize = 4;
/// Well-known ports of servers that do not speak HTTP. Ports that HTTP servers also use, such as
/// 9000 and 9092, are left out.
const NON_HTTP_PORTS: [u16; 34] = [
    21, 22, 23, 53, 389, 445, 636, // FTP, SSH, Telnet, DNS, LDAP, SMB
    25, 110, 143, 465, 587, 993, 995, // mail
    1433, 1521, 3306, 33060, 5432, 6432, // SQL Server, Oracle, MySQL, PostgreSQL, PgBouncer
    6379, 26379, 9042, 11211, 27017, // Redis, Cassandra, Memcached, MongoDB
    1883, 2181, 4222, 5671, 5672, // MQTT, ZooKeeper, NATS, AMQP
    514, 2003, 5044, 24224, // syslog, Graphite, Beats, Fluentd: they would store the request
];

/// Returns `host:port` for the instance's [`default_port`]. A port without an address is checked at
/// `advertise_ip`. If a container publishes ports but none of them is announced, the container's
/// own address is used.
pub(super) fn default_check_host_port(instance: &Instance, advertise_ip: IpAddr) -> Option<String> {
    let port = default_port(instance);
    let mut endpoints = instance
        .bindings
        .iter()
        .flat_map(PublishedTcpPort::container_endpoints);
    if let Some(endpoint) = endpoints
        .next()
        .filter(|_| port.is_none_or(Port::has_host_only_address))
    {
        return Some(endpoint.to_string());
    }
    let port = port?;
    let address = match (port.ip.as_str(), port.ip.parse::<IpAddr>()) {
        ("", _) => bracket_if_ipv6(advertise_ip),
        (_, Ok(address)) if address.is_unspecified() => bracket_if_ipv6(advertise_ip),
        (_, Ok(address)) => bracket_if_ipv6(address),
        (name, Err(_)) => name.to_owned(),
    };
    Some(format!("{address}:{}", port.port))
}

/// Returns the port to check by default: the first TCP port with a service port, or else the first
/// TCP port. A container's ports are ordered by container port, since Docker lists them in any
/// order. Ports that only this host can reach come last.
pub(super) fn default_port(instance: &Instance) -> Option<&Port> {
    let ports = instance.record.port_list().iter();
    let tcp = ports.filter(|port| port.protocol() == Some(Protocol::Tcp));
    let order = |port: &&Port| {
        let binding = published_binding(instance, port)?;
        Some((binding.container_port, binding.host, binding.port))
    };
    tcp.min_by_key(|port| {
        (
            port.has_host_only_address(),
            port.service_port == 0,
            order(port),
        )
    })
}

/// Whether the instance has ports that other hosts can reach directly, and all of those are UDP.
/// Such an instance gets no default check. That check would have to test an unpublished TCP port,
/// and its failure would take the UDP ports out of service.
pub(super) fn are_public_ports_all_udp(instance: &Instance) -> bool {
    let ports = instance.record.port_list();
    ports.iter().any(|port| !port.has_host_only_address())
        && instance.bindings.is_empty()
        && default_port(instance).is_none_or(Port::has_host_only_address)
}

/// Whether the [`default_port`] has the well-known container port number of a non-HTTP server. For
/// an unlabelled container, any of its ports counts: a database image exposes the usual port even
/// if the server listens on another.
pub(super) fn has_known_non_http_port(instance: &Instance) -> bool {
    let inside = default_port(instance).map(|port| container_port_of(instance, port));
    let others = instance
        .container_ports
        .iter()
        .filter(|_| instance.is_unlabelled);
    inside
        .iter()
        .chain(others)
        .any(|port| NON_HTTP_PORTS.contains(port))
}

/// The number of a port inside its container.
pub(super) fn container_port_of(instance: &Instance, port: &Port) -> u16 {
    published_binding(instance, port).map_or(port.port, |binding| binding.container_port)
}

fn published_binding<'a>(instance: &'a Instance, port: &Port) -> Option<&'a PublishedTcpPort> {
    let address =
        InstanceRecord::port_ip_address(port).filter(|_| !port.has_host_only_address())?;
    let mut bindings = instance.bindings.iter();
    bindings.find(|binding| binding.accepts(address, port.port))
}

/// Returns the endpoints inside the container to which Docker forwards connections to `address`.
/// `None` if `address` is the container's own address, or not one of the instance's published
/// ports. Empty if Docker lists no address for the container.
pub(super) fn container_endpoints(
    instance: &Instance,
    address: &Address,
) -> Option<Vec<SocketAddr>> {
    let ip = match address.host.as_str() {
        "" => Some(IpAddr::from(Ipv4Addr::LOCALHOST)),
        host => host.parse::<IpAddr>().ok(),
    };
    let is_private = |port: &Port| {
        port.has_host_only_address() && port.port == address.port && port.ip == address.host
    };
    if instance.record.port_list().iter().any(is_private) {
        return None;
    }
    let mut bindings = instance.bindings.iter();
    let binding = bindings.find(|binding| match ip {
        Some(ip) => binding.accepts(ip, address.port),
        // The host is a DNS name, resolved at check time, so match on the port alone.
        None => binding.port == address.port,
    })?;
    let endpoints: Vec<SocketAddr> = binding.container_endpoints().collect();
    let own = ip.map(|ip| SocketAddr::new(ip, address.port));
    let is_own = own.is_some_and(|own| endpoints.contains(&own));
    (!is_own).then_some(endpoints)
}

/// Returns the service ports to suggest when a check template names a port `number` that is not a
/// service port. If a port has that number in the container or on the host, the result is its
/// service port. Otherwise it is the instance's service ports for `protocol`, up to
/// [`SUGGESTED_PORTS_MAX`].
fn suggest_service_ports(instance: &Instance, number: i64, protocol: Protocol) -> Vec<u16> {
    let ports = instance.record.port_list().iter();
    let offered = ports.filter(|port| port.service_port != 0 && port.protocol() == Some(protocol));
    let mut ranked: Vec<(bool, u16)> = offered
        .map(|port| {
            let inside = published_binding(instance, port).map(|binding| binding.container_port);
            let numbers = [Some(port.port), inside];
            let is_meant = numbers
                .into_iter()
                .flatten()
                .any(|port| i64::from(port) == number);
            (!is_meant, port.service_port)
        })
        .collect();
    ranked.sort_unstable();
    ranked.dedup();
    match ranked.first() {
        Some((false, meant)) => vec![*meant],
        _ => {
            let all = ranked.into_iter().map(|(_, port)| port);
            all.take(SUGGESTED_PORTS_MAX).collect()
        }
    }
}

fn bracket_if_ipv6(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

/// Builds the notice for a `tcp` or `udp` call in a check template that matches none of the
/// instance's ports. The notice suggests a call that would work, if there is one.
pub(super) fn unmatched_port_notice(
    call: TemplatePortFunctionCall,
    instance: &Instance,
) -> Diagnostic {
    let TemplatePortFunctionCall { protocol, number } = call;
    let ports = suggest_service_ports(instance, number, protocol);
    let calls = ports.iter().map(|port| TemplatePortFunctionCall {
        protocol,
        number: (*port).into(),
    });
    let mut text = format!("the instance has no ServicePort {number}, so {call} is -1");
    if !ports.is_empty() {
        let calls = Vec::from_iter(calls.map(|call| call.to_string()));
        text += &format!("; write {}", calls.join(" or "));
    }
    let diagnostic = Diagnostic::new(text);
    let (Some(meant), Some(args)) = (ports.first(), &instance.check.args) else {
        return diagnostic;
    };
    let [wrong, right] =
        [number, (*meant).into()].map(|port| format!("{} {port} ", protocol.as_str()));
    // Normalise the calls so that a space always follows the number.
    let args = args.replace(&format!("{number}}}}}"), &format!("{number} }}}}"));
    diagnostic.set_label(ARGS_LABEL, args.replace(&wrong, &right))
}

#[cfg(test)]
mod tests;
