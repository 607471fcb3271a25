//! `/api/v2/proxy`: traffic of the built-in data plane, by service port and endpoint.

use proxy::builtin::{
    BuiltinProxyStatus, EndpointRequestMetrics, EndpointStatus, LATENCY_BUCKET_BOUNDS_MICROS,
    ListenState, PortStatus, TunnelStatus,
};

use super::routes_response::{address_and_tunnel, to_api_mode};
use crate::schema::{
    BuiltinProxyStats, EndpointRequestStats, Mode, ProxyEndpoint, ProxyPort, ProxyTunnelStats,
};

/// Builds the response from the built-in proxy's status.
pub(super) fn builtin_proxy_stats(plane: &BuiltinProxyStatus) -> BuiltinProxyStats {
    let (tcp, udp) = (plane.ports.iter(), plane.udp.iter());
    let tcp = tcp.map(|(number, status)| to_api_port(*number, status, status.mode.into()));
    let udp = udp.map(|(number, status)| to_api_port(*number, status, Mode::Udp));
    let stand_ins = plane.stand_ins.services.iter().map(|stand_in| {
        let ports = stand_in.ports.iter();
        let ports = ports.map(|((protocol, number), status)| {
            to_api_port(*number, status, to_api_mode(*protocol, status.mode))
        });
        (stand_in.service.clone(), ports.collect())
    });
    BuiltinProxyStats {
        connections_open: plane.connections_open,
        connections_max: plane.connections_max,
        accept_failures: plane.accept_failures,
        access_lines_dropped: plane.access_lines_dropped,
        ports: tcp.collect(),
        udp_ports: udp.collect(),
        stand_ins: stand_ins.collect(),
        tunnels: plane.tunnels.as_ref().map(to_api_tunnels),
    }
}

fn to_api_tunnels(tunnels: &TunnelStatus) -> ProxyTunnelStats {
    ProxyTunnelStats {
        connections_open: tunnels.connections_open,
        handshakes_total: tunnels.handshakes_total,
        rejected_total: tunnels.rejected_total,
        streams_open: tunnels.streams_open,
        streams_total: tunnels.streams_total,
        streams_refused: tunnels.streams_refused,
        to_instances_bytes: tunnels.to_instances_bytes,
        to_hosts_bytes: tunnels.to_hosts_bytes,
    }
}

fn to_api_port(service_port: u16, port: &PortStatus, mode: Mode) -> ProxyPort {
    let listen_error = match &port.listen {
        ListenState::Failed(error) => Some(error.to_string()),
        ListenState::Starting | ListenState::Listening => None,
    };
    let listening = port.listen == ListenState::Listening;
    ProxyPort {
        service_port,
        service: port.service.clone(),
        mode,
        listening,
        intake: listening.then(|| port.interception_mode()),
        trouble: listen_error,
        connections_open: port.connections_open,
        connections_total: port.connections_total,
        connections_unserved: port.connections_unserved,
        refused_total: port.refused_total,
        last_refused: port.last_refused,
        refused_earlier: port.refused_earlier.clone(),
        connect_failures: port.connect_failures,
        to_endpoints_bytes: port.to_endpoints_bytes,
        to_clients_bytes: port.to_clients_bytes,
        requests_total: port.requests_total,
        retries_total: port.retries_total,
        own_answers: port.own_answers.clone(),
        endpoints: port.endpoints.iter().map(to_api_endpoint).collect(),
        faults: port.faults.clone(),
    }
}

fn to_api_endpoint(endpoint: &EndpointStatus) -> ProxyEndpoint {
    let (address, via) = address_and_tunnel(endpoint.destination());
    ProxyEndpoint {
        address,
        via,
        in_flight: endpoint.connections_open,
        connections_total: endpoint.connections_total,
        connect_failures: endpoint.connect_failures,
        avoided: endpoint.avoided,
        ejections: endpoint.ejections,
        sent_bytes: endpoint.sent_bytes,
        received_bytes: endpoint.received_bytes,
        requests: endpoint.requests.as_ref().map(to_api_requests),
    }
}

fn to_api_requests(requests: &EndpointRequestMetrics) -> EndpointRequestStats {
    let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"].map(str::to_owned);
    let count: u64 = requests.buckets.iter().sum();
    let mean = requests.sum_micros as f64 / 1e3 / count as f64;
    EndpointRequestStats {
        by_class: classes.into_iter().zip(requests.by_class).collect(),
        failed: requests.failed,
        mean_ms: (count > 0).then_some((mean * 1e3).round() / 1e3),
        p50_ms: latency_quantile_ms(&requests.buckets, 0.5),
        p99_ms: latency_quantile_ms(&requests.buckets, 0.99),
    }
}

/// Estimates the latency quantile `part` (0 to 1) from a histogram, as the upper bound of the
/// bucket that contains it, in milliseconds. Returns `None` if there are no samples, or if the
/// quantile lies beyond the last bound.
fn latency_quantile_ms(buckets: &[u64], part: f64) -> Option<f64> {
    let count: u64 = buckets.iter().sum();
    let wanted = (count as f64 * part).ceil() as u64;
    let mut seen = 0;
    let at = buckets.iter().position(|in_bucket| {
        seen += in_bucket;
        seen >= wanted && count > 0
    })?;
    let bound = LATENCY_BUCKET_BOUNDS_MICROS.get(at)?;
    Some(*bound as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_upper_bucket_bounds() {
        let mut buckets = [0; LATENCY_BUCKET_BOUNDS_MICROS.len() + 1];
        assert_eq!(latency_quantile_ms(&buckets, 0.5), None);
        buckets[1] = 98;
        buckets[4] = 1;
        buckets[LATENCY_BUCKET_BOUNDS_MICROS.len()] = 1;
        assert_eq!(latency_quantile_ms(&buckets, 0.5), Some(1.0));
        assert_eq!(latency_quantile_ms(&buckets, 0.99), Some(10.0));
        assert_eq!(latency_quantile_ms(&buckets, 1.0), None);
    }
}
