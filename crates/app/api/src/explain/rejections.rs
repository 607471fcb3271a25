//! Explanation steps for clients that the built-in proxy has rejected. There are two kinds:
//!
//! - Other machines that connect to a restricted port: that of a private route, or any port at the
//!   default bind address of a closed host.
//! - Clients that do not speak HTTP to a route in `http` mode.

use std::net::IpAddr;

use problem::{DiagnosticStep, Problem};
use proxy::client_acl::PRIVATE_CLIENTS_ENV_VAR;
use sys::text::pluralize;

use super::ExplainContext;
use crate::schema::{BuiltinProxyStats, Mode, ProxyPort, Route};

/// Returns a warning about the latest clients that the proxy has rejected because the port of
/// `route` is closed to other machines.
pub fn rejected_clients_warning(route: &Route, proxy: &BuiltinProxyStats) -> Option<Problem> {
    let (ports, protocol) = match route.mode {
        Mode::Udp => (&proxy.udp_ports, "UDP port"),
        _ => (&proxy.ports, "port"),
    };
    let (service, number) = (&route.service, route.service_port);
    let port = ports.iter().find(|port| port.service_port == number)?;
    let last = port.last_refused?;
    let clients = port.refused_earlier.iter().chain([&last]);
    let clients = Vec::from_iter(clients.map(IpAddr::to_string));
    let what = format!(
        "{protocol} {number} of {service} has refused other machines, last {}; refusals: {}",
        clients.join(", "),
        port.refused_total
    );
    let warning = Problem::warning("clients", what)
        .with_cause("it accepts only this host and its containers")
        .with_remedy("to allow them, add their addresses, network or interface to this setting, and restart the agent")
        .with_command(format!("{PRIVATE_CLIENTS_ENV_VAR}={}", clients.join(",")));
    Some(warning)
}

/// Reports the clients that the proxy has refused at the service port of a route.
pub(super) fn rejected_client_steps(
    route: &Route,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let mut ports = context.proxy.ports.iter();
    let port = ports.find(|port| port.service_port == route.service_port);
    let mut endpoints = route.endpoints.iter();
    let fix = match endpoints.any(|endpoint| context.static_ids.contains(&endpoint.id)) {
        true => r#"set "ProxyMode": "tcp" in its entry in the static file"#,
        false => "give it the label ProxyMode=tcp",
    };
    let protocol = port.and_then(|port| non_http_clients_warning(route, port, fix));
    let problems = rejected_clients_warning(route, &context.proxy).into_iter();
    problems.chain(protocol).map(DiagnosticStep::from).collect()
}

/// Returns a warning if the proxy's own error responses on `port` suggest that the service needs
/// `tcp` mode; `fix` says how to select that mode. The agent does not list this among its problems,
/// since any stray client can cause such errors.
pub(super) fn non_http_clients_warning(
    route: &Route,
    port: &ProxyPort,
    fix: &str,
) -> Option<Problem> {
    if !matches!(route.mode, Mode::Http | Mode::Ws) {
        return None;
    }
    let count = |status| port.own_answers.get(&status).copied().unwrap_or(0);
    let (malformed, connects) = (count(400), count(405));
    // Count the requests that the service answered, by subtracting the proxy's own error responses
    // from the total. Responses with status 400 need not be subtracted, because `requests_total`
    // does not include requests that could not be parsed.
    let served = port
        .requests_total
        .saturating_sub([405, 502, 503, 504].map(count).iter().sum());
    let (rejected, cause, service) = if malformed > served {
        (
            format!("{} with status 400", pluralize(malformed, "request")),
            "text protocols such as that of memcached look like malformed HTTP",
            "does not speak HTTP",
        )
    } else if connects > 0 {
        (
            format!("{} with status 405", pluralize(connects, "request")),
            "mode http does not forward CONNECT",
            "is a forward proxy",
        )
    } else {
        return None;
    };
    let what = format!("port {} has rejected {rejected}", port.service_port);
    let warning = Problem::warning("protocol", what).with_cause(cause);
    Some(warning.with_remedy(format!("if {} {service}, {fix}", route.service)))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn mode_tcp_is_suggested_for_mostly_malformed_requests_and_for_connect() {
        for (mode, requests, own_answers, expected) in [
            ("http", 0, json!({"400": 1}), Some("does not speak HTTP")),
            (
                "ws",
                2,
                json!({"400": 1, "502": 2}),
                Some("does not speak HTTP"),
            ),
            ("http", 9, json!({"405": 1}), Some("is a forward proxy")),
            ("http", 9, json!({"400": 2}), None),
            ("http", 9, json!({"503": 9}), None),
            ("tcp", 1, json!({"400": 1, "405": 1}), None),
        ] {
            let route = from_value(json!({"service": "cache", "mode": mode})).unwrap();
            let port = from_value(json!({"requests_total": requests, "own_answers": own_answers}));
            let warning = non_http_clients_warning(&route, &port.unwrap(), "change it");
            let expected = expected.map(|service| format!("if cache {service}, change it"));
            assert_eq!(
                warning.and_then(|warning| DiagnosticStep::from(warning).fix),
                expected,
                "{own_answers}"
            );
        }
    }

    #[test]
    fn warning_names_the_clients_and_the_setting() {
        let proxy = from_value(json!({
            // A proxy of 0.4.0 knows only the last client.
            "ports": [{"service_port": 53, "last_refused": "10.8.0.2"}],
            "udp_ports": [{"service_port": 53, "last_refused": "10.8.0.4", "refused_earlier": ["10.8.0.3"]}],
        }));
        let proxy: BuiltinProxyStats = proxy.unwrap();
        for (mode, port, clients) in [
            ("tcp", 53, Some("10.8.0.2")),
            ("udp", 53, Some("10.8.0.3,10.8.0.4")),
            ("tcp", 54, None),
        ] {
            let route = from_value(json!({"service_port": port, "mode": mode}));
            let warning = rejected_clients_warning(&route.unwrap(), &proxy);
            let expected = clients.map(|clients| format!("{PRIVATE_CLIENTS_ENV_VAR}={clients}"));
            assert_eq!(warning.map(|warning| warning.command), expected);
        }
    }
}
