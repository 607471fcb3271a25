//! Detects health checks whose address does not point at their instance. Pure.
//!
//! A check runs on the host, but its address is often copied from a place where it meant the
//! container: `localhost` from a HEALTHCHECK, or the container's name from a Compose file. Or it is
//! the load-balanced address that clients use.
//!
//! These findings, like those of the `listening` module, only explain a check's result and never
//! change it.

use std::{net::IpAddr, ops::Range};

use catalog::{Port, Protocol};

use super::{ARGS_LABEL, CheckDefaults, CheckKind, KIND_LABEL, port::container_port_of};
use crate::arguments;
use discovery::{ContainerNetworkInfo, Diagnostic, Instance};
use net::connector::Address;

/// Commands that certainly send their HTTP request from the host. Other commands, such as `docker
/// exec`, may send it from inside the container.
const HTTP_CLIENT_COMMANDS: [&str; 2] = ["curl", "wget"];
/// The DNS zones in which a service's name resolves to the proxy's address rather than to an
/// instance.
const SERVICE_DNS_ZONES: [&str; 2] = [".sidecar", ".sidecar.local"];

/// A check whose address is not that of its instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WrongCheckAddress {
    /// The address is certainly wrong, so the check's result says nothing about the instance, even
    /// if it passes.
    Certain(Diagnostic),
    /// The address may be intentional, e.g. with an `/etc/hosts` entry or a server on the host.
    /// This is only shown if the check gets no response.
    Possible(Diagnostic),
}

/// Returns a diagnostic if the address in a check's arguments does not seem to lead to its
/// instance.
pub(super) fn diagnose_wrong_address(
    kind: CheckKind,
    instance: &Instance,
    defaults: &CheckDefaults,
) -> Option<WrongCheckAddress> {
    let args = instance.check.args.as_deref()?;
    let (span, default_port) = find_host_port_range(kind, args)?;
    let written = &args[span.clone()];
    let evaluated =
        arguments::evaluate_template(written, &instance.record, defaults.advertise_ip).ok()?;
    let address = Address::parse(&evaluated.text)
        .or_else(|_| Address::parse(&format!("{}:{default_port}", evaluated.text)))
        .ok()?;
    let error = find_check_address_error(&address, kind, instance, defaults)?;
    let text = format!("the health check connects to {written}, {}", error.reason);
    // For a container, the remedy of the problem has the corrected labels.
    let with_fix = |fix: String| match instance.own_network {
        Some(_) => Diagnostic::new(text.clone()),
        None => Diagnostic::new(format!("{text}; {fix}")),
    };
    let diagnostic = match suggest_template(&error, address.port, instance, defaults) {
        Some(right) => {
            let corrected = [&args[..span.start], &right, &args[span.end..]].concat();
            with_fix(format!("write {right}")).set_label(ARGS_LABEL, corrected)
        }
        None => {
            let kind = match kind {
                CheckKind::Grpc => kind,
                _ => CheckKind::Tcp,
            };
            with_fix(format!("use {} without arguments", kind.as_str()))
                .set_label(KIND_LABEL, kind.as_str())
                .with_label_removal_fix(ARGS_LABEL)
        }
    };
    Some(match error.is_certain {
        true => WrongCheckAddress::Certain(diagnostic),
        false => WrongCheckAddress::Possible(diagnostic),
    })
}

struct WrongCheckAddressReason<'a> {
    /// Explains what is wrong with the address. Completes "the health check connects to ADDRESS,
    /// …".
    reason: &'static str,
    /// The port that the user probably meant.
    meant: Option<&'a Port>,
    is_certain: bool,
}

fn find_check_address_error<'a>(
    address: &Address,
    kind: CheckKind,
    instance: &'a Instance,
    defaults: &CheckDefaults,
) -> Option<WrongCheckAddressReason<'a>> {
    let (name, number) = (address.host.to_ascii_lowercase(), address.port);
    let ip = name.parse::<IpAddr>().ok();
    let is_loopback = ["", "localhost"].contains(&&*name)
        || ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified());
    let is_host = is_loopback || ip == Some(defaults.advertise_ip);
    let is_in_zone = SERVICE_DNS_ZONES.iter().any(|zone| name.ends_with(zone));
    let is_data_plane = is_in_zone || (!is_host && ip == Some(defaults.bind_ip));

    let ports = instance.record.port_list().iter();
    let ports = ports.filter(|port| port.protocol() == Some(Protocol::Tcp));
    let by_service_port = ports.clone().find(|port| port.service_port == number);
    let by_real_port = ports.clone().find(|port| port.port == number);
    if is_data_plane {
        // The check connects to the proxy's address. That is not an error if the instance uses host
        // networking and has this port itself. The instance may then listen on all addresses, and
        // answer the check directly.
        let may_respond_directly = instance.own_network.is_none() && by_real_port.is_some();
        return (by_service_port.is_some() && !may_respond_directly).then_some(
            WrongCheckAddressReason {
                reason: "the port of its own service, which is routed to any \
                     healthy instance rather than this one",
                meant: by_service_port,
                is_certain: true,
            },
        );
    }

    let network = instance.own_network.as_ref()?;
    let by_inner_port = ports
        .clone()
        .find(|port| container_port_of(instance, port) == number);
    let meant = by_inner_port.or(by_service_port).or(by_real_port);
    let is_own_port = meant.is_some() || instance.container_ports.contains(&number);
    // The check may deliberately go through a reverse proxy on the host if it has a `Host` header,
    // or is a command with options.
    let mut fields = instance.check.headers.0.keys();
    let is_plain =
        kind != CheckKind::External && !fields.any(|field| field.eq_ignore_ascii_case("host"));
    if network.names.contains(&name) {
        // A container's name might resolve on the host, so using it is not certainly wrong. The
        // check is certainly wrong if its port is only a service port, since the container has no
        // such port.
        let is_service_port = by_service_port.is_some() && by_inner_port.or(by_real_port).is_none();
        return Some(WrongCheckAddressReason {
            reason: "but the check runs on the host, and only containers know that name",
            meant,
            is_certain: is_plain && is_service_port,
        });
    }
    let is_suspect = is_own_port || (is_loopback && kind != CheckKind::External);
    (is_host && is_suspect && !network.published.contains(&number)).then_some(
        WrongCheckAddressReason {
            reason: "which is a port of the host and not of the container",
            meant,
            is_certain: is_plain && is_own_port,
        },
    )
}

/// Returns the correct `host:port` template for the instance, if there is one. `number` is the port
/// that the check currently uses.
fn suggest_template(
    error: &WrongCheckAddressReason<'_>,
    number: u16,
    instance: &Instance,
    defaults: &CheckDefaults,
) -> Option<String> {
    let ports = instance.record.port_list();
    let (port, number) = match error.meant.filter(|port| port.service_port != 0) {
        Some(port) => (port, format!("{{{{ tcp {} }}}}", port.service_port)),
        // If only this host can reach the instance's ports, `{{ host }}` is the container's own
        // address, where all its ports are reachable.
        None if ports.iter().all(Port::has_host_only_address) => {
            (ports.first()?, number.to_string())
        }
        None => return None,
    };
    let ip = port.ip.parse::<IpAddr>().unwrap_or(defaults.advertise_ip);
    let has_ip = |network: &ContainerNetworkInfo| network.addresses.contains(&ip);
    let host = if port.has_host_only_address() || ip == defaults.advertise_ip {
        "{{ host }}"
    } else if instance.own_network.as_ref().is_some_and(has_ip) {
        // Do not suggest the container's own IP: it changes when the container is recreated.
        return None;
    } else {
        &port.ip
    };
    Some(match ip {
        IpAddr::V4(_) => format!("{host}:{number}"),
        IpAddr::V6(_) => format!("[{host}]:{number}"),
    })
}

/// Locates `host:port` in the arguments. Returns its byte range and the scheme's default port.
fn find_host_port_range(kind: CheckKind, args: &str) -> Option<(Range<usize>, u16)> {
    let (before, rest) = args
        .split_once("://")
        .unwrap_or_else(|| ("", args.trim_start()));
    if kind == CheckKind::External {
        let words = before.split([' ', '\'', '"']);
        let mut programs = words.filter_map(|word| word.rsplit('/').next());
        let program = programs.find(|word| !["", "sh", "bash", "-c"].contains(word))?;
        if !HTTP_CLIENT_COMMANDS.contains(&program) {
            return None;
        }
    }
    let mut span = args.len() - rest.len()..args.len();
    let (offset, mut depth) = (span.start, 0);
    for (at, char) in rest.char_indices() {
        match char {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ if depth > 0 => {}
            // Leave any `user:password@` out of the range, so that a suggested fix keeps the
            // credentials and no message shows them.
            '@' => span.start = offset + at + 1,
            '/' | '?' | '#' | ' ' | '\'' | '"' => {
                span.end = offset + at;
                break;
            }
            _ => {}
        }
    }
    Some((span, if before.ends_with("https") { 443 } else { 80 }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use catalog::PortReachability;
    use discovery::{
        ContainerEdit,
        binding::{HostAddress, PublishedTcpPort},
    };

    use super::*;
    use crate::tests;

    /// Place of the instance, whose service port is 8080.
    #[derive(Debug, Clone, Copy)]
    enum Place {
        /// The container `shop` publishes its port 80 at 32768.
        Published,
        /// The container does not publish its port 80.
        Private,
        /// A program, or a container in the host's network, listens at 32768.
        Host,
    }

    fn instance(place: Place, kind: &str, args: &str) -> Instance {
        let mut instance = tests::instance("a", Some(kind), Some(args));
        let mut network = ContainerNetworkInfo {
            names: vec!["shop".to_owned()],
            addresses: vec![[172, 17, 0, 2].into()],
            published: Vec::new(),
        };
        match place {
            Place::Host => return instance,
            Place::Published => {
                network.published.push(32768);
                instance.bindings.push(PublishedTcpPort {
                    container_port: 80,
                    host: HostAddress::All,
                    port: 32768,
                    container_ips: network.addresses.clone(),
                });
            }
            Place::Private => {
                let port = &mut instance.record.ports.as_mut().unwrap()[0];
                (port.ip, port.port, port.reachability) =
                    ("172.17.0.2".into(), 80, PortReachability::Tunnel);
            }
        }
        instance.own_network = Some(network);
        instance
    }

    /// Returns `certain` or `possible`, and the new value of the first edited label; empty if the
    /// check is correct.
    fn verdict(instance: &Instance) -> String {
        let (host, bind) = ([10, 0, 0, 1].into(), [192, 168, 168, 168].into());
        let defaults = CheckDefaults::new(host, bind, "", Duration::ZERO, Duration::ZERO);
        let kind = CheckKind::parse(instance.check.kind.as_deref().unwrap()).unwrap();
        let (word, diagnostic) = match diagnose_wrong_address(kind, instance, &defaults) {
            None => return String::new(),
            Some(WrongCheckAddress::Certain(diagnostic)) => ("certain", diagnostic),
            Some(WrongCheckAddress::Possible(diagnostic)) => ("possible", diagnostic),
        };
        assert!(!diagnostic.text.contains("s3cret"), "{diagnostic}");
        let ContainerEdit::Label(_, Some(value)) = &diagnostic.edits[0] else {
            panic!("{diagnostic:?}");
        };
        let value = value.replace("{{ host }}:{{ tcp 8080 }}", "RIGHT");
        format!("{word} {value}")
    }

    #[test]
    fn wrong_address_is_replaced_and_the_rest_kept() {
        for (kind, args, expected) in [
            (
                "HttpGet",
                "http://localhost/up?a",
                "certain http://RIGHT/up?a",
            ),
            (
                "HttpGet",
                "http://me:s3cret@[::1]:80",
                "certain http://me:s3cret@RIGHT",
            ),
            (
                "HttpGet",
                "http://192.168.168.168:8080/",
                "certain http://RIGHT/",
            ),
            (
                "HttpGet",
                "http://web.service.sidecar:8080/",
                "certain http://RIGHT/",
            ),
            ("HttpGet", "http://localhost:8080/", "certain http://RIGHT/"),
            ("HttpGet", "http://shop:80/", "possible http://RIGHT/"),
            ("Tcp", ":80", "certain RIGHT"),
            ("Grpc", "127.0.0.1:80/orders", "certain RIGHT/orders"),
            (
                "External",
                "sh -c 'curl http://localhost'",
                "possible sh -c 'curl http://RIGHT'",
            ),
        ] {
            for place in [Place::Published, Place::Private] {
                let found = verdict(&instance(place, kind, args));
                assert_eq!(found, expected, "{place:?} {args}");
            }
        }
    }

    #[test]
    fn verdict_depends_on_the_place_of_the_instance() {
        for (args, expected) in [
            ("localhost:{{ tcp 8080 }}", ["", "certain RIGHT", ""]),
            ("{{ host }}:80", ["certain RIGHT", "", ""]),
            (
                "localhost:9100",
                ["possible Tcp", "possible {{ host }}:9100", ""],
            ),
            ("192.168.168.168:8080", ["certain RIGHT"; 3]),
            ("{{ host }}:{{ tcp 8080 }}", [""; 3]),
            ("192.168.168.168:5432", [""; 3]),
            ("10.0.0.9:8080", [""; 3]),
            ("db.example:80", [""; 3]),
        ] {
            let places = [Place::Published, Place::Private, Place::Host];
            let found = places.map(|place| verdict(&instance(place, "Tcp", args)));
            assert_eq!(found, expected, "{args}");
        }
    }

    #[test]
    fn check_that_may_reach_the_container_otherwise_is_no_mistake() {
        let inside = "docker exec shop curl http://localhost:80/";
        assert_eq!(verdict(&instance(Place::Private, "External", inside)), "");
        let mut proxied = instance(Place::Private, "HttpGet", "http://localhost/");
        let fields = &mut proxied.check.headers.0;
        fields.insert("Host".to_owned(), "shop.example".to_owned());
        assert_eq!(verdict(&proxied), "possible http://RIGHT/");
    }
}
