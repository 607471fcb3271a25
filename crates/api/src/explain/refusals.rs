//! The clients that private routes have refused.

use std::net::IpAddr;

use problem::{Finding, Problem};
use proxy::client_acl::SETTING;

use super::World;
use crate::schema::{Mode, Proxy, Route};

/// Returns the warning about the last clients that the proxy has refused at a route, while that is private.
pub fn refused_clients(route: &Route, proxy: &Proxy) -> Option<Problem> {
    let (ports, protocol) = match route.mode {
        Mode::Udp => (&proxy.udp_ports, "UDP port"),
        _ => (&proxy.ports, "port"),
    };
    let (service, number) = (&route.service, route.service_port);
    let port = ports.iter().find(|port| port.service_port == number)?;
    let last = port.last_refused.filter(|_| route.private)?;
    let clients = port.refused_earlier.iter().chain([&last]);
    let clients = Vec::from_iter(clients.map(IpAddr::to_string));
    let what = format!(
        "{protocol} {number} of {service} has refused other machines, last {}; refusals: {}",
        clients.join(", "),
        port.refused_total
    );
    let refusal = Problem::warning("clients", what)
        .because("a private service accepts only this host and its containers")
        .fix("to allow them, add their addresses, network or interface to this setting, and restart the agent")
        .run(format!("{SETTING}={}", clients.join(",")));
    Some(refusal)
}

/// The same as a step.
pub(super) fn refused(route: &Route, world: &World) -> Option<Finding> {
    refused_clients(route, &world.proxy).map(Finding::from)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn warning_names_the_clients_and_the_setting_while_the_route_is_private() {
        let proxy = from_value(json!({
            // A proxy of 0.4.0 knows only the last client.
            "ports": [{"service_port": 53, "last_refused": "10.8.0.2"}],
            "udp_ports": [{"service_port": 53, "last_refused": "10.8.0.4", "refused_earlier": ["10.8.0.3"]}],
        }));
        let proxy: Proxy = proxy.unwrap();
        for (mode, private, clients) in [
            ("tcp", true, Some("10.8.0.2")),
            ("udp", true, Some("10.8.0.3,10.8.0.4")),
            ("tcp", false, None),
        ] {
            let route = from_value(json!({"service_port": 53, "mode": mode, "private": private}));
            let warning = refused_clients(&route.unwrap(), &proxy);
            let expected = clients.map(|clients| format!("{SETTING}={clients}"));
            assert_eq!(warning.map(|warning| warning.command), expected);
        }
    }
}
