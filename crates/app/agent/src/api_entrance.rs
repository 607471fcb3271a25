//! Rewrites the routes for the data planes (the proxies), so that routes and tunnels to this
//! agent's API point to a [separate loopback address](net::api_alias).
//!
//! The API trusts local clients more than remote ones. The separate address ensures that a client
//! arriving through a proxy never looks local. DNS and API responses keep the announced address.

use std::{net::SocketAddr, sync::Arc};

use catalog::Protocol;
use net::api_alias::ApiLoopbackAlias;
use routes::{DerivedPortMap, Endpoint, PortMap, Route, Routes, RoutingView};
use tokio::sync::watch;

use super::Agent;

impl Agent {
    pub(super) fn api_loopback_alias(&self) -> ApiLoopbackAlias {
        ApiLoopbackAlias::new(self.config.http_bind, self.config.gossip_bind.port())
    }

    /// Starts the task that rewrites each view (the catalog with its routes) for the data planes.
    /// In the rewritten routes, the address of this agent's API is replaced by a separate loopback
    /// address, so that proxied clients do not count as local.
    pub(super) fn start_api_route_rewriter(
        &self,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> watch::Receiver<Arc<RoutingView>> {
        let (api_alias, mut views_rx) = (self.api_loopback_alias(), views_rx.clone());
        let first = RoutingView::empty(&self.config.node_name, &self.config.cluster_name);
        let (diverted_tx, diverted_rx) = watch::channel(Arc::new(first));
        self.spawn_until_shutdown(async move {
            // Successive views often share the same `Arc` of routes. Rewrite the routes only when a
            // view has a different one.
            let (mut seen, mut routes) = (Arc::default(), Arc::default());
            let mut candidates = Default::default();
            views_rx.mark_changed();
            while views_rx.changed().await.is_ok() {
                let view = RoutingView::clone(&views_rx.borrow_and_update());
                if !Arc::ptr_eq(&seen, &view.routes) {
                    seen = view.routes.clone();
                    routes = Arc::new(routes_with_api_alias(&seen, api_alias, &mut candidates));
                }
                let routes = routes.clone();
                diverted_tx.send_replace(Arc::new(RoutingView { routes, ..view }));
            }
        });
        diverted_rx
    }
}

/// Returns a copy of the routes in which every address of this agent's API is replaced by
/// `api_alias`. That is the separate loopback address by which the API recognises clients that come
/// through a proxy.
///
/// `candidates` keeps the routes that use the API's port number from one call to the next. Whether
/// they lead to the API depends on the host's addresses, and is decided anew.
fn routes_with_api_alias(
    routes: &Routes,
    api_alias: ApiLoopbackAlias,
    candidates: &mut [DerivedPortMap<Route>; 2],
) -> Routes {
    let is_api = api_alias.api_address_matcher(routes.host);
    // Never rewrite an address that lies in a container's own network namespace. Even if it equals
    // the API's address, it refers to that container.
    let namespaces = &routes.tunnels.namespaces;
    let is_api = |to: SocketAddr| is_api(to) && !namespaces.contains_key(&to.ip());
    let mut diverted = routes.clone();
    let maps = [&mut diverted.by_port, &mut diverted.after_ramp_up];
    for (by_port, candidates) in maps.into_iter().zip(candidates) {
        let candidates = candidates.update(by_port, |route| {
            let mut endpoints = route.instances().chain(route.draining_endpoints());
            endpoints
                .any(|endpoint| endpoint.address.port() == api_alias.api_port())
                .then(|| route.clone())
        });
        redirect_api_to_alias(by_port, candidates, is_api, api_alias.address);
    }
    for (tag, target) in &routes.tunnels.targets {
        if target.protocol == Protocol::Tcp && is_api(target.address) {
            let targets = &mut Arc::make_mut(&mut diverted.tunnels).targets;
            let target = targets.entry(*tag);
            target.and_modify(|target| target.address = api_alias.address);
        }
    }
    diverted
}

fn redirect_api_to_alias(
    by_port: &mut PortMap<Route>,
    candidates: &PortMap<Route>,
    is_api: impl Fn(SocketAddr) -> bool,
    api_alias: SocketAddr,
) {
    let is_api = |endpoint: &Endpoint| endpoint.tunnel.is_none() && is_api(endpoint.address);
    for (port, route) in candidates {
        if route
            .instances()
            .chain(route.draining_endpoints())
            .any(is_api)
        {
            let mut route = Route::clone(route);
            let draining = route
                .balancing
                .iter_mut()
                .flat_map(|balancing| &mut balancing.draining);
            let endpoints = route
                .endpoints
                .iter_mut()
                .chain(&mut route.reserve)
                .chain(draining);
            for endpoint in endpoints.filter(|endpoint| is_api(endpoint)) {
                endpoint.address = api_alias;
            }
            by_port.insert(*port, Arc::new(route));
        }
    }
}
