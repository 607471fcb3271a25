//! Encodes single xDS resources as protobuf. The messages match those of Go Sidecar, so existing
//! Envoy setups work unchanged. This module adds:
//! - endpoint weights, if they are not all equal;
//! - the health status of draining endpoints;
//! - TCP keepalive and timeouts that detect lost hosts;
//! - retries of failed connects;
//! - a separate cluster and route for gRPC requests;
//! - support for HTTP/1.0, and no idle timeout for requests;
//! - a panic threshold of 0, because in panic mode Envoy sends traffic to draining endpoints.

use std::{
    collections::{BTreeMap, HashSet},
    net::SocketAddr,
    time::Duration,
};

use catalog::ProxyMode;
use envoy_types::pb::{
    envoy::{
        config::{
            cluster::v3::cluster::DiscoveryType,
            core::v3::{
                Address, ApiVersion, HealthStatus, SocketAddress, SocketOption, TcpKeepalive,
                address, socket_address::PortSpecifier, socket_option::Value as OptionValue,
            },
            route::v3::{HeaderMatcher, header_matcher::HeaderMatchSpecifier},
        },
        extensions::{
            filters::{
                http::router::v3::Router,
                network::{http_connection_manager, tcp_proxy},
            },
            retry::host::previous_hosts::v3::PreviousHostsPredicate,
            upstreams,
        },
        r#type::{
            matcher::v3::{StringMatcher, string_matcher::MatchPattern},
            v3::Percent,
        },
    },
    google::protobuf::{self, Any, Empty},
};
use prost::{Message, Name};

use super::{messages::*, names::grpc_cluster_name, service_settings::ServiceSettings};

/// Connect timeout for endpoints, as in Go Sidecar.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Connects for one request or TCP client. An attempt ends before Linux retransmits a lost SYN, so
/// the attempts take the place of these retransmissions. Together they outlast an outage of 1 s.
const CONNECT_ATTEMPTS_MAX: u32 = 5;
/// Default limit of a cluster's concurrent retries, equal to Envoy's limit of requests. An outage
/// fails all connects at once, and by its own default Envoy would retry only three of them.
const CONCURRENT_RETRIES_MAX: u32 = 1024;
/// How often Envoy selects again to find an endpoint that a request has not tried. It then takes
/// the last selection, so a sole endpoint is retried too.
const RESELECTIONS_MAX: i64 = 3;
/// TCP keepalive: idle time before the first probe, probe interval, and number of probes. An idle
/// connection to a lost host closes within 22 s.
const TCP_KEEPALIVE: (u32, u32, u32) = (10, 3, 4);
/// `TCP_USER_TIMEOUT`: how long sent data may stay unacknowledged. An instance that stops reading
/// for this long is also treated as lost.
const UNACKED_DATA_TIMEOUT: Duration = Duration::from_secs(25);
/// Level and name of the socket option: Linux's `IPPROTO_TCP` and `TCP_USER_TIMEOUT`.
const TCP_USER_TIMEOUT_SOCKOPT: (i64, i64) = (6, 18);

pub(super) fn cluster(name: &str, is_grpc: bool, service_settings: &ServiceSettings) -> Vec<u8> {
    let discovery = EdsClusterConfig {
        eds_config: Some(ConfigSource {
            resource_api_version: ApiVersion::V3.into(),
            ads: Some(Empty::default()),
        }),
    };
    let max_requests = service_settings.max_requests_per_connection;
    // Set the protocol options only for gRPC or for a request limit. Without them, Envoy uses
    // HTTP/1.1.
    let options = (is_grpc || max_requests.is_some()).then(|| http_options(is_grpc, max_requests));
    Cluster {
        name: name.to_owned(),
        r#type: DiscoveryType::Eds.into(),
        eds_cluster_config: Some(discovery),
        connect_timeout: Some(to_proto_duration(
            service_settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT),
        )),
        common_lb_config: Some(CommonLbConfig {
            healthy_panic_threshold: Some(build(|percent: &mut Percent| percent.value = 0.0)),
        }),
        upstream_connection_options: Some(keepalive_options()),
        upstream_bind_config: Some(tcp_user_timeout_config()),
        circuit_breakers: Some(circuit_breakers(service_settings)),
        outlier_detection: outlier_detection(service_settings),
        typed_extension_protocol_options: options
            .into_iter()
            .map(|options| {
                let key = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
                (
                    key.to_owned(),
                    pack_as_any::<upstreams::http::v3::HttpProtocolOptions>(options),
                )
            })
            .collect(),
    }
    .encode_to_vec()
}

fn keepalive_options() -> UpstreamConnectionOptions {
    let (idle, interval, probes) = TCP_KEEPALIVE;
    UpstreamConnectionOptions {
        tcp_keepalive: Some(build(|keepalive: &mut TcpKeepalive| {
            keepalive.keepalive_probes = uint32_value(Some(probes));
            keepalive.keepalive_time = uint32_value(Some(idle));
            keepalive.keepalive_interval = uint32_value(Some(interval));
        })),
    }
}

fn tcp_user_timeout_config() -> BindConfig {
    let (level, name) = TCP_USER_TIMEOUT_SOCKOPT;
    let option = build(|option: &mut SocketOption| {
        option.level = level;
        option.name = name;
        option.value = Some(OptionValue::IntValue(
            UNACKED_DATA_TIMEOUT.as_millis() as i64
        ));
    });
    BindConfig {
        socket_options: vec![option],
    }
}

fn http_options(is_grpc: bool, max_requests: Option<u32>) -> HttpProtocolOptions {
    HttpProtocolOptions {
        common_http_protocol_options: max_requests.map(|_| CommonHttpOptions {
            max_requests_per_connection: uint32_value(max_requests),
        }),
        explicit_http_config: Some(ExplicitHttpConfig {
            http_protocol_options: (!is_grpc).then_some(Empty::default()),
            http2_protocol_options: is_grpc.then_some(Empty::default()),
        }),
    }
}

fn circuit_breakers(service_settings: &ServiceSettings) -> CircuitBreakers {
    CircuitBreakers {
        thresholds: vec![Thresholds {
            max_connections: uint32_value(service_settings.max_connections),
            max_pending_requests: uint32_value(service_settings.max_pending_requests),
            max_requests: uint32_value(service_settings.max_requests),
            max_retries: uint32_value(
                service_settings
                    .max_retries
                    .or(Some(CONCURRENT_RETRIES_MAX)),
            ),
        }],
    }
}

fn outlier_detection(service_settings: &ServiceSettings) -> Option<OutlierDetection> {
    let wanted = service_settings.outlier_detection.as_ref()?;
    Some(OutlierDetection {
        consecutive_5xx: uint32_value(wanted.consecutive_5xx),
        consecutive_gateway_failure: uint32_value(wanted.consecutive_gateway_failure),
        // Set the probability of ejection to 100%. By default Envoy counts gateway failures, but
        // never ejects an endpoint for them.
        enforcing_consecutive_gateway_failure: uint32_value(
            wanted.consecutive_gateway_failure.and(Some(100)),
        ),
        interval: wanted.interval.map(to_proto_duration),
        base_ejection_time: wanted.base_ejection_time.map(to_proto_duration),
        max_ejection_percent: uint32_value(wanted.max_ejection_percent),
    })
}

/// How Envoy load-balances to one endpoint: its weight, and whether it is draining or a failover
/// target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EndpointLbSettings {
    pub(super) weight: u32,
    /// Whether the endpoint receives no new traffic and keeps its existing connections.
    pub(super) is_draining: bool,
    /// Whether this is a failover endpoint, which receives traffic only when no other endpoint is
    /// available.
    pub(super) is_reserve: bool,
}

pub(super) fn load_assignment(
    name: &str,
    endpoints: &BTreeMap<SocketAddr, EndpointLbSettings>,
) -> Vec<u8> {
    // Omit the weights if all endpoints have the same weight, as Go Sidecar does.
    let weights: HashSet<u32> = endpoints.values().map(|share| share.weight).collect();
    let weight =
        |share: &EndpointLbSettings| uint32_value((weights.len() > 1).then_some(share.weight));
    let encode = |(at, share): (&SocketAddr, &EndpointLbSettings)| {
        let health = if share.is_draining {
            HealthStatus::Draining
        } else {
            HealthStatus::Unknown
        };
        LbEndpoint {
            health_status: health.into(),
            load_balancing_weight: weight(share),
            endpoint: Some(Endpoint {
                address: Some(to_proto_address(*at)),
            }),
        }
    };
    // Failover endpoints (`is_reserve`) get priority 1, so Envoy uses them only when the regular
    // endpoints are unavailable.
    let priorities = [false, true].into_iter().filter_map(|is_reserve| {
        let endpoints = endpoints
            .iter()
            .filter(|entry| entry.1.is_reserve == is_reserve);
        let lb_endpoints: Vec<LbEndpoint> = endpoints.map(encode).collect();
        (!is_reserve || !lb_endpoints.is_empty()).then(|| LocalityLbEndpoints {
            lb_endpoints,
            priority: is_reserve.into(),
        })
    });
    ClusterLoadAssignment {
        cluster_name: name.to_owned(),
        endpoints: priorities.collect(),
    }
    .encode_to_vec()
}

/// Encodes a listener. Envoy closes a listener's connections when its configuration changes, so
/// any change of these bytes closes them during an upgrade.
pub(super) fn listener(
    name: &str,
    service: &str,
    at: SocketAddr,
    mode: ProxyMode,
    service_settings: &ServiceSettings,
) -> Vec<u8> {
    let (filter, config) =
        match mode {
            ProxyMode::Tcp => (
                "envoy.filters.network.tcp_proxy",
                pack_as_any::<tcp_proxy::v3::TcpProxy>(TcpProxy {
                    stat_prefix: "ingress_tcp".to_owned(),
                    cluster: name.to_owned(),
                    max_connect_attempts: uint32_value(Some(CONNECT_ATTEMPTS_MAX)),
                    idle_timeout: service_settings.idle_timeout.map(to_proto_duration),
                }),
            ),
            ProxyMode::Http | ProxyMode::Ws => (
                "envoy.filters.network.http_connection_manager",
                pack_as_any::<http_connection_manager::v3::HttpConnectionManager>(
                    connection_manager(name, service, at, mode, service_settings),
                ),
            ),
        };
    Listener {
        name: name.to_owned(),
        address: Some(to_proto_address(at)),
        filter_chains: vec![FilterChain {
            filters: vec![Filter {
                name: filter.to_owned(),
                typed_config: Some(config),
            }],
        }],
    }
    .encode_to_vec()
}

fn connection_manager(
    name: &str,
    service: &str,
    at: SocketAddr,
    mode: ProxyMode,
    service_settings: &ServiceSettings,
) -> HttpConnectionManager {
    let route = |cluster: &str, headers| Route {
        r#match: Some(RouteMatch {
            prefix: "/".to_owned(),
            headers,
        }),
        route: Some(RouteAction {
            cluster: cluster.to_owned(),
            timeout: Some(to_proto_duration(
                service_settings.request_timeout.unwrap_or_default(),
            )),
            retry_policy: Some(connect_retry_policy()),
            // A value of 0 disables the route's idle timeout. The connection manager's own timeout
            // still limits the wait for request headers.
            idle_timeout: Some(to_proto_duration(
                service_settings.idle_timeout.unwrap_or_default(),
            )),
        }),
    };
    let grpc_route = route(&grpc_cluster_name(name), grpc_header_matchers());
    // Envoy requires a virtual host to have a name, so use the listener's name if the service's
    // name is empty.
    let host = if service.is_empty() { name } else { service };
    let routes = RouteConfiguration {
        virtual_hosts: vec![VirtualHost {
            name: host.to_owned(),
            domains: vec!["*".to_owned()],
            routes: vec![grpc_route, route(name, Vec::new())],
        }],
        validate_clusters: Some(build(|flag: &mut protobuf::BoolValue| flag.value = false)),
    };
    let upgrade = (mode == ProxyMode::Ws).then(|| UpgradeConfig {
        upgrade_type: "websocket".to_owned(),
    });
    HttpConnectionManager {
        stat_prefix: "ingress_http".to_owned(),
        http_filters: vec![Filter {
            name: "envoy.filters.http.router".to_owned(),
            typed_config: Some(pack_as_any::<Router>(Empty::default())),
        }],
        route_config: Some(routes),
        // Accept HTTP/1.0, which nginx's `proxy_pass` sends by default.
        http_protocol_options: Some(Http1ProtocolOptions {
            accept_http_10: true,
            // `Host` is optional in HTTP/1.0, but Envoy needs one.
            default_host_for_http_10: at.to_string(),
        }),
        upgrade_configs: upgrade.into_iter().collect(),
        stream_idle_timeout: service_settings.idle_timeout.map(to_proto_duration),
    }
}

/// Retries only requests that no endpoint has received, which is safe for every method.
fn connect_retry_policy() -> RetryPolicy {
    RetryPolicy {
        retry_on: "connect-failure".to_owned(),
        num_retries: uint32_value(Some(CONNECT_ATTEMPTS_MAX - 1)),
        retry_host_predicate: vec![RetryHostPredicate {
            name: "envoy.retry_host_predicates.previous_hosts".to_owned(),
            typed_config: Some(pack_as_any::<PreviousHostsPredicate>(Empty::default())),
        }],
        host_selection_retry_max_attempts: RESELECTIONS_MAX,
    }
}

/// Returns the header matchers that select gRPC requests. They exclude gRPC-Web, which has another
/// content type and whose servers mostly support only HTTP/1.1.
///
/// Envoy before 1.20 ignores `string_match` and only tests whether the header exists. The two
/// matchers then contradict each other, so all requests take the plain HTTP route. The alternatives
/// do not work: Envoy before 1.24 would reject a listener with a regular expression, and the match
/// option `grpc` does not accept parameters after the content type.
fn grpc_header_matchers() -> Vec<HeaderMatcher> {
    let begins_with = |prefix: &str, invert_match| {
        let text = build(|text: &mut StringMatcher| {
            text.match_pattern = Some(MatchPattern::Prefix(prefix.to_owned()));
        });
        build(|header: &mut HeaderMatcher| {
            header.name = "content-type".to_owned();
            header.invert_match = invert_match;
            header.header_match_specifier = Some(HeaderMatchSpecifier::StringMatch(text));
        })
    };
    vec![
        begins_with("application/grpc", false),
        begins_with("application/grpc-web", true),
    ]
}

/// Packs one of this crate's trimmed messages as an `Any`, under the type URL of the full Envoy
/// message `Whole`.
fn pack_as_any<Whole: Name>(message: impl Message) -> Any {
    build(|any: &mut Any| {
        any.type_url = Whole::type_url();
        any.value = message.encode_to_vec();
    })
}

fn to_proto_address(at: SocketAddr) -> Address {
    let socket = build(|socket: &mut SocketAddress| {
        socket.address = at.ip().to_string();
        socket.port_specifier = Some(PortSpecifier::PortValue(at.port().into()));
    });
    build(|address: &mut Address| {
        address.address = Some(address::Address::SocketAddress(socket));
    })
}

fn to_proto_duration(time: Duration) -> protobuf::Duration {
    build(|duration: &mut protobuf::Duration| {
        duration.seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        duration.nanos = i32::try_from(time.subsec_nanos()).unwrap_or_default();
    })
}

fn uint32_value(value: Option<u32>) -> Option<protobuf::UInt32Value> {
    value.map(|value| build(|wrapper: &mut protobuf::UInt32Value| wrapper.value = value))
}
