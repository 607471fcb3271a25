//! Diagnoses invalid `ServicePort_` labels and suggests fixes. Pure.

use std::net::IpAddr;

use catalog::Protocol;
use docker::{Container, PublishedPort};

use problem::shell_quote;

use super::{
    ConversionContext, HOST_NETWORK, NETWORK_LABEL, NO_NETWORK, SERVICE_PORT_LABEL_PREFIX,
    ignored_label_diagnostic, is_unpublished, parse_port_suffix, redacted_excerpt,
};
use crate::{ContainerEdit, Diagnostic};

/// Maximum number of container ports that a suggested fix names.
const SUGGESTED_PORTS_MAX: usize = 4;
/// Start of the range of 10,000 ports from which suggested service ports are taken. It lies below
/// the range in which Docker publishes random ports.
const SUGGESTED_PORT_MIN: u16 = 20_000;

/// Returns at most one diagnostic for each `ServicePort_` label of the container.
pub(super) fn diagnose_port_labels(
    container: &Container,
    context: ConversionContext<'_>,
) -> impl Iterator<Item = Diagnostic> {
    container.labels().filter_map(move |(label, value)| {
        let suffix = label.strip_prefix(SERVICE_PORT_LABEL_PREFIX)?;
        let Some(port) = parse_port_suffix(suffix) else {
            let text = format!(
                "label {label} has no effect, because {suffix:?} is not a container port from 1 to 65535"
            );
            let diagnostic = Diagnostic::new(text).with_label_removal_fix(label);
            let meant =
                leading_port(suffix).or_else(|| unlabelled_ports(container).first().copied());
            return Some(meant.iter().fold(diagnostic, |diagnostic, port| {
                diagnostic.set_label(&port_label_name(*port), value)
            }));
        };
        if is_unpublished(container, port)
            && let Some(diagnostic) = diagnose_port_label(container, port, value)
        {
            return Some(diagnostic);
        }
        let (reason, meant) = match value.parse() {
            Ok(number) if context.rules.agent_ports.contains(&number) => {
                ("is a port of the agent itself", None)
            }
            Ok(_) => return None,
            Err(_) => (
                "is not a port from 0 to 65535 and is ignored",
                leading_port(value),
            ),
        };
        let meant = meant.unwrap_or_else(|| {
            suggest_service_port(context.naming.service_name(container), port)
        });
        Some(ignored_label_diagnostic(label, value, reason).set_label(label, meant))
    })
}

fn port_label_name(port: u16) -> String {
    format!("{SERVICE_PORT_LABEL_PREFIX}{port}")
}

/// The port at the start of a text such as `80/tcp`.
fn leading_port(text: &str) -> Option<u16> {
    let digits = text.split(|char: char| !char.is_ascii_digit()).next()?;
    digits.parse().ok().filter(|port| *port != 0)
}

/// Returns a service port to suggest. It is probably unused, and all instances of a service get the
/// same suggestion.
pub(super) fn suggest_service_port(service: &str, port: u16) -> u16 {
    let mix = |hash: u16, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
    SUGGESTED_PORT_MIN + service.bytes().fold(port, mix) % 10_000
}

/// Diagnoses the `ServicePort_` label of a container port that is not published. Returns `None` if
/// the label is valid, in which case the port is announced at the container's own address.
///
/// The label is an error if the port is not exposed either and the label appears to be meant for
/// another port. The label's service port is then not announced, since it could belong to a working
/// service. Exposing the port with `--expose` makes the label valid.
pub(super) fn diagnose_port_label(
    container: &Container,
    port: u16,
    value: &str,
) -> Option<Diagnostic> {
    let label = port_label_name(port);
    let diagnostic = |state: &str, hint: &str| {
        Diagnostic::new(format!(
            "label {label}={} has no effect, because container port {port} is not {state}; {hint}",
            redacted_excerpt(value)
        ))
    };
    let is_in = |network| {
        container
            .addresses_by_network()
            .any(|(name, _)| name == network)
    };
    if is_in(HOST_NETWORK) {
        let diagnostic = diagnostic("published", "the container shares the host's network");
        return Some(diagnostic.set_label(NETWORK_LABEL, HOST_NETWORK));
    } else if is_in(NO_NETWORK) {
        return Some(diagnostic("published", "the container has no network"));
    }
    let mut listed = container.ports().iter();
    let mut published = listed.clone().filter(|listed| listed.host_port().is_some());
    if listed.any(|listed| listed.container_port() == port) {
        return None;
    }
    let open = unlabelled_ports(container);
    let moved = |diagnostic: Diagnostic, to, value: &str| {
        let diagnostic = diagnostic.with_label_removal_fix(&label);
        Some(diagnostic.set_label(&port_label_name(to), value))
    };
    if let Some(inner) = value.parse().ok().filter(|inner| open.contains(inner)) {
        let hint = format!("the container exposes {inner}, so name and value seem to be swapped");
        moved(diagnostic("exposed", &hint), inner, &port.to_string())
    } else if let Some(listed) = published
        .clone()
        .find(|listed| listed.host_port() == Some(port))
    {
        let inner = listed.container_port();
        let text = format!(
            "label {label} names the port on the host, but needs the port in the container, which is {inner}"
        );
        moved(Diagnostic::new(text), inner, value)
    } else if let [only] = open[..]
        && published.any(|listed| listed.container_port() == only)
    {
        let hint = format!(
            "the container publishes port {only}, so its program probably listens on {only}"
        );
        moved(diagnostic("exposed", &hint), only, value)
    } else {
        None
    }
}

/// Builds the diagnostic for a port that is not published in the IP family of the advertise
/// address. Such a port is not announced, because on the advertise address the same port number may
/// lead to another container.
pub(super) fn diagnose_wrong_ip_family(
    container: &Container,
    listed: &PublishedPort,
    advertise_ip: IpAddr,
) -> Diagnostic {
    let (port, public) = (
        listed.container_port(),
        listed.host_port().unwrap_or_default(),
    );
    let (wrong, right) = match advertise_ip.to_canonical() {
        IpAddr::V4(_) => ("[::]", "0.0.0.0"),
        IpAddr::V6(_) => ("0.0.0.0", "[::]"),
    };
    let diagnostic = |hint: String| {
        Diagnostic::new(format!(
            "label {SERVICE_PORT_LABEL_PREFIX}{port} has no reachable port, because container port {port} is published at {wrong}:{public}, \
         which is not open at {advertise_ip}, this host's address; {hint}"
        ))
    };
    let option = format!("{right}::{port}{}", protocol_suffix(listed));
    let publication = format!("-p {}", shell_quote(&option));
    if container.network_namespace_owner().is_some() {
        diagnostic(format!(
            "start the container that owns the network with {publication}, too"
        ))
    } else {
        diagnostic(format!(
            "publish it at that address too, with {publication}"
        ))
        .with_edit(ContainerEdit::Publish(port, option))
    }
}

/// Returns the protocol suffix of the port's `-p` option.
fn protocol_suffix(listed: &PublishedPort) -> &'static str {
    if listed.protocol_name() == "udp" {
        "/udp"
    } else {
        ""
    }
}

/// Returns the container's TCP ports that have no `ServicePort_` label, up to
/// [`SUGGESTED_PORTS_MAX`]. They are sorted by number, published ports first.
pub(super) fn unlabelled_ports(container: &Container) -> Vec<u16> {
    let is_open = |port: &&PublishedPort| {
        let label = format!("{SERVICE_PORT_LABEL_PREFIX}{}", port.container_port());
        port.container_port() != 0
            && Protocol::parse(port.protocol_name()) == Some(Protocol::Tcp)
            && container.label(&label).is_none()
    };
    let open = container.ports().iter().filter(is_open);
    let mut ports: Vec<_> = open
        .map(|port| (port.host_port().is_none(), port.container_port()))
        .collect();
    ports.sort_unstable();
    let mut ports: Vec<u16> = ports.into_iter().map(|(_, port)| port).collect();
    ports.dedup();
    ports.truncate(SUGGESTED_PORTS_MAX);
    ports
}
