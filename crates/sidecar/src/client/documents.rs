//! Documents of the API, with the fields that commands read. Missing fields take their defaults and unknown fields
//! are ignored, so agents of other versions work.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use problem::Finding;
use serde::Deserialize;

/// Numbers of instances by status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Counts {
    pub(super) alive: u64,
    pub(super) unhealthy: u64,
    pub(super) unknown: u64,
    pub(super) draining: u64,
    pub(super) tombstone: u64,
}

impl Counts {
    /// Headings of [`Counts::cells`].
    pub(super) const HEADINGS: [&str; 5] = ["ALIVE", "UNHEALTHY", "UNKNOWN", "DRAINING", "GONE"];

    /// Whether there were instances, and all of them are removed.
    pub(super) fn are_removed(self) -> bool {
        self.tombstone > 0 && self.alive + self.unhealthy + self.unknown + self.draining == 0
    }

    pub(super) fn cells(self) -> [String; 5] {
        [
            self.alive,
            self.unhealthy,
            self.unknown,
            self.draining,
            self.tombstone,
        ]
        .map(|count| count.to_string())
    }
}

/// `/api/v2/overview`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Overview {
    #[serde(default)]
    pub(super) agent_version: String,
    pub(super) hostname: String,
    /// The agent's clock.
    pub(super) now: String,
    pub(super) ready: bool,
    #[serde(default)]
    pub(super) awaited: Vec<String>,
    #[serde(default)]
    pub(super) proxy: Plane,
    #[serde(default)]
    pub(super) trouble: Vec<String>,
    /// Whether gossip is encrypted.
    pub(super) encrypted: Option<bool>,
}

/// The data plane of a host.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Plane {
    pub(super) plane: String,
    /// `None` without a data plane.
    pub(super) bind_ip: Option<String>,
}

/// `/api/v2/services`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Services {
    pub(super) services: Vec<ServiceSummary>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct ServiceSummary {
    pub(super) name: String,
    #[serde(default)]
    pub(super) instances: Counts,
    #[serde(default)]
    pub(super) hosts: u64,
    #[serde(default)]
    pub(super) service_ports: Vec<u16>,
    #[serde(default)]
    pub(super) mode: String,
}

/// `/api/v2/instances` and `/api/v2/services/NAME`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Instances {
    pub(super) instances: Vec<Instance>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(super) struct Instance {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(default)]
    pub(super) version: String,
    pub(super) hostname: String,
    pub(super) status: String,
    #[serde(default)]
    pub(super) created: String,
    #[serde(default)]
    pub(super) updated: String,
    #[serde(default)]
    pub(super) mode: String,
    #[serde(default)]
    pub(super) ports: Vec<Port>,
}

/// `/api/v2/instances/HOST/ID`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct InstanceDetail {
    /// Evidence of its failed check; missing in the answers of older agents.
    pub(super) failure: Option<String>,
}

/// Evidence of failed checks, by host and ID of the instance.
pub(super) type Failures = BTreeMap<(String, String), String>;

impl Instance {
    /// Returns whether the instance is gone and only its tombstone is left.
    pub(super) fn is_gone(&self) -> bool {
        self.status == "Tombstone"
    }

    /// Returns whether its check fails, or its container has crashed.
    pub(super) fn is_unhealthy(&self) -> bool {
        self.status == "Unhealthy"
    }

    /// Returns whether the instance is a pod of Kubernetes: only these have a UUID as their ID.
    pub(super) fn is_pod(&self) -> bool {
        let groups = self.id.split('-').map(str::len);
        groups.eq([8, 4, 4, 4, 12])
    }

    /// Returns the claimed service ports, each with whether it is a UDP port, without duplicates.
    pub(super) fn routed_ports(&self) -> BTreeSet<(u16, bool)> {
        let ports = self.ports.iter().filter(|port| port.service_port != 0);
        ports
            .map(|port| (port.service_port, port.kind == "udp"))
            .collect()
    }

    /// Returns the claimed service ports, without duplicates.
    pub(super) fn service_ports(&self) -> Vec<u16> {
        let mut ports: Vec<u16> = self
            .ports
            .iter()
            .map(|port| port.service_port)
            .filter(|port| *port != 0)
            .collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Port {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) port: u16,
    pub(super) service_port: u16,
    pub(super) ip: String,
}

/// `/api/v2/hosts`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Hosts {
    pub(super) hosts: Vec<Host>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) address: Option<String>,
    #[serde(default)]
    pub(super) own: bool,
    pub(super) state: String,
    #[serde(default)]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) zone: String,
    #[serde(default)]
    pub(super) region: String,
    pub(super) last_updated: Option<String>,
    #[serde(default)]
    pub(super) instances: Counts,
}

impl Host {
    /// Returns the IP address. Only this is accepted, since users paste it as part of a command.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        let address = self.address.as_ref()?;
        let ip = address.parse().ok();
        ip.or_else(|| Some(address.parse::<SocketAddr>().ok()?.ip()))
    }
}

/// `/api/v2/routes`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Routes {
    pub(super) routes: Vec<Route>,
    /// Missing in the answers of older agents.
    #[serde(default)]
    pub(super) udp_routes: Vec<Route>,
    #[serde(default)]
    pub(super) excluded: Vec<Exclusion>,
}

impl Routes {
    pub(super) fn of_port(&self, service_port: u16) -> Option<&Route> {
        let mut routes = self.routes.iter();
        routes.find(|it| it.service_port == service_port)
    }

    pub(super) fn of_udp_port(&self, service_port: u16) -> Option<&Route> {
        let mut routes = self.udp_routes.iter();
        routes.find(|it| it.service_port == service_port)
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Route {
    pub(super) service_port: u16,
    pub(super) service: String,
    pub(super) mode: String,
    pub(super) endpoints: Vec<Endpoint>,
    #[serde(default)]
    pub(super) reserve: Vec<Endpoint>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Endpoint {
    pub(super) hostname: String,
    pub(super) id: String,
    pub(super) address: String,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Exclusion {
    pub(super) service_port: u16,
    pub(super) service: String,
    pub(super) hostname: String,
    pub(super) id: String,
    pub(super) reason: String,
    pub(super) explanation: String,
}

/// `/api/v2/local`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Local {
    pub(super) problems: Vec<problem::Problem>,
    pub(super) sources: BTreeMap<String, Source>,
    pub(super) remarks: Vec<Remarked>,
    pub(super) checks: BTreeMap<String, Check>,
    pub(super) haproxy: Option<Driven>,
    pub(super) kernel: Option<Driven>,
    pub(super) envoy: Option<Fed>,
    /// `None` for an older agent.
    pub(super) cluster: Option<Cluster>,
}

/// Cluster status of the agent.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Cluster {
    pub(super) advertised: Option<String>,
    pub(super) chosen_by: String,
    pub(super) seeds: Vec<ClusterSeed>,
    pub(super) reachability: Reachability,
    pub(super) unreachable_instances: Vec<UnreachableInstance>,
    pub(super) udp_closed: Vec<ClosedPath>,
    pub(super) unreachable_peers: Vec<UnreachablePeer>,
}

/// A member that other hosts reach and this one does not.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct UnreachablePeer {
    pub(super) peer: String,
    pub(super) address: String,
    pub(super) reason: String,
}

impl UnreachablePeer {
    /// Reports the broken path from the host `own`.
    pub(super) fn finding(&self, own: &str) -> Finding {
        let Self {
            peer,
            address,
            reason,
        } = self;
        let ip = address
            .rsplit_once(':')
            .unwrap_or_default()
            .0
            .trim_matches(['[', ']']);
        Finding::failed(
            "network",
            format!("{own} cannot connect to {peer} at {address}"),
        )
        .because(format!(
            "{reason}; other hosts reach {peer}, and requests use other instances if there are any"
        ))
        .fix(format!(
            "check the firewalls between the two hosts, and the route: ip route get {ip}"
        ))
    }
}

/// A peer that is reachable over TCP but not over UDP.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ClosedPath {
    pub(super) peer: String,
    pub(super) address: String,
    /// `from_peer` or `to_peer`.
    pub(super) direction: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ClusterSeed {
    pub(super) seed: String,
    pub(super) joined: bool,
    pub(super) reason: Option<String>,
    pub(super) remedy: Option<String>,
}

/// The connect-back test of the gossip address by peers.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Reachability {
    /// `unknown`, `reachable` or `unreachable`.
    pub(super) state: String,
    pub(super) reason: Option<String>,
    pub(super) remedy: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct UnreachableInstance {
    pub(super) id: String,
    pub(super) service: String,
    pub(super) endpoint: String,
    pub(super) peer: String,
    pub(super) reason: String,
}

/// Status of the xDS server and of the connected Envoys.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Fed {
    pub(super) trouble: Option<String>,
    /// One stream per connected Envoy.
    pub(super) streams: Vec<serde_json::Value>,
    /// Resources that an Envoy has rejected.
    pub(super) rejected: Vec<Rejected>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Rejected {
    pub(super) kind: String,
    pub(super) name: String,
}

/// Status of a data plane other than the built-in proxy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Driven {
    pub(super) state: String,
    pub(super) trouble: Option<String>,
    pub(super) remedy: Option<String>,
    pub(super) cannot_close: bool,
    /// Services that the kernel serves, by ServicePort.
    pub(super) ports: BTreeMap<String, DrivenPort>,
    pub(super) udp_ports: BTreeMap<String, DrivenPort>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct DrivenPort {
    pub(super) host_only: bool,
    pub(super) endpoints: Vec<DrivenEndpoint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct DrivenEndpoint {
    pub(super) address: String,
    pub(super) connections: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Source {
    pub(super) state: String,
    pub(super) trouble: Option<String>,
    pub(super) instances: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Remarked {
    pub(super) source: String,
    pub(super) subject: String,
    pub(super) remarks: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Check {
    pub(super) kind: String,
    pub(super) args: String,
    pub(super) notices: Vec<String>,
    pub(super) status: String,
    pub(super) in_a_row: u64,
    pub(super) rise: u32,
    pub(super) last: Option<Evidence>,
    pub(super) damped: Option<Damped>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Evidence {
    pub(super) healthy: bool,
    pub(super) age_ms: f64,
    pub(super) duration_ms: f64,
    pub(super) summary: String,
    pub(super) output: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Damped {
    pub(super) rule: String,
    pub(super) until: String,
}

/// `/api/v2/proxy`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Proxy {
    pub(super) ports: Vec<ProxyPort>,
    pub(super) udp_ports: Vec<ProxyPort>,
}

impl Proxy {
    pub(super) fn port(&self, service_port: u16) -> Option<&ProxyPort> {
        let mut ports = self.ports.iter();
        ports.find(|it| it.service_port == service_port)
    }

    pub(super) fn udp_port(&self, service_port: u16) -> Option<&ProxyPort> {
        let mut ports = self.udp_ports.iter();
        ports.find(|it| it.service_port == service_port)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ProxyPort {
    pub(super) service_port: u16,
    pub(super) service: String,
    pub(super) listening: bool,
    pub(super) trouble: Option<String>,
    pub(super) endpoints: Vec<ProxyEndpoint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ProxyEndpoint {
    pub(super) address: String,
    pub(super) avoided: bool,
    pub(super) connect_failures: u64,
}

/// One change event of `/api/v2/events`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Change {
    pub(super) at: String,
    pub(super) latency_ms: Option<f64>,
    #[serde(default)]
    pub(super) derived: bool,
    pub(super) previous: Option<String>,
    pub(super) instance: Instance,
}

/// Response to a drain or undrain.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Commanded {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) hostname: String,
    pub(super) status: String,
    pub(super) until: Option<String>,
    pub(super) applied: Option<Applied>,
}

/// Hosts by their acknowledgement of the command.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Applied {
    pub(super) confirmed: Vec<String>,
    pub(super) unconfirmed: Vec<String>,
    pub(super) not_asked: Vec<String>,
}
