//! The built-in proxy beside HAProxy or Envoy, for the ports that these cannot serve, and for the tunnels of other hosts.

use std::sync::Arc;

use routes::{Routes, View};

use crate::plane::{NextCheck, Plane, Report};

/// Ports that the built-in proxy serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Share {
    /// All ports.
    All,
    /// Those that other data planes leave out: UDP, private ones, and those that containers of this host publish.
    Relayed,
    /// None: this host serves no routes. It still accepts tunnels to its instances.
    None,
}

impl Share {
    /// Returns the routes of the built-in proxy.
    pub fn of(self, routes: &Routes) -> Routes {
        match self {
            Self::All => routes.clone(),
            Self::Relayed => routes.relayed(),
            Self::None => Routes {
                tunnels: routes.tunnels.clone(),
                number: routes.number,
                ..Routes::default()
            },
        }
    }
}

/// Passes only its share of the routes to a proxy, and starts it when there is something to serve.
#[derive(Debug)]
pub struct Relay<P> {
    proxy: P,
    share: Share,
    is_started: bool,
    /// Number of the newest routes.
    routes: u64,
}

impl<P> Relay<P> {
    /// Creates a relay that has not started `proxy`.
    pub fn new(proxy: P, share: Share) -> Self {
        Self {
            proxy,
            share,
            is_started: false,
            routes: 0,
        }
    }
}

impl<P: Plane> Plane for Relay<P> {
    const NAME: &'static str = P::NAME;

    async fn apply(&mut self, view: &Arc<View>) -> NextCheck {
        if std::mem::replace(&mut self.routes, view.routes.number) == self.routes {
            return None;
        }
        let relayed = self.share.of(&view.routes);
        self.is_started |= !relayed.is_empty();
        let proxy = self.is_started.then_some(&mut self.proxy)?;
        proxy.apply(&View::of_routes(relayed)).await
    }

    async fn check(&mut self) -> NextCheck {
        self.is_started.then_some(&mut self.proxy)?.check().await
    }

    async fn end(self, leaving: bool) {
        self.proxy.end(leaving).await;
    }

    fn report(&self) -> Report {
        let mut report = self.proxy.report();
        if self.share == Share::None {
            report.served = None;
        } else if !self.is_started {
            report.served.get_or_insert_default().routes = self.routes;
        }
        report
    }

    async fn event(&mut self) -> NextCheck {
        self.proxy.event().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::{BuiltinPlane, Options, PlaneStatus};

    #[tokio::test]
    async fn udp_routes_are_served_once_the_proxy_has_opened_their_ports() {
        let proxy = BuiltinPlane::new(&Options::default(), [127, 77, 2, 1].into(), None);
        let (status_rx, mut relay) = (proxy.status(), Relay::new(proxy, Share::Relayed));
        let served = |relay: &Relay<BuiltinPlane>| relay.report().served.unwrap().routes;
        let mut routes = Routes {
            by_port: [(25_080, Arc::default())].into(),
            number: 6,
            ..Routes::default()
        };
        relay.apply(&View::of_routes(routes.clone())).await;
        relay.check().await;
        assert_eq!(served(&relay), 6);
        assert_eq!(**status_rx.borrow(), PlaneStatus::default());
        routes.udp.insert(25_514, Arc::default());
        routes.number = 7;
        relay.apply(&View::of_routes(routes)).await;
        assert_eq!(served(&relay), 0);
        relay.event().await;
        assert_eq!(served(&relay), 7);
        assert!(status_rx.borrow().ports.is_empty());
    }
}
