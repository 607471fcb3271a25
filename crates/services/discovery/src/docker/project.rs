//! Containers that `sidecar compose` has labelled as part of a project on several hosts. Pure.
//!
//! A container of `run --use-aliases` is an instance of its service, which gets calls by name and none at a service port.

use std::{collections::BTreeSet, path::Path};

use catalog::{Port, Protocol, Traits};
use docker::{Container, ContainerMount};

use crate::parse_switch;

/// Label with the name of the service, such as `shop/db`.
pub const NAME: &str = "SidecarCompose";
/// Label with the services of the project, with commas between them.
pub const SERVICES: &str = "SidecarComposeServices";
/// Label that says whether the container stores data. Without it, a container with a writable volume does,
/// unless that is scratch space.
pub const DATA: &str = "SidecarData";
/// Its value for a container that is to serve beside those of other hosts, although it stores data.
pub const ACCEPTED_COPY: &str = "copy";
/// Label of a stand-in, with the name of its service.
pub const STAND_IN: &str = "SidecarStandIn";
/// Label of a service whose ports a stand-in publishes.
pub const INGRESS: &str = "SidecarIngress";
/// Label of a service that the containers of its host call without a stand-in.
pub const DIRECT: &str = "SidecarDirect";
/// Label of a job that takes a lock, with the services that it depends on and commas between them.
pub const JOB: &str = "SidecarComposeJob";
/// Label of a snapshot, with the description of its container. A container that a rollback creates has it without a value.
pub const SNAPSHOT: &str = "SidecarPrevious";
/// Label of a container that forwards a temporary address of a service, with Compose's names of both, as in `shop/web`.
pub const FORWARDER: &str = "SidecarForwarder";
/// Maximum number of named ports of a container. Each takes a socket in every stand-in.
pub const PORTS_MAX: usize = 128;

/// Directories that every host has for itself, and in which no application keeps its data.
const SYSTEM_DIRECTORIES: [&str; 9] = [
    "/dev",
    "/etc",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/var/lib/docker/containers",
    "/var/log",
    "/var/run",
];

/// Whether a path of the host belongs to its system, and so holds no data of a service.
pub fn is_system_path(path: &Path) -> bool {
    let mut directories = SYSTEM_DIRECTORIES.iter();
    path.parent().is_none() || directories.any(|system| path.starts_with(system))
}

/// The command looks into a mounted path, which an agent may not be able to. Settings and sockets have an extension.
pub(super) fn is_data_directory(mount: &ContainerMount) -> bool {
    let path = Path::new(&mount.source);
    mount.is_writable_bind() && !is_system_path(path) && path.extension().is_none()
}

/// The name of its service; `None` for any other container.
pub(super) fn name(container: &Container) -> Option<&str> {
    container.label(NAME).filter(|name| name.contains('/'))
}

/// The service of a running stand-in. Lock containers have the same label, and another command.
pub(super) fn stood_in_for(container: &Container) -> Option<&str> {
    let service = container.label(STAND_IN)?;
    (container.is_running() && container.first_argument() == Some("stand-in")).then_some(service)
}

/// Whether the ports of the container are named ones. Without a network of its own, it has no name in Docker's DNS either.
pub(super) fn has_named_ports(container: &Container) -> bool {
    name(container).is_some()
        && container
            .networks()
            .all(|(network, _)| !["host", "none"].contains(&network))
}

/// All ports that the container exposes or publishes, the lowest first.
fn exposed_ports(container: &Container) -> BTreeSet<(u16, Protocol)> {
    let ports = container
        .ports()
        .iter()
        .filter(|_| has_named_ports(container));
    ports
        .filter_map(|port| Some((port.private(), Protocol::parse(port.kind())?)))
        .collect()
}

/// The exposed ports, and then the other `observed` ones. So those displace no declared port, neither at the limit nor as
/// the default of a check.
pub(super) fn all_ports(
    container: &Container,
    observed: &[(u16, Protocol)],
) -> Vec<(u16, Protocol)> {
    let exposed = exposed_ports(container);
    let others = observed.iter().filter(|port| !exposed.contains(port));
    exposed.iter().chain(others).copied().collect()
}

/// Those of them to which stand-ins lead.
pub(super) fn named_ports(
    container: &Container,
    observed: &[(u16, Protocol)],
) -> impl Iterator<Item = (u16, Protocol)> {
    all_ports(container, observed).into_iter().take(PORTS_MAX)
}

/// `ports` are those of its record.
pub(super) fn traits(container: &Container, ports: &[Port]) -> Traits {
    let mut traits = Traits::default();
    if name(container).is_none() {
        return traits;
    }
    traits.set_project(container.label(SERVICES).unwrap_or_default());
    let exposed = exposed_ports(container);
    let named = ports
        .iter()
        .filter(|port| port.is_named())
        .filter_map(|port| Some((port.port, port.protocol()?)));
    traits.set_observed_ports(named.filter(|port| !exposed.contains(port)).count());
    let labelled = container.label(DATA).and_then(parse_switch);
    if container.label(DATA) == Some(ACCEPTED_COPY) {
        traits.set_accepted_copy();
    } else if labelled.unwrap_or_else(|| container.has_data_volume()) {
        traits.set_data();
    }
    traits
}
