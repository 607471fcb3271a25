//! Protocol between agent and worker: [frames](crate::frames) over a Unix socket.
//!
//! An agent drives only a worker of its own build. It stops or replaces a worker of any other
//! version, older or newer, so these messages must stay readable in both directions:
//! [`FromWorker::Hello`], [`FromWorker::Status`], [`FromWorker::HandOver`],
//! [`ToWorker::HandOver`] and [`ToWorker::Stop`]. Unknown fields are ignored and missing ones have
//! defaults. No field may be removed or change its type, since released versions require the fields
//! that they know. `tests/vectors/worker` has the recorded messages of each released version. The
//! hello says whether the worker supports [`ToWorker::KeepPrograms`] and
//! [`ToWorker::DetachPrograms`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use catalog::PortConfirmations;
use proxy::{
    builtin::{BuiltinProxyStatus, PortStatus, PortStatuses},
    calls::CallCountsSample,
};
use routes::{
    PortKey, PortMap, PortProxyPlacement, ProjectRoutesByService, Route, Routes, ScrapeTargets,
    TunnelProxyConfig,
};
use serde::{Deserialize, Serialize};

/// Messages from the agent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToWorker {
    /// Apply this update to the routes.
    Routes(Box<RoutesDiff>),
    /// Close all listeners, finish open requests and exit.
    Stop,
    /// Send the listening sockets to the sender of this message.
    HandOver,
    /// Tells the worker to leave the kernel's BPF programs attached when it hands over its ports,
    /// because the agent that sends this message manages them.
    KeepPrograms,
    /// Tells the worker to detach the kernel's BPF programs, because the agent lacks the privileges
    /// to do so.
    DetachPrograms,
    /// Reply with the call counts since the last such request.
    TakeCalls { has_host_network: bool },
}

/// Messages from the worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromWorker {
    /// Identifies the worker. It is the first message on each connection.
    Hello(WorkerHello),
    /// The changes to the proxy's status since the last such message.
    Status(ProxyStatusDiff),
    /// One log line, with its line end.
    Log(String),
    /// The old worker's state for its successor. After this message it sends its control socket and
    /// then its listening sockets: see [`super::handover`].
    HandOver(HandoverState),
    /// Reply to [`ToWorker::TakeCalls`].
    Calls(CallCountsSample),
}

/// Identity of a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkerHello {
    pub(super) build: String,
    /// The worker's [`WorkerSettings`](super::WorkerSettings), which the agent only compares with
    /// its own. They are untyped JSON, because workers of other versions have other fields.
    pub(super) settings: serde_json::Value,
    /// Whether the worker understands [`ToWorker::KeepPrograms`] and [`ToWorker::DetachPrograms`].
    pub(super) knows_programs: bool,
}

/// The service ports that have no route ([`Routes::vacant`]), each with the proxy that is
/// responsible for it. A list rather than a map, since JSON keys must be strings.
type PortsWithoutRoute = Vec<(PortKey, PortProxyPlacement)>;

fn list_ports_without_route(routes: &Routes) -> PortsWithoutRoute {
    Vec::from_iter(BTreeMap::clone(&routes.vacant))
}

/// State that a worker hands over to its successor.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HandoverState {
    pub(super) routes: BTreeMap<u16, Arc<Route>>,
    pub(super) host: Option<IpAddr>,
    /// The service port of each TCP listening socket that is sent after this message, in the order
    /// in which they are sent.
    pub(super) ports: Vec<u16>,
    pub(super) udp_routes: BTreeMap<u16, Arc<Route>>,
    /// The service port of each UDP socket. These sockets are sent after the TCP sockets in
    /// `ports`.
    pub(super) udp_ports: Vec<u16>,
    /// The service port of each UDP socket that receives redirected traffic. These sockets are sent
    /// after all others. Workers of earlier releases close them.
    pub(super) redirected_udp_ports: Vec<u16>,
    pub(super) vacant: PortsWithoutRoute,
    /// The TCP and UDP routes with an instance that only the built-in proxy can reach, including
    /// the information needed for tunnels.
    pub(super) private: [BTreeMap<u16, Arc<Route>>; 2],
    pub(super) tunnels: Arc<TunnelProxyConfig>,
    pub(super) named: Arc<ProjectRoutesByService>,
    pub(super) scrapes: Arc<ScrapeTargets>,
    pub(super) lasting: Arc<BTreeSet<u64>>,
    pub(super) homes: Arc<BTreeSet<u64>>,
}

impl HandoverState {
    pub(super) fn from_routes(routes: &Routes) -> Self {
        let select = |routes: &PortMap<Route>, is_wanted: fn(&Route) -> bool| {
            // Skip the ports that HAProxy or Envoy serves. Their remaining connections stay with
            // this worker.
            let wanted = routes.iter().filter(|(_, route)| {
                route.placement != PortProxyPlacement::External && is_wanted(route)
            });
            wanted.map(|(port, route)| (*port, route.clone())).collect()
        };

        Self {
            routes: select(&routes.by_port, |route| !route.is_private),
            udp_routes: select(&routes.udp, |route| !route.is_private),
            private: [&routes.by_port, &routes.udp]
                .map(|routes| select(routes, |route| route.is_private)),
            host: routes.host,
            tunnels: routes.tunnels.clone(),
            named: routes.named.clone(),
            scrapes: routes.scrapes.clone(),
            lasting: routes.retained_instances.clone(),
            homes: routes.homes.clone(),
            vacant: list_ports_without_route(routes),
            ..Self::default()
        }
    }

    pub(super) fn into_routes(self) -> Routes {
        let [tcp, udp] = self.private;
        Routes {
            by_port: self.routes.into_iter().chain(tcp).collect(),
            udp: self.udp_routes.into_iter().chain(udp).collect(),
            host: self.host,
            tunnels: self.tunnels,
            named: self.named,
            scrapes: self.scrapes,
            retained_instances: self.lasting,
            homes: self.homes,
            vacant: Arc::new(self.vacant.into_iter().collect()),
            ..Routes::default()
        }
    }
}

/// An incremental route update for the worker. `set` and `remove` apply to the TCP routes.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RoutesDiff {
    /// Whether this update is complete, so that it replaces all existing routes.
    pub(super) all: bool,
    pub(super) set: BTreeMap<u16, Arc<Route>>,
    pub(super) remove: BTreeSet<u16>,
    pub(super) udp: PortMapDiff<Route>,
    pub(super) host: Option<IpAddr>,
    pub(super) number: u64,
    /// The new tunnel settings; `None` if unchanged.
    pub(super) tunnels: Option<Arc<TunnelProxyConfig>>,
    /// The new list of ports that have no healthy instance; `None` if the list is unchanged.
    pub(super) vacant: Option<PortsWithoutRoute>,
    /// Services of Compose projects that are new or have changed. The field `unnamed` lists the
    /// services that were removed.
    pub(super) named: ProjectRoutesByService,
    pub(super) unnamed: Vec<String>,
    /// The new Prometheus scrape targets of each service whose targets have changed. The list is
    /// empty for a service that has lost all of them.
    pub(super) scrapes: ScrapeTargets,
    /// The instances of services with `OnUnhealthy=close` that may keep their connections, as in
    /// [`Routes::retained_instances`]; `None` if unchanged.
    pub(super) lasting: Option<Arc<BTreeSet<u64>>>,
    /// The addresses that instances have moved away from, to which connections must be closed, as
    /// in [`Routes::former_addresses`]; `None` if unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) former_addresses: Option<Arc<BTreeSet<(u64, IpAddr)>>>,
    /// The new data homes (the hosts that hold stateful services' data), as in [`Routes::homes`];
    /// `None` if unchanged.
    pub(super) homes: Option<Arc<BTreeSet<u64>>>,
    /// [`Routes::port_confirmations`], whether changed or not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) port_confirmations: Option<Arc<PortConfirmations>>,
}

/// An incremental status update from the worker. `set` and `remove` apply to the TCP ports.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ProxyStatusDiff {
    pub(super) set: BTreeMap<u16, Arc<PortStatus>>,
    pub(super) remove: BTreeSet<u16>,
    pub(super) udp: PortMapDiff<PortStatus>,
    /// The proxy's current status, with its per-port maps left empty.
    pub(super) plane: BuiltinProxyStatus,
}

impl RoutesDiff {
    /// Returns the difference from `old` to `new`; all routes if `old` is unknown.
    pub(super) fn between(old: Option<&Routes>, new: &Routes) -> Self {
        let empty = Routes::default();
        let before = old.unwrap_or(&empty);
        let PortMapDiff { set, remove } = PortMapDiff::between(&before.by_port, &new.by_port);
        let named = new
            .named
            .iter()
            .filter(|(name, service)| before.named.get(*name) != Some(service));
        let unnamed = before
            .named
            .keys()
            .filter(|name| !new.named.contains_key(*name));
        let mut scrapes = ScrapeTargets::new();
        for name in before.scrapes.keys().chain(new.scrapes.keys()) {
            let targets = new.scrapes.get(name);
            if before.scrapes.get(name) != targets {
                scrapes.insert(name.clone(), targets.cloned().unwrap_or_default());
            }
        }
        Self {
            all: old.is_none(),
            scrapes,
            lasting: (old.is_none() || before.retained_instances != new.retained_instances)
                .then(|| new.retained_instances.clone()),
            former_addresses: (before.former_addresses != new.former_addresses)
                .then(|| new.former_addresses.clone()),
            homes: (before.homes != new.homes).then(|| new.homes.clone()),
            named: named
                .map(|(name, service)| (name.clone(), service.clone()))
                .collect(),
            unnamed: unnamed.cloned().collect(),
            set,
            remove,
            udp: PortMapDiff::between(&before.udp, &new.udp),
            host: new.host,
            port_confirmations: new.port_confirmations.clone(),
            number: new.number,
            tunnels: (old.is_none() || before.tunnels != new.tunnels).then(|| new.tunnels.clone()),
            vacant: (old.is_none() || before.vacant != new.vacant)
                .then(|| list_ports_without_route(new)),
        }
    }

    pub(super) fn apply(self, routes: &mut Routes) {
        if self.all {
            routes.by_port = PortMap::default();
            routes.udp = PortMap::default();
            routes.named = Arc::default();
            routes.scrapes = Arc::default();
            routes.former_addresses = Arc::default();
            routes.homes = Arc::default();
        }
        for name in &self.unnamed {
            Arc::make_mut(&mut routes.named).remove(name);
        }
        for (name, service) in self.named {
            Arc::make_mut(&mut routes.named).insert(name, service);
        }
        for (name, targets) in self.scrapes {
            let scrapes = Arc::make_mut(&mut routes.scrapes);
            match targets.is_empty() {
                true => scrapes.remove(&name),
                false => scrapes.insert(name, targets),
            };
        }
        let (set, remove) = (self.set, self.remove);
        PortMapDiff { set, remove }.apply(|port, route| routes.by_port.set(port, route));
        self.udp.apply(|port, route| routes.udp.set(port, route));
        routes.host = self.host;
        routes.port_confirmations = self.port_confirmations;
        routes.number = self.number;
        if let Some(tunnels) = self.tunnels {
            routes.tunnels = tunnels;
        }
        if let Some(lasting) = self.lasting {
            routes.retained_instances = lasting;
        }
        if let Some(addresses) = self.former_addresses {
            routes.former_addresses = addresses;
        }
        if let Some(homes) = self.homes {
            routes.homes = homes;
        }
        if let Some(vacant) = self.vacant {
            routes.vacant = Arc::new(vacant.into_iter().collect());
        }
    }
}

impl ProxyStatusDiff {
    pub(super) fn between(old: &BuiltinProxyStatus, new: &BuiltinProxyStatus) -> Self {
        let PortMapDiff { set, remove } = PortMapDiff::between(&old.ports, &new.ports);
        Self {
            set,
            remove,
            udp: PortMapDiff::between(&old.udp, &new.udp),
            plane: BuiltinProxyStatus {
                ports: PortStatuses::default(),
                udp: PortStatuses::default(),
                ..new.clone()
            },
        }
    }

    pub(super) fn apply(self, status: &mut BuiltinProxyStatus) {
        let mut ports = std::mem::take(&mut status.ports);
        let mut udp = std::mem::take(&mut status.udp);
        let (set, remove) = (self.set, self.remove);
        PortMapDiff { set, remove }.apply(|port, status| ports.set(port, status));
        self.udp.apply(|port, status| udp.set(port, status));
        *status = BuiltinProxyStatus {
            ports,
            udp,
            ..self.plane
        };
    }
}

/// Difference between two maps by service port.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PortMapDiff<T> {
    pub(super) set: BTreeMap<u16, Arc<T>>,
    pub(super) remove: BTreeSet<u16>,
}

impl<T> Default for PortMapDiff<T> {
    fn default() -> Self {
        Self {
            set: BTreeMap::new(),
            remove: BTreeSet::new(),
        }
    }
}

impl<T> PortMapDiff<T> {
    fn between(old: &PortMap<T>, new: &PortMap<T>) -> Self
    where
        T: Eq,
    {
        let mut change = Self::default();
        for (port, now) in new.changes_since(old) {
            match now {
                Some(now) => drop(change.set.insert(port, now.clone())),
                None => drop(change.remove.insert(port)),
            }
        }
        change
    }

    /// Calls `set` with the new value of each port that has changed.
    fn apply(self, mut set: impl FnMut(u16, Option<Arc<T>>)) {
        self.remove.into_iter().for_each(|port| set(port, None));
        self.set
            .into_iter()
            .for_each(|(port, value)| set(port, Some(value)));
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;
    use routes::Endpoint;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::frames::{decode_frame_length, encode_frame};

    fn routes() -> impl Strategy<Value = Routes> {
        let endpoint = (0..3_u8, 1..4_u16).prop_map(|(host, port)| Endpoint {
            hostname: format!("host{host}"),
            id: "id".to_owned(),
            address: SocketAddr::from(([10, 0, 0, host], port)),
            weight: 100 + host,
            is_watched: false,
            address_ownership: (host == 1).then_some(catalog::AddressOwnership::Unknown),
            tunnel: (host == 2).then_some(routes::TunneledPort {
                address: ([172, 17, 0, 2], port).into(),
                tag: u64::MAX,
            }),
        });
        let route = proptest::collection::vec(endpoint, 1..4).prop_map(|endpoints| Route {
            service: "web".to_owned(),
            mode: catalog::ProxyMode::Ws,
            placement: PortProxyPlacement::builtin_proxy(routes::InterceptionMode::Direct),
            is_private: endpoints.iter().any(|endpoint| endpoint.tunnel.is_some()),
            endpoints,
            ..Route::default()
        });
        let route = route.prop_map(Arc::new);
        let by_port = proptest::collection::btree_map(1..6_u16, route, 0..5);
        let host = proptest::option::of(any::<IpAddr>());
        (by_port.clone(), by_port, host).prop_map(|(by_port, udp, host)| Routes {
            by_port: by_port.into_iter().collect(),
            udp: udp.into_iter().collect(),
            host,
            vacant: Arc::new(
                host.iter()
                    .map(|_| ((catalog::Protocol::Udp, 9), PortProxyPlacement::default()))
                    .collect(),
            ),
            tunnels: Arc::new(TunnelProxyConfig {
                is_expected: host.is_some(),
                ..TunnelProxyConfig::default()
            }),
            scrapes: Arc::new(
                host.iter()
                    .map(|ip| {
                        (
                            ip.to_string(),
                            Arc::new(vec![routes::ScrapeTarget::default()]),
                        )
                    })
                    .collect(),
            ),
            ..Routes::default()
        })
    }

    fn round_trip<M: Serialize + DeserializeOwned>(message: &M) -> M {
        let bytes = encode_frame(message).unwrap();
        let length = decode_frame_length(bytes[..4].try_into().unwrap()).unwrap();
        assert_eq!(length, bytes.len() - 4);
        serde_json::from_slice(&bytes[4..]).unwrap()
    }

    proptest! {
        #[test]
        fn applying_a_difference_yields_the_new_routes(old in routes(), new in routes()) {
            let change = RoutesDiff::between(Some(&old), &new);
            prop_assert!(change.set.iter().all(|(port, route)| old.by_port.get(port) != Some(route)));
            for change in [change, RoutesDiff::between(None, &new)] {
                let mut routes = old.clone();
                round_trip(&change).apply(&mut routes);
                prop_assert_eq!(&routes, &new);
            }
        }

        #[test]
        fn handover_keeps_routes_and_hides_tunnels_from_old_workers(routes in routes()) {
            let state = round_trip(&HandoverState::from_routes(&routes));
            let mut direct = state.routes.values().chain(state.udp_routes.values());
            prop_assert!(direct.all(|route| route.instances().all(|endpoint| endpoint.tunnel.is_none())));
            prop_assert_eq!(state.into_routes(), routes);
        }
    }
}
