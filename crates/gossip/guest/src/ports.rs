//! Assigns a guest's local ports to ports of services, and builds the route for each. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    str::FromStr,
    sync::Arc,
};

use catalog::{GuestScope, Protocol, ProxyMode, Snapshot};
use problem::{Problem, shell_quote};
use routes::{PortKey, Route, Routes};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sys::text::{format_list, suggest::similar_names};

/// Lowest port that can be bound without privileges on most systems.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// An argument of `sidecar connect`: `[LOCAL:]SERVICE[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortForward {
    local_port: Option<u16>,
    /// Name of the service.
    pub service: String,
    port: Option<u16>,
}

impl PortForward {
    /// Whether this argument of `sidecar connect` includes the given port of the service. It does
    /// if it names that port, or if it names the service without any port.
    pub fn covers(&self, service: &str, port: u16) -> bool {
        self.service == service && self.port.is_none_or(|own| own == port)
    }

    /// Whether this argument of `sidecar connect` names the given port of the service explicitly.
    pub fn names_port_explicitly(&self, service: &str, port: u16) -> bool {
        self.service == service && self.port == Some(port)
    }
}

impl FromStr for PortForward {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let port = |text: &str| match text.parse() {
            Ok(port @ 1..) => Ok(Some(port)),
            _ => Err(format!("{text:?} is not a port from 1 to 65535")),
        };
        let (local_port, service, port) = match *Vec::from_iter(text.split(':')) {
            [service] => (None, service, None),
            [local, service] if is_number(local) => (port(local)?, service, None),
            [service, number] => (None, service, port(number)?),
            [local, service, number] => (port(local)?, service, port(number)?),
            _ => (None, "", None),
        };
        if is_number(service) {
            return Err(
                "expected the name of a service, as in mail, shop/db:5432 or 15432:shop/db"
                    .to_owned(),
            );
        }
        Ok(Self {
            local_port,
            service: service.to_owned(),
            port,
        })
    }
}

/// A service's port, and the local port on which a guest offers it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GuestPort {
    /// Name of the service.
    pub service: String,
    /// The service port, or the port's number within a Compose project; null if unknown.
    pub port: Option<u16>,
    /// Whether it is a UDP port.
    pub udp: bool,
    /// Local port on 127.0.0.1; null if there is none.
    pub local_port: Option<u16>,
    /// Whether the port is served, or why not.
    pub state: PortState,
    /// Details of the state, as text.
    pub detail: String,
}

/// State of a port of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PortState {
    /// The local port is open, and its clients reach an instance of the service.
    Served,
    /// The command line does not request this port.
    Unasked,
    /// The service has no healthy instance.
    Down,
    /// The guest sees no such service or port.
    Missing,
    /// The invitation does not allow the service.
    Forbidden,
    /// The service has several ports, but the command line gives only one local port for them.
    Ambiguous,
    /// Another process or service is using the local port.
    Taken,
    /// The local port cannot be opened for another reason.
    Closed,
}

impl PortState {
    /// Whether this state needs action by the user, rather than resolving itself.
    pub fn needs_user_action(self) -> bool {
        !matches!(
            self,
            Self::Served | Self::Unasked | Self::Down | Self::Missing
        )
    }
}

/// Formats the port as `shop/db:5432`, `dns:53/udp`, or just `mail` if the port number is unknown.
impl fmt::Display for GuestPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.service)?;
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(if self.udp { "/udp" } else { "" })
    }
}

impl GuestPort {
    pub(crate) fn protocol(&self) -> Protocol {
        if self.udp {
            Protocol::Udp
        } else {
            Protocol::Tcp
        }
    }

    /// Returns the problem that explains why the port is not served, if it is not.
    pub fn problem(&self) -> Option<Problem> {
        let problem = Problem::failed("guest", format!("{self} is not served")).with_subject(self);
        let (service, detail) = (shell_quote(&self.service), &self.detail);
        let port = self.port.unwrap_or_default();
        let connect = |local: &str| format!("sidecar connect {local}{service}:{port}");
        let elsewhere = || {
            connect(&format!(
                "{}:",
                suggest_alternative_port(self.local_port.unwrap_or(port))
            ))
        };
        Some(match self.state {
            PortState::Served => return None,
            PortState::Unasked => {
                problem
                    .with_cause("it was not requested")
                    .with_command(match port {
                        ..UNPRIVILEGED_PORT_MIN => elsewhere(),
                        _ => connect(""),
                    })
            }
            PortState::Down => problem
                .with_cause("it has no healthy instance")
                .with_command(format!("sidecar explain {service}")),
            PortState::Missing => problem.with_cause(detail),
            PortState::Forbidden => {
                problem.with_cause(format!("the invitation allows only {detail}"))
            }
            PortState::Ambiguous => problem
                .with_cause(format!("it has several ports: {detail}"))
                .with_remedy("add the port after the service name"),
            PortState::Taken | PortState::Closed => {
                problem.with_cause(detail).with_command(elsewhere())
            }
        })
    }
}

/// Returns a local port to suggest in place of one that cannot be opened.
fn suggest_alternative_port(port: u16) -> u16 {
    match port {
        ..UNPRIVILEGED_PORT_MIN => port + 8000,
        _ => port.checked_add(10_000).unwrap_or_else(|| port - 10_000),
    }
}

/// How clients address a port: as a cluster-wide service port, or by service name within a Compose
/// project. If a service has both with one number, the service port wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortAddressingMode {
    ServicePort,
    Named,
}

/// The ports of each service, by service name. Includes the ports of instances on dead hosts.
pub(crate) type PortsByService<'a> = BTreeMap<&'a str, BTreeMap<PortKey, PortAddressingMode>>;

pub(crate) fn ports_by_service(snapshot: &Snapshot) -> PortsByService<'_> {
    let mut offers = PortsByService::new();
    let existing = snapshot.instances_with_departed();
    for instance in existing.filter(|instance| {
        !instance.is_tombstone() || snapshot.is_tombstoned_by_host_death(instance)
    }) {
        let ports = offers.entry(&instance.name).or_default();
        for port in instance
            .port_list()
            .iter()
            .filter(|port| port.is_routable())
        {
            let Some(protocol) = port.protocol() else {
                continue;
            };
            let (number, kind) = match port.is_routed_by_name() {
                true => (port.port, PortAddressingMode::Named),
                false => (port.service_port, PortAddressingMode::ServicePort),
            };
            let known = ports.entry((protocol, number)).or_insert(kind);
            *known = kind.min(*known);
        }
    }
    offers
}

/// A guest's assignment of local ports to services, with the resulting routes for its proxy.
#[derive(Debug)]
pub(crate) struct LocalPortAssignment<'a> {
    /// The cluster's routes, by service port.
    offered: &'a Routes,
    pub(crate) ports: Vec<GuestPort>,
    /// The routes for the guest's proxy, by local port.
    pub(crate) routes: Routes,
    /// For each local port, the service and service port that it is assigned to. A service keeps
    /// its local port while it is down, so that its clients never reach another service.
    holders: HashMap<PortKey, (String, Option<u16>)>,
}

impl<'a> LocalPortAssignment<'a> {
    /// Assigns local ports to `forwards`. Without any forwards, each service port gets the same
    /// number locally.
    pub(crate) fn assign(
        forwards: &[PortForward],
        only: &GuestScope,
        offers: &PortsByService<'_>,
        offered: &'a Routes,
    ) -> Self {
        let mut local = Self {
            offered,
            ports: Vec::new(),
            routes: Routes {
                named: offered.named.clone(),
                scrapes: offered.scrapes.clone(),
                retained_instances: offered.retained_instances.clone(),
                former_addresses: offered.former_addresses.clone(),
                homes: offered.homes.clone(),
                tunnels: offered.tunnels.clone(),
                host: offered.host,
                ..Routes::default()
            },
            holders: HashMap::new(),
        };
        for forward in forwards {
            local.add_forward(forward, only, offers);
        }
        if forwards.is_empty() {
            // Several services may use the same service port, so first reserve each local port for
            // the service that the cluster routes that port to.
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let owners = offered.for_protocol(protocol).iter();
                local.holders.extend(owners.map(|(port, route)| {
                    ((protocol, *port), (route.service.clone(), Some(*port)))
                }));
            }
            for (service, ports) in offers {
                for (port, kind) in ports {
                    // Only service ports get a local port automatically. Ports reached by service
                    // name are not unique: several Compose projects may each have a port 5432.
                    let local_port = (*kind == PortAddressingMode::ServicePort).then_some(port.1);
                    local.add_service_port(service, *port, *kind, local_port);
                }
            }
        }
        local
    }

    fn add_forward(
        &mut self,
        forward: &PortForward,
        only: &GuestScope,
        offers: &PortsByService<'_>,
    ) {
        let offered = offers.get(&*forward.service);
        let all = || offered.into_iter().flatten();
        let meant =
            || all().filter(|((_, number), _)| forward.port.is_none_or(|port| port == *number));
        let numbers: BTreeSet<u16> = all().map(|((_, number), _)| *number).collect();
        let (state, detail) = match (meant().count(), offered) {
            _ if !only.allows_service(&forward.service, true) => (
                PortState::Forbidden,
                append_name_suggestions(&only.to_string(), &forward.service, offers),
            ),
            // The invitation does not cover this name, so the member would not reveal such a
            // service even if it exists.
            (0, None) if !only.includes_name(&forward.service) => (
                PortState::Missing,
                append_name_suggestions(
                    "no project that the invitation allows runs this service",
                    &forward.service,
                    offers,
                ),
            ),
            (0, None) => (
                PortState::Missing,
                append_name_suggestions("no host runs this service", &forward.service, offers),
            ),
            (0, Some(_)) if numbers.is_empty() => (PortState::Missing, "it has no port".to_owned()),
            (0, Some(_)) => (
                PortState::Missing,
                format!("it has only port {}", format_list(numbers)),
            ),
            _ if forward.local_port.is_some() && forward.port.is_none() && numbers.len() > 1 => {
                (PortState::Ambiguous, format_list(numbers))
            }
            _ => {
                for (port, kind) in meant() {
                    self.add_service_port(
                        &forward.service,
                        *port,
                        *kind,
                        forward.local_port.or(Some(port.1)),
                    );
                }
                return;
            }
        };
        let mut port = GuestPort {
            service: forward.service.clone(),
            port: forward.port,
            udp: false,
            local_port: forward.local_port.or(forward.port),
            state,
            detail,
        };
        if let Some(local_port) = port.local_port {
            self.assign_if_free((Protocol::Tcp, local_port), &mut port, None);
        }
        self.ports.push(port);
    }

    fn add_service_port(
        &mut self,
        service: &str,
        key: PortKey,
        kind: PortAddressingMode,
        local_port: Option<u16>,
    ) {
        let mut port = GuestPort {
            service: service.to_owned(),
            port: Some(key.1),
            udp: key.0 == Protocol::Udp,
            local_port,
            state: PortState::Unasked,
            detail: String::new(),
        };
        if let Some(local_port) = local_port {
            let route = self.cluster_route_for_port(service, key, kind);
            port.state = match &route {
                Some(route) if !route.has_no_endpoints() => PortState::Served,
                _ => PortState::Down,
            };
            // Drop a `tcp` route without instances, so that the port refuses connections, as it
            // does on a member.
            let route =
                route.filter(|route| !route.has_no_endpoints() || route.mode != ProxyMode::Tcp);
            self.assign_if_free((key.0, local_port), &mut port, route);
        }
        if !self.ports.contains(&port) {
            self.ports.push(port);
        }
    }

    fn cluster_route_for_port(
        &self,
        service: &str,
        (protocol, number): PortKey,
        kind: PortAddressingMode,
    ) -> Option<Route> {
        match kind {
            PortAddressingMode::Named => self
                .offered
                .named
                .get(service)?
                .route((protocol, number))
                .cloned(),
            PortAddressingMode::ServicePort => {
                let route = self.offered.for_protocol(protocol).get(&number)?;
                (route.service == service).then(|| Route::clone(route))
            }
        }
    }

    /// Assigns the local port `local` to the service port `port`, and adds its route. If `local` is
    /// already assigned to another service port, marks `port` as taken instead.
    fn assign_if_free(&mut self, local: PortKey, port: &mut GuestPort, route: Option<Route>) {
        let claim = (port.service.clone(), port.port);
        let holder = self.holders.entry(local).or_insert_with(|| claim.clone());
        if *holder != claim {
            port.state = PortState::Taken;
            port.detail = format!("port {} is taken by {}", local.1, holder.0);
        } else if let Some(route) = route {
            let routes = match local.0 {
                Protocol::Tcp => &mut self.routes.by_port,
                Protocol::Udp => &mut self.routes.udp,
            };
            routes.insert(local.1, Arc::new(route));
        }
    }
}

/// Appends the service names that are similar to `name` to the message `detail`, as suggestions.
fn append_name_suggestions(detail: &str, name: &str, offers: &PortsByService<'_>) -> String {
    let meant = similar_names(name, &Vec::from_iter(offers.keys().copied()));
    match meant.is_empty() {
        true => detail.to_owned(),
        false => format!("{detail}; did you mean {}?", format_list(meant)),
    }
}
