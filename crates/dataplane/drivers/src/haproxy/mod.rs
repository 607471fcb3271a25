//! HAProxy data plane: a HAProxy on this host serves every service port, and this module controls
//! it.
//!
//! There are two modes, each in its own module. They differ in how a change reaches HAProxy:
//! - `classic_mode`: a configuration file rendered from a template (Go's template language, Go
//!   Sidecar's functions), verified, installed and applied by a reload;
//! - `runtime`: a fixed configuration, and changes over the admin socket.
//!
//! Both modes share the other modules. Of those, `stat` parses HAProxy's counters, and `traffic`
//! and `calls` interpret them.
//!
//! HAProxy is a separate process that outlives the agent. The agent changes nothing before it has
//! computed its first routes, and removes nothing when it exits. HAProxy is stopped in two cases:
//! - The agent leaves the cluster, and HAProxy is in runtime mode or in a container that stops with
//!   the agent. HAProxy then drains its connections and exits.
//! - A later agent uses another data plane (see the module `takeover`).
//!
//! HAProxy's own state is the source of truth, and an invalid file is never installed.

mod calls;
mod capacity;
mod classic_mode;
pub(crate) mod command;
mod config_file;
mod counters;
mod error;
mod instances;
mod plane;
pub(crate) mod process;
pub(crate) mod process_table;
#[cfg(test)]
pub(crate) mod ps_tests;
mod reconciliation;
pub(crate) mod runtime;
mod settings;
pub(crate) mod signals;
mod socket;
mod stat;
mod statistics_page;
mod syslog;
mod template;
#[cfg(test)]
mod test_script;
mod traffic;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

pub use self::{
    error::with_binary_remedy,
    plane::HaproxyPlane,
    settings::{HaproxyConfig, HaproxyMode, HaproxyPoolCounts},
};
use proxy::is_own_listener;
pub use proxy::plane::status::haproxy::{HaproxyConfigState, HaproxyStatus};
use routes::{Endpoint, Routes};

/// Returns the routes that HAProxy can serve. Two things are removed:
/// - ports on which HAProxy must not listen;
/// - instances whose address is HAProxy's own listener (the bind address and service port), because
///   HAProxy would connect to itself until it ran out of connections.
///
/// A route that is left without instances is removed too.
fn routes_haproxy_can_serve(routes: &Routes, bind: IpAddr) -> Routes {
    let mut usable = routes.clone();
    for (port, route) in &routes.by_port {
        let is_other =
            |endpoint: &Endpoint| !is_own_listener(SocketAddr::new(bind, *port), endpoint.address);
        if !route.needs_builtin_proxy() && route.instances().all(is_other) {
            continue;
        }
        usable.by_port.remove(port);
        let route = route.with_matching_endpoints(is_other);
        if !route.needs_builtin_proxy() && !route.has_no_endpoints() {
            usable.by_port.insert(*port, Arc::new(route));
        }
    }
    usable
}

#[cfg(test)]
mod tests {
    use routes::Route;

    use catalog::ProxyMode;

    use super::*;

    fn routes(by_port: &[(u16, &[&str])]) -> Routes {
        let endpoint = |address: &&str| Endpoint {
            hostname: "a".to_owned(),
            id: "1".to_owned(),
            address: address.parse().expect("an address"),
            weight: 1,
            is_watched: false,
            tunnel: None,
            address_ownership: None,
        };
        let route = |addresses: &[&str]| Route {
            service: "web".to_owned(),
            mode: ProxyMode::Http,
            endpoints: addresses.iter().map(endpoint).collect(),
            ..Route::default()
        };
        let by_port = by_port.iter();
        Routes {
            by_port: by_port
                .map(|(port, addresses)| (*port, Arc::new(route(addresses))))
                .collect(),
            ..Routes::default()
        }
    }

    #[test]
    fn routes_to_own_listener_are_removed() {
        let own = routes(&[
            (80, &["10.0.0.1:80", "192.168.168.168:80"]),
            (81, &["192.168.168.168:81"]),
            // Another service of the same proxy.
            (82, &["192.168.168.168:80"]),
        ]);
        let left = routes(&[(80, &["10.0.0.1:80"]), (82, &["192.168.168.168:80"])]);
        let bind = "192.168.168.168".parse().expect("an address");
        assert_eq!(routes_haproxy_can_serve(&own, bind), left);
        assert_eq!(routes_haproxy_can_serve(&left, bind), left);
        // Once the self-referencing endpoint is removed, the reserve takes over.
        let mut own = routes(&[(80, &["192.168.168.168:80", "10.0.0.1:80"])]);
        let mut route = (*own.by_port[&80]).clone();
        route.reserve = route.endpoints.split_off(1);
        own.by_port.insert(80, route.into());
        assert_eq!(
            routes_haproxy_can_serve(&own, bind),
            routes(&[(80, &["10.0.0.1:80"])])
        );
    }
}
