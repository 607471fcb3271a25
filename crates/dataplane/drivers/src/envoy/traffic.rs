//! Reads traffic counters from Envoy's admin interface: per-endpoint counters from `/clusters`, and
//! per-cluster response times from `/stats/prometheus`. It also fetches `/stats`, which the `calls`
//! module interprets.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};

use bytes::Bytes;
use catalog::ProxyMode;
use futures_util::future::BoxFuture;
use net::http_client::HttpClient;
use routes::Routes;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::{
    calls::{self, EnvoyCounterDeltaTracker, StatsResponse},
    names::route_of_cluster,
    outcomes::{CountsByEndpoint, EndpointCounts, OutcomeTracker},
};
use proxy::{
    calls::{CallCounterReadContext, CallCountsSample},
    plane::PlaneCounters,
    traffic::{EndpointTraffic, Traffic},
};
use sys::lock;

/// Timeout for all admin requests that one read of the counters makes.
const ADMIN_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of an admin response, in bytes. It allows 1.5 KiB for each of 10,000 endpoints,
/// each listed twice (in the HTTP and the gRPC cluster).
const ADMIN_RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Name of Envoy's Prometheus metric for a cluster's total response time, in milliseconds.
const RESPONSE_TIME_METRIC: &str = "envoy_cluster_upstream_rq_time_sum";

/// Client for the admin interface of an Envoy on this host. It works regardless of which discovery
/// API that Envoy gets its configuration from.
#[derive(Debug)]
pub struct EnvoyAdminClient {
    /// The `host:port` of Envoy's admin interface; `None` if it has none.
    address: Option<String>,
    client: HttpClient,
    last_stats: Mutex<EnvoyCounterDeltaTracker>,
    last_endpoints: Mutex<OutcomeTracker>,
}

#[derive(Debug, Deserialize)]
struct ClustersResponse {
    #[serde(default)]
    cluster_statuses: Vec<EnvoyClusterStatus>,
}

#[derive(Debug, Deserialize)]
struct EnvoyClusterStatus {
    name: String,
    #[serde(default)]
    host_statuses: Vec<EnvoyHostStatus>,
}

#[derive(Debug, Deserialize)]
struct EnvoyHostStatus {
    address: Address,
    #[serde(default)]
    stats: Vec<EndpointCounter>,
    #[serde(default)]
    health_status: EndpointOutlierStatus,
}

#[derive(Debug, Deserialize)]
struct Address {
    socket_address: Option<SocketAddress>,
}

#[derive(Debug, Deserialize)]
struct SocketAddress {
    address: IpAddr,
    port_value: u16,
}

/// A counter in Envoy's `/clusters` response, whose value is a JSON string. A missing value means
/// 0.
#[derive(Debug, Deserialize)]
struct EndpointCounter {
    name: String,
    #[serde(default)]
    value: String,
}

#[derive(Debug, Default, Deserialize)]
struct EndpointOutlierStatus {
    #[serde(default)]
    failed_outlier_check: bool,
}

impl EnvoyHostStatus {
    fn counter_value(&self, name: &str) -> u64 {
        let stat = self.stats.iter().find(|stat| stat.name == name);
        stat.and_then(|stat| stat.value.parse().ok()).unwrap_or(0)
    }
}

impl PlaneCounters for EnvoyAdminClient {
    fn add_traffic<'a>(
        &'a self,
        routes: &'a Routes,
        traffic: &'a mut Traffic,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {
            match self.read_clusters_and_latencies().await {
                Ok((clusters, times)) => clusters.add_counters_to_traffic(&times, routes, traffic),
                Err(error) => traffic.error = Some(error),
            }
        })
    }

    fn take_call_counts<'a>(
        &'a self,
        reading: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
        Box::pin(async move {
            let (stats, clusters) = tokio::join!(self.read_stats(), self.read_clusters());
            let stats = stats?;
            // Carry on if `/clusters` could not be read. That response is far larger than the one
            // of `/stats`, and the statistics are useful even without it.
            let endpoints = clusters.ok().map(|clusters| clusters.counts_by_endpoint());
            let outcomes = endpoints.map(|endpoints| {
                lock(&self.last_endpoints).recent_outcomes(endpoints, reading.routes)
            });
            Ok(stats.calls_since_last_reading(
                &mut lock(&self.last_stats),
                outcomes,
                reading.routes,
            ))
        })
    }
}

impl EnvoyAdminClient {
    /// Creates a client for the admin interface at `address` (`host:port`), which is `None` if
    /// Envoy has no such interface.
    pub fn new(address: Option<String>, client: HttpClient) -> Self {
        Self {
            address,
            client,
            last_stats: Mutex::default(),
            last_endpoints: Mutex::default(),
        }
    }

    async fn read_clusters_and_latencies(
        &self,
    ) -> Result<(ClustersResponse, HashMap<String, f64>), String> {
        let path = "/stats/prometheus?usedonly&filter=%5C.upstream_rq_time%24";
        let (clusters, (_, times)) =
            tokio::try_join!(self.read_clusters(), self.get(path, ADMIN_READ_TIMEOUT))?;
        Ok((
            clusters,
            parse_response_time_sums(&String::from_utf8_lossy(&times)),
        ))
    }

    async fn read_clusters(&self) -> Result<ClustersResponse, String> {
        let (_, body) = self
            .get("/clusters?format=json", ADMIN_READ_TIMEOUT)
            .await?;
        self.decode("/clusters", &body)
    }

    async fn read_stats(&self) -> Result<StatsResponse, String> {
        let began = Instant::now();
        let (status, mut body) = self
            .get(&calls::stats_url_path(true), ADMIN_READ_TIMEOUT)
            .await?;
        if status != 200 {
            let left = ADMIN_READ_TIMEOUT.saturating_sub(began.elapsed());
            (_, body) = self.get(&calls::stats_url_path(false), left).await?;
        }
        self.decode("/stats", &body)
    }

    /// Returns the status and the body of a response.
    async fn get(&self, path: &str, limit: Duration) -> Result<(u16, Bytes), String> {
        let admin = self
            .address
            .as_ref()
            .ok_or("SIDECAR_ENVOY_ADMIN is empty")?;
        let url = format!("http://{admin}{path}");
        let response = self
            .client
            .get_body(&url, ADMIN_RESPONSE_BYTES_MAX, limit)
            .await;
        response.map_err(|error| {
            let query = path.find('?').map_or("", |start| &path[start..]);
            let error = error.to_string().replace(query, "");
            format!("{error}; SIDECAR_ENVOY_ADMIN must be the address of Envoy's administration interface")
        })
    }

    fn decode<T: DeserializeOwned>(&self, page: &str, body: &[u8]) -> Result<T, String> {
        let admin = self.address.as_deref().unwrap_or_default();
        serde_json::from_slice(body)
            .map_err(|error| format!("http://{admin}{page} does not answer as Envoy: {error}"))
    }
}

impl ClustersResponse {
    fn counts_by_endpoint(&self) -> CountsByEndpoint {
        let mut counts_by_endpoint = CountsByEndpoint::new();
        for cluster in &self.cluster_statuses {
            for host in &cluster.host_statuses {
                let Some(at) = &host.address.socket_address else {
                    continue;
                };
                let counts = EndpointCounts {
                    connections: host.counter_value("cx_total"),
                    failed_connects: host.counter_value("cx_connect_fail"),
                    requests: host.counter_value("rq_total"),
                    active: host.counter_value("rq_active"),
                    successes: host.counter_value("rq_success"),
                    errors: host.counter_value("rq_error"),
                };
                let address = SocketAddr::new(at.address, at.port_value);
                counts_by_endpoint.insert((cluster.name.clone(), address), counts);
            }
        }
        counts_by_endpoint
    }

    fn add_counters_to_traffic(
        &self,
        times: &HashMap<String, f64>,
        routes: &Routes,
        traffic: &mut Traffic,
    ) {
        for cluster in &self.cluster_statuses {
            let Some((number, route)) = route_of_cluster(&cluster.name, routes) else {
                continue;
            };
            let is_tcp = route.mode == ProxyMode::Tcp;
            let hosts = cluster.host_statuses.iter();
            let port = traffic.port_entry(number);
            for endpoint in hosts.filter_map(|host| endpoint_traffic(host, is_tcp)) {
                port.add_endpoint(endpoint, is_tcp);
            }
            // Envoy replaces colons in the names of statistics.
            if !is_tcp && let Some(sum_ms) = times.get(&cluster.name.replace(':', "_")) {
                *port.sum_ms.get_or_insert_default() += sum_ms;
            }
        }
    }
}

/// Converts Envoy's counters for one endpoint; `None` if it has no IP address, as with a Unix
/// socket.
fn endpoint_traffic(host: &EnvoyHostStatus, is_tcp: bool) -> Option<EndpointTraffic> {
    let at = host.address.socket_address.as_ref()?;
    let [total, open, failed] = if is_tcp {
        ["cx_total", "cx_active", "cx_connect_fail"]
    } else {
        ["rq_total", "rq_active", "rq_error"]
    };
    Some(EndpointTraffic {
        address: SocketAddr::new(at.address, at.port_value),
        via: None,
        requests_total: host.counter_value(total),
        in_flight: Some(host.counter_value(open)),
        failed: Some(host.counter_value(failed)),
        sum_ms: None,
        avoided: host.health_status.failed_outlier_check,
    })
}

/// Parses the total response time by cluster from lines such as
/// `envoy_cluster_upstream_rq_time_sum{envoy_cluster_name="web_80"} 12`.
fn parse_response_time_sums(metrics: &str) -> HashMap<String, f64> {
    let sum = |line: &str| {
        let labels = line.strip_prefix(RESPONSE_TIME_METRIC)?;
        let (name, value) = labels
            .strip_prefix("{envoy_cluster_name=\"")?
            .split_once("\"} ")?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    };
    metrics.lines().filter_map(sum).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_times_are_parsed_from_the_metrics() {
        let times = parse_response_time_sums(
            "# TYPE envoy_cluster_upstream_rq_time histogram\n\
             envoy_cluster_upstream_rq_time_bucket{envoy_cluster_name=\"web_80\",le=\"0.5\"} 1\n\
             envoy_cluster_upstream_rq_time_sum{envoy_cluster_name=\"web_80\"} 12.5\n\
             envoy_cluster_upstream_rq_time_count{envoy_cluster_name=\"web_80\"} 3\n",
        );
        assert_eq!(times, HashMap::from([("web_80".to_owned(), 12.5)]));
    }

    #[test]
    fn missing_counters_are_zero() {
        let host = r#"{
            "address": { "socket_address": { "address": "10.0.0.1", "port_value": 80 } },
            "stats": [{ "name": "rq_total" }, { "name": "rq_error", "value": "2" }],
            "health_status": { "eds_health_status": "HEALTHY" }
        }"#;
        let host: EnvoyHostStatus = serde_json::from_str(host).unwrap();
        let endpoint = endpoint_traffic(&host, false).expect("it has an address");
        assert_eq!((endpoint.requests_total, endpoint.failed), (0, Some(2)));
        assert!(!endpoint.avoided);
    }

    #[test]
    fn requests_of_both_clusters_of_a_port_are_added() {
        let cluster = |name: &str, requests: u64| {
            serde_json::json!({ "name": name, "host_statuses": [{
                "address": { "socket_address": { "address": "10.0.0.1", "port_value": 80 } },
                "stats": [{ "name": "rq_total", "value": requests.to_string() }],
            }] })
        };
        let clusters = serde_json::json!({ "cluster_statuses": [
            cluster("web:80", 2), cluster("web:80:grpc", 3), cluster("xds_cluster", 9),
        ] });
        let clusters: ClustersResponse = serde_json::from_value(clusters).unwrap();
        let times = HashMap::from([("web_80".to_owned(), 1.5), ("web_80_grpc".to_owned(), 2.0)]);
        let routes = proxy::test_data::routes(&[(80, "web", ProxyMode::Http)]);
        let mut traffic = Traffic::default();
        clusters.add_counters_to_traffic(&times, &routes, &mut traffic);
        assert_eq!(traffic.ports.len(), 1);
        let port = &traffic.ports[&80];
        assert_eq!((port.requests_total, port.sum_ms), (5, Some(3.5)));
        assert_eq!(port.endpoints.len(), 1);
        assert_eq!(port.endpoints[0].requests_total, 5);
    }
}
