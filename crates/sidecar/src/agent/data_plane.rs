//! Start-up of the configured data plane.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout},
};
use tracing::{info, warn};

use super::Agent;
use crate::config::ProxyKind;
#[cfg(target_os = "linux")]
use crate::proxy_worker as worker;
use api::{http::DataPlaneInfo, local_status::PlaneStatuses};
use cluster::route_ack::RoutedState;
use net::{
    bind_address::{self, BindAddress},
    connector::Dialer,
    descriptors,
    http_client::HttpClient,
};
use proxy::kernel;
use proxy::{
    builtin::{self, PlaneStatus},
    envoy,
    haproxy::{self, HaproxyStatus},
    kernel::KernelStatus,
    meter::{BuiltinMeter, Meter},
    served::{ServedRoutes, Unserved},
};
use routes::{Routes, RoutesReader, View, routing_begins};

/// Time for the data plane to serve the first routes. After it, the agent counts as started; the data plane has
/// logged its error by then.
const FIRST_ROUTES_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds the bind address of services to this host if possible, and returns the address that `plane` serves.
pub(crate) fn bind_ip(wanted: IpAddr, plane: &str) -> IpAddr {
    log_bind_outcome(bind_address::ensure(wanted), plane)
}

/// Logs whether the bind address could be set up, and returns the address in use.
fn log_bind_outcome(outcome: BindAddress, plane: &str) -> IpAddr {
    let ip = outcome.ip();
    match outcome {
        BindAddress::Present(_) if ip.is_unspecified() => {
            info!("services are reachable at all addresses of this host through {plane}");
        }
        BindAddress::Present(_) => info!("services are reachable at {ip} through {plane}"),
        BindAddress::Added(_) => {
            info!("services are reachable at {ip}, which was added to lo through {plane}");
        }
        BindAddress::Fallback {
            wanted,
            reason,
            remedy,
            ..
        } => warn!(
            %wanted, serving_on = %ip, reason, remedy,
            "no interface has the bind address and it cannot be added"
        ),
    }
    ip
}

/// Time for a data plane to apply new routes. After it, the agent is not ready. A HAProxy with thousands of services
/// takes up to 20 s for a reload.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between looks at a data plane that has not applied the newest routes.
const BEHIND_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Completes when routing begins.
fn wait_for_routing(
    views_rx: &watch::Receiver<Arc<View>>,
) -> impl Future<Output = Option<()>> + Send + 'static {
    let mut views_rx = views_rx.clone();
    async move { routing_begins(&mut views_rx).await }
}

/// The started data plane.
pub(super) struct DataPlane {
    pub(super) facts: DataPlaneInfo,
    /// Status of the built-in proxy; empty if it does not run.
    pub(super) status_rx: watch::Receiver<Arc<PlaneStatus>>,
    /// Status of the other data planes.
    pub(super) statuses: PlaneStatuses,
    pub(super) meter: Meter,
}

/// Reader of the routes that this host serves.
struct ServedReader {
    plane: PlaneReader,
    /// Status of the built-in proxy that serves some ports beside HAProxy and Envoy.
    relay_rx: Option<watch::Receiver<Arc<PlaneStatus>>>,
}

/// Reader of the routes that the data plane serves.
enum PlaneReader {
    /// The built-in proxy, and the kernel, which passes routes on to it after applying them.
    Builtin(watch::Receiver<Arc<PlaneStatus>>),
    Haproxy(watch::Receiver<Arc<HaproxyStatus>>),
    Envoy(Arc<envoy::Board>, watch::Receiver<ServedRoutes>),
    /// No data plane: nothing has to be applied.
    None,
}

impl ServedReader {
    fn of(kind: ProxyKind, plane: &DataPlane) -> Self {
        let (statuses, status_rx) = (&plane.statuses, &plane.status_rx);
        let reader = match kind {
            ProxyKind::Builtin | ProxyKind::Kernel => Some(PlaneReader::Builtin(status_rx.clone())),
            ProxyKind::Haproxy => statuses.haproxy_rx.clone().map(PlaneReader::Haproxy),
            ProxyKind::Envoy => {
                let board = statuses.envoy.as_ref();
                board.map(|board| PlaneReader::Envoy(board.clone(), board.served()))
            }
            ProxyKind::None => None,
        };
        let has_relay = matches!(kind, ProxyKind::Haproxy | ProxyKind::Envoy);
        Self {
            plane: reader.unwrap_or(PlaneReader::None),
            relay_rx: has_relay.then(|| status_rx.clone()),
        }
    }

    /// Returns what is served of these routes, the newest ones, or of older ones.
    fn read(&mut self, routes: &Routes) -> ServedRoutes {
        let served = match &mut self.plane {
            PlaneReader::Builtin(status_rx) => status_rx.borrow_and_update().served(),
            PlaneReader::Haproxy(status_rx) => status_rx.borrow_and_update().served.clone(),
            PlaneReader::Envoy(_, served_rx) => served_rx.borrow_and_update().clone(),
            PlaneReader::None => ServedRoutes {
                routes: u64::MAX,
                ..ServedRoutes::default()
            },
        };
        let relay = self
            .relay_rx
            .as_mut()
            .map(watch::Receiver::borrow_and_update);
        // It starts with the first of its ports.
        match relay.filter(|plane| plane.routes > 0 || !routes.relayed().is_empty()) {
            Some(relay) => served.and(relay.served()),
            None => served,
        }
    }

    /// Whether there is a data plane. The agent starts no Envoy and does not wait for one to connect.
    fn has_plane(&self) -> bool {
        match &self.plane {
            PlaneReader::Envoy(board, _) => board.has_streams(),
            _ => true,
        }
    }

    /// Waits until a data plane reports something; `None` if it has ended.
    async fn changed(&mut self) -> Option<()> {
        let plane = async {
            match &mut self.plane {
                PlaneReader::Builtin(status_rx) => status_rx.changed().await,
                PlaneReader::Haproxy(status_rx) => status_rx.changed().await,
                PlaneReader::Envoy(_, served_rx) => served_rx.changed().await,
                PlaneReader::None => std::future::pending().await,
            }
        };
        let relay = async {
            match &mut self.relay_rx {
                Some(status_rx) => status_rx.changed().await,
                None => std::future::pending().await,
            }
        };
        let changed = tokio::select! {
            changed = plane => changed,
            changed = relay => changed,
        };
        changed.ok()
    }
}

/// Returns the state to report when the data plane serves the routes of a view.
fn routed_state(view: &View, unserved: Unserved) -> RoutedState {
    let excluded = view.routes.excluded.iter();
    let excluded = excluded.map(|it| (it.hostname.clone(), it.id.clone()));
    let mut left_out = unserved.instances;
    left_out.extend(excluded);
    RoutedState {
        version: view.catalog.version,
        unserved: Arc::new(unserved.ports),
        left_out: Arc::new(left_out),
    }
}

impl Agent {
    /// Starts the configured data plane, and the xDS server beside it.
    pub(super) async fn start_proxy(&self, views_rx: &watch::Receiver<Arc<View>>) -> DataPlane {
        let mut statuses = PlaneStatuses::default();
        let (status_tx, status_rx) = watch::channel(Arc::new(PlaneStatus::default()));
        #[cfg(target_os = "linux")]
        {
            let port = self.config.gossip_bind.port();
            if let Some(rules) = kernel::OldRules::find(port) {
                let (ready, leaving) = (self.proxy_ready.clone(), self.leaving.clone());
                self.spawn(rules.retire(views_rx.clone(), ready, leaving));
            }
            if matches!(self.config.proxy, ProxyKind::Envoy | ProxyKind::None) {
                worker::stop_previous(port, self.config.proxy == ProxyKind::Envoy).await;
                kernel::retire(port);
            }
        }
        let shutdown = self.shutdown.clone();
        let envoy_bind = self.config.envoy.bind_ip.unwrap_or(self.config.bind_ip);
        if self.config.proxy != ProxyKind::Envoy {
            statuses.envoy = self.start_xds(envoy_bind, views_rx);
        }
        let (plane, bind_ip, meter) = match self.config.proxy {
            ProxyKind::None => {
                info!("no data plane: SIDECAR_PROXY is none");
                self.signal_proxy_ready(wait_for_routing(views_rx), std::future::ready(()));
                ("none", None, Meter::None)
            }
            ProxyKind::Envoy => {
                let plane = format!(
                    "an Envoy that gets its routes from 127.0.0.1:{}",
                    self.config.envoy.grpc_port
                );
                let bind = self.bind(envoy_bind, &plane);
                if !self.config.envoy.use_grpc_api {
                    warn!("xDS for Envoy is disabled: ENVOY_USE_GRPC_API is false");
                }
                let client = HttpClient::new(Dialer::new(self.resolver.clone()));
                let admin = self.config.envoy.admin.clone();
                let meter = envoy::Meter::new(admin, client, views_rx.clone());
                // Envoy connects on its own schedule, so the agent does not wait for it.
                self.signal_proxy_ready(wait_for_routing(views_rx), std::future::ready(()));
                self.start_relay(bind, views_rx, status_tx, std::future::ready(()));
                statuses.envoy = self.start_xds(bind, views_rx);
                ("envoy", Some(bind), Meter::Envoy(meter))
            }
            ProxyKind::Builtin => {
                let bind = self.bind(self.config.bind_ip, "the built-in proxy");
                self.start_builtin(bind, self.watch_routes(views_rx), status_tx);
                #[cfg(target_os = "linux")]
                self.retire_kernel_once_ready();
                let meter = BuiltinMeter::new(status_rx.clone(), None);
                ("builtin", Some(bind), Meter::Builtin(meter))
            }
            ProxyKind::Kernel => {
                let plane = "the kernel's rules and the built-in proxy";
                let bind = self.bind(self.config.bind_ip, plane);
                let kernel_rx = self.start_kernel(bind, views_rx, status_tx);
                statuses.kernel_rx.clone_from(&kernel_rx);
                let meter = BuiltinMeter::new(status_rx.clone(), kernel_rx);
                ("kernel", Some(bind), Meter::Builtin(meter))
            }
            ProxyKind::Haproxy => {
                let bind = self.bind(self.config.bind_ip, "HAProxy");
                let (haproxy_tx, mut haproxy_rx) =
                    watch::channel(Arc::new(HaproxyStatus::default()));
                statuses.haproxy_rx = Some(haproxy_rx.clone());
                self.signal_proxy_ready(wait_for_routing(views_rx), async move {
                    let _ = haproxy_rx
                        .wait_for(|it| it.state != haproxy::State::Waiting)
                        .await;
                });
                let config = self.config.haproxy.clone();
                let meter = haproxy::Meter::new(&config, views_rx.clone());
                let vacated = self.stop_previous_planes(wait_for_routing(views_rx));
                let inputs = haproxy::Inputs {
                    views_rx: views_rx.clone(),
                    reserved_ports: self.agent_ports(),
                    leaving: self.leaving.clone(),
                };
                let (vacated_tx, vacated_rx) = oneshot::channel::<()>();
                let relay_begins = async { drop(vacated_rx.await) };
                self.start_relay(bind, views_rx, status_tx, relay_begins);
                self.tasks.spawn(async move {
                    vacated.await;
                    drop(vacated_tx);
                    haproxy::run(config, bind, inputs, haproxy_tx, shutdown).await;
                });
                ("haproxy", Some(bind), Meter::Haproxy(meter))
            }
        };
        DataPlane {
            facts: DataPlaneInfo { plane, bind_ip },
            status_rx,
            statuses,
            meter,
        }
    }

    /// Stops the data plane of a predecessor with other settings as soon as the next data plane has routes. Until
    /// then it serves the clients of this host.
    fn stop_previous_planes(
        &self,
        begins: impl Future<Output = Option<()>> + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        let shutdown = self.shutdown.clone();
        #[cfg(target_os = "linux")]
        let port = self.config.gossip_bind.port();
        async move {
            if let Some(Some(())) = shutdown.run_until_cancelled(begins).await {
                #[cfg(target_os = "linux")]
                {
                    worker::stop_previous(port, true).await;
                    kernel::retire(port);
                }
            }
        }
    }

    /// Removes what the kernel data plane of a predecessor left behind as soon as the data plane is ready. Until then it
    /// serves the clients of this host.
    #[cfg(target_os = "linux")]
    fn retire_kernel_once_ready(&self) {
        let (ready, port) = (self.proxy_ready.clone(), self.config.gossip_bind.port());
        self.spawn(async move {
            ready.cancelled().await;
            kernel::retire(port);
        });
    }

    /// Like [`bind_ip`], but does not add the address of a seed: with that address on this host, too, the seed would
    /// be unreachable from here.
    fn bind(&self, wanted: IpAddr, plane: &str) -> IpAddr {
        let mut seeds = self.config.seeds.iter();
        let is_seed = seeds.any(|seed| seed.host == wanted.to_string());
        if !is_seed || bind_address::is_present(wanted) {
            let bind = bind_ip(wanted, plane);
            self.publish_bind(bind);
            return bind;
        }
        let reason = "it is in SIDECAR_SEEDS, so it belongs to another host".to_owned();
        let remedy = "set SIDECAR_BIND_IP to an address that no host has, the same on every host";
        let refused = BindAddress::not_added(wanted, reason, remedy.to_owned());
        log_bind_outcome(refused, plane)
    }

    /// Publishes the address of the services and what the proxy can do there, on which the routes depend.
    fn publish_bind(&self, bind: IpAddr) {
        #[cfg(target_os = "linux")]
        let can_redirect = proxy::nft::can_redirect(bind, self.config.gossip_bind.port());
        #[cfg(not(target_os = "linux"))]
        let can_redirect = false;
        self.host_tx.send_modify(|host| {
            host.bind = Some(bind);
            host.can_redirect = can_redirect;
        });
    }

    /// Ports of the agent itself, which are reserved and cannot be service ports.
    fn agent_ports(&self) -> Vec<u16> {
        let config = &self.config;
        let own = [
            Some(config.http_bind),
            Some(config.gossip_bind),
            config.dns.bind,
        ];
        own.into_iter().flatten().map(|it| it.port()).collect()
    }

    /// Starts the xDS server for Envoy. It runs beside any other data plane and by default, as in Go Sidecar.
    fn start_xds(
        &self,
        bind: IpAddr,
        views_rx: &watch::Receiver<Arc<View>>,
    ) -> Option<Arc<envoy::Board>> {
        let config = &self.config.envoy;
        if !config.use_grpc_api {
            return None;
        }
        let settings = envoy::Settings {
            node: self.config.node_name.clone(),
            port: config.grpc_port,
            bind,
            hostnames: config.use_hostnames.then(|| self.resolver.clone()),
            settings_file: config.settings_file.clone(),
            is_needed: self.config.proxy == ProxyKind::Envoy,
        };
        let board = Arc::new(envoy::Board::default());
        let (views_rx, shutdown) = (views_rx.clone(), self.shutdown.clone());
        self.tasks
            .spawn(envoy::run(settings, views_rx, board.clone(), shutdown));
        Some(board)
    }

    /// Cancels `proxy_ready` once routing `begins` and the data plane has `served` the first routes.
    fn signal_proxy_ready(
        &self,
        begins: impl Future<Output = Option<()>> + Send + 'static,
        served: impl Future<Output = ()> + Send + 'static,
    ) {
        let proxy_ready = self.proxy_ready.clone();
        self.spawn(async move {
            // Fails only when the agent stops.
            if begins.await.is_some() {
                // After a timeout, too: the agent itself works.
                let _ = timeout(FIRST_ROUTES_TIMEOUT, served).await;
                proxy_ready.cancel();
            }
        });
    }

    /// Reports to the writer the catalog version that the data plane has applied, so that the writer can confirm
    /// records to other hosts. Returns whether the data plane applies new routes in time.
    pub(super) fn start_route_acks(
        &self,
        views_rx: &watch::Receiver<Arc<View>>,
        plane: &DataPlane,
        routed_tx: watch::Sender<RoutedState>,
    ) -> watch::Receiver<bool> {
        let mut views_rx = views_rx.clone();
        let mut reader = ServedReader::of(self.config.proxy, plane);
        let (is_following_tx, is_following_rx) = watch::channel(false);
        self.spawn(async move {
            if routing_begins(&mut views_rx).await.is_none() {
                return;
            }
            let mut view = views_rx.borrow_and_update().clone();
            let mut behind_since = None;
            loop {
                // A relay for UDP starts only if the newest routes need it.
                let newest = views_rx.borrow().routes.clone();
                let served = reader.read(&newest);
                let is_applied = served.routes >= view.routes.number;
                if is_applied {
                    behind_since = None;
                }
                is_following_tx.send_if_modified(|is_following| {
                    let is_late = !is_applied
                        && behind_since.get_or_insert_with(Instant::now).elapsed() >= APPLY_TIMEOUT;
                    let now = is_applied || !reader.has_plane() || (*is_following && !is_late);
                    std::mem::replace(is_following, now) != now
                });
                if is_applied {
                    let newest = routed_state(&view, served.unserved);
                    routed_tx.send_if_modified(|routed| {
                        let differs = *routed != newest;
                        *routed = newest;
                        differs
                    });
                    // Newer views are awaited only after this one: during constant changes, the data plane is always behind.
                    let newest = views_rx.borrow_and_update().clone();
                    if !Arc::ptr_eq(&newest, &view) {
                        view = newest;
                        continue;
                    }
                }
                tokio::select! {
                    changed = reader.changed() => if changed.is_none() {
                        is_following_tx.send_replace(false);
                        return;
                    },
                    changed = views_rx.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(BEHIND_CHECK_INTERVAL), if !is_applied => {}
                }
            }
        });
        is_following_rx
    }

    /// Extracts the routes from the views, for the built-in proxy. Like a view, they change for the first time when
    /// routing begins.
    fn watch_routes(&self, views_rx: &watch::Receiver<Arc<View>>) -> watch::Receiver<Arc<Routes>> {
        let (routes_tx, routes_rx) = watch::channel(Arc::default());
        let mut reader = RoutesReader::new(views_rx.clone());
        self.spawn(async move {
            while let Some(routes) = reader.next().await {
                routes_tx.send_replace(routes);
            }
        });
        routes_rx
    }

    /// Starts the built-in proxy beside another data plane as soon as there is a port that only it serves.
    fn start_relay(
        &self,
        bind: IpAddr,
        views_rx: &watch::Receiver<Arc<View>>,
        status_tx: watch::Sender<Arc<PlaneStatus>>,
        begins: impl Future<Output = ()> + Send + 'static,
    ) {
        let (routes_tx, routes_rx) = watch::channel(Arc::default());
        let mut reader = RoutesReader::new(views_rx.clone());
        let proxy = self.builtin_proxy(bind, routes_rx, status_tx);
        let tasks = self.tasks.clone();
        self.spawn(async move {
            begins.await;
            let mut proxy = Some(proxy);
            while let Some(routes) = reader.next().await {
                let relayed = routes.relayed();
                if proxy.is_some() && relayed.is_empty() {
                    continue;
                }
                routes_tx.send_replace(Arc::new(relayed));
                if let Some(proxy) = proxy.take() {
                    tasks.spawn(proxy);
                }
            }
        });
    }

    /// Starts the built-in proxy: on Linux in a process that outlives the agent, elsewhere in the agent.
    fn start_builtin(
        &self,
        bind: IpAddr,
        routes_rx: watch::Receiver<Arc<Routes>>,
        status_tx: watch::Sender<Arc<PlaneStatus>>,
    ) {
        let (wanted_rx, mut status_rx) = (routes_rx.clone(), status_tx.subscribe());
        let mut first_rx = routes_rx.clone();
        let begins = async move { first_rx.changed().await.ok() };
        self.signal_proxy_ready(begins, async move {
            let number = wanted_rx.borrow().number;
            let _ = status_rx.wait_for(|it| it.has_applied(number)).await;
        });
        self.tasks
            .spawn(self.builtin_proxy(bind, routes_rx, status_tx));
    }

    /// Returns the task of the built-in proxy.
    fn builtin_proxy(
        &self,
        bind: IpAddr,
        routes_rx: watch::Receiver<Arc<Routes>>,
        status_tx: watch::Sender<Arc<PlaneStatus>>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let shutdown = self.shutdown.clone();
        let options = builtin::Options {
            limits: builtin::Limits {
                response_timeout: self.config.proxy_response_timeout,
                ..builtin::Limits::default()
            },
            access_log: self.config.proxy_access_log.clone(),
            gossip_port: self.config.gossip_bind.port(),
        };
        #[cfg(target_os = "linux")]
        {
            let config = &self.config;
            let settings = worker::Settings {
                bind,
                gossip_port: config.gossip_bind.port(),
                log_level: config.log_level.to_string(),
                log_format: config.log_format,
                threads: config.proxy_threads,
                open_files: descriptors::limit(),
                options,
            };
            let inputs = worker::Inputs {
                routes_rx,
                status_tx,
                leaving: self.leaving.clone(),
                shutdown,
            };
            worker::drive(settings, inputs)
        }
        #[cfg(not(target_os = "linux"))]
        builtin::run(options, bind, routes_rx, status_tx, shutdown)
    }

    /// Starts the kernel data plane for the routes that it supports, and the built-in proxy for the rest.
    #[cfg(target_os = "linux")]
    fn start_kernel(
        &self,
        bind: IpAddr,
        views_rx: &watch::Receiver<Arc<View>>,
        status_tx: watch::Sender<Arc<PlaneStatus>>,
    ) -> Option<watch::Receiver<Arc<KernelStatus>>> {
        let (builtin_routes_tx, builtin_routes_rx) = watch::channel(Arc::new(Routes::default()));
        let builtin_status_rx = status_tx.subscribe();
        self.start_builtin(bind, builtin_routes_rx, status_tx);
        let settings = kernel::Settings {
            bind,
            gossip_port: self.config.gossip_bind.port(),
            reserved_ports: self.agent_ports(),
            control_group: self.config.control_group.clone(),
        };
        let inputs = kernel::Inputs {
            views_rx: views_rx.clone(),
            builtin_routes_tx,
            builtin_status_rx,
            leaving: self.leaving.clone(),
            shutdown: self.shutdown.clone(),
        };
        let (kernel_tx, kernel_rx) = watch::channel(Arc::new(KernelStatus::default()));
        self.tasks.spawn(kernel::run(settings, inputs, kernel_tx));
        Some(kernel_rx)
    }

    #[cfg(not(target_os = "linux"))]
    fn start_kernel(
        &self,
        bind: IpAddr,
        views_rx: &watch::Receiver<Arc<View>>,
        status_tx: watch::Sender<Arc<PlaneStatus>>,
    ) -> Option<watch::Receiver<Arc<KernelStatus>>> {
        tracing::warn!("only Linux has BPF; the built-in proxy serves all services");
        self.start_builtin(bind, self.watch_routes(views_rx), status_tx);
        None
    }
}

#[cfg(test)]
mod tests {
    use catalog::ProxyMode;
    use routes::Route;

    use super::*;

    #[test]
    fn udp_services_beside_haproxy_are_served_once_the_relay_serves_them() {
        let haproxy = HaproxyStatus {
            served: ServedRoutes {
                routes: 7,
                ..ServedRoutes::default()
            },
            ..HaproxyStatus::default()
        };
        let (relay_tx, relay_rx) = watch::channel(Arc::new(PlaneStatus::default()));
        let mut reader = ServedReader {
            plane: PlaneReader::Haproxy(watch::channel(Arc::new(haproxy)).1),
            relay_rx: Some(relay_rx),
        };
        let without = Routes::default();
        assert_eq!(reader.read(&without).routes, 7);
        let syslog = Route {
            service: "syslog".to_owned(),
            mode: ProxyMode::Tcp,
            endpoints: Vec::new(),
            ..Route::default()
        };
        let with = Routes {
            udp: [(514, Arc::new(syslog))].into(),
            ..Routes::default()
        };
        assert_eq!(reader.read(&with).routes, 0);
        let relay_at = |routes| {
            relay_tx.send_replace(Arc::new(PlaneStatus {
                routes,
                ..PlaneStatus::default()
            }));
        };
        relay_at(6);
        assert_eq!(reader.read(&with).routes, 6);
        // The removal of its last route counts, too.
        assert_eq!(reader.read(&without).routes, 6);
        relay_at(8);
        assert_eq!(reader.read(&with).routes, 7);
    }
}
