use catalog::{InstanceRecord, Port, Status, json};
use serde_json::Value as Json;

use super::{
    super::instances::{TemplateCatalog, TemplateOmissionReason},
    *,
};
use proxy::test_data::{self, assert_contains, instance_record, snapshot};
use routes::{Route, Routes};

/// Output of Go's own text/template for the same templates and data.
const GOLDEN: &str = include_str!("../../../../../base/gotemplate/tests/vectors/haproxy.json");
fn now() -> Timestamp {
    test_data::now().wall
}

fn catalog(records: impl IntoIterator<Item = InstanceRecord>) -> TemplateCatalog {
    let snapshot = snapshot(records);
    TemplateCatalog::new(&snapshot, &Routes::from_snapshot(&snapshot))
}

/// A catalog after a change of the route of port 80.
fn catalog_with(records: [InstanceRecord; 2], change: impl FnOnce(&mut Route)) -> TemplateCatalog {
    let snapshot = snapshot(records);
    let mut routes = Routes::from_snapshot(&snapshot);
    let mut route = (*routes.by_port[&80]).clone();
    change(&mut route);
    routes.by_port.insert(80, route.into());
    TemplateCatalog::new(&snapshot, &routes)
}

fn near_and_far() -> [InstanceRecord; 2] {
    ["near", "far"].map(|host| instance_record(host, "1", "web", &[(80, 8001)]))
}

fn reserve_first(route: &mut Route) {
    route.reserve = vec![route.endpoints.remove(0)];
}

fn settings() -> TemplateSettings<'static> {
    TemplateSettings {
        bind: [192, 168, 168, 168].into(),
        user: "haproxy",
        group: "",
        use_hostnames: false,
        stats_socket: Path::new("/var/run/haproxy_stats.sock"),
        capacity: HaproxyCapacity {
            connections: 4096,
            threads: None,
        },
        has_keepalive_times: false,
        has_syslog: true,
    }
}

fn text(source: &str, catalog: &TemplateCatalog) -> String {
    render("t", source, catalog, &settings(), now()).unwrap()
}

#[test]
fn custom_templates_render_as_in_go() {
    let file: Json = serde_json::from_str(GOLDEN).unwrap();
    let record = |name: &str| json::decode_record(file[name].to_string().as_bytes()).unwrap();
    let catalog = catalog([record("service"), record("service2"), record("service3")]);
    let cases = file["cases"].as_array().unwrap();
    assert_eq!(cases.len(), 27);
    for case in cases {
        let source = case["template"].as_str().unwrap();
        let result = render("t", source, &catalog, &settings(), now());
        match case["error"].as_str() {
            None => {
                let expected = case["output"].as_str().unwrap_or_default();
                assert_eq!(result.as_deref(), Ok(expected), "{source}");
            }
            // Only the message differs. Phase, line and column are those of Go.
            Some(error) => {
                let place = |text: &str| text.split(' ').take(3).collect::<Vec<_>>().join(" ");
                let message = result.unwrap_err();
                assert_eq!(place(&message), place(error), "{source}: {message}");
            }
        }
    }
}

#[test]
fn instance_with_other_ports_than_the_oldest_is_omitted() {
    let old = instance_record("b", "1", "web", &[(8080, 1), (9000, 2)]);
    let young = |id: &str, ports: &[(u16, u16)]| InstanceRecord {
        created: now().next_nanosecond(),
        ..instance_record("a", id, "web", ports)
    };
    let catalog = catalog([
        old,
        young("beginning", &[(8080, 3)]),
        young("doubled", &[(8080, 4), (8080, 5)]),
        young("longer", &[(8080, 6), (9000, 7), (9001, 8)]),
        young("other order", &[(9000, 9), (8080, 10)]),
    ]);
    let listed = "{{ range .Services.web }}{{ .ID }} {{ end }}{{ getPorts \"web\" }}";
    assert_eq!(text(listed, &catalog), "other-order 1 map[8080:10 9000:9]");
    let omitted: Vec<_> = catalog.omitted.iter().map(|omitted| &omitted.id).collect();
    assert_eq!(omitted, ["beginning", "doubled", "longer"]);
    let reason = TemplateOmissionReason::PortsDiffer {
        has: vec![8080],
        service_has: vec![8080, 9000],
    };
    assert_eq!(catalog.omitted[0].reason, reason);
}

#[test]
fn reserve_is_neither_listed_nor_reported() {
    let catalog = catalog_with(near_and_far(), reserve_first);
    let listed = "{{ range .Services.web }}{{ .Hostname }} {{ end }}";
    assert_eq!(text(listed, &catalog), "near ");
    assert_eq!(catalog.omitted, []);
}

#[test]
fn all_ports_are_served_if_the_near_instance_lacks_one() {
    let old = instance_record("far", "1", "web", &[(80, 8001), (81, 8002)]);
    let mut near = instance_record("near", "2", "web", &[(80, 8003)]);
    near.created = now().next_nanosecond();
    let catalog = catalog_with([old, near], reserve_first);
    let listed = "{{ range .Services.web }}{{ .Hostname }} {{ end }}{{ getPorts \"web\" }}";
    assert_eq!(text(listed, &catalog), "far map[80:8001 81:8002]");
    assert_eq!(catalog.omitted.len(), 1);
}

#[test]
fn weights_are_those_of_the_routes() {
    let catalog = catalog_with(near_and_far(), |route| route.endpoints[0].weight = 7);
    let listed = "{{ range .Services.web }}{{ .Hostname }} {{ weightOf . }} {{ end }}";
    assert_eq!(text(listed, &catalog), "far 7 near 100 ");
}

#[test]
fn builtin_template_fits_the_limits_of_the_process() {
    let mut settings = settings();
    (settings.capacity.connections, settings.capacity.threads) = (1800, Some(64));
    let text = render("t", BUILT_IN_TEMPLATE, &catalog([]), &settings, now()).unwrap();
    assert_contains(&text, "    maxconn 1800\n    nbthread 64\n");
    assert!(!text.contains("4096"), "{text}");
}

#[test]
fn builtin_template_binds_only_the_statistics_port() {
    let text = text(BUILT_IN_TEMPLATE, &catalog([]));
    let binds = text.lines().filter(|line| line.contains("bind "));
    assert_eq!(Vec::from_iter(binds), ["    bind 0.0.0.0:3212"], "{text}");
}

#[test]
fn builtin_template_has_keepalive_times_if_supported() {
    for has_keepalive_times in [false, true] {
        let mut settings = settings();
        settings.has_keepalive_times = has_keepalive_times;
        let text = render("t", BUILT_IN_TEMPLATE, &catalog([]), &settings, now()).unwrap();
        let has_times = text.contains("    srvtcpka-idle 10s\n");
        assert_eq!(has_times, has_keepalive_times);
    }
}

#[test]
fn service_without_service_ports_is_listed() {
    let catalog = catalog([instance_record("a", "1", "batch", &[(0, 31000)])]);
    let source = "{{ len .Services }} {{ getPorts \"batch\" }} {{ getMode \"batch\" }}";
    assert_eq!(text(source, &catalog), "1 map[] http");
}

#[test]
fn modes_come_from_alive_instances_and_ws_is_http() {
    let with = |id: &str, name: &str, mode: &str, status| InstanceRecord {
        proxy_mode: mode.into(),
        status,
        ..instance_record("a", id, name, &[(1, 1)])
    };
    let catalog = catalog([
        with("1", "ws", "ws", Status::Alive),
        with("2", "ws", "tcp", Status::Tombstone),
        with("3", "odd", "smtp\u{2028}", Status::Alive),
    ]);
    let source = "{{ getMode \"ws\" }} {{ len .Services }} {{ getMode \"odd\" }}";
    assert_eq!(text(source, &catalog), "http 1 http");
    let reason = &catalog.omitted[0].reason;
    assert!(matches!(reason, TemplateOmissionReason::UnknownMode(_)));
}

#[test]
fn text_from_the_network_stays_one_word() {
    let (host, id) = ("node a 1.2.3.4:80 # x", "id\"'\\$");
    let mut hostile = instance_record(host, id, "web {if TRUE}\u{2028}", &[(1, 1)]);
    hostile.image = "image\\ \"$HOME\" #".into();
    let ports = hostile.ports.as_mut().unwrap();
    ports.push(Port {
        kind: "udp all".into(),
        port: 1,
        service_port: 2,
        ip: "1.2.3.4 check".into(),
        reachability: catalog::PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    });
    let catalog = catalog([hostile]);
    let source = "{{ range $n, $l := .Services }}{{ $n }}\n{{ range $l }}\
                  {{ .Name }} {{ .Hostname }} {{ .ID }} {{ .Image }} {{ ipFor \"2\" . }} \
                  {{ range .Ports }}{{ .Type }},{{ .IP }} {{ end }}{{ end }}{{ end }}";
    assert_eq!(
        text(source, &catalog),
        "web-{if-TRUE}-\nweb-{if-TRUE}- node-a-1.2.3.4:80---x id---- image----HOME--- \
         node-a-1.2.3.4:80---x tcp,10.0.0.1 udp-all, "
    );
}

#[test]
fn second_owner_of_a_name_is_omitted() {
    let catalog = catalog([
        instance_record("a", "b-c", "web", &[(1, 1)]),
        instance_record("a-b", "c", "web", &[(1, 2)]),
        instance_record("a", "1", "x y", &[(2, 2)]),
        instance_record("a", "2", "x-y", &[(3, 3)]),
    ]);
    let source = "{{ range .Services }}{{ range . }}{{ .Hostname }}-{{ .ID }} {{ end }}{{ end }}";
    assert_eq!(text(source, &catalog), "a-b-c a-1 ");
    let reason = |index: usize| catalog.omitted[index].reason.clone();
    assert_eq!(reason(0), TemplateOmissionReason::SameName("a-b-c".into()));
    assert_eq!(reason(1), TemplateOmissionReason::SameService("x-y".into()));
}

#[test]
fn valid_host_names_replace_addresses_on_request() {
    let catalog = catalog([
        instance_record("node-a.lan", "1", "web", &[(1, 8001)]),
        instance_record("not:a:host", "2", "web", &[(1, 8002)]),
    ]);
    let mut settings = settings();
    settings.use_hostnames = true;
    let source = "{{ range .Services.web }}{{ ipFor \"1\" . }}:{{ portFor \"1\" . }} {{ end }}";
    let text = render("t", source, &catalog, &settings, now()).unwrap();
    assert_eq!(text, "node-a.lan:8001 10.0.0.1:8002 ");
}

#[test]
fn builtin_template_has_the_proxies_of_go_sidecar() {
    let catalog = catalog([
        instance_record("node-a", "a1b2c3d4e5f6", "Team/web", &[(10100, 32790)]),
        instance_record("node-b", "b1b2c3d4e5f6", "Team/web", &[(10100, 31000)]),
    ]);
    let text = text(&built_in_template(Platform::Linux, false), &catalog);
    let proxy = "\
listen -eam-web-10100
    mode http
    bind 192.168.168.168:10100
    server node-a-a1b2c3d4e5f6 10.0.0.1:32790 weight 100 tcp-ut 25s cookie node-a-32790
    server node-b-b1b2c3d4e5f6 10.0.0.1:31000 weight 100 tcp-ut 25s cookie node-b-31000
    use_backend grpc--eam-web-10100 if { req.fhdr(content-type) -m reg ^application/grpc([+;]|$) }

backend grpc--eam-web-10100
    mode http
    timeout server 24h
    server node-a-a1b2c3d4e5f6 10.0.0.1:32790 weight 100 tcp-ut 25s proto h2
    server node-b-b1b2c3d4e5f6 10.0.0.1:31000 weight 100 tcp-ut 25s proto h2
";
    assert_contains(&text, proxy);
    let head = "    daemon\n    user haproxy\n    maxconn 4096\n";
    assert_contains(&text, head);
    assert!(text.contains("/var/run/haproxy_stats.sock mode 660 level admin"));
    // Databases and WebSockets may be idle for long.
    assert_contains(&text, "    timeout tunnel 24h\n");
}

#[test]
fn builtin_template_for_macos_has_no_tcp_user_timeout() {
    let catalog = catalog([instance_record("a", "1", "web", &[(10100, 32790)])]);
    let text = text(&built_in_template(Platform::MacOs, false), &catalog);
    assert!(!text.contains("tcp-ut"), "{text}");
    assert_contains(&text, " 10.0.0.1:32790 weight 100 cookie a-32790\n");
    assert_contains(&text, " 10.0.0.1:32790 weight 100 proto h2\n");
}

#[test]
fn vacant_port_answers_503_and_its_service_is_not_listed() {
    let ill = |name: &str, mode: &str, port| InstanceRecord {
        status: Status::Unhealthy,
        proxy_mode: mode.into(),
        ..instance_record("a", name, name, &[(port, 1)])
    };
    let catalog = catalog([ill("Web", "http", 10100), ill("db", "tcp", 10101)]);
    let source = "{{ len .Services }} {{ vacantPorts }}";
    assert_eq!(text(source, &catalog), "0 map[10100:Web]");
    let text = text(BUILT_IN_TEMPLATE, &catalog);
    let proxy = "
frontend -eb-10100
    mode http
    bind 192.168.168.168:10100
    http-request return status 503 content-type text/plain hdr Retry-After 1 \
string \"sidecar: no instance of -eb is healthy\\n\"
";
    assert_contains(&text, proxy);
    assert!(!text.contains("10101"), "{text}");
}

#[test]
fn order_of_arrival_changes_nothing() {
    let of_host = |host| {
        [("x", 1), ("y", 2)].map(|(name, port)| instance_record(host, name, name, &[(port, port)]))
    };
    let records = ["c", "a", "b"].map(of_host).concat();
    let reversed = text(BUILT_IN_TEMPLATE, &catalog(records.iter().rev().cloned()));
    assert_eq!(text(BUILT_IN_TEMPLATE, &catalog(records)), reversed);
}
