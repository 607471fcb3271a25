//! Metrics of the built-in data plane: by service port, and by endpoint.

use std::collections::BTreeSet;

use super::{
    MetricsText, UDP_LABEL, escape_label,
    outages::{SERVICES_IN_METRICS_MAX, keep_first_services},
};
use proxy::builtin::{
    BuiltinProxyStatus, EndpointRequestMetrics, EndpointStatus, LATENCY_BUCKET_BOUNDS_MICROS,
    ListenState, PortStatus, TunnelStatus,
};

/// Maximum number of endpoints that get their own time series. Each endpoint adds up to 30 lines,
/// or 4 KiB, to the metrics.
pub const ENDPOINTS_IN_METRICS_MAX: usize = 10_000;

/// Writes all metrics of the built-in proxy.
pub(super) fn write_proxy_metrics(plane: &BuiltinProxyStatus, text: &mut MetricsText) {
    let tcp = plane.ports.iter().map(|port| (port, ""));
    let udp = plane.udp.iter().map(|port| (port, UDP_LABEL));
    let ports = tcp.chain(udp).map(|((service_port, port), protocol)| {
        let service = escape_label(&port.service);
        let labels = format!("service_port=\"{service_port}\",service=\"{service}\"{protocol}");
        (labels, &**port)
    });
    let mut ports: Vec<(String, &PortStatus)> = ports.collect();
    let endpoints = select_endpoints(&ports);
    let total: usize = ports.iter().map(|(_, port)| port.endpoints.len()).sum();
    keep_first_services(&mut ports, |port| {
        let is_uncalled = port.connections_total == 0 && port.refused_total == 0;
        (port.listen == ListenState::Listening, is_uncalled)
    });
    write_proxy_port_metrics(&ports, text);
    text.begin_family("Endpoints without series of their own, because there are too many.")
        .gauge("sidecar_proxy_endpoints_omitted")
        .write_unlabelled(total - endpoints.len());
    write_endpoint_metrics(&endpoints, text);
    write_request_metrics(&endpoints, text);
    write_failing_instances(plane, text);
    text.begin_family(
        "Lines missing from the access log because they could not be written fast enough.",
    )
    .counter("sidecar_proxy_access_lines_dropped_total")
    .write_unlabelled(plane.access_lines_dropped);
    text.begin_family("Panics in the built-in proxy.")
        .counter("sidecar_proxy_panics_total")
        .write_unlabelled(plane.panics);
    text.begin_family("UDP sessions that ended early to make room.")
        .counter("sidecar_proxy_udp_sessions_evicted_total")
        .write_unlabelled(plane.udp_sessions_evicted);
    if let Some(tunnels) = &plane.tunnels {
        write_tunnel_metrics(tunnels, text);
    }
}

/// Returns the endpoints that get their own time series, each with its Prometheus labels. Those
/// to which the proxy has never tried to connect have only zeros, and only fill up a short list.
fn select_endpoints<'a>(ports: &[(String, &'a PortStatus)]) -> Vec<(String, &'a EndpointStatus)> {
    let all = ports.iter().flat_map(|(labels, port)| {
        let endpoints = port.endpoints.iter();
        endpoints.map(move |endpoint| (labels, endpoint))
    });
    let is_used =
        |endpoint: &EndpointStatus| endpoint.connections_total > 0 || endpoint.connect_failures > 0;
    let used = all.clone().filter(|(_, endpoint)| is_used(endpoint));
    let unused = all.filter(|(_, endpoint)| !is_used(endpoint));
    let count = used
        .clone()
        .count()
        .clamp(SERVICES_IN_METRICS_MAX, ENDPOINTS_IN_METRICS_MAX);
    let listed = used.chain(unused).take(count);
    let labelled = listed.map(|(labels, endpoint)| {
        let destination = endpoint.destination();
        (format!("{labels},endpoint=\"{destination}\""), endpoint)
    });
    labelled.collect()
}

/// Writes a series for each failing instance. Unlike those of endpoints, these also cover the calls
/// by name in Compose projects.
fn write_failing_instances(plane: &BuiltinProxyStatus, text: &mut MetricsText) {
    let failing = plane.failing_instances().into_iter();
    let labels = BTreeSet::from_iter(failing.map(|(service, fault)| {
        let [service, host, id] = [service, &fault.host, &fault.id].map(escape_label);
        format!("service=\"{service}\",host=\"{host}\",id=\"{id}\"")
    }));
    let help = "1 for an instance that passes its health check, but fails more calls than the \
                others or accepts no connections.";
    let mut family = text
        .begin_family(help)
        .gauge("sidecar_proxy_instance_failing");
    for labels in labels.iter().take(ENDPOINTS_IN_METRICS_MAX) {
        family.add_sample(format_args!("{labels}"), 1);
    }
}

fn write_tunnel_metrics(tunnels: &TunnelStatus, text: &mut MetricsText) {
    text.begin_family("TLS connections to and from other hosts, idle ones included.")
        .gauge("sidecar_tunnel_connections_open")
        .write_unlabelled(tunnels.connections_open);
    text.begin_family("Successful handshakes, in both directions.")
        .counter("sidecar_tunnel_handshakes_total")
        .write_unlabelled(tunnels.handshakes_total);
    text.begin_family("Incoming handshakes that failed, such as those without a valid key.")
        .counter("sidecar_tunnel_handshakes_rejected_total")
        .write_unlabelled(tunnels.rejected_total);
    text.begin_family("Incoming handshakes closed to make room.")
        .counter("sidecar_tunnel_handshakes_refused_total")
        .write_unlabelled(tunnels.handshakes_refused);
    text.begin_family("Open streams from other hosts to instances of this one.")
        .gauge("sidecar_tunnel_streams_open")
        .write_unlabelled(tunnels.streams_open);
    text.begin_family("Streams that other hosts requested.")
        .counter("sidecar_tunnel_streams_total")
        .write_unlabelled(tunnels.streams_total);
    text.begin_family("Streams refused because the instance is unknown or unreachable.")
        .counter("sidecar_tunnel_streams_refused_total")
        .write_unlabelled(tunnels.streams_refused);
    text.begin_family("Bytes from other hosts to instances of this one.")
        .counter("sidecar_tunnel_to_instances_bytes_total")
        .write_unlabelled(tunnels.to_instances_bytes);
    text.begin_family("Bytes from instances of this host to other hosts.")
        .counter("sidecar_tunnel_to_hosts_bytes_total")
        .write_unlabelled(tunnels.to_hosts_bytes);
}

fn write_proxy_port_metrics(ports: &[(String, &PortStatus)], text: &mut MetricsText) {
    text.begin_family("Whether the proxy listens on the ServicePort.")
        .gauge("sidecar_proxy_listening")
        .add_sample_per_item(ports, |port| {
            u8::from(port.listen == ListenState::Listening)
        });
    text.begin_family("Open connections.")
        .gauge("sidecar_proxy_connections_open")
        .add_sample_per_item(ports, |port| port.connections_open);
    text.begin_family("Connections accepted.")
        .counter("sidecar_proxy_connections_total")
        .add_sample_per_item(ports, |port| port.connections_total);
    text.begin_family("Connections for which no endpoint was reachable.")
        .counter("sidecar_proxy_connections_unserved_total")
        .add_sample_per_item(ports, |port| port.connections_unserved);
    text.begin_family("Connections, requests and datagrams that a private service refused.")
        .counter("sidecar_proxy_refused_total")
        .add_sample_per_item(ports, |port| port.refused_total);
    text.begin_family("Failed connection attempts to endpoints.")
        .counter("sidecar_proxy_connect_failures_total")
        .add_sample_per_item(ports, |port| port.connect_failures);
    text.begin_family("Bytes from clients to endpoints.")
        .counter("sidecar_proxy_to_endpoints_bytes_total")
        .add_sample_per_item(ports, |port| port.to_endpoints_bytes);
    text.begin_family("Bytes from endpoints to clients.")
        .counter("sidecar_proxy_to_clients_bytes_total")
        .add_sample_per_item(ports, |port| port.to_clients_bytes);
    text.begin_family("Client requests, in http and ws mode.")
        .counter("sidecar_proxy_requests_total")
        .add_sample_per_item(ports, |port| port.requests_total);
    text.begin_family("Retries of requests, at the same or another endpoint.")
        .counter("sidecar_proxy_retries_total")
        .add_sample_per_item(ports, |port| port.retries_total);
    let mut proxy_responses = text
        .begin_family(
            "Responses that the proxy generated because no endpoint responded, by status.",
        )
        .counter("sidecar_proxy_own_answers_total");
    for (labels, port) in ports {
        for (code, count) in &port.own_answers {
            proxy_responses.add_sample(format_args!("{labels},code=\"{code}\""), count);
        }
    }
}

fn write_endpoint_metrics(endpoints: &[(String, &EndpointStatus)], text: &mut MetricsText) {
    text.begin_family("Open connections; in http and ws mode, requests in flight.")
        .gauge("sidecar_proxy_endpoint_in_flight")
        .add_sample_per_item(endpoints, |endpoint| endpoint.connections_open);
    text.begin_family("Established connections to the endpoint.")
        .counter("sidecar_proxy_endpoint_connections_total")
        .add_sample_per_item(endpoints, |endpoint| endpoint.connections_total);
    text.begin_family("Failed connection attempts to the endpoint.")
        .counter("sidecar_proxy_endpoint_connect_failures_total")
        .add_sample_per_item(endpoints, |endpoint| endpoint.connect_failures);
    let help = "Whether the endpoint is used only as a last resort, because it does not \
                respond or keeps failing calls.";
    text.begin_family(help)
        .gauge("sidecar_proxy_endpoint_avoided")
        .add_sample_per_item(endpoints, |endpoint| u8::from(endpoint.avoided));
    text.begin_family(
        "Times that the endpoint became a last resort because it could not be reached.",
    )
    .counter("sidecar_proxy_endpoint_ejections_total")
    .add_sample_per_item(endpoints, |endpoint| endpoint.ejections);
    text.begin_family("Bytes sent to the endpoint.")
        .counter("sidecar_proxy_endpoint_sent_bytes_total")
        .add_sample_per_item(endpoints, |endpoint| endpoint.sent_bytes);
    text.begin_family("Bytes received from the endpoint.")
        .counter("sidecar_proxy_endpoint_received_bytes_total")
        .add_sample_per_item(endpoints, |endpoint| endpoint.received_bytes);
}

/// Writes the request metrics of the endpoints that are proxied in `http` or `ws` mode.
fn write_request_metrics(endpoints: &[(String, &EndpointStatus)], text: &mut MetricsText) {
    let requests = endpoints.iter();
    let requests =
        requests.filter_map(|(labels, endpoint)| Some((labels, endpoint.requests.as_ref()?)));
    let requests: Vec<(&String, &EndpointRequestMetrics)> = requests.collect();
    let mut responses = text
        .begin_family("Requests, by class of the response status; failed if there was no response.")
        .counter("sidecar_proxy_endpoint_requests_total");
    for (labels, status) in &requests {
        let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"];
        let counts = classes.into_iter().zip(status.by_class);
        for (class, count) in counts.chain([("failed", status.failed)]) {
            responses.add_sample(format_args!("{labels},class=\"{class}\""), count);
        }
    }
    let name = "sidecar_proxy_endpoint_response_seconds";
    text.begin_family("Time from sending a request until the response head.")
        .write_header(name, "histogram");
    for (labels, status) in &requests {
        let mut count = 0;
        for (at, in_bucket) in status.buckets.iter().enumerate() {
            count += in_bucket;
            let bound = LATENCY_BUCKET_BOUNDS_MICROS.get(at);
            let bound = bound.map_or_else(
                || "+Inf".to_owned(),
                |micros| (*micros as f64 / 1e6).to_string(),
            );
            text.write_line(format_args!(
                "{name}_bucket{{{labels},le=\"{bound}\"}} {count}"
            ));
        }
        let sum = status.sum_micros as f64 / 1e6;
        text.write_line(format_args!("{name}_sum{{{labels}}} {sum}"));
        text.write_line(format_args!("{name}_count{{{labels}}} {count}"));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns the metrics of this many services with one endpoint each, of which the last `used`
    /// have had a connection.
    fn metrics(count: u16, used: u16) -> String {
        let mut plane = BuiltinProxyStatus::default();
        for number in 1..=count {
            let connections_total = u64::from(number > count - used);
            let endpoint = EndpointStatus {
                address: ([10, 0, 0, 1], number).into(),
                tunnel: None,
                connections_open: 0,
                connections_total,
                connect_failures: 0,
                avoided: false,
                ejections: 0,
                sent_bytes: 0,
                received_bytes: 0,
                requests: None,
            };
            let port = PortStatus {
                endpoints: vec![endpoint],
                connections_total,
                ..PortStatus::default()
            };
            plane.ports.set(number, Some(Arc::new(port)));
        }
        let mut text = MetricsText::default();
        write_proxy_metrics(&plane, &mut text);
        text.0
    }

    #[test]
    fn used_ports_and_endpoints_keep_their_series_among_too_many() {
        for (count, used, ports, endpoints) in [
            (10, 1, 10, 10),
            (3000, 1, 2000, 2000),
            (3000, 2500, 2000, 2500),
            (10_002, 10_002, 2000, 10_000),
        ] {
            let text = metrics(count, used);
            let series = |name| text.matches(name).count();
            assert_eq!(series("sidecar_proxy_listening{"), ports);
            assert_eq!(series("sidecar_proxy_endpoint_in_flight{"), endpoints);
            let omitted = usize::from(count) - endpoints;
            assert!(text.contains(&format!("sidecar_proxy_endpoints_omitted {omitted}\n")));
            let first_used = count - used + 1;
            assert!(text.contains(&format!("10.0.0.1:{first_used}\"}} 1\n")));
            assert!(text.contains(&format!(
                "total{{service_port=\"{first_used}\",service=\"\"}} 1\n"
            )));
        }
    }
}
