//! Trimmed versions of Envoy's large protobuf messages, with only the fields that `encode` sets.
//!
//! Using the full messages of `envoy-types` would link in encoders for hundreds of other messages.
//! The tests decode every resource with the full messages. Two simplifications apply here: a
//! `oneof` becomes a plain field for the one alternative in use, and a message with only default
//! values becomes [`Empty`].

use std::collections::HashMap;

use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{Address, SocketOption, TcpKeepalive},
            route::v3::HeaderMatcher,
        },
        r#type::v3::Percent,
    },
    google::protobuf::{Any, BoolValue, Duration, Empty, UInt32Value},
};
use prost::Message;

/// Builds a message of `envoy-types`, whose structs are non-exhaustive and so have no literals.
pub(super) fn build<M: Default>(fill: impl FnOnce(&mut M)) -> M {
    let mut message = M::default();
    fill(&mut message);
    message
}

// Messages from the protobuf package `envoy.config.cluster.v3`.

#[derive(Message)]
pub(super) struct Cluster {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(int32, tag = "2")]
    pub(super) r#type: i32,
    #[prost(message, optional, tag = "3")]
    pub(super) eds_cluster_config: Option<EdsClusterConfig>,
    #[prost(message, optional, tag = "4")]
    pub(super) connect_timeout: Option<Duration>,
    #[prost(message, optional, tag = "10")]
    pub(super) circuit_breakers: Option<CircuitBreakers>,
    #[prost(message, optional, tag = "19")]
    pub(super) outlier_detection: Option<OutlierDetection>,
    #[prost(message, optional, tag = "21")]
    pub(super) upstream_bind_config: Option<BindConfig>,
    #[prost(message, optional, tag = "27")]
    pub(super) common_lb_config: Option<CommonLbConfig>,
    #[prost(message, optional, tag = "30")]
    pub(super) upstream_connection_options: Option<UpstreamConnectionOptions>,
    #[prost(map = "string, message", tag = "36")]
    pub(super) typed_extension_protocol_options: HashMap<String, Any>,
}

#[derive(Message)]
pub(super) struct EdsClusterConfig {
    #[prost(message, optional, tag = "1")]
    pub(super) eds_config: Option<ConfigSource>,
}

#[derive(Message)]
pub(super) struct CommonLbConfig {
    #[prost(message, optional, tag = "1")]
    pub(super) healthy_panic_threshold: Option<Percent>,
}

#[derive(Message)]
pub(super) struct UpstreamConnectionOptions {
    #[prost(message, optional, tag = "1")]
    pub(super) tcp_keepalive: Option<TcpKeepalive>,
}

#[derive(Message)]
pub(super) struct CircuitBreakers {
    #[prost(message, repeated, tag = "1")]
    pub(super) thresholds: Vec<Thresholds>,
}

#[derive(Message)]
pub(super) struct Thresholds {
    #[prost(message, optional, tag = "2")]
    pub(super) max_connections: Option<UInt32Value>,
    #[prost(message, optional, tag = "3")]
    pub(super) max_pending_requests: Option<UInt32Value>,
    #[prost(message, optional, tag = "4")]
    pub(super) max_requests: Option<UInt32Value>,
    #[prost(message, optional, tag = "5")]
    pub(super) max_retries: Option<UInt32Value>,
}

#[derive(Message)]
pub(super) struct OutlierDetection {
    #[prost(message, optional, tag = "1")]
    pub(super) consecutive_5xx: Option<UInt32Value>,
    #[prost(message, optional, tag = "2")]
    pub(super) interval: Option<Duration>,
    #[prost(message, optional, tag = "3")]
    pub(super) base_ejection_time: Option<Duration>,
    #[prost(message, optional, tag = "4")]
    pub(super) max_ejection_percent: Option<UInt32Value>,
    #[prost(message, optional, tag = "10")]
    pub(super) consecutive_gateway_failure: Option<UInt32Value>,
    #[prost(message, optional, tag = "11")]
    pub(super) enforcing_consecutive_gateway_failure: Option<UInt32Value>,
}

// Messages from the protobuf package `envoy.config.core.v3`.

#[derive(Message)]
pub(super) struct ConfigSource {
    #[prost(message, optional, tag = "3")]
    pub(super) ads: Option<Empty>,
    #[prost(int32, tag = "6")]
    pub(super) resource_api_version: i32,
}

#[derive(Message)]
pub(super) struct BindConfig {
    #[prost(message, repeated, tag = "3")]
    pub(super) socket_options: Vec<SocketOption>,
}

/// Envoy's `config.core.v3.HttpProtocolOptions`.
#[derive(Message)]
pub(super) struct CommonHttpOptions {
    #[prost(message, optional, tag = "6")]
    pub(super) max_requests_per_connection: Option<UInt32Value>,
}

// Messages from the protobuf package `envoy.extensions.upstreams.http.v3`.

#[derive(Message)]
pub(super) struct HttpProtocolOptions {
    #[prost(message, optional, tag = "1")]
    pub(super) common_http_protocol_options: Option<CommonHttpOptions>,
    #[prost(message, optional, tag = "3")]
    pub(super) explicit_http_config: Option<ExplicitHttpConfig>,
}

#[derive(Message)]
pub(super) struct ExplicitHttpConfig {
    #[prost(message, optional, tag = "1")]
    pub(super) http_protocol_options: Option<Empty>,
    #[prost(message, optional, tag = "2")]
    pub(super) http2_protocol_options: Option<Empty>,
}

// Messages from the protobuf package `envoy.config.endpoint.v3`.

#[derive(Message)]
pub(super) struct ClusterLoadAssignment {
    #[prost(string, tag = "1")]
    pub(super) cluster_name: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) endpoints: Vec<LocalityLbEndpoints>,
}

#[derive(Message)]
pub(super) struct LocalityLbEndpoints {
    #[prost(message, repeated, tag = "2")]
    pub(super) lb_endpoints: Vec<LbEndpoint>,
    #[prost(uint32, tag = "5")]
    pub(super) priority: u32,
}

#[derive(Message)]
pub(super) struct LbEndpoint {
    #[prost(message, optional, tag = "1")]
    pub(super) endpoint: Option<Endpoint>,
    #[prost(int32, tag = "2")]
    pub(super) health_status: i32,
    #[prost(message, optional, tag = "4")]
    pub(super) load_balancing_weight: Option<UInt32Value>,
}

#[derive(Message)]
pub(super) struct Endpoint {
    #[prost(message, optional, tag = "1")]
    pub(super) address: Option<Address>,
}

// Messages from the protobuf package `envoy.config.listener.v3`.

#[derive(Message)]
pub(super) struct Listener {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, optional, tag = "2")]
    pub(super) address: Option<Address>,
    #[prost(message, repeated, tag = "3")]
    pub(super) filter_chains: Vec<FilterChain>,
}

#[derive(Message)]
pub(super) struct FilterChain {
    #[prost(message, repeated, tag = "3")]
    pub(super) filters: Vec<Filter>,
}

/// A network filter. Also serves as `HttpFilter`, which has the same fields.
#[derive(Message)]
pub(super) struct Filter {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, optional, tag = "4")]
    pub(super) typed_config: Option<Any>,
}

// Messages from the protobuf packages below `envoy.extensions.filters.network`.

#[derive(Message)]
pub(super) struct TcpProxy {
    #[prost(string, tag = "1")]
    pub(super) stat_prefix: String,
    #[prost(string, tag = "2")]
    pub(super) cluster: String,
    #[prost(message, optional, tag = "7")]
    pub(super) max_connect_attempts: Option<UInt32Value>,
    #[prost(message, optional, tag = "8")]
    pub(super) idle_timeout: Option<Duration>,
}

#[derive(Message)]
pub(super) struct HttpConnectionManager {
    #[prost(string, tag = "2")]
    pub(super) stat_prefix: String,
    #[prost(message, optional, tag = "4")]
    pub(super) route_config: Option<RouteConfiguration>,
    #[prost(message, repeated, tag = "5")]
    pub(super) http_filters: Vec<Filter>,
    #[prost(message, optional, tag = "8")]
    pub(super) http_protocol_options: Option<Http1ProtocolOptions>,
    #[prost(message, repeated, tag = "23")]
    pub(super) upgrade_configs: Vec<UpgradeConfig>,
    #[prost(message, optional, tag = "24")]
    pub(super) stream_idle_timeout: Option<Duration>,
}

#[derive(Message)]
pub(super) struct Http1ProtocolOptions {
    #[prost(bool, tag = "2")]
    pub(super) accept_http_10: bool,
    #[prost(string, tag = "3")]
    pub(super) default_host_for_http_10: String,
}

#[derive(Message)]
pub(super) struct UpgradeConfig {
    #[prost(string, tag = "1")]
    pub(super) upgrade_type: String,
}

// Messages from the protobuf package `envoy.config.route.v3`.

#[derive(Message)]
pub(super) struct RouteConfiguration {
    #[prost(message, repeated, tag = "2")]
    pub(super) virtual_hosts: Vec<VirtualHost>,
    #[prost(message, optional, tag = "7")]
    pub(super) validate_clusters: Option<BoolValue>,
}

#[derive(Message)]
pub(super) struct VirtualHost {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) domains: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    pub(super) routes: Vec<Route>,
}

#[derive(Message)]
pub(super) struct Route {
    #[prost(message, optional, tag = "1")]
    pub(super) r#match: Option<RouteMatch>,
    #[prost(message, optional, tag = "2")]
    pub(super) route: Option<RouteAction>,
}

#[derive(Message)]
pub(super) struct RouteMatch {
    #[prost(string, tag = "1")]
    pub(super) prefix: String,
    #[prost(message, repeated, tag = "6")]
    pub(super) headers: Vec<HeaderMatcher>,
}

#[derive(Message)]
pub(super) struct RouteAction {
    #[prost(string, tag = "1")]
    pub(super) cluster: String,
    #[prost(message, optional, tag = "8")]
    pub(super) timeout: Option<Duration>,
    #[prost(message, optional, tag = "9")]
    pub(super) retry_policy: Option<RetryPolicy>,
    #[prost(message, optional, tag = "24")]
    pub(super) idle_timeout: Option<Duration>,
}

#[derive(Message)]
pub(super) struct RetryPolicy {
    #[prost(string, tag = "1")]
    pub(super) retry_on: String,
    #[prost(message, optional, tag = "2")]
    pub(super) num_retries: Option<UInt32Value>,
    #[prost(message, repeated, tag = "5")]
    pub(super) retry_host_predicate: Vec<RetryHostPredicate>,
    #[prost(int64, tag = "6")]
    pub(super) host_selection_retry_max_attempts: i64,
}

#[derive(Message)]
pub(super) struct RetryHostPredicate {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, optional, tag = "3")]
    pub(super) typed_config: Option<Any>,
}
