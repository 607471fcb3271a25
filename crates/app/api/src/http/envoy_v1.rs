//! Envoy's v1 REST API, for clients that still poll it. Its responses are generated from the same
//! routes as the rest of the API, and their entries are sorted by name.

use std::{net::IpAddr, sync::Arc};

use catalog::{Protocol, ProxyMode, Snapshot, Timestamp};

use net::api_alias::ApiLoopbackAlias;
use serde_json::{Value, json};

use routes::{Route, Routes};

/// Settings of the Envoy v1 API. Go Sidecar takes them from its HAProxy settings.
#[derive(Debug, Clone, Copy)]
pub struct EnvoyV1Settings {
    /// IP address to which Envoy's listeners bind.
    pub bind: IpAddr,
    /// Whether to list instances by host name instead of IP address.
    pub use_hostnames: bool,
    /// The address that is listed in place of the address of this agent's own API, if an instance
    /// has that address. It lets the API tell clients that come through Envoy from local ones.
    pub api_alias: ApiLoopbackAlias,
}

/// Returns the JSON list of a service's instances at one service port; `None` unless `service` has
/// the form `NAME:PORT`. The list is empty for a service that no host offers. Instances that only
/// the built-in proxy can reach are left out.
pub(super) fn service_instances_json(
    routes: &Routes,
    snapshot: &Snapshot,
    service: &str,
    settings: EnvoyV1Settings,
) -> Option<String> {
    let (name, port) = service.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let route = routes
        .by_port
        .get(&port)
        .filter(|route| route.service == name);
    let mut endpoints: Vec<_> = route
        .into_iter()
        .flat_map(|route| &route.endpoints)
        .collect();
    if route.is_some_and(|route| route.is_private) {
        endpoints
            .retain(|endpoint| endpoint.is_externally_reachable((Protocol::Tcp, port), snapshot));
    }
    // One entry per instance, as in Go Sidecar.
    endpoints.dedup_by(|a, b| (&a.hostname, &a.id) == (&b.hostname, &b.id));
    let is_api = settings.api_alias.api_address_matcher(routes.host);
    let hosts = endpoints.into_iter().map(|endpoint| {
        let record = snapshot.instance_by_host_and_id(&endpoint.hostname, &endpoint.id);
        let address = if is_api(endpoint.address) {
            settings.api_alias.address.ip().to_string()
        } else if settings.use_hostnames {
            endpoint.hostname.clone()
        } else {
            endpoint.address.ip().to_string()
        };
        json!({
            "ip_address": address,
            "last_check_in": record.map_or_else(String::new, |record| format_go_time(record.updated)),
            "port": endpoint.address.port(),
            "revision": record.map_or("", |record| record.image_version()),
            "service": service,
            "service_repo_name": record.map_or("", |record| record.image.as_str()),
            "tags": {},
        })
    });
    let hosts: Vec<Value> = hosts.collect();
    let document = json!({ "env": &*snapshot.cluster_name, "hosts": hosts, "service": service });
    Some(document.to_string())
}

/// Returns the JSON list of Envoy clusters: one for each service and service port.
pub(super) fn clusters_json(routes: &Routes) -> String {
    let clusters = routes_by_name(routes).into_iter().map(|(name, _, _)| {
        json!({
            "name": name, "type": "sds", "connect_timeout_ms": 500, "lb_type": "round_robin",
            "service_name": name,
        })
    });
    json!({ "clusters": clusters.collect::<Vec<_>>() }).to_string()
}

/// Returns the JSON list of Envoy listeners for all services. Only services in `http` mode get an
/// HTTP filter. Those in `ws` mode are proxied as TCP, since Envoy's v1 API has no WebSocket
/// upgrades.
pub(super) fn listeners_json(routes: &Routes, settings: EnvoyV1Settings) -> String {
    let listeners = routes_by_name(routes).into_iter().map(|(name, port, route)| {
        let filter = match route.mode {
            ProxyMode::Http => json!({
                "name": "envoy.http_connection_manager",
                "config": {
                    "codec_type": "auto",
                    "stat_prefix": "ingress_http",
                    "route_config": { "virtual_hosts": [{
                        "name": route.service,
                        "domains": ["*"],
                        "routes": [{ "timeout_ms": 0, "prefix": "/", "host_rewrite": "", "cluster": name }],
                    }] },
                    "filters": [{ "name": "router", "config": {} }],
                },
            }),
            ProxyMode::Tcp | ProxyMode::Ws => json!({
                "name": "envoy.tcp_proxy",
                "config": {
                    "stat_prefix": "ingress_tcp",
                    "route_config": { "routes": [{ "cluster": name }] },
                },
            }),
        };
        let address = std::net::SocketAddr::new(settings.bind, port);
        json!({ "name": name, "address": format!("tcp://{address}"), "filters": [filter] })
    });
    json!({ "listeners": listeners.collect::<Vec<_>>() }).to_string()
}

fn routes_by_name(routes: &Routes) -> Vec<(String, u16, &Arc<Route>)> {
    let mut routes_by_name: Vec<_> = routes
        .tcp_routes_with_endpoints()
        .map(|(port, route)| (format!("{}:{port}", route.service), port, route))
        .collect();
    routes_by_name.sort_by(|a, b| a.0.cmp(&b.0));
    routes_by_name
}

/// Formats a time as Go does: `2026-02-03 09:16:02.418230911 +0000 UTC`.
fn format_go_time(time: Timestamp) -> String {
    let text = time.to_string();
    let text = text.trim_end_matches('Z').replacen('T', " ", 1);
    format!("{text} +0000 UTC")
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeSet,
        net::{Ipv4Addr, SocketAddr},
    };

    use super::*;
    use crate::http::tests::{recorded_body, recorded_state};

    const SETTINGS: EnvoyV1Settings = EnvoyV1Settings {
        bind: IpAddr::V4(Ipv4Addr::new(192, 168, 168, 168)),
        use_hostnames: false,
        api_alias: ApiLoopbackAlias::new(
            SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7777),
            7946,
        ),
    };

    fn recorded(file: &str) -> Value {
        serde_json::from_str(&recorded_body(file)).unwrap()
    }

    /// Recorded lists have no order, and contain the UDP port of `dns` as if it were TCP.
    fn as_set(document: &Value, list: &str) -> BTreeSet<String> {
        let entries = document[list].as_array().unwrap().iter();
        entries
            .map(|entry| {
                let mut entry = entry.clone();
                // No state was recorded for the moment of this timestamp, so it cannot be compared.
                if let Some(entry) = entry.as_object_mut() {
                    entry.remove("last_check_in");
                }
                entry.to_string()
            })
            .collect()
    }

    fn parsed(document: String) -> Value {
        serde_json::from_str(&document).unwrap()
    }

    #[test]
    fn documents_match_go_sidecar() {
        let snapshot = recorded_state("api-state.json");
        let routes = Routes::from_snapshot(&snapshot);
        for file in ["v1-clusters.json", "v1-clusters-node.json"] {
            let expected = as_set(&recorded(file), "clusters");
            assert_eq!(
                as_set(&parsed(clusters_json(&routes)), "clusters"),
                expected
            );
        }
        let document = parsed(listeners_json(&routes, SETTINGS));
        let expected = as_set(&recorded("v1-listeners.json"), "listeners");
        assert_eq!(as_set(&document, "listeners"), expected);
        for (service, file) in [
            ("frontend:8080", "v1-registration-frontend.json"),
            ("sick:8091", "v1-registration-sick.json"),
            ("nope:1", "err-registration-unknown.json"),
        ] {
            let document =
                parsed(service_instances_json(&routes, &snapshot, service, SETTINGS).unwrap());
            let expected = recorded(file);
            assert_eq!(as_set(&document, "hosts"), as_set(&expected, "hosts"));
            for field in ["env", "service"] {
                assert_eq!(document[field], expected[field]);
            }
        }
        for service in ["frontend", "frontend:", "frontend:http"] {
            let document = service_instances_json(&routes, &snapshot, service, SETTINGS);
            assert!(document.is_none(), "{service}");
        }
    }

    #[test]
    fn tunneled_instances_are_not_registered() {
        let snapshot = recorded_state("api-state.json");
        let mut routes = Routes::from_snapshot(&snapshot);
        let mut route = Route::clone(&routes.by_port[&8080]);
        let (address, count) = (route.endpoints[0].address, route.endpoints.len());
        route.endpoints[0].tunnel = Some(routes::TunneledPort { address, tag: 1 });
        route.is_private = true;
        routes.by_port.insert(8080, Arc::new(route));
        let document =
            parsed(service_instances_json(&routes, &snapshot, "frontend:8080", SETTINGS).unwrap());
        assert_eq!(document["hosts"].as_array().unwrap().len(), count - 1);
    }

    #[test]
    fn this_api_is_registered_at_its_entrance() {
        let snapshot = recorded_state("api-state.json");
        let routes = Routes::from_snapshot(&snapshot);
        let settings = EnvoyV1Settings {
            use_hostnames: true,
            api_alias: ApiLoopbackAlias::new(routes.by_port[&8090].endpoints[0].address, 7946),
            ..SETTINGS
        };
        let document =
            parsed(service_instances_json(&routes, &snapshot, "chat:8090", settings).unwrap());
        assert_eq!(document["hosts"][0]["ip_address"], "127.168.31.10");
    }

    #[test]
    fn registrations_may_use_hostnames_and_have_go_times() {
        let snapshot = recorded_state("api-state.json");
        let routes = Routes::from_snapshot(&snapshot);
        let settings = EnvoyV1Settings {
            use_hostnames: true,
            ..SETTINGS
        };
        let document =
            parsed(service_instances_json(&routes, &snapshot, "chat:8090", settings).unwrap());
        assert_eq!(document["hosts"][0]["ip_address"], "web-02");
        let time: Timestamp = "2026-02-03T09:16:02.41823Z".parse().unwrap();
        assert_eq!(format_go_time(time), "2026-02-03 09:16:02.41823 +0000 UTC");
        let empty = parsed(clusters_json(&Routes::default()));
        assert_eq!(empty, json!({ "clusters": [] }));
    }
}
