use catalog::{InstanceRecord, Status};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::{Cluster, cluster::ClusterDiscoveryType},
        core::v3::{
            HealthStatus, address::Address, config_source::ConfigSourceSpecifier,
            socket_address::PortSpecifier,
        },
        endpoint::v3::{ClusterLoadAssignment, LbEndpoint, lb_endpoint::HostIdentifier},
        listener::v3::{Listener, filter::ConfigType},
        route::v3::{
            self as route, RouteAction, RouteConfiguration, route::Action,
            route_action::ClusterSpecifier,
        },
    },
    extensions::{
        filters::{
            http::router::v3::Router,
            network::{
                http_connection_manager::v3::{
                    HttpConnectionManager, http_connection_manager::RouteSpecifier, http_filter,
                },
                tcp_proxy::v3::{TcpProxy, tcp_proxy},
            },
        },
        upstreams::http::v3::{
            HttpProtocolOptions,
            http_protocol_options::{
                UpstreamProtocolOptions, explicit_http_config::ProtocolConfig,
            },
        },
    },
};
use prost::{Message, Name};
use proxy::test_data;

use super::*;
use crate::envoy::names::{listener_of_cluster, port_from_resource_name};

const BIND: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 168, 168));

fn instance(id: &str, name: &str, mode: &str, address: &str, service_port: u16) -> InstanceRecord {
    let address: SocketAddr = address.parse().unwrap();
    let mut record = test_data::instance_record("far", id, name, &[(service_port, address.port())]);
    record.ports.as_mut().unwrap()[0].ip = address.ip().to_string();
    record.proxy_mode = mode.to_owned();
    record
}

/// An instance of `web:80` at 10.0.0.`host`.
fn web(host: u8) -> InstanceRecord {
    let address = format!("10.0.0.{host}:80");
    instance(&host.to_string(), "web", "http", &address, 80)
}

fn db() -> InstanceRecord {
    instance("db", "db", "tcp", "10.0.0.1:81", 81)
}

fn draining(mut record: InstanceRecord) -> InstanceRecord {
    (record.status, record.updated) = (Status::Draining, record.updated.next_nanosecond());
    record
}

fn snapshot(records: &[InstanceRecord]) -> Arc<Snapshot> {
    Arc::new(test_data::snapshot(records.to_vec()))
}

fn follow(composer: &mut ResourceBuilder, records: &[InstanceRecord]) -> bool {
    let snapshot = snapshot(records);
    composer.update_routes(&Arc::new(Routes::from_snapshot(&snapshot)), &snapshot)
}

fn composed(records: &[InstanceRecord]) -> ResourceBuilder {
    let mut composer = ResourceBuilder::new(BIND);
    composer.enable_protobuf_encoding();
    follow(&mut composer, records);
    composer
}

fn decoded<T: Message + Name + Default>(
    composer: &ResourceBuilder,
    kind: ResourceType,
    name: &str,
) -> T {
    assert_eq!(kind.type_url(), T::type_url());
    let resource = composer.resources().unwrap().get(kind, name).expect(name);
    whole_form(&resource.encoded)
}

/// Decodes a message with Envoy's definition, which must know each field and give the same bytes.
fn whole_form<T: Message + Name + Default>(encoded: &[u8]) -> T {
    let message = T::decode(encoded).unwrap();
    assert_eq!(message.encode_to_vec(), encoded, "{}", T::NAME);
    message
}

fn at(address: Option<&envoy_types::pb::envoy::config::core::v3::Address>) -> String {
    let Some(Address::SocketAddress(socket)) = &address.unwrap().address else {
        panic!("no address of a socket");
    };
    let Some(PortSpecifier::PortValue(port)) = socket.port_specifier else {
        panic!("no port");
    };
    assert_eq!(socket.protocol, 0, "TCP");
    format!("{}:{port}", socket.address)
}

fn endpoints(composer: &ResourceBuilder, name: &str) -> Vec<(String, HealthStatus, Option<u32>)> {
    let assignment: ClusterLoadAssignment = decoded(composer, ResourceType::Endpoints, name);
    assert_eq!(assignment.cluster_name, name);
    assert_eq!(assignment.endpoints.len(), 1);
    let describe = |entry: &LbEndpoint| {
        let Some(HostIdentifier::Endpoint(endpoint)) = &entry.host_identifier else {
            panic!("no endpoint");
        };
        let weight = entry.load_balancing_weight.map(|weight| weight.value);
        (at(endpoint.address.as_ref()), entry.health_status(), weight)
    };
    Vec::from_iter(assignment.endpoints[0].lb_endpoints.iter().map(describe))
}

/// Configuration of the first filter of a listener, which has this name.
fn filter<T: Message + Name + Default>(
    composer: &ResourceBuilder,
    listener: &str,
    name: &str,
) -> T {
    let listener: Listener = decoded(composer, ResourceType::Listener, listener);
    let filter = &listener.filter_chains[0].filters[0];
    assert_eq!(filter.name, format!("envoy.filters.network.{name}"));
    let Some(ConfigType::TypedConfig(config)) = &filter.config_type else {
        panic!("no typed configuration");
    };
    assert_eq!(config.type_url, T::type_url());
    whole_form(&config.value)
}

fn manager(composer: &ResourceBuilder, name: &str) -> (HttpConnectionManager, RouteConfiguration) {
    let mut manager: HttpConnectionManager = filter(composer, name, "http_connection_manager");
    let Some(RouteSpecifier::RouteConfig(routes)) = manager.route_specifier.take() else {
        panic!("no routes");
    };
    (manager, routes)
}

fn action(route: &route::Route) -> &RouteAction {
    let Some(Action::Route(action)) = &route.action else {
        panic!("no route");
    };
    action
}

/// Numbers of clusters, endpoint sets and listeners.
fn counts(composer: &ResourceBuilder) -> [usize; 3] {
    ResourceType::ALL.map(|kind| composer.resources().unwrap().count(kind))
}

fn changes<'a>(
    composer: &'a ResourceBuilder,
    before: &Resources,
) -> BTreeSet<(ResourceType, &'a str)> {
    let changed = composer
        .resources()
        .unwrap()
        .changed_since_version(before.version)
        .unwrap();
    changed.map(|(kind, name)| (*kind, &**name)).collect()
}

#[test]
fn resources_are_those_of_go_sidecar_in_every_mode() {
    let composer = composed(&[
        instance("1", "web", "http", "10.0.0.1:8001", 10001),
        instance("2", "chat", "ws", "10.0.0.1:8002", 10002),
        instance("3", "db", "tcp", "10.0.0.1:8003", 10003),
    ]);
    let cluster: Cluster = decoded(&composer, ResourceType::Cluster, "web:10001");
    assert_eq!(cluster.name, "web:10001");
    let eds = ClusterDiscoveryType::Type(3);
    assert_eq!(cluster.cluster_discovery_type, Some(eds));
    let source = cluster.eds_cluster_config.unwrap().eds_config.unwrap();
    let specifier = source.config_source_specifier.unwrap();
    assert!(matches!(specifier, ConfigSourceSpecifier::Ads(_)));
    assert_eq!(source.resource_api_version, 2, "V3");
    let timeout = cluster.connect_timeout.unwrap();
    assert_eq!((timeout.seconds, timeout.nanos), (0, 500_000_000));
    assert_eq!(cluster.lb_policy, 0, "round robin");
    let limits = &cluster.circuit_breakers.unwrap().thresholds[0];
    let limits = [
        limits.max_connections,
        limits.max_pending_requests,
        limits.max_requests,
    ];
    assert_eq!(limits, [None; 3]);
    assert!(cluster.outlier_detection.is_none());

    let one = ("10.0.0.1:8001".to_owned(), HealthStatus::Unknown, None);
    assert_eq!(endpoints(&composer, "web:10001"), [one]);

    for (name, service, upgrades) in [
        ("web:10001", "web", &[][..]),
        ("chat:10002", "chat", &["websocket"][..]),
    ] {
        let listener: Listener = decoded(&composer, ResourceType::Listener, name);
        let port = name.rsplit_once(':').unwrap().1;
        let address = format!("192.168.168.168:{port}");
        assert_eq!(at(listener.address.as_ref()), address);
        let (manager, routes) = manager(&composer, name);
        assert_eq!(manager.stat_prefix, "ingress_http");
        let http1 = manager.http_protocol_options.as_ref().unwrap();
        assert!(http1.accept_http_10);
        assert_eq!(http1.default_host_for_http_10, address);
        let router = &manager.http_filters[0];
        assert_eq!(router.name, "envoy.filters.http.router");
        let Some(http_filter::ConfigType::TypedConfig(config)) = &router.config_type else {
            panic!("the router is not typed");
        };
        assert_eq!(config.type_url, Router::type_url());
        assert!(config.value.is_empty());
        let configs = manager.upgrade_configs.iter();
        assert!(configs.map(|config| &config.upgrade_type).eq(upgrades));
        assert!(!routes.validate_clusters.unwrap().value);
        let host = &routes.virtual_hosts[0];
        assert_eq!(host.name, service);
        assert_eq!(host.domains, ["*"]);
        let [_, route] = host.routes.as_slice() else {
            panic!("one route for gRPC, one for all other requests");
        };
        // Without the field, Envoy would use its default timeout.
        assert_eq!(action(route).timeout, Some(Default::default()));
        let cluster = ClusterSpecifier::Cluster(name.to_owned());
        assert_eq!(action(route).cluster_specifier, Some(cluster));
    }

    let proxy: TcpProxy = filter(&composer, "db:10003", "tcp_proxy");
    assert_eq!(proxy.stat_prefix, "ingress_tcp");
    let cluster = tcp_proxy::ClusterSpecifier::Cluster("db:10003".to_owned());
    assert_eq!(proxy.cluster_specifier, Some(cluster));
}

#[test]
fn only_failed_connects_are_retried() {
    let composer = composed(&[web(1), db()]);
    let (_, routes) = manager(&composer, "web:80");
    for route in &routes.virtual_hosts[0].routes {
        let policy = action(route).retry_policy.as_ref().unwrap();
        assert_eq!(policy.retry_on, "connect-failure");
        assert_eq!(policy.num_retries.unwrap().value, 4);
    }
    let proxy: TcpProxy = filter(&composer, "db:81", "tcp_proxy");
    assert_eq!(proxy.max_connect_attempts.unwrap().value, 5);
}

#[test]
fn weights_are_sent_only_if_they_differ() {
    let weights = |records: &[InstanceRecord]| {
        let endpoints = endpoints(&composed(records), "web:80").into_iter();
        Vec::from_iter(endpoints.map(|(_, _, weight)| weight))
    };
    let (mut heavy, mut light, mut twin) = (web(1), web(2), web(1));
    (heavy.weight, light.weight, twin.id) = (Some(30), Some(10), "twin".into());
    assert_eq!(weights(&[heavy.clone(), light]), [Some(30), Some(10)]);
    // Two instances behind one address are one endpoint with the larger weight.
    assert_eq!(weights(&[heavy, twin, web(2)]), [None, None]);
}

#[test]
fn draining_instances_and_their_listener_are_kept() {
    let mut composer = composed(&[web(1), web(2)]);
    assert!(follow(&mut composer, &[web(1), draining(web(2))]));
    let expected = [
        ("10.0.0.1:80".to_owned(), HealthStatus::Unknown, None),
        ("10.0.0.2:80".to_owned(), HealthStatus::Draining, None),
    ];
    assert_eq!(endpoints(&composer, "web:80"), expected);
    let listener = composer
        .resources()
        .unwrap()
        .get(ResourceType::Listener, "web:80")
        .cloned();
    assert!(follow(&mut composer, &[web(1), web(2)].map(draining)));
    let kept = composer
        .resources()
        .unwrap()
        .get(ResourceType::Listener, "web:80");
    assert_eq!(kept, listener.as_ref(), "it answers 503");
    let endpoints = endpoints(&composer, "web:80");
    assert_eq!(
        [endpoints[0].1, endpoints[1].1],
        [HealthStatus::Draining; 2]
    );

    assert!(follow(&mut composer, &[]));
    assert_eq!(counts(&composer), [0; 3]);
}

#[test]
fn vacant_port_has_a_listener_in_http_mode_only() {
    for (mode, unhealthy, drained) in [
        ("http", [2, 2, 1], [2, 2, 1]),
        ("ws", [2, 2, 1], [2, 2, 1]),
        ("tcp", [0, 0, 0], [1, 1, 0]),
    ] {
        let mut record = instance("1", "web", mode, "10.0.0.1:80", 80);
        record.status = Status::Unhealthy;
        let composer = composed(&[record.clone()]);
        assert_eq!(counts(&composer), unhealthy, "{mode}");
        assert!(mode == "tcp" || endpoints(&composer, "web:80").is_empty());
        assert_eq!(counts(&composed(&[draining(record)])), drained, "{mode}");
    }
}

#[test]
fn snapshot_may_be_ahead_of_the_routes() {
    let mut composer = composed(&[web(1)]);
    let routes = composer.routes.clone();
    composer.update_routes(&routes, &snapshot(&[draining(web(1))]));
    assert_eq!(endpoints(&composer, "web:80")[0].1, HealthStatus::Draining);
}

#[test]
fn clusters_stay_without_a_route_while_instances_drain() {
    for (mode, clusters) in [("http", 2), ("tcp", 1)] {
        let goes = instance("1", "web", mode, "10.0.0.1:80", 80);
        let mut composer = composed(std::slice::from_ref(&goes));
        composer.update_routes(&Arc::default(), &snapshot(&[draining(goes)]));
        assert_eq!(counts(&composer), [clusters, clusters, 0], "{mode}");
    }
}

#[test]
fn change_rebuilds_its_own_resources_only() {
    let mut composer = composed(&[web(1), db()]);
    let before = composer.resources().unwrap().clone();
    assert!(!follow(&mut composer, &[web(1), db()]), "nothing changed");

    assert!(follow(&mut composer, &[web(1), db(), web(2)]));
    let expected = ["web:80", "web:80:grpc"].map(|name| (ResourceType::Endpoints, name));
    assert_eq!(changes(&composer, &before), expected.into());
    let after = composer.resources().unwrap();
    for kind in ResourceType::ALL {
        let [old, new] = [&before, after].map(|resources| resources.get(kind, "db:81").unwrap());
        assert!(Arc::ptr_eq(old, new));
    }
    assert!(after.changed_since_version(after.version + 1).is_none());
}

#[test]
fn versions_are_hashes_of_contents() {
    let version = |composer: &ResourceBuilder| {
        let resource = composer
            .resources()
            .unwrap()
            .get(ResourceType::Endpoints, "web:80");
        resource.unwrap().version.clone()
    };
    let (one, mut two) = (composed(&[web(1), web(2)]), composed(&[web(2)]));
    assert_ne!(version(&one), version(&two));
    follow(&mut two, &[web(1), web(2)]);
    assert_eq!(version(&one), version(&two));
}

#[test]
fn resolved_host_names_replace_addresses() {
    let mut composer = composed(&[web(1)]);
    assert_eq!(composer.instance_hostnames(), BTreeSet::from(["far"]));
    let hosts = HashMap::from([("far".to_owned(), "10.9.9.9".parse().unwrap())]);
    assert!(composer.set_host_addresses(Arc::new(hosts)));
    assert_eq!(endpoints(&composer, "web:80")[0].0, "10.9.9.9:80");
    assert!(composer.set_host_addresses(Arc::default()));
    assert_eq!(endpoints(&composer, "web:80")[0].0, "10.0.0.1:80");
}

#[test]
fn host_names_of_the_reserve_are_resolved() {
    let snapshot = snapshot(&[web(1)]);
    let mut routes = Routes::from_snapshot(&snapshot);
    let mut route = (*routes.by_port[&80]).clone();
    route.reserve = std::mem::take(&mut route.endpoints);
    routes.by_port.insert(80, route.into());
    let mut composer = ResourceBuilder::new(BIND);
    composer.enable_protobuf_encoding();
    composer.update_routes(&Arc::new(routes), &snapshot);
    assert_eq!(composer.instance_hostnames(), BTreeSet::from(["far"]));
    let hosts = HashMap::from([("far".to_owned(), "10.9.9.9".parse().unwrap())]);
    assert!(composer.set_host_addresses(Arc::new(hosts)));
}

#[test]
fn settings_change_the_resources_of_their_service() {
    let mut composer = composed(&[web(1), db()]);
    let before = composer.resources().unwrap().clone();
    let service_settings = SettingsByService::parse(
        r#"{"web": {"connect_timeout": "2s", "request_timeout": "30s", "max_connections": 7,
            "max_requests_per_connection": 100, "outlier_detection": {"consecutive_5xx": 3}}}"#,
    );
    assert!(composer.update_service_settings(&Arc::new(service_settings.unwrap())));
    let expected = [
        (ResourceType::Cluster, "web:80"),
        (ResourceType::Cluster, "web:80:grpc"),
        (ResourceType::Listener, "web:80"),
    ];
    assert_eq!(changes(&composer, &before), expected.into());
    for name in ["web:80", "web:80:grpc"] {
        let cluster: Cluster = decoded(&composer, ResourceType::Cluster, name);
        assert_eq!(cluster.connect_timeout.unwrap().seconds, 2);
        let limits = &cluster.circuit_breakers.unwrap().thresholds[0];
        assert_eq!(limits.max_connections.map(|limit| limit.value), Some(7));
        assert_eq!(limits.max_requests, None);
        let detection = cluster.outlier_detection.unwrap();
        assert_eq!(detection.consecutive_5xx.map(|limit| limit.value), Some(3));
        let options = http_options(&composer, name).unwrap();
        let options = options.common_http_protocol_options.unwrap();
        let max_requests = options.max_requests_per_connection;
        assert_eq!(max_requests.map(|limit| limit.value), Some(100));
    }
    let (_, routes) = manager(&composer, "web:80");
    for route in &routes.virtual_hosts[0].routes {
        assert_eq!(action(route).timeout.unwrap().seconds, 30);
    }
}

#[test]
fn requests_have_an_idle_timeout_only_by_a_setting() {
    for (settings, seconds) in [("{}", 0), (r#"{"web": {"idle_timeout": "10m"}}"#, 600)] {
        let mut composer = composed(&[web(1)]);
        composer.update_service_settings(&Arc::new(SettingsByService::parse(settings).unwrap()));
        let (_, routes) = manager(&composer, "web:80");
        let routes = routes.virtual_hosts[0].routes.iter();
        let timeouts = routes.map(|route| action(route).idle_timeout.unwrap().seconds);
        assert_eq!(Vec::from_iter(timeouts), [seconds; 2]);
    }
}

fn http_options(composer: &ResourceBuilder, cluster: &str) -> Option<HttpProtocolOptions> {
    let cluster: Cluster = decoded(composer, ResourceType::Cluster, cluster);
    let mut options = cluster.typed_extension_protocol_options.into_values();
    let options = options.next()?;
    Some(HttpProtocolOptions::decode(&*options.value).unwrap())
}

#[test]
fn grpc_requests_have_a_cluster_with_http2() {
    let composer = composed(&[web(1), db()]);
    let clusters = composer.resources().unwrap().all(ResourceType::Cluster);
    let clusters: Vec<_> = clusters.map(|cluster| &*cluster.name).collect();
    assert_eq!(clusters, ["db:81", "web:80", "web:80:grpc"]);
    assert_eq!(http_options(&composer, "web:80"), None, "HTTP/1.1");
    let options = http_options(&composer, "web:80:grpc").unwrap();
    let Some(UpstreamProtocolOptions::ExplicitHttpConfig(config)) =
        options.upstream_protocol_options
    else {
        panic!("no explicit version");
    };
    let protocol = config.protocol_config.unwrap();
    assert!(matches!(protocol, ProtocolConfig::Http2ProtocolOptions(_)));
    let web = endpoints(&composer, "web:80");
    assert_eq!(endpoints(&composer, "web:80:grpc"), web);

    let (_, routes) = manager(&composer, "web:80");
    let routes = routes.virtual_hosts[0].routes.iter().map(|route| {
        let conditions = route.r#match.as_ref().unwrap().headers.len();
        (action(route).cluster_specifier.clone().unwrap(), conditions)
    });
    let to = |cluster: &str| ClusterSpecifier::Cluster(cluster.into());
    assert_eq!(
        Vec::from_iter(routes),
        [(to("web:80:grpc"), 2), (to("web:80"), 0)]
    );
}

#[test]
fn names_lead_to_ports_and_listeners() {
    for (name, listener, port) in [
        ("web:80", "web:80", Some(80)),
        ("web:80:grpc", "web:80", Some(80)),
        ("a:grpc:80", "a:grpc:80", Some(80)),
        ("xds_cluster", "xds_cluster", None),
    ] {
        assert_eq!(
            (listener_of_cluster(name), port_from_resource_name(name)),
            (listener, port)
        );
    }
}

#[test]
fn instance_at_the_listener_address_is_left_out() {
    let own = instance("1", "loop", "tcp", "192.168.168.168:80", 80);
    let composer = composed(std::slice::from_ref(&own));
    assert_eq!(
        composer.resources().unwrap().count(ResourceType::Listener),
        0
    );
    let composer = composed(&[own, instance("2", "loop", "tcp", "10.0.0.1:80", 80)]);
    assert_eq!(endpoints(&composer, "loop:80").len(), 1);
}

#[test]
fn port_of_the_built_in_proxy_keeps_its_http_clusters_and_leads_them_there() {
    for (bind, placement, expected) in [
        (
            BIND,
            PortProxyPlacement::builtin_proxy(routes::InterceptionMode::Redirected),
            Some("192.168.168.168:80"),
        ),
        (
            [0, 0, 0, 0].into(),
            PortProxyPlacement::builtin_proxy(routes::InterceptionMode::Direct),
            Some("127.0.0.1:80"),
        ),
        // The port number belongs to a container.
        (BIND, PortProxyPlacement::Unserved, None),
    ] {
        let records = [web(1), draining(web(2)), db()];
        let mut composer = ResourceBuilder::new(bind).with_builtin_fallback(true);
        composer.enable_protobuf_encoding();
        follow(&mut composer, &records);
        let cluster = |composer: &ResourceBuilder| {
            composer
                .resources()
                .unwrap()
                .get(ResourceType::Cluster, "web:80")
                .cloned()
        };
        let before = cluster(&composer);
        let snapshot = snapshot(&records);
        let mut routes = Routes::from_snapshot(&snapshot);
        for port in [80, 81] {
            let route = Route {
                placement,
                ..Route::clone(&routes.by_port[&port])
            };
            routes.by_port.insert(port, Arc::new(route));
        }
        composer.update_routes(&Arc::new(routes), &snapshot);
        assert_eq!(
            composer.resources().unwrap().count(ResourceType::Listener),
            0
        );
        assert_eq!(
            composer
                .resources()
                .unwrap()
                .get(ResourceType::Cluster, "db:81"),
            None
        );
        assert_eq!(cluster(&composer), expected.and(before));
        if let Some(address) = expected {
            let relay = [(address.to_owned(), HealthStatus::Unknown, None)];
            assert_eq!(endpoints(&composer, "web:80"), relay);
            assert_eq!(endpoints(&composer, "web:80:grpc"), relay);
        }
    }
}

/// With any other encoding, an upgrade closes the connections of Envoy.
#[test]
fn listeners_are_encoded_as_in_the_previous_release() {
    let composer = composed(&[web(1), db()]);
    let resources = composer.resources().unwrap();
    let versions = ["web:80", "db:81"]
        .map(|name| &*resources.get(ResourceType::Listener, name).unwrap().version);
    assert_eq!(versions, ["75226471744c729f", "b76c9457bde0af37"]);
}

#[test]
fn late_encoding_changes_neither_counts_nor_resources() {
    let steps = [
        vec![web(1), web(2), db()],
        // The clusters for gRPC stay only because there was a route before.
        vec![draining(web(1)), draining(db())],
        vec![db()],
        vec![],
    ];
    let encoded = |composer: &ResourceBuilder| {
        let resources = composer.resources().unwrap();
        ResourceType::ALL.map(|kind| Vec::from_iter(resources.all(kind).cloned()))
    };
    for count in 1..=steps.len() {
        let (mut early, mut late) = (composed(&[]), ResourceBuilder::new(BIND));
        for records in &steps[..count] {
            follow(&mut early, records);
            follow(&mut late, records);
        }
        assert!(late.resources().is_none());
        let expected = encoded(&early);
        let counts = ResourceType::ALL.map(|kind| late.count(kind));
        assert_eq!(counts, expected.each_ref().map(Vec::len), "{count}");
        late.enable_protobuf_encoding();
        assert_eq!(encoded(&late), expected, "{count}");
    }
}
