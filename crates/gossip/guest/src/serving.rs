//! The outputs of a guest: views for its proxy and its API, and the status of its ports.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use catalog::{CatalogInstanceChange, LocalHost, Snapshot, Timestamp, TunnelAuthConfig};
use keys::guest_line::GuestJoinLine;
use memberlist::Member;
use proxy::builtin::{BuiltinProxyStatus, ListenError, ListenState};
use routes::{Endpoint, Route, RouteDeriver, Routes, RoutingView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sys::journal::{Journal, SharedJournal};
use tokio::sync::watch;

use crate::{
    mirror::ClusterMirror,
    ports::{GuestPort, LocalPortAssignment, PortForward, PortState, ports_by_service},
};

/// Status of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GuestStatus {
    /// The member that the guest is connected to; null while it looks for one.
    pub member: Option<String>,
    /// When the guest's invitation expires.
    pub until: Timestamp,
    /// Services and projects that the invitation allows; empty for all.
    pub only: Vec<String>,
    /// The ports named on the guest's command line, or else all ports that it can see.
    pub ports: Vec<GuestPort>,
}

/// The addresses at which a guest reaches its member and other hosts, valid while it is connected
/// to that member.
pub(crate) struct GuestNetworkPaths<'a> {
    /// Name of the member.
    pub(crate) member: &'a str,
    /// Address at which the guest reaches the member.
    pub(crate) address: SocketAddr,
    /// The guest's own address.
    pub(crate) source: IpAddr,
    /// Returns the address at which the guest can reach the named host directly, if there is one.
    pub(crate) direct: &'a dyn Fn(&str) -> Option<SocketAddr>,
}

/// Channels for everything that a guest publishes.
#[derive(Debug)]
pub struct GuestOutputChannels {
    /// The catalog, with routes keyed by the cluster's ports.
    pub views_tx: watch::Sender<Arc<RoutingView>>,
    /// The catalog, with routes keyed by local ports, for the proxy.
    pub proxy_views_tx: watch::Sender<Arc<RoutingView>>,
    /// The members of the cluster.
    pub members_tx: watch::Sender<Arc<Vec<Member>>>,
    /// The readiness conditions that are still pending.
    pub pending_tx: watch::Sender<Vec<&'static str>>,
    /// The changes of instances.
    pub changes: SharedJournal<CatalogInstanceChange>,
    pub(crate) intended_tx: watch::Sender<VersionedGuestStatus>,
}

impl GuestOutputChannels {
    /// Creates the channels, with a journal that keeps up to `changes_max` instance changes.
    pub fn new(changes_max: usize) -> Self {
        let no_view = || watch::Sender::new(Arc::new(RoutingView::empty("", "")));
        Self {
            views_tx: no_view(),
            proxy_views_tx: no_view(),
            members_tx: watch::Sender::default(),
            pending_tx: watch::Sender::new(vec![RoutingView::CATALOG_SYNC_STEP]),
            changes: SharedJournal::new(Journal::new(changes_max)),
            intended_tx: watch::Sender::default(),
        }
    }

    /// Returns a reader of the status, for a proxy that publishes its own status on `plane_rx`.
    pub fn status_reader(
        &self,
        plane_rx: watch::Receiver<Arc<BuiltinProxyStatus>>,
    ) -> GuestStatusReader {
        GuestStatusReader {
            intended_rx: self.intended_tx.subscribe(),
            plane_rx,
        }
    }
}

/// The guest's intended status, paired with the version of the routes that it is based on. The
/// intended status assumes that the proxy can open all local ports.
pub(crate) type VersionedGuestStatus = Option<(u64, GuestStatus)>;

/// Derives a guest's routes, views and status from the cluster state that it has received, and
/// publishes them.
#[derive(Debug)]
pub struct GuestPublisher {
    outputs: GuestOutputChannels,
    forwards: Vec<PortForward>,
    host: LocalHost,
    deriver: Option<RouteDeriver>,
    version: u64,
}

impl GuestPublisher {
    /// IP address on which the guest's local ports listen.
    pub const BIND_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    /// Secondary address of the local ports, which most clients try first for `localhost`.
    pub const IPV6_BIND_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    /// Creates the publisher for the guest with this join line.
    pub fn new(
        line: &GuestJoinLine,
        forwards: Vec<PortForward>,
        outputs: GuestOutputChannels,
    ) -> Self {
        let host = LocalHost {
            bind: Some(Self::BIND_ADDRESS),
            tunnel_keys: vec![line.member_auth_key()],
            tunnel_trust: TunnelAuthConfig {
                host_key: Some(line.key_pair_seed()),
                ..TunnelAuthConfig::default()
            },
            is_private: true,
            ..LocalHost::default()
        };
        Self {
            outputs,
            forwards,
            host,
            deriver: None,
            version: 0,
        }
    }

    pub(crate) fn publish_views_and_status(
        &mut self,
        mirror: &ClusterMirror,
        link: &GuestNetworkPaths<'_>,
    ) {
        self.version += 1;
        let tunnel_address_of = |host: &str| (link.direct)(host).unwrap_or(link.address);
        let catalog = Arc::new(mirror.snapshot(self.version, tunnel_address_of, Instant::now()));
        // Use the guest's real address, which instances see as their client's address. With the
        // loopback address, the guest's calls would seem to come from the instance's own host.
        self.host.address = Some(link.source);
        self.host.tunnel_trust.expelled.clone_from(&mirror.expelled);
        self.host.homes = mirror.homes.clone();
        let advertised = mirror
            .members
            .get(link.member)
            .map_or(link.address, |member| member.addr);
        let deriver = self.deriver.get_or_insert_with(|| {
            RouteDeriver::with_advertised_ip(advertised.ip()).with_debug_logging()
        });
        let routes = deriver.derive(&catalog, &self.host);

        let only = &mirror.invitation.only;
        let LocalPortAssignment {
            ports,
            routes: mut local,
            ..
        } = LocalPortAssignment::assign(&self.forwards, only, &ports_by_service(&catalog), &routes);
        add_fallbacks_via_member(&mut local, link.address);
        local.number = self.version;
        let view = RoutingView {
            catalog: catalog.clone(),
            routes,
            host: Arc::new(self.host.clone()),
            is_routing: true,
            pending_steps: Vec::new(),
        };
        let outputs = &self.outputs;
        let routes = Arc::new(local);
        outputs.proxy_views_tx.send_replace(Arc::new(RoutingView {
            routes,
            ..view.clone()
        }));
        outputs
            .members_tx
            .send_replace(Arc::new(mirror.members.values().cloned().collect()));
        let before = outputs.views_tx.send_replace(Arc::new(view));
        if before.is_routing {
            self.journal_instance_changes(&before.catalog, &catalog);
        }
        outputs.pending_tx.send_replace(Vec::new());
        let status = GuestStatus {
            member: Some(link.member.to_owned()),
            until: mirror.invitation.until,
            only: only.0.clone(),
            ports,
        };
        self.outputs
            .intended_tx
            .send_replace(Some((self.version, status)));
    }

    fn journal_instance_changes(&self, before: &Snapshot, after: &Snapshot) {
        for difference in after.changes_since(before) {
            let Some(service) = difference.after else {
                continue;
            };
            // Date every change with the current time instead of its record's timestamp. That
            // timestamp is wrong for a change caused by a host's death or return, and the member
            // does not say which changes those are.
            let (before, now) = (
                difference.before.map(AsRef::as_ref),
                std::time::SystemTime::now(),
            );
            let change =
                CatalogInstanceChange::inferred_locally(before, service.clone(), now.into());
            self.outputs
                .changes
                .send_modify(|journal| journal.push(change));
        }
    }

    /// Marks the published cluster state as possibly out of date, because the connection to the
    /// member was lost.
    pub(crate) fn mark_disconnected(&self) {
        self.outputs
            .pending_tx
            .send_replace(vec![RoutingView::CATALOG_SYNC_STEP]);
        self.outputs.intended_tx.send_modify(|intended| {
            if let Some((_, status)) = intended {
                status.member = None;
            }
        });
    }
}

/// For each instance that the guest reaches directly, adds a fallback endpoint that goes through
/// the member. The proxy uses it automatically if the direct path fails.
fn add_fallbacks_via_member(routes: &mut Routes, member: SocketAddr) {
    let add = |route: &mut Route| {
        let direct = route
            .instances()
            .filter(|endpoint| endpoint.address != member);
        let detours = Vec::from_iter(direct.map(|endpoint| Endpoint {
            address: member,
            ..endpoint.clone()
        }));
        route.reserve.extend(detours);
    };
    for by_port in [&mut routes.by_port, &mut routes.udp] {
        for (port, route) in &by_port.clone() {
            let mut route = Route::clone(route);
            add(&mut route);
            by_port.insert(*port, Arc::new(route));
        }
    }
    for service in Arc::make_mut(&mut routes.named).values_mut() {
        let ports = Arc::make_mut(service).ports.iter_mut();
        ports.for_each(|(_, route)| add(route));
    }
}

/// Reader of the status of a guest.
#[derive(Debug, Clone)]
pub struct GuestStatusReader {
    intended_rx: watch::Receiver<VersionedGuestStatus>,
    plane_rx: watch::Receiver<Arc<BuiltinProxyStatus>>,
}

impl GuestStatusReader {
    /// Returns the status; `None` until a member has responded.
    pub fn status(&self) -> Option<GuestStatus> {
        let (_, mut status) = self.intended_rx.borrow().clone()?;
        let plane = self.plane_rx.borrow().clone();
        for port in &mut status.ports {
            let local = port.local_port.filter(|_| port.state == PortState::Served);
            let listener =
                local.and_then(|local| plane.ports_of_protocol(port.protocol()).get(&local));
            let Some((local, listener)) = local.zip(listener) else {
                continue;
            };
            if let ListenState::Failed(error) = &listener.listen {
                (port.state, port.detail) = port_state_for_error(error);
            } else if listener.is_twin_taken {
                port.detail = format!(
                    "localhost:{local} is used by another program, at {}: use {}:{local}",
                    GuestPublisher::IPV6_BIND_ADDRESS,
                    GuestPublisher::BIND_ADDRESS
                );
            }
        }
        Some(status)
    }

    /// Waits until the proxy has applied a change, and returns the guest's new status.
    pub async fn next(&mut self) -> GuestStatus {
        loop {
            tokio::select! {
                Ok(()) = self.intended_rx.changed() => {}
                Ok(()) = self.plane_rx.changed() => {}
                else => std::future::pending().await,
            }
            let number = self
                .intended_rx
                .borrow()
                .as_ref()
                .map(|(number, _)| *number);
            let is_applied = number == Some(self.plane_rx.borrow().routes);
            if let Some(status) = self.status().filter(|_| is_applied) {
                return status;
            }
        }
    }
}

fn port_state_for_error(error: &ListenError) -> (PortState, String) {
    match error {
        ListenError::InUse { address } => {
            let detail = format!("port {} is taken by another program", address.port());
            (PortState::Taken, detail)
        }
        ListenError::NotPermitted { address } => (
            PortState::Closed,
            format!("port {} needs root", address.port()),
        ),
        error => (PortState::Closed, error.to_string()),
    }
}
