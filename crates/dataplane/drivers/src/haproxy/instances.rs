//! The instances that templates see: the catalog combined with the routes.
//!
//! The routes decide where a service port's traffic goes. A template, however, uses one list of
//! instances for all ports of a service. That has two consequences:
//! - An instance is listed only if it has exactly the same ports as its service.
//! - A failover instance (one that gets traffic only when the others fail) cannot be left out for
//!   just one port. It is left out only if it is a failover instance at every port and another
//!   instance is listed.
//!
//! Templates print fields unescaped, and fields come from the network. This module is the last step
//! before they become part of a configuration file. It replaces every character that HAProxy would
//! not treat as part of a single token with a hyphen, as `sanitizeName` does.
//!
//! If a port has several addresses, the first is used. Instances that share an address remain
//! separate servers here, whereas runtime mode and the other data planes merge them and use the
//! largest weight.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::Arc,
};

use catalog::{InstanceRecord, ProxyMode, Snapshot};

use routes::Routes;

/// The services and instances that HAProxy configuration templates see.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct TemplateCatalog {
    /// Services by name, each with at least one instance.
    pub(super) services: BTreeMap<String, TemplateService>,
    /// Maps each service port that has no healthy instance to the sanitized name of the service
    /// that the port is assigned to.
    pub(super) vacant: BTreeMap<u16, String>,
    /// Live instances that have ports but are hidden from templates.
    pub(super) omitted: Vec<OmittedInstance>,
}

/// A service as HAProxy configuration templates see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TemplateService {
    /// Proxy mode of the service: `http`, `ws` or `tcp`.
    pub(super) mode: ProxyMode,
    /// Maps each service port to the port on which the first instance serves it. Empty for a
    /// service that is not proxied.
    pub(super) ports: BTreeMap<u16, u16>,
    /// The service's instances, ordered by host and ID. Never empty.
    pub(super) instances: Vec<TemplateInstance>,
}

/// An instance as HAProxy configuration templates see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TemplateInstance {
    /// The instance's catalog record, with its text fields sanitized for HAProxy's configuration.
    pub(super) record: InstanceRecord,
    /// Addresses of the instance, by service port.
    pub(super) routed: BTreeMap<u16, SocketAddr>,
}

/// An instance that templates do not see.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OmittedInstance {
    /// Name of the instance's service.
    pub(super) service: String,
    /// Name of the instance's host.
    pub(super) hostname: String,
    /// ID of the instance.
    pub(super) id: String,
    /// Reason for the omission.
    pub(super) reason: TemplateOmissionReason,
}

/// Reason why templates do not see an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TemplateOmissionReason {
    /// The instance and its service have different service ports.
    PortsDiffer {
        /// Service ports of the instance.
        has: Vec<u16>,
        /// The service ports that the service has in templates. They are those of its oldest
        /// instance that appears in a route.
        service_has: Vec<u16>,
    },
    /// The ProxyMode is unknown.
    UnknownMode(String),
    /// Another instance already has the same server name.
    SameName(String),
    /// Another service already has the same sanitized name.
    SameService(String),
}

impl fmt::Display for TemplateOmissionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PortsDiffer { has, service_has } => write!(
                f,
                "it serves the ServicePorts {has:?}, the oldest instance of its service {service_has:?}"
            ),
            Self::UnknownMode(mode) => {
                write!(f, "its ProxyMode {mode:?} is not one of http, tcp, ws")
            }
            Self::SameName(name) => {
                write!(f, "another instance already has the server name {name}")
            }
            Self::SameService(name) => write!(f, "another service already has the name {name}"),
        }
    }
}

/// The addresses and weight that an instance has in the routes.
#[derive(Debug, Default)]
struct InstanceRouting {
    /// The first address for each service port.
    addresses: BTreeMap<u16, SocketAddr>,
    /// The instance's weight in the first route that sends it requests; `None` if it is only a
    /// failover instance.
    weight: Option<u8>,
}

/// Routed instances by host and ID.
type RoutedInstances<'a> = BTreeMap<(&'a str, &'a str), InstanceRouting>;

impl TemplateCatalog {
    /// Builds the catalog for templates from a catalog snapshot and the routes that were computed
    /// from it.
    pub(super) fn new(snapshot: &Snapshot, routes: &Routes) -> Self {
        let routed = index_routed_instances(routes);
        let vacant = routes
            .by_port
            .iter()
            .filter(|(_, route)| route.has_no_endpoints());
        let mut catalog = Self {
            vacant: vacant
                .map(|(port, route)| (*port, sanitize_config_token(&route.service)))
                .collect(),
            ..Self::default()
        };
        let mut names: BTreeMap<&str, Vec<&Arc<InstanceRecord>>> = BTreeMap::new();
        let is_routed = |record: &InstanceRecord| {
            !addresses_and_weight_of(&routed, record)
                .addresses
                .is_empty()
        };
        let silent = snapshot.instances_of_silent_hosts();
        for service in snapshot
            .instances()
            .chain(silent.filter(|record| is_routed(record)))
        {
            let is_listed = service.is_alive() || (service.is_late() && is_routed(service));
            if is_listed && service.public_ports().next().is_some() {
                names.entry(&service.name).or_default().push(service);
            }
        }
        for (name, records) in names {
            let harmless = sanitize_config_token(name);
            if catalog.services.contains_key(&harmless) {
                for record in records {
                    catalog.record_omitted_instance(
                        record,
                        TemplateOmissionReason::SameService(harmless.clone()),
                    );
                }
            } else if let Some(service) = catalog.build_template_service(&records, &routed) {
                catalog.services.insert(harmless, service);
            }
        }
        catalog.omitted.sort_unstable();
        catalog
    }

    /// Makes the instances of each service begin at this position: see [`routes::first_turn`].
    pub(super) fn rotate_instances(&mut self, first_turn: usize) {
        for TemplateService { instances, .. } in self.services.values_mut() {
            let count = instances.len();
            instances.rotate_left(first_turn % count);
        }
    }

    fn build_template_service(
        &mut self,
        records: &[&Arc<InstanceRecord>],
        routed: &RoutedInstances<'_>,
    ) -> Option<TemplateService> {
        // A template sees one set of ports per service. Take that set from the oldest instance that
        // appears in a route, or from the oldest instance of all if none does.
        let seniority = |record: &Arc<InstanceRecord>| {
            let key = (record.hostname.clone(), record.id.clone());
            let is_unrouted = addresses_and_weight_of(routed, record).addresses.is_empty();
            (is_unrouted, record.created, key)
        };
        let reference = records.iter().min_by_key(|record| seniority(record))?;
        let wanted = addresses_and_weight_of(routed, reference).addresses.keys();
        let wanted: Vec<u16> = wanted.copied().collect();
        let mut fitting = Vec::new();
        for record in records {
            let routed = addresses_and_weight_of(routed, record);
            if record.parsed_proxy_mode().is_none() {
                self.record_omitted_instance(
                    record,
                    TemplateOmissionReason::UnknownMode(record.proxy_mode.clone()),
                );
                continue;
            }
            if !routed.addresses.keys().eq(&wanted) {
                let reason = TemplateOmissionReason::PortsDiffer {
                    has: routed.addresses.keys().copied().collect(),
                    service_has: wanted.clone(),
                };
                self.record_omitted_instance(record, reason);
                continue;
            }
            fitting.push((record, routed));
        }
        if fitting.iter().any(|(_, routed)| routed.weight.is_some()) {
            fitting.retain(|(_, routed)| routed.weight.is_some());
        }
        let mut instances = Vec::new();
        let mut names = BTreeSet::new();
        for (record, routed) in fitting {
            let instance = TemplateInstance {
                record: InstanceRecord {
                    weight: routed.weight.or(record.weight),
                    ..sanitized_record(record)
                },
                routed: routed.addresses.clone(),
            };
            let name = format!("{}-{}", instance.record.hostname, instance.record.id);
            if names.contains(&name) {
                self.record_omitted_instance(record, TemplateOmissionReason::SameName(name));
                continue;
            }
            names.insert(name);
            instances.push(instance);
        }
        let first = instances.first()?;
        let ports = first.routed.iter().map(|(port, at)| (*port, at.port()));
        Some(TemplateService {
            mode: reference.parsed_proxy_mode().unwrap_or_default(),
            ports: ports.collect(),
            instances,
        })
    }

    fn record_omitted_instance(&mut self, record: &InstanceRecord, reason: TemplateOmissionReason) {
        self.omitted.push(OmittedInstance {
            service: record.name.clone(),
            hostname: record.hostname.clone(),
            id: record.id.clone(),
            reason,
        });
    }
}

fn index_routed_instances(routes: &Routes) -> RoutedInstances<'_> {
    let mut routed = RoutedInstances::new();
    for (port, route) in &routes.by_port {
        for (number, endpoint) in route.instances().enumerate() {
            let instance = (endpoint.hostname.as_str(), endpoint.id.as_str());
            let instance: &mut InstanceRouting = routed.entry(instance).or_default();
            let addresses = &mut instance.addresses;
            addresses.entry(*port).or_insert(endpoint.address);
            if number < route.endpoints.len() {
                instance.weight.get_or_insert(endpoint.weight);
            }
        }
    }
    routed
}

fn addresses_and_weight_of<'r>(
    routed: &'r RoutedInstances<'r>,
    record: &'r InstanceRecord,
) -> &'r InstanceRouting {
    static UNROUTED_INSTANCE: InstanceRouting = InstanceRouting {
        addresses: BTreeMap::new(),
        weight: None,
    };
    let instance = (record.hostname.as_str(), record.id.as_str());
    routed.get(&instance).unwrap_or(&UNROUTED_INSTANCE)
}

/// Returns the record with each text field sanitized, so that it stays a single token anywhere in a
/// template.
fn sanitized_record(record: &InstanceRecord) -> InstanceRecord {
    let mut record = record.clone();
    record.name = sanitize_config_token(&record.name);
    record.image = sanitize_config_token(&record.image);
    record.hostname = sanitize_server_name(&record.hostname);
    record.id = sanitize_server_name(&record.id);
    if let Some(ports) = &mut record.ports {
        ports.retain(|port| !port.has_host_only_address());
    }
    for port in record.ports.iter_mut().flatten() {
        port.kind = sanitize_server_name(&port.kind);
        if InstanceRecord::port_ip_address(port).is_none() {
            port.ip.clear();
        }
    }
    record
}

/// Replaces white space, and characters that quote, end or expand text in HAProxy's configuration.
fn sanitize_config_token(text: &str) -> String {
    let is_harmful = |c: char| c.is_whitespace() || c.is_control() || r##""'\#$"##.contains(c);
    text.replace(is_harmful, "-")
}

/// Replaces characters that HAProxy does not accept in a server name.
fn sanitize_server_name(text: &str) -> String {
    text.replace(
        |c: char| !c.is_ascii_alphanumeric() && !"-_.:".contains(c),
        "-",
    )
}
