//! Runs the built-in proxy alongside HAProxy or Envoy, for the ports that those cannot serve, and
//! for tunnels from other hosts.
//!
//! When the host switches away from HAProxy, the built-in proxy diverts each port's new connections
//! to itself before HAProxy stops.

use std::{sync::Arc, time::Duration};

use catalog::LocalHost;
use routes::{InterceptionMode, PortMap, PortProxyPlacement, Route, Routes, RoutingView};
use tokio::{sync::watch, time::timeout};

use super::HANDOVER_OVERLAP;
use crate::kinds::BuiltinProxyPortScope;
use proxy::{
    builtin::BuiltinPlane,
    plane::{DataPlane, DataPlaneRunner, NextCheckTime, PlaneCounters, PlaneReport, PreviousProxy},
};

/// Maximum time that a route update is withheld from HAProxy or Envoy while the built-in proxy
/// takes over a port. Changes to all other ports in HAProxy or Envoy are delayed for that time too.
const PORT_TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts a route that HAProxy or Envoy serves into a route for the built-in proxy, marked so
/// that the proxy does not bind the port.
///
/// The built-in proxy needs these routes because it may still have connections on their ports, or
/// may be holding a port for a service that is expected back.
fn to_non_listening_route(
    route: &Route,
    retained_mode: Option<InterceptionMode>,
    host: &LocalHost,
) -> Arc<Route> {
    let redirected = PortProxyPlacement::builtin_proxy(InterceptionMode::Redirected);
    let placement = match (retained_mode, route.placement.preferred_interception()) {
        (Some(InterceptionMode::Steered), Some(InterceptionMode::Steered)) => route.placement,
        (Some(_), Some(InterceptionMode::Steered)) if host.can_redirect_ports => {
            redirected.with_bpf_steering()
        }
        (Some(_), _) if host.can_redirect_ports => redirected,
        _ => PortProxyPlacement::External,
    };
    Arc::new(Route {
        placement,
        ..route.clone()
    })
}

/// Runs the built-in proxy as a fallback for HAProxy or Envoy. It makes the proxy serve only the
/// ports that those cannot, and starts it only when there is something to serve.
#[derive(Debug)]
pub struct FallbackPlane<P> {
    proxy: P,
    ports: BuiltinProxyPortScope,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code))]
    gossip_port: u16,
    predecessor_rx: watch::Receiver<PreviousProxy>,
    is_started: bool,
    /// The newest routes and catalog state; `None` before the first update.
    view: Option<Arc<RoutingView>>,
    /// The TCP routes of the last update as they arrived, before they were adapted for the built-in
    /// proxy. Used to find the ports that changed.
    last_input_routes: PortMap<Route>,
    /// The TCP routes that were last sent to the built-in proxy. Those that HAProxy or Envoy serves
    /// were first converted by [`to_non_listening_route`].
    last_sent_routes: PortMap<Route>,
    /// Whether the previous agent's proxy has changed state since the routes were last sent.
    is_outdated: bool,
}

impl<P: DataPlane> FallbackPlane<P> {
    /// Wraps `proxy`, without starting it yet.
    pub fn new(
        proxy: P,
        ports: BuiltinProxyPortScope,
        gossip_port: u16,
        predecessor_rx: watch::Receiver<PreviousProxy>,
    ) -> Self {
        Self {
            proxy,
            ports,
            gossip_port,
            predecessor_rx,
            is_started: false,
            view: None,
            last_input_routes: PortMap::default(),
            last_sent_routes: PortMap::default(),
            is_outdated: false,
        }
    }

    /// Sends the newest routes to the built-in proxy. It gets the routes that it has to serve. It
    /// also gets the TCP routes of HAProxy or Envoy, marked so that it does not bind their ports.
    async fn send_routes(&mut self) -> NextCheckTime {
        let view = self.view.clone()?;
        let predecessor = self.predecessor_rx.borrow_and_update().clone();
        let mut routes = self.ports.filter_to_served_routes(&view.routes);
        self.is_started |= predecessor != PreviousProxy::Absent || !routes.is_empty();
        if !self.is_started {
            return None;
        }
        if std::mem::take(&mut self.is_outdated) {
            self.last_input_routes = PortMap::default();
            self.last_sent_routes = PortMap::default();
        }
        for (port, route) in view.routes.by_port.changes_since(&self.last_input_routes) {
            let own = routes.by_port.get(&port).cloned();
            let other = || {
                route.map(|route| {
                    to_non_listening_route(route, predecessor.interception_mode(port), &view.host)
                })
            };
            match own.or_else(other) {
                Some(route) => self.last_sent_routes.insert(port, route),
                None => self.last_sent_routes.remove(&port),
            };
        }
        self.last_input_routes = view.routes.by_port.clone();
        routes.by_port = self.last_sent_routes.clone();
        self.proxy
            .apply_routing_view(&RoutingView::from_routes(routes))
            .await
    }

    fn routes_version(&self) -> u64 {
        self.view.as_ref().map_or(0, |view| view.routes.number)
    }
}

impl<P: DataPlane> DataPlane for FallbackPlane<P> {
    const NAME: &'static str = P::NAME;

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        if self.routes_version() == view.routes.number {
            return None;
        }
        self.view = Some(view.clone());
        self.send_routes().await
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        if self.is_outdated {
            self.send_routes().await;
        }
        if self.is_started {
            return self.proxy.repair_route_drift().await;
        }
        // Remove the NAT rules with which an earlier built-in proxy redirected ports to itself.
        // They would send the clients of HAProxy or Envoy to a proxy that is gone.
        #[cfg(target_os = "linux")]
        if self.view.is_some() {
            proxy::nft::remove_abandoned_tables(self.gossip_port);
        }
        None
    }

    async fn shut_down(self, leaving: bool) {
        self.proxy.shut_down(leaving).await;
    }

    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        self.proxy.counters()
    }

    fn report(&self) -> PlaneReport {
        let mut report = self.proxy.report();
        let has_projects = self.view.iter().any(|view| !view.routes.named.is_empty());
        if self.ports == BuiltinProxyPortScope::None && !has_projects {
            report.served = None;
        } else if !self.is_started {
            report.served.get_or_insert_default().routes = self.routes_version();
        }
        report
    }

    async fn wait_for_event(&mut self) -> NextCheckTime {
        tokio::select! {
            requested = self.proxy.wait_for_event() => requested,
            Ok(()) = self.predecessor_rx.changed() => {
                self.is_outdated = true;
                Some(tokio::time::Instant::now())
            }
        }
    }
}

/// Returns the route channel for HAProxy or Envoy, and the task that forwards route updates into
/// it. An update that moves a port to the built-in proxy is held back until that proxy has applied
/// it. The proxy can serve the port without binding it, so the port is never left unserved.
pub fn hold_routes_for_builtin(
    planes: &DataPlaneRunner,
) -> (DataPlaneRunner, impl Future<Output = Option<()>> + use<>) {
    let (views_tx, views_rx) = watch::channel(Arc::new(RoutingView::empty("", "")));
    let mut source = planes.clone();
    source.views_rx.mark_changed();
    let forward = async move {
        loop {
            source.views_rx.changed().await.ok()?;
            let view = source.views_rx.borrow_and_update().clone();
            let before = views_tx.borrow().routes.clone();
            // Also delay the very first routes for HAProxy or Envoy, because an earlier agent's
            // built-in proxy may still have the ports bound.
            let is_first = before.number == 0 && view.routes.number != 0;
            let takes_port = moves_port_to_builtin(&before, &view.routes);
            if is_first || takes_port {
                source.ports_released.cancelled().await;
                let is_served = |name: &str, report: &PlaneReport| {
                    name != BuiltinPlane::NAME || report.serves_routes_version(view.routes.number)
                };
                drop(
                    timeout(
                        PORT_TAKEOVER_TIMEOUT,
                        source.reports.wait_until_all(is_served),
                    )
                    .await,
                );
            }
            if takes_port {
                tokio::time::sleep(HANDOVER_OVERLAP).await;
            }
            views_tx.send_replace(view);
        }
    };
    let planes = DataPlaneRunner {
        views_rx,
        ..planes.clone()
    };
    (planes, forward)
}

/// Whether `new` moves a TCP port from HAProxy or Envoy to the built-in proxy, by redirecting the
/// port's connections. If `old` predates the agent's first routes, HAProxy or Envoy may have been
/// serving any port, so every redirected port counts.
fn moves_port_to_builtin(old: &Routes, new: &Routes) -> bool {
    let was_direct = |port| {
        old.by_port
            .get(port)
            .is_some_and(|old| !old.needs_builtin_proxy())
    };
    let mut routes = new.by_port.iter().filter(|_| old.number != new.number);
    routes.any(|(port, route)| {
        route.placement.mode_without_bpf() == Some(InterceptionMode::Redirected)
            && (old.number == 0 || was_direct(port))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use proxy::{
        builtin::{BuiltinProxyOptions, BuiltinProxyStatus},
        plane::{PlaneSpecificStatus, ServedRoutes},
    };

    #[test]
    fn lent_port_leaves_its_number_to_the_other_proxy() {
        use InterceptionMode::{Direct, Redirected, Steered};
        let (direct, redirected) = (
            PortProxyPlacement::default(),
            PortProxyPlacement::builtin_proxy(Redirected),
        );
        let steered = direct.with_bpf_steering();
        for (placement, retained_mode, can_redirect, expected) in [
            (steered, Some(Steered), false, steered),
            (steered, Some(Direct), true, redirected.with_bpf_steering()),
            (direct, Some(Steered), true, redirected),
            (steered, Some(Direct), false, PortProxyPlacement::External),
            (steered, None, true, PortProxyPlacement::External),
        ] {
            let route = Route {
                placement,
                ..Route::default()
            };
            let host = LocalHost {
                can_redirect_ports: can_redirect,
                ..LocalHost::default()
            };
            assert_eq!(
                to_non_listening_route(&route, retained_mode, &host).placement,
                expected,
                "{placement:?} {retained_mode:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_proxy_loses_a_port_after_its_redirection() {
        let (direct, redirected) = (
            PortProxyPlacement::default(),
            PortProxyPlacement::builtin_proxy(InterceptionMode::Redirected),
        );
        let (views_tx, views_rx) = watch::channel(Arc::new(RoutingView::empty("here", "lab")));
        let planes = DataPlaneRunner::new(views_rx, CancellationToken::new());
        let serve = |routes| {
            let mut report =
                PlaneReport::from_plane_status(PlaneSpecificStatus::Builtin(Arc::default()));
            report.served = Some(ServedRoutes {
                routes,
                ..ServedRoutes::default()
            });
            planes.reports.publish(BuiltinPlane::NAME, report);
        };
        serve(0);
        let (mut other, forward) = hold_routes_for_builtin(&planes);
        tokio::spawn(forward);
        // Port, its placement, milliseconds until the built-in proxy serves it and until the other
        // one gets the view.
        let steps = [
            (80, redirected, 100, 350),
            (80, direct, 100, 0),
            (80, redirected, 1000, 1250),
            (80, redirected, 100, 0),
            (81, redirected, 100, 0),
            (81, direct, 100, 0),
            (81, redirected, 60_000, 5250),
        ];
        for (number, (port, placement, served_after, expected)) in (1..).zip(steps) {
            let route = Route {
                placement,
                ..Route::default()
            };
            views_tx.send_replace(RoutingView::from_routes(Routes {
                by_port: [(port, Arc::new(route))].into(),
                number,
                ..Routes::default()
            }));
            let start = Instant::now();
            let builtin = async {
                tokio::time::sleep(Duration::from_millis(served_after)).await;
                serve(number);
            };
            let delay = async {
                let view = other.views_rx.wait_for(|view| view.routes.number == number);
                view.await.map(|_| start.elapsed().as_millis()).unwrap()
            };
            assert_eq!(tokio::join!(builtin, delay).1, expected, "step {number}");
        }
    }

    #[tokio::test]
    async fn udp_routes_are_served_once_the_proxy_has_opened_their_ports() {
        let proxy = BuiltinPlane::new(
            &BuiltinProxyOptions::default(),
            [127, 0, 0, 243].into(),
            None,
        );
        let (status_rx, mut fallback) = (
            proxy.status(),
            FallbackPlane::new(
                proxy,
                BuiltinProxyPortScope::Fallback,
                0,
                watch::channel(PreviousProxy::Absent).1,
            ),
        );
        let served =
            |fallback: &FallbackPlane<BuiltinPlane>| fallback.report().served.unwrap().routes;
        let mut routes = Routes {
            by_port: [(25_080, Arc::default())].into(),
            number: 6,
            ..Routes::default()
        };
        fallback
            .apply_routing_view(&RoutingView::from_routes(routes.clone()))
            .await;
        fallback.repair_route_drift().await;
        assert_eq!(served(&fallback), 6);
        assert_eq!(**status_rx.borrow(), BuiltinProxyStatus::default());
        routes.udp.insert(25_514, Arc::default());
        routes.number = 7;
        fallback
            .apply_routing_view(&RoutingView::from_routes(routes))
            .await;
        assert_eq!(served(&fallback), 7);
        let listen = status_rx.borrow().udp[&25_514].listen.clone();
        assert_eq!(listen, proxy::builtin::ListenState::Listening);
        assert!(status_rx.borrow().ports.is_empty());
    }

    #[tokio::test]
    async fn port_that_answers_503_is_free_when_its_route_goes_to_the_other_proxy() {
        let address = std::net::SocketAddr::from(([127, 0, 0, 244], 25_080));
        let proxy = BuiltinPlane::new(&BuiltinProxyOptions::default(), address.ip(), None);
        let predecessor_rx = watch::channel(PreviousProxy::Absent).1;
        let mut fallback =
            FallbackPlane::new(proxy, BuiltinProxyPortScope::Fallback, 0, predecessor_rx);
        let route = |placement| Route {
            mode: catalog::ProxyMode::Http,
            placement,
            ..Route::default()
        };
        let steps = [
            (
                Some(route(PortProxyPlacement::builtin_proxy(
                    InterceptionMode::Direct,
                ))),
                false,
            ),
            (None, false),
            (Some(route(PortProxyPlacement::default())), true),
        ];
        for (number, (route, is_free)) in (1..).zip(steps) {
            let by_port = route.map(|route| (address.port(), Arc::new(route)));
            let routes = Routes {
                by_port: by_port.into_iter().collect(),
                number,
                ..Routes::default()
            };
            fallback
                .apply_routing_view(&RoutingView::from_routes(routes))
                .await;
            assert_eq!(
                std::net::TcpListener::bind(address).is_ok(),
                is_free,
                "step {number}"
            );
        }
    }
}
