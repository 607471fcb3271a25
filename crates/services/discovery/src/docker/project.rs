//! Labels that `sidecar compose` puts on the containers of a multi-host project. Pure.
//!
//! A container from `run --use-aliases` is an instance of its service that is reachable by name,
//! but not through a service port.

use std::{collections::BTreeSet, path::Path};

use catalog::{Port, Protocol, Tags};
use docker::{Container, ContainerMount};

use crate::parse_bool;

/// Label with the name of the service, such as `shop/db`.
pub const SERVICE_NAME_LABEL: &str = "SidecarCompose";
/// Label that lists all services of the project, comma-separated.
pub const SERVICE_LIST_LABEL: &str = "SidecarComposeServices";
/// Label that says whether the container is stateful. Without it, a container counts as stateful if
/// it has a writable volume that is not scratch space.
pub const STATEFUL_LABEL: &str = "SidecarData";
/// Value of [`STATEFUL_LABEL`] for a stateful container that is allowed to serve alongside copies
/// on other hosts.
pub const STATEFUL_LABEL_COPY_VALUE: &str = "copy";
/// Label of a stand-in (a forwarding container). Its value is the service that it forwards to.
pub const STAND_IN_LABEL: &str = "SidecarStandIn";
/// Label of a service whose ports are published on the host by a stand-in (a forwarding container).
pub const PUBLISHED_BY_STAND_IN_LABEL: &str = "SidecarIngress";
/// Label that marks a service that containers on the same host call directly, without a stand-in.
pub const BYPASSES_STAND_IN_LABEL: &str = "SidecarDirect";
/// Label that marks a job: a service that runs to completion, and holds a lock while it runs. The
/// value lists the job's dependencies, comma-separated.
pub const JOB_LABEL: &str = "SidecarComposeJob";
/// Label of a rollback snapshot. Its value describes the container that the snapshot was taken
/// from. On a container created by a rollback, the value is the ID and the name of the image that was
/// deployed, with a space between them. Version 0.9.0 left it empty.
pub const ROLLBACK_SNAPSHOT_LABEL: &str = "SidecarPrevious";
/// Label of a helper container that forwards connections from an IP address that a service had
/// temporarily during a deploy. The value is the Compose project and service, as in `shop/web`.
pub const ADDRESS_FORWARDER_LABEL: &str = "SidecarForwarder";
/// Maximum number of a container's ports that stand-ins forward to. Each port needs a socket in
/// every stand-in.
pub const STAND_IN_PORTS_MAX: usize = 128;

/// Host-specific system directories, in which no application keeps its data.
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

/// Whether a host path is a system path, and so holds no service data.
pub fn is_system_path(path: &Path) -> bool {
    let mut directories = SYSTEM_DIRECTORIES.iter();
    path.parent().is_none() || directories.any(|system| path.starts_with(system))
}

/// Guesses whether a bind mount is a data directory. Unlike the CLI, the agent may be unable to
/// inspect the path, so it assumes that configuration files and sockets have an extension.
pub(super) fn is_likely_data_mount(mount: &ContainerMount) -> bool {
    let path = Path::new(&mount.source);
    mount.is_writable_bind() && !is_system_path(path) && path.extension().is_none()
}

/// Returns the container's `PROJECT/SERVICE` name; `None` if it is not part of a multi-host
/// project.
pub(super) fn multi_host_service_name(container: &Container) -> Option<&str> {
    container
        .label(SERVICE_NAME_LABEL)
        .filter(|name| name.contains('/'))
}

/// If the container is a running stand-in, returns the service that it stands in for. The helper
/// containers that take a job's lock have the same label, and are told apart by their command.
pub(super) fn stand_in_service(container: &Container) -> Option<&str> {
    let service = container.label(STAND_IN_LABEL)?;
    (container.is_running() && container.first_command_argument() == Some("stand-in"))
        .then_some(service)
}

/// Whether stand-ins forward to the container's ports. The container must be part of a multi-host
/// project, and must not use the `host` or `none` network. Docker's own DNS does not resolve
/// containers on those two networks either.
pub(super) fn is_reachable_via_stand_ins(container: &Container) -> bool {
    multi_host_service_name(container).is_some()
        && container
            .addresses_by_network()
            .all(|(network, _)| !["host", "none"].contains(&network))
}

/// Returns all ports that the container exposes or publishes, the lowest first. Empty unless
/// [stand-ins forward to the container](is_reachable_via_stand_ins).
fn exposed_ports(container: &Container) -> BTreeSet<(u16, Protocol)> {
    let ports = container
        .ports()
        .iter()
        .filter(|_| is_reachable_via_stand_ins(container));
    ports
        .filter_map(|port| {
            Some((
                port.container_port(),
                Protocol::parse(port.protocol_name())?,
            ))
        })
        .collect()
}

/// Returns the container's exposed ports, followed by the other ports on which it was `observed`
/// listening. Exposed ports come first so that they are kept when the list is truncated, and are
/// preferred as the default port for health checks.
pub(super) fn exposed_and_observed_ports(
    container: &Container,
    observed: &[(u16, Protocol)],
) -> Vec<(u16, Protocol)> {
    let exposed = exposed_ports(container);
    let others = observed.iter().filter(|port| !exposed.contains(port));
    exposed.iter().chain(others).copied().collect()
}

/// Returns the ports that stand-ins forward to: [`exposed_and_observed_ports`], capped at
/// [`STAND_IN_PORTS_MAX`].
pub(super) fn forwarded_ports(
    container: &Container,
    observed: &[(u16, Protocol)],
) -> impl Iterator<Item = (u16, Protocol)> {
    exposed_and_observed_ports(container, observed)
        .into_iter()
        .take(STAND_IN_PORTS_MAX)
}

/// Builds the project-related tags of a container's record. `ports` are the record's ports.
pub(super) fn service_record_tags(container: &Container, ports: &[Port]) -> Tags {
    let mut tags = Tags::default();
    if multi_host_service_name(container).is_none() {
        return tags;
    }
    tags.set_compose_services(container.label(SERVICE_LIST_LABEL).unwrap_or_default());
    let exposed = exposed_ports(container);
    let named = ports
        .iter()
        .filter(|port| port.is_routed_by_name())
        .filter_map(|port| Some((port.port, port.protocol()?)));
    tags.set_undeclared_port_count(named.filter(|port| !exposed.contains(port)).count());
    let labelled = container.label(STATEFUL_LABEL).and_then(parse_bool);
    if container.label(STATEFUL_LABEL) == Some(STATEFUL_LABEL_COPY_VALUE) {
        tags.allow_data_copies();
    } else if labelled.unwrap_or_else(|| container.has_data_volume()) {
        tags.mark_as_storing_data();
    }
    tags
}
