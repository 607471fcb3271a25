//! Converts containers to service instances. Name, health check and proxy mode come from the
//! labels; the `ports` module provides the ports. Pure.
//!
//! Labels mean the same as in Go Sidecar, with these differences:
//!
//! - A published port is only announced at a host address on which Docker publishes it.
//! - Duplicate ports are merged.
//! - A container can be announced at its own IP address, with the `SidecarNetwork` label.
//! - A port with a `ServicePort_` label does not have to be published.
//! - Labels that have no effect or a dangerous value are reported with a suggested fix. The
//!   submodules `remedy`, `typos` and `variables` detect such errors.
//!
//! A new label also belongs in `static_file::schema` and `kubernetes::objects`. If only this host
//! needs it, it is a field of `Instance`. Otherwise it is a tag (`catalog::tags`), which older
//! agents relay, and `routes::offered_ports` applies it.

mod ports;
mod remedy;
mod typos;
pub(super) mod variables;

#[cfg(test)]
mod tests;

use std::net::IpAddr;

use catalog::{InstanceRecord, LocalityPolicy, Port, Protocol, ProxyMode, Status, Timestamp};
use docker::{Container, PublishedPort, SERVICE_PORT_LABEL_PREFIX, short_id};

use net::http_client::without_credentials;
use problem::shell_quote;

pub(super) use self::ports::{
    may_have_private_ports, private_ports, unpublishable_ports, with_ports_omitted_from_listing,
};
use super::{compose, names::ServiceNaming, project};
use crate::{
    CheckHeaders, CheckSpec, ContainerNetworkInfo, Diagnostic, DockerHealthResult, Instance,
    TroubleshootingHints, balancing, find_forbidden_char, parse_bool, webhook_url,
};

pub(super) const CHECK_KIND_LABEL: &str = "HealthCheck";
pub(super) const CHECK_ARGS_LABEL: &str = "HealthCheckArgs";
/// Prefix of the labels that add an HTTP header to the health check. The header's name follows the
/// prefix.
pub(super) const CHECK_HEADER_PREFIX: &str = "HealthCheckHeader_";
const CHECK_INTERVAL_LABEL: &str = "HealthCheckInterval";
const CHECK_TIMEOUT_LABEL: &str = "HealthCheckTimeout";
const CHECK_RISE_LABEL: &str = "HealthCheckRise";
const CHECK_FALL_LABEL: &str = "HealthCheckFall";
const PROXY_MODE_LABEL: &str = "ProxyMode";
const WEIGHT_LABEL: &str = "Weight";
const LOCALITY_LABEL: &str = "Locality";
const DISCOVER_LABEL: &str = "SidecarDiscover";
pub(super) const WEBHOOK_PORT_LABEL: &str = "SidecarListener";
pub(super) const NETWORK_LABEL: &str = "SidecarNetwork";

/// The fixed label names, i.e. all but the service name label and the port labels. `Backup` is left
/// out, because the labels of backup tools would be reported as its misspellings.
const KNOWN_LABELS: [&str; 22] = [
    CHECK_KIND_LABEL,
    CHECK_ARGS_LABEL,
    CHECK_INTERVAL_LABEL,
    CHECK_TIMEOUT_LABEL,
    CHECK_RISE_LABEL,
    CHECK_FALL_LABEL,
    PROXY_MODE_LABEL,
    WEIGHT_LABEL,
    LOCALITY_LABEL,
    DISCOVER_LABEL,
    WEBHOOK_PORT_LABEL,
    NETWORK_LABEL,
    compose::PROJECT_OVERRIDE_LABEL,
    project::SERVICE_NAME_LABEL,
    project::SERVICE_LIST_LABEL,
    project::JOB_LABEL,
    project::STATEFUL_LABEL,
    project::PUBLISHED_BY_STAND_IN_LABEL,
    project::BYPASSES_STAND_IN_LABEL,
    balancing::STICKY_LABEL,
    balancing::BACKUP_LABEL,
    balancing::ON_UNHEALTHY_LABEL,
];

/// The health check type that uses the result of Docker's own health check.
pub(super) const DOCKER_HEALTH_CHECK_KIND: &str = "Docker";
/// Label of containers that belong to a swarm service.
pub(super) const SWARM_SERVICE_LABEL: &str = "com.docker.swarm.service.name";
/// Docker's network name for host networking.
pub(super) const HOST_NETWORK: &str = "host";
/// Docker's network name for containers without networking.
const NO_NETWORK: &str = "none";
/// Maximum length of a health check label's value, in bytes.
pub const CHECK_LABEL_BYTES_MAX: usize = 8 * 1024;
/// Maximum number of warnings about one container, which may have thousands of labels.
const WARNINGS_MAX: usize = 32;
/// Maximum length of a label's value in messages, in characters.
const SHOWN_VALUE_CHARS_MAX: usize = 200;

/// Inputs to label validation that other parts of the agent provide.
#[derive(Debug, Clone)]
pub struct LabelValidationRules {
    /// Ports of the agent itself, which cannot be service ports.
    pub agent_ports: Vec<u16>,
    /// The IP address on which this host's proxy listens for service ports.
    pub bind_ip: IpAddr,
    /// Validates an instance's health check, given the host's advertise address and bind address.
    pub check_diagnostics: fn(&Instance, IpAddr, IpAddr) -> Vec<Diagnostic>,
}

#[cfg(test)]
impl Default for LabelValidationRules {
    fn default() -> Self {
        Self {
            agent_ports: vec![7777],
            bind_ip: [192, 168, 168, 168].into(),
            check_diagnostics: |_, _, _| Vec::new(),
        }
    }
}

/// The host settings and per-container facts needed to convert a container to an instance.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConversionContext<'a> {
    /// This host's name in instance records.
    pub(super) hostname: &'a str,
    /// The address to announce for ports that are published on a wildcard address.
    pub(super) advertise_ip: IpAddr,
    /// How a container's service name is derived.
    pub(super) naming: &'a ServiceNaming,
    /// Agent settings against which labels are validated.
    pub(super) rules: &'a LabelValidationRules,
    /// Whether this host has a gossip key, which lets other hosts tunnel to its private ports
    /// (those whose address is only valid on this host).
    pub(super) has_gossip_key: bool,
    /// The IP address at which this host reaches the container's private (unpublished) ports;
    /// `None` means the container's first address.
    pub(super) private_ip: Option<IpAddr>,
    /// Private (unpublished) ports that this host cannot reach. They are left out of the service
    /// record.
    pub(super) unreachable: &'a [u16],
    /// Ports on which a project's container was seen listening.
    pub(super) observed: &'a [(u16, Protocol)],
}

/// The instance that a container was converted to, and the warnings from that conversion.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ContainerConversion {
    /// The instance to announce; `None` if the container is hidden or restarting, or if its service
    /// record is rejected.
    pub(super) instance: Option<Instance>,
    /// Warnings about the container's configuration.
    pub(super) warnings: Vec<Diagnostic>,
}

/// Whether the agent's API shows this label's value in some form.
pub(super) fn is_label_exposed_by_api(label: &str) -> bool {
    KNOWN_LABELS.contains(&label) || label.starts_with(SERVICE_PORT_LABEL_PREFIX)
}

/// Formats a label's value for messages: truncated, and with credentials removed from URLs.
pub(super) fn redacted_excerpt(value: &str) -> String {
    let parts: Vec<String> = value.split(' ').map(without_credentials).collect();
    let text = parts.join(" ").replace(char::is_control, " ");
    text.chars().take(SHOWN_VALUE_CHARS_MAX).collect()
}

/// Builds the diagnostic for a label that is ignored. The suggested fix removes the label.
fn ignored_label_diagnostic(label: &str, value: &str, reason: &str) -> Diagnostic {
    Diagnostic::new(format!(
        "label {label}={:?} {reason}",
        redacted_excerpt(value)
    ))
    .with_label_removal_fix(label)
}

/// Whether the container has the `SidecarNetwork` label. All its ports are then announced at its
/// own IP, which changes with its networks.
pub(super) fn has_network_label(container: &Container) -> bool {
    container.label(NETWORK_LABEL).is_some()
}

/// Whether a container port is closed to other hosts: it is not published with `-p`, and the
/// container has no `SidecarNetwork` label.
fn is_unpublished(container: &Container, port: u16) -> bool {
    let is_published = |listed: &PublishedPort| {
        listed.container_port() == port
            && listed.host_port().is_some()
            && Protocol::parse(listed.protocol_name()).is_some()
    };
    !has_network_label(container) && !container.ports().iter().any(is_published)
}

/// Whether the container is excluded from discovery: it has `SidecarDiscover=false`, or is a
/// one-off Compose container.
pub(super) fn is_hidden_from_discovery(container: &Container) -> bool {
    container.label(DISCOVER_LABEL).and_then(parse_bool) == Some(false)
        || compose::is_one_off(container)
}

/// Whether a container has no service name and none of our labels.
pub(super) fn is_unconfigured(container: &Container, naming: &ServiceNaming) -> bool {
    naming.service_name(container) == container.image()
        && !container
            .labels()
            .any(|(label, _)| is_sidecar_label(label, naming))
}

fn is_sidecar_label(label: &str, naming: &ServiceNaming) -> bool {
    is_label_exposed_by_api(label)
        || label.starts_with(CHECK_HEADER_PREFIX)
        || naming.service_name_label() == Some(label)
}

/// Whether the user gave the instance a service name or a service port. With neither, it may just
/// be a one-off command.
pub(super) fn has_service_name_or_port(instance: &Instance) -> bool {
    let record = &instance.record;
    let mut ports = record.port_list().iter();
    record.name != record.image || ports.any(|port| port.service_port != 0)
}

/// Converts a container to the instance to announce, with warnings about its configuration.
pub(super) fn to_instance(
    container: &Container,
    context: ConversionContext<'_>,
) -> ContainerConversion {
    let mut warnings = Vec::new();
    // A restarting container has no ports to announce. The Docker watcher announces it as crashed
    // instead.
    if is_hidden_from_discovery(container) || container.is_restarting() {
        return ContainerConversion {
            instance: None,
            warnings,
        };
    }
    // Collect warnings in the order in which they should be fixed: each fix may resolve later
    // warnings.
    warnings.extend(diagnose_misspelt_labels(container, context).take(WARNINGS_MAX));
    let mut ports = ports::collect_ports(container, context.advertise_ip, &mut warnings);
    // Other hosts can only reach a port on a loopback address through a tunnel, and tunnels need a
    // gossip key.
    if context.has_gossip_key {
        ports.tunnel_loopback_ports();
    }
    ports.add_private_ports(container, context);
    warnings.extend(remedy::diagnose_port_labels(container, context).take(WARNINGS_MAX));
    let mut record = build_service(container, context, ports.announced, &mut warnings);
    warn_about_label_values(container, context, &record.name, &mut warnings);
    let check = parse_check_spec(container, &mut warnings);
    if record.tags.is_in_compose_project() && has_only_docker_healthcheck(container) {
        record.tags.mark_as_last_resort();
    }
    let listener = event_listener_url(container, &record, &mut warnings);
    // Keep the other warnings even if the container's record is rejected, so that a single
    // suggested command can fix all its errors.
    let refused = rejection_diagnostic(container, context.naming, &record);
    let tcp_ports = container
        .ports()
        .iter()
        .filter(|port| port.protocol_name() == "tcp");
    let instance = refused.is_none().then(|| Instance {
        record,
        check,
        docker_health: container
            .healthcheck_result()
            .map(|healthy| DockerHealthResult {
                healthy,
                output: String::new(),
            }),
        listener,
        bindings: ports.bindings,
        container_ports: tcp_ports.map(PublishedPort::container_port).collect(),
        sockets: Vec::new(),
        written_ports: None,
        own_network: network_namespace_info(container, context.advertise_ip),
        is_unlabelled: is_unconfigured(container, context.naming),
        is_leaving: container.is_paused(),
        crash: None,
        project: compose::effective_project_name(container).map(str::to_owned),
        compose_service: compose::qualified_service_name(container),
        container_name: Some(container.display_name().to_owned()),
        hints: TroubleshootingHints::default(),
    });
    // Put the diagnostic about the rejected record first, so that it is kept when the list is
    // truncated.
    warnings.splice(0..0, refused);
    warnings.truncate(WARNINGS_MAX);
    ContainerConversion { instance, warnings }
}

/// Builds the container's instance record with these ports. Status and timestamp are left unset.
fn build_service(
    container: &Container,
    context: ConversionContext<'_>,
    ports: Vec<Port>,
    warnings: &mut Vec<Diagnostic>,
) -> InstanceRecord {
    let tags = project::service_record_tags(container, &ports);
    let mut record = InstanceRecord {
        id: short_id(&container.id).to_owned(),
        name: context.naming.service_name(container).to_owned(),
        image: container.image().to_owned(),
        created: created_at(container),
        hostname: context.hostname.to_owned(),
        ports: Some(ports),
        updated: Timestamp::EPOCH,
        proxy_mode: parse_proxy_mode(container, warnings),
        status: Status::Unknown,
        weight: parse_weight(container, warnings),
        locality: parse_locality(container, warnings),
        tags,
    };
    // `Locality=any` is the default, so it is not stored as a policy. However, it makes a
    // difference for a port that is published on a loopback address: callers of such a port prefer
    // the instance on their own host, unless the user explicitly set `any`. A tag therefore records
    // the explicit label.
    let locality = container.label(LOCALITY_LABEL).unwrap_or_default();
    let mut announced = record.port_list().iter();
    if locality.trim().eq_ignore_ascii_case("any") && announced.any(Port::is_tunnel_to_loopback) {
        record.tags.add_any_locality_tag();
    }
    warnings.extend(balancing::apply_balancing(&mut record, |label| {
        container.label(label)
    }));
    record
}

/// Adds a warning if the container has more ports than stand-ins can forward, if its service `name`
/// is bad, or if its `SidecarDiscover` value is invalid.
fn warn_about_label_values(
    container: &Container,
    context: ConversionContext<'_>,
    name: &str,
    warnings: &mut Vec<Diagnostic>,
) {
    if project::exposed_and_observed_ports(container, context.observed).len()
        > project::STAND_IN_PORTS_MAX
    {
        let limit = project::STAND_IN_PORTS_MAX;
        warnings.push(Diagnostic::new(format!(
            "only {limit} of its ports are forwarded (declared ports first, then the lowest)"
        )));
    }
    warnings.extend(diagnose_name_label(container, context.naming, name));
    let discover = container.label(DISCOVER_LABEL);
    if let Some(value) = discover.filter(|value| parse_bool(value).is_none()) {
        let reason = "has no effect; the value false hides a container";
        warnings.push(ignored_label_diagnostic(DISCOVER_LABEL, value, reason));
    }
}

/// Whether the container has a Docker health check and none of Sidecar's `HealthCheck*` labels.
fn has_only_docker_healthcheck(container: &Container) -> bool {
    let mut labels = container.labels();
    container.healthcheck_result().is_some()
        && !labels.any(|(label, _)| label.starts_with(CHECK_KIND_LABEL))
}

/// Returns a diagnostic if the instance record cannot be announced.
fn rejection_diagnostic(
    container: &Container,
    naming: &ServiceNaming,
    record: &InstanceRecord,
) -> Option<Diagnostic> {
    let diagnostic = Diagnostic::new(format!(
        "it is ignored, because {}",
        record_validation_error(record)?
    ));
    // The suggested fix uses the container's name as the service name. Offer no such fix if the
    // proxy mode is unknown, because a new name would not help.
    Some(
        match naming
            .service_name_label()
            .filter(|_| record.parsed_proxy_mode().is_some())
        {
            Some(label) => diagnostic.set_label(label, container.display_name()),
            None => diagnostic,
        },
    )
}

/// Returns a diagnostic if the name label is empty or has surrounding whitespace.
fn diagnose_name_label(
    container: &Container,
    naming: &ServiceNaming,
    name: &str,
) -> Option<Diagnostic> {
    let label = naming
        .service_name_label()
        .filter(|_| project::multi_host_service_name(container).is_none())?;
    let value = container.label(label)?;
    if name.is_empty() {
        let text = format!("label {label} is empty, so the service has no name");
        Some(Diagnostic::new(text).set_label(label, container.display_name()))
    } else if name != value {
        let reason = "has spaces around the name, which are ignored";
        Some(ignored_label_diagnostic(label, value, reason).set_label(label, name))
    } else {
        None
    }
}

/// Describes the container's own network namespace. `None` if it shares the network of the host or
/// of a containerised agent.
fn network_namespace_info(
    container: &Container,
    advertise_ip: IpAddr,
) -> Option<ContainerNetworkInfo> {
    let addresses: Vec<IpAddr> = container.addresses().collect();
    let ports = container.ports().iter();
    let mut published: Vec<u16> = ports.filter_map(PublishedPort::host_port).collect();
    published.sort_unstable();
    // Rootless Podman lists no addresses, so also look at the ports: a container that publishes a
    // port must have its own network.
    if (addresses.is_empty() && published.is_empty()) || addresses.contains(&advertise_ip) {
        return None;
    }
    let names = [
        Some(container.display_name()),
        container.label(compose::SERVICE_LABEL),
        container.label(SWARM_SERVICE_LABEL),
    ];
    let names = names.into_iter().flatten();
    Some(ContainerNetworkInfo {
        names: names.map(str::to_ascii_lowercase).collect(),
        addresses,
        published,
    })
}

/// Returns why an instance record is invalid and must not be announced; `None` if it is valid.
fn record_validation_error(record: &InstanceRecord) -> Option<String> {
    if let Err(error) = record.validate() {
        return Some(error.to_string());
    }
    let (name, unfit) = find_forbidden_char(record)?;
    Some(format!(
        "its name {name:?} contains the invalid character {unfit:?}"
    ))
}

fn created_at(container: &Container) -> Timestamp {
    Timestamp::from_unix_nanos(i128::from(container.created.unwrap_or_default()) * 1_000_000_000)
}

fn parse_proxy_mode(container: &Container, warnings: &mut Vec<Diagnostic>) -> String {
    // Services of multi-host projects default to TCP mode, because their clients expect connections
    // to behave as on a plain Docker network.
    let default =
        project::multi_host_service_name(container).map_or(ProxyMode::Http, |_| ProxyMode::Tcp);
    let value = container
        .label(PROXY_MODE_LABEL)
        .unwrap_or_else(|| default.as_str());
    if let Some(mode) = ProxyMode::parse(value) {
        return mode.as_str().to_owned();
    }
    // The record keeps the invalid value. Suggest `tcp`, which works for every protocol.
    let reason = "is not one of http, tcp, ws; proxies ignore it";
    warnings.push(
        ignored_label_diagnostic(PROXY_MODE_LABEL, value, reason)
            .set_label(PROXY_MODE_LABEL, "tcp"),
    );
    value.to_owned()
}

fn parse_weight(container: &Container, warnings: &mut Vec<Diagnostic>) -> Option<u8> {
    let value = container
        .label(WEIGHT_LABEL)
        .filter(|value| !value.is_empty())?;
    let weight = value.parse().ok().filter(|weight| *weight > 0);
    if weight.is_none() {
        let mut reason = "is not a number from 1 to 255 and is ignored".to_owned();
        if value == "0" {
            let name = shell_quote(container.display_name());
            reason += &format!("; only `sidecar drain {name}` stops its traffic");
        }
        warnings.push(ignored_label_diagnostic(WEIGHT_LABEL, value, &reason));
    }
    weight
}

fn parse_locality(container: &Container, warnings: &mut Vec<Diagnostic>) -> Option<LocalityPolicy> {
    match LocalityPolicy::parse(container.label(LOCALITY_LABEL)?) {
        Ok(policy) => policy,
        Err(value) => {
            let reason = "is not one of any, host, zone and is ignored";
            warnings.push(ignored_label_diagnostic(LOCALITY_LABEL, value, reason));
            None
        }
    }
}

fn parse_check_spec(container: &Container, warnings: &mut Vec<Diagnostic>) -> CheckSpec {
    let mut headers = Vec::new();
    for (label, value) in container.labels() {
        let Some(name) = label.strip_prefix(CHECK_HEADER_PREFIX) else {
            continue;
        };
        if let Some(value) = validate_check_value(label, value, warnings) {
            headers.push((name.to_owned(), value));
        }
    }
    let labelled =
        read_check_label(container, CHECK_KIND_LABEL, warnings).map(normalise_check_kind);
    let follows_daemon = project::multi_host_service_name(container).is_some()
        && container.healthcheck_result().is_some();
    CheckSpec {
        kind: labelled.or_else(|| follows_daemon.then(|| DOCKER_HEALTH_CHECK_KIND.to_owned())),
        args: read_check_label(container, CHECK_ARGS_LABEL, warnings),
        headers: CheckHeaders(headers.into_iter().collect()),
        interval: read_check_label(container, CHECK_INTERVAL_LABEL, warnings),
        timeout: read_check_label(container, CHECK_TIMEOUT_LABEL, warnings),
        rise: read_check_label(container, CHECK_RISE_LABEL, warnings),
        fall: read_check_label(container, CHECK_FALL_LABEL, warnings),
    }
}

/// Normalises the spelling of [`DOCKER_HEALTH_CHECK_KIND`]. The watcher compares against that
/// constant to decide whether to fetch Docker's health result.
fn normalise_check_kind(kind: String) -> String {
    if kind.trim().eq_ignore_ascii_case(DOCKER_HEALTH_CHECK_KIND) {
        DOCKER_HEALTH_CHECK_KIND.to_owned()
    } else {
        kind
    }
}

fn read_check_label(
    container: &Container,
    label: &str,
    warnings: &mut Vec<Diagnostic>,
) -> Option<String> {
    validate_check_value(label, container.label(label)?, warnings)
}

/// Validates the value of a health check label; `None` if it is empty or unusable.
fn validate_check_value(
    label: &str,
    value: &str,
    warnings: &mut Vec<Diagnostic>,
) -> Option<String> {
    let bytes = value.len();
    let reason = if bytes > CHECK_LABEL_BYTES_MAX {
        format!("is {bytes} bytes long and is ignored; at most {CHECK_LABEL_BYTES_MAX} are read")
    } else if value.contains('\0') {
        "contains a NUL character and is ignored".to_owned()
    } else {
        return (!value.is_empty()).then(|| value.to_owned());
    };
    warnings.push(Diagnostic::new(format!("label {label} {reason}")).with_label_removal_fix(label));
    None
}

/// Parses the port in a label's suffix. Only the canonical form is accepted, not `080` or `+80`.
fn parse_port_suffix(suffix: &str) -> Option<u16> {
    let port: u16 = suffix.parse().ok()?;
    (port != 0 && port.to_string() == suffix).then_some(port)
}

/// Returns the URL of the container's webhook for cluster changes. The `SidecarListener` label
/// selects the webhook's TCP port by its service port.
fn event_listener_url(
    container: &Container,
    record: &InstanceRecord,
    warnings: &mut Vec<Diagnostic>,
) -> Option<String> {
    let value = container.label(WEBHOOK_PORT_LABEL)?;
    let mut ports = record.port_list().iter();
    let reason = match value.parse::<u16>() {
        Err(_) => "it is not a port from 1 to 65535",
        Ok(port) => {
            let served =
                ports.find(|entry| entry.service_port == port && entry.kind == "tcp" && port != 0);
            if let Some(port) = served {
                return Some(webhook_url(&port.ip, port.port));
            }
            "no ServicePort label of this container has this value for a TCP port"
        }
    };
    let reason = format!("has no effect, because {reason}");
    warnings.push(ignored_label_diagnostic(WEBHOOK_PORT_LABEL, value, &reason));
    None
}

fn diagnose_misspelt_labels(
    container: &Container,
    context: ConversionContext<'_>,
) -> impl Iterator<Item = Diagnostic> {
    let open = remedy::unlabelled_ports(container);
    let labels = container.labels().filter(|(label, _)| {
        !label.starts_with(CHECK_HEADER_PREFIX) && !label.starts_with(SERVICE_PORT_LABEL_PREFIX)
    });
    labels.filter_map(move |(label, value)| {
        let meant = typos::suggest_spelling(
            label,
            context.naming.service_name_label(),
            &KNOWN_LABELS,
            &open,
        )?;
        let diagnostic = Diagnostic::new(format!(
            "unknown label {label}={}; did you mean {meant}?",
            redacted_excerpt(value)
        ));
        Some(match meant.split(' ').next() {
            // The suggested label name lacks a concrete port number, so no automatic fix can be
            // offered.
            Some(first) if first.ends_with(',') => diagnostic,
            Some(first) if container.label(first).is_none() => diagnostic
                .with_label_removal_fix(label)
                .set_label(first, value),
            _ => diagnostic.with_label_removal_fix(label),
        })
    })
}
