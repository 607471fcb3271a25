//! Health checks with the documented settings, against services that respond correctly, with errors, late or not at
//! all. Each test shows one statement with the shipped binary and a static file.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, GrpcHealth, Lab, MockResponse, Request, Responder, Serving,
    Status::{self, Alive, Draining, Tombstone, Unhealthy, Unknown},
    eventually, throughout,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::output_of,
    check::{WAIT_TIMEOUT, ensure},
    source::{assert_parts, has_parts, local_status, served_by},
};

const HOST: &str = "one";
const AT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8100);

/// A service at TCP port 8100, service port 9500, with this check.
fn target(name: &str, check: &Value) -> Value {
    let ports = json!([{ "Type": "tcp", "Port": 8100, "ServicePort": 9500 }]);
    json!({ "Service": { "Name": name, "Image": "lab/web:1.4.2", "Ports": ports }, "Check": check })
}

fn checked(name: &str, kind: &str, arguments: &str) -> Value {
    target(name, &json!({ "Type": kind, "Args": arguments }))
}

/// A service whose check requests a path of its port.
fn http(name: &str, path: &str) -> Value {
    checked(name, "HttpGet", &format!("http://127.0.0.1:8100{path}"))
}

/// A host with a web server at port 8100.
fn web_host() -> (Lab, Responder) {
    let lab = Lab::new(&[HOST]);
    let service = Responder::start(lab.host(0), AT);
    (lab, service)
}

/// An agent without a data plane, because only its checks matter here.
fn agent<'lab>(lab: &'lab Lab, targets: &[Value]) -> AgentBuilder<'lab> {
    let agent = AgentBuilder::new(lab, 0).services(targets);
    agent.env("SIDECAR_PROXY", "none")
}

fn becomes(agent: &Agent, service: &str, status: Status) {
    eventually(&format!("{service} is {status:?}"), WAIT_TIMEOUT, || {
        agent.expect_instances(service, &[(HOST, status)])
    });
}

/// Waits for a status, and for a last result of the check with these parts.
fn becomes_with(agent: &Agent, service: &str, status: Status, result: &str) {
    becomes(agent, service, status);
    eventually("the result is shown", WAIT_TIMEOUT, || {
        has_parts(&check(agent, service)["last"], result)
    });
}

/// Details of a service's check in the agent's API.
fn check(agent: &Agent, service: &str) -> Value {
    let local = local_status(agent);
    let mut checks = local["checks"].as_object().expect("a map").values();
    let check = checks.find(|check| check["service"] == service);
    check
        .cloned()
        .unwrap_or_else(|| panic!("no check of {service}: {local}"))
}

#[test]
fn http_get_accepts_2xx_redirects_and_an_empty_host() {
    let (lab, service) = web_host();
    service.set_raw(
        "/moved",
        "HTTP/1.1 302 Found\r\nlocation: /empty\r\ncontent-length: 0\r\n\r\n",
    );
    service.set_raw("/empty", "HTTP/1.1 204 No Content\r\n\r\n");
    service.set_raw(
        "/gone",
        "HTTP/1.1 404 Gone\r\ncontent-length: 9\r\n\r\nnot here!",
    );
    let targets = [
        checked("here", "HttpGet", "http://:8100/here"),
        checked("refused", "HttpGet", "http://127.0.0.1:8101/"),
        http("moved", "/moved"),
        http("gone", "/gone"),
    ];
    let agent = agent(&lab, &targets).start();
    for (name, status, result) in [
        ("here", Alive, "status 200 … /here"),
        ("moved", Alive, "status 204"),
        ("gone", Unhealthy, "404, not 200 to 299 … not here!"),
        ("refused", Unhealthy, "8101/ (Connection refused)"),
    ] {
        becomes_with(&agent, name, status, result);
    }
}

#[test]
fn header_fields_are_sent_and_their_values_are_shown_nowhere() {
    let lab = Lab::new(&[HOST]);
    let listener = lab.host(0).listen(AT);
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let has = |field: &str| head.iter().any(|line| line.eq_ignore_ascii_case(field));
            let is_allowed = has("authorization: Bearer very-secret") && has("host: shop.example");
            let status = if is_allowed { 200 } else { 403 };
            // The server repeats the fields in its response, and a part of one.
            let response =
                format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{head:?} very-secret");
            let _ = stream.write_all(response.as_bytes());
        }
    });
    let mut web = http("web", "/");
    web["Check"]["Headers"] =
        json!({ "Authorization": "Bearer very-secret", "Host": "shop.example" });
    let agent = agent(&lab, &[web]).start();
    becomes_with(&agent, "web", Alive, r#""output":"""#);
    let explanation = output_of(&agent.host, &["explain", "web"]);
    let state = agent.api("/api/state.json").expect("the API responds").body;
    for output in [
        explanation,
        local_status(&agent).to_string(),
        state,
        agent.log(),
    ] {
        let has_secret = output.contains("very-secret") || output.contains("shop.example");
        assert!(!output.is_empty() && !has_secret, "{output}");
    }
}

#[test]
fn self_signed_certificate_in_ssl_cert_file_is_trusted() {
    let lab = Lab::new(&[HOST]);
    let server = "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=10.88.0.1 -keyout web.key -out web.crt \
                  && exec openssl s_server -www -accept 8100 -cert web.crt -key web.key";
    let _server = lab.spawn(0, "server", &["sh", "-c", server]);
    eventually("the server listens", WAIT_TIMEOUT, || {
        let connection = lab.host(0).connect((Ipv4Addr::LOCALHOST, 8100).into());
        connection.map_err(|error| error.to_string())
    });
    let web = checked("web", "HttpGet", "https://{{ host }}:8100/");
    let mut agent = agent(&lab, &[web]).env("SSL_CERT_FILE", "web.crt").start();
    becomes(&agent, "web", Alive);
    agent.set_env("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt");
    agent.restart();
    becomes(&agent, "web", Unhealthy);
}

#[test]
fn external_uses_the_exit_code_and_is_killed_when_late() {
    let lab = Lab::new(&[HOST]);
    let pids = lab.write("pids", "");
    let late = format!(
        "/bin/sh -c 'sleep 3600 & echo $! >> {}; echo waiting; wait'",
        pids.display()
    );
    let targets = [
        ("yes", r#"/bin/sh -c 'test "$1" = "a b"' sh 'a b'"#),
        ("no", "/bin/sh -c 'echo all is lost >&2; exit 3'"),
        ("absent", "/no/such/plugin -H 127.0.0.1"),
        ("late", &late),
    ];
    let targets = targets.map(|(name, line)| checked(name, "External", line));
    let agent = agent(&lab, &targets).start();
    becomes(&agent, "yes", Alive);
    becomes_with(&agent, "no", Unhealthy, "exit status 3 … all is lost");
    becomes_with(&agent, "absent", Unhealthy, "cannot run");
    let killed = r#"did not finish within 2.999s and was killed … "output":"waiting"#;
    becomes_with(&agent, "late", Unhealthy, killed);
    // The next run of the command may have started another child already.
    let pids = fs::read_to_string(&pids).expect("the file exists");
    let child = pids.lines().next().expect("the command has a child");
    eventually("the child is killed, too", WAIT_TIMEOUT, || {
        let line = fs::read_to_string(format!("/proc/{child}/cmdline")).unwrap_or_default();
        ensure(!line.contains("3600"), line)
    });
}

#[test]
fn always_successful_is_alive_without_any_request() {
    let (lab, service) = web_host();
    let mut web = checked("web", "AlwaysSuccessful", "http://127.0.0.1:8100/");
    web["Check"]["Interval"] = json!("200ms");
    let agent = agent(&lab, &[web]).start();
    becomes(&agent, "web", Alive);
    throughout("it stays alive", Duration::from_secs(1), || {
        agent.expect_instances("web", &[(HOST, Alive)])
    });
    assert_eq!(service.request_times("/"), []);
}

#[test]
fn default_check_requests_the_endpoint_at_the_first_tcp_port() {
    let (lab, service) = web_host();
    let udp = json!({ "Type": "udp", "Port": 8099 });
    let ports = json!([udp, { "Type": "tcp", "Port": 8100 }, { "Type": "tcp", "Port": 8101 }]);
    let targets = [("tcp", ports), ("udp", json!([udp]))];
    let targets =
        targets.map(|(name, ports)| json!({ "Service": { "Name": name, "Ports": ports } }));
    let mut agent = agent(&lab, &targets).start();
    becomes_with(&agent, "tcp", Alive, "/version");
    becomes(&agent, "udp", Alive);
    let notice = "no health check given, using the default: AlwaysSuccessful";
    assert_parts(&check(&agent, "udp")["notices"], notice);

    agent.set_env("SIDECAR_DEFAULT_CHECK_ENDPOINT", "/ping");
    agent.restart();
    becomes_with(&agent, "tcp", Alive, "/ping");
    assert_ne!(service.request_times("/ping"), []);
}

#[test]
fn templates_have_host_ports_fields_printf_if_and_range() {
    let (lab, service) = web_host();
    let template = "http://{{ host }}:{{ tcp 9500 }}/{{ container }}/{{ udp 9500 }}/{{ .Name }}/{{ .Version }}\
                    /{{ printf \"%05d\" (tcp 9500) }}/{{ if eq .ProxyMode \"http\" }}a{{ else }}b{{ end }}\
                    /{{ range .Ports }}{{ .Type }}-{{ .Port }}{{ end }}";
    let agent = agent(&lab, &[checked("web", "HttpGet", template)]).start();
    becomes(&agent, "web", Alive);
    let requests = service.request_times("/one/-1/web/1.4.2/08100/a/tcp-8100");
    assert_ne!(requests, [], "{}", check(&agent, "web"));
}

#[test]
fn broken_template_is_used_literally_and_reported() {
    let (lab, service) = web_host();
    let agent = agent(&lab, &[http("web", "/{{ nope }}")]).start();
    becomes(&agent, "web", Alive);
    assert_ne!(service.request_times("/%7B%7B%20nope%20%7D%7D"), []);
    assert_eq!(agent.count_log_lines(r#"function \"nope\" not defined"#), 1);
    assert_parts(&check(&agent, "web")["notices"], "are used literally");
}

#[test]
fn late_response_is_unhealthy_until_a_timely_one() {
    let (lab, service) = web_host();
    let agent = agent(&lab, &[http("web", "/")]).start();
    becomes(&agent, "web", Alive);
    service.set_raw("/", "");
    becomes_with(
        &agent,
        "web",
        Unhealthy,
        "no answer within 2.999s, still waiting for the answer",
    );
    service.set("/", MockResponse::ok(""));
    becomes(&agent, "web", Alive);
}

#[test]
fn interval_timeout_rise_and_fall_are_set_per_service() {
    let (lab, service) = web_host();
    let settings = json!({
        "Type": "HttpGet", "Args": "http://:8100/", "Interval": "200ms", "Timeout": "150ms", "Rise": "3", "Fall": "4",
    });
    let agent = agent(&lab, &[target("web", &settings)]).start();
    let requests = || service.request_times("/").len();
    becomes(&agent, "web", Alive);
    assert!(requests() >= 3, "alive after {} checks", requests());
    // At the default interval they would take a minute.
    eventually("there are 20 checks", WAIT_TIMEOUT, || {
        ensure(requests() >= 20, requests())
    });

    let before = requests();
    service.set_raw("/", "");
    becomes_with(&agent, "web", Unhealthy, "no answer within 150ms");
    assert!(requests() >= before + 4, "{before}, {}", requests());
}

#[test]
fn unhealthy_instance_leaves_all_proxies_until_it_recovers() {
    let lab = Lab::new(&["left", "right"]);
    let services = Responder::on_each(&lab, 8100);
    let web = [http("web", "/health")];
    let agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).services(&web).start());
    let await_served_by = |pages: &[&str]| {
        eventually(&format!("{pages:?} serve both hosts"), WAIT_TIMEOUT, || {
            agents
                .iter()
                .try_for_each(|agent| served_by(&agent.host, 9500, pages))
        });
    };
    await_served_by(&["left", "right"]);
    services[0].set("/health", MockResponse::status(503));
    await_served_by(&["right"]);
    services[0].set("/health", MockResponse::ok(""));
    await_served_by(&["left", "right"]);
}

#[test]
fn statuses_are_numbers_in_json_and_names_on_the_text_page() {
    let (lab, service) = web_host();
    service.set("/fail", MockResponse::status(503));
    let mut targets = vec![
        http("alive", "/"),
        http("unhealthy", "/fail"),
        http("draining", "/"),
        http("tombstone", "/"),
    ];
    let agent = agent(&lab, &targets).start();
    for name in ["alive", "draining", "tombstone"] {
        becomes(&agent, name, Alive);
    }
    becomes(&agent, "unhealthy", Unhealthy);
    let id = &agent.instances("draining").unwrap()[0].id;
    let drain = format!("/api/services/{id}/drain");
    let response = agent
        .host
        .request(agent.api_address(), &Request::post(&drain));
    assert_eq!(response.expect("the API responds").status, 202);
    becomes(&agent, "draining", Draining);

    // One instance is removed, and the first check of another one does not complete.
    service.set_raw("/slow", "");
    targets[3] = http("unknown", "/slow");
    targets[3]["Service"]["Ports"][0]["Port"] = json!(8102);
    lab.write("static-one.json", &json!(targets).to_string());
    becomes(&agent, "tombstone", Tombstone);
    becomes(&agent, "unknown", Unknown);
    let page = agent.api("/servers").expect("the API responds").body;
    assert_parts(page, "Alive … Tombstone … Unhealthy … Unknown … Draining");
}

#[test]
fn grpc_check_follows_the_serving_status() {
    let lab = Lab::new(&[HOST]);
    let health = GrpcHealth::start(lab.host(0), AT);
    health.set("", Serving::Yes);
    health.set("orders.v1.Orders", Serving::No);
    let targets = [
        // Without arguments, the check is for the server as a whole, at the first TCP port.
        target("server", &json!({ "Type": "Grpc" })),
        checked("orders", "Grpc", "127.0.0.1:8100/orders.v1.Orders"),
    ];
    let agent = agent(&lab, &targets).start();
    becomes(&agent, "server", Alive);
    becomes_with(&agent, "orders", Unhealthy, "NOT_SERVING");
    health.set("orders.v1.Orders", Serving::Yes);
    health.set("", Serving::No);
    becomes(&agent, "orders", Alive);
    becomes(&agent, "server", Unhealthy);
}

#[test]
fn flapping_instance_is_damped_but_serves_as_the_last_one() {
    let (lab, service) = web_host();
    let mut web = http("web", "/");
    web["Check"]["Interval"] = json!("1s");
    let agent = agent(&lab, &[web]).start();
    for _ in 0..3 {
        becomes(&agent, "web", Alive);
        service.set("/", MockResponse::status(503));
        becomes(&agent, "web", Unhealthy);
        service.set("/", MockResponse::ok(""));
    }
    eventually("the instance is damped", WAIT_TIMEOUT, || {
        has_parts(&check(&agent, "web")["damped"]["until"], "Z\"")?;
        has_parts(agent.log(), "instance works again, but is held back")
    });
    becomes(&agent, "web", Alive);
    assert_eq!(
        agent.count_log_lines("instance works again, but is held back"),
        1
    );
}
