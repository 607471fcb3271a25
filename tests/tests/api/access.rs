//! Access to an agent's API: addresses, host names, tokens and TLS. The rules have their cases in the crate `api`.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use blackbox::{
    API_PORT, Agent, AgentBuilder, Bootstrap, Envoy, Haproxy, Host, Lab, PROXY_IP, Request,
    Response, eventually, haproxy_target,
};
use serde_json::json;

use crate::{
    fixtures::{
        agent::get_v2_json,
        check::{WAIT_TIMEOUT, equals},
        cluster::{assert_contains, contains, own_id, run, run_until, service},
    },
    keys::join_token::{join_token, private},
};

const NAMES: [&str; 2] = ["alpha", "beta"];
const TOKEN: &str = "first-secret-0123456789";
const OTHER_TOKEN: &str = "other-secret-9876543210";

fn agent(lab: &Lab) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, 0)
        .first_host()
        .env("SIDECAR_PROXY", "none")
        .services(&[service("web", 0)])
}

fn drain_line(agent: &Agent) -> String {
    format!("POST /api/v2/instances/{}/drain", own_id(agent, "web"))
}

/// Sends a request such as `GET /health` to the API port of an address.
fn send(from: &Host, to: impl Into<IpAddr>, line: &str, headers: &[(&str, &str)]) -> Response {
    let (method, path) = line.split_once(' ').expect("method and path");
    let mut request = Request::get(path);
    (request.method, request.headers) = (method, headers);
    let response = from.request((to.into(), API_PORT).into(), &request);
    response.expect("the API responds")
}

/// Sends a request from the second host to the first, with a token unless that is empty.
fn send_remote(lab: &Lab, line: &str, token: &str) -> Response {
    let bearer = format!("Bearer {token}");
    let header = (!token.is_empty()).then_some(("Authorization", &*bearer));
    send(lab.host(1), lab.host(0).ip, line, header.as_slice())
}

#[track_caller]
fn assert_error(response: &Response, status: u16, part: &str) {
    assert_eq!(response.status, status, "{response:?}");
    assert_contains(&response.body, &[r#""status":"error""#, part]);
}

#[test]
fn remote_drain_needs_token_from_file() {
    let lab = Lab::new(&NAMES);
    let file = lab.write("tokens", TOKEN).display().to_string();
    let agent = agent(&lab).env("SIDECAR_API_TOKEN_FILE", &file).start();
    let drain = drain_line(&agent);
    assert_error(&send_remote(&lab, &drain, ""), 403, "SIDECAR_API_TOKEN");
    assert_eq!(send_remote(&lab, &drain, TOKEN).status, 202);
    assert_eq!(send_remote(&lab, "GET /api/state.json", "").status, 200);

    lab.write("tokens", OTHER_TOKEN);
    eventually("the new token is accepted", WAIT_TIMEOUT, || {
        equals(send_remote(&lab, &drain, OTHER_TOKEN).status, 202)
    });
    let rejected = send_remote(&lab, &drain, TOKEN);
    assert_eq!(rejected.status, 403);
    eventually("the rejection is logged", WAIT_TIMEOUT, || {
        contains(&agent.log(), &["wrong API token"])
    });
    assert!(!(rejected.body + &agent.log()).contains("secret-"));
}

#[test]
fn drain_and_profiler_are_local_without_token() {
    let lab = Lab::new(&NAMES);
    let agent = agent(&lab).start();
    let local = |line| send(lab.host(0), Ipv4Addr::LOCALHOST, line, &[]);
    let drain = drain_line(&agent);
    assert_error(&send_remote(&lab, &drain, ""), 403, "127.0.0.1");
    assert_eq!(local(&drain).status, 202);
    let profile = "GET /debug/pprof/profile?seconds=1";
    assert_eq!(send_remote(&lab, profile, "").status, 403);
    // The profiler is off by default.
    assert_error(&local(profile), 404, "SIDECAR_PROFILER");
}

/// Checks that a client of a service port that leads to an API needs the token, here for reading.
fn expect_remote(client: &Host, port: u16) {
    let bearer = format!("Bearer {TOKEN}");
    let status = |headers: &[(&str, &str)]| {
        let mut request = Request::get("/api/v2/local");
        request.headers = headers;
        let response = client.request((PROXY_IP, port).into(), &request);
        response.map(|response| response.status).ok()
    };
    eventually("the port leads to the API", WAIT_TIMEOUT, || {
        equals(status(&[("Authorization", &bearer)]), Some(200))
    });
    assert_eq!(status(&[]), Some(403), "{} at {port}", client.name);
}

#[test]
fn client_of_a_data_plane_or_tunnel_is_never_local() {
    const PLANES: [&str; 6] = [
        "builtin", "kernel", "runtime", "classic", "envoy", "private",
    ];
    let lab = Lab::new(&PLANES);
    let (runtime, classic) = (Haproxy::new(&lab, "run"), Haproxy::new(&lab, "classic"));
    let _envoy = Envoy::start(&lab, 4, &Bootstrap::delta());
    let line = join_token(&lab, lab.host(0), "").token();
    // Each host has its own services: in both modes, at its address and at 127.0.0.1.
    let ports = |host: usize| [0, 1, 2, 3].map(|kind| 10_000 + 4 * host as u16 + kind);
    let start = |(host, plane): (usize, &str)| {
        let services = ports(host).map(|port| {
            let mode = ["http", "tcp"][usize::from(port % 2)];
            let mut entry = haproxy_target(&format!("api-{port}"), mode, API_PORT, port);
            if port % 4 >= 2 {
                entry["Service"]["Ports"][0]["IP"] = json!("127.0.0.1");
            }
            entry
        });
        let agent = private(&lab, host, &line)
            .env("SIDECAR_API_TOKEN", TOKEN)
            .env("SIDECAR_API_TOKEN_READS", "true")
            .env("SIDECAR_PRIVATE_CLIENTS", "behind")
            .services(&services);
        match plane {
            "kernel" => agent.kernel(),
            "runtime" => runtime.with_ports(agent, "10000-10029"),
            "classic" => classic.driven_by(agent),
            "private" => agent.env("SIDECAR_PRIVATE", "true"),
            _ => agent.env("SIDECAR_PROXY", plane),
        }
        .start()
    };
    let _agents: Vec<Agent> = PLANES.into_iter().enumerate().map(start).collect();
    for (number, host) in lab.hosts().iter().enumerate() {
        let container = lab.add_network_behind(number);
        for port in ports(number) {
            expect_remote(host, port);
            expect_remote(&container, port);
        }
        for address in [Ipv4Addr::LOCALHOST, host.ip] {
            assert_eq!(send(host, address, "GET /api/v2/local", &[]).status, 200);
        }
    }
    for port in &ports(5)[..2] {
        expect_remote(lab.host(0), *port);
    }
}

#[test]
fn api_at_one_address_tells_the_proxy_from_local_programs() {
    let lab = Lab::new(&NAMES[..1]);
    let mut entry = haproxy_target("api", "tcp", API_PORT, 10_000);
    entry["Service"]["Ports"][0]["IP"] = json!("127.0.0.1");
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_HTTP_BIND", "127.0.0.1:7777")
        .env("SIDECAR_API_TOKEN", TOKEN)
        .env("SIDECAR_API_TOKEN_READS", "true")
        .services(&[entry])
        .start();
    expect_remote(&agent.host, 10_000);
    run(&agent.host, "drain api").assert_prints(0, &[]);
}

#[test]
fn read_token_is_required_and_hidden_from_checks() {
    let lab = Lab::new(&NAMES);
    let mut spy = service("spy", 0);
    spy["Check"] = json!({ "Type": "External", "Args": "sh -c 'env | grep SIDECAR_; exit 1'" });
    let agent = agent(&lab)
        .env("SIDECAR_API_TOKEN", TOKEN)
        .env("SIDECAR_API_TOKEN_READS", "true")
        .services(&[spy])
        .start();
    let statuses = ["", TOKEN].map(|token| send_remote(&lab, "GET /api/state.json", token).status);
    assert_eq!(statuses, [403, 200]);
    let local = eventually(
        "the API has the environment of the check",
        WAIT_TIMEOUT,
        || {
            let local = get_v2_json(&agent, "local")?.to_string();
            contains(&local, &["SIDECAR_CLUSTER_NAME=lab"]).map(|()| local)
        },
    );
    assert!(!(local + &agent.log()).contains("secret-"));
}

#[test]
fn config_validates_api_settings_and_hides_token() {
    let lab = Lab::new(&NAMES[..1]);
    let token = format!("SIDECAR_API_TOKEN={TOKEN}");
    let both = format!("{token} SIDECAR_API_TOKEN_FILE=/t");
    for (variables, code, part) in [
        (&*token, 0, "SIDECAR_API_TOKEN: (hidden)"),
        (&both, 1, "keep one of the two"),
        ("SIDECAR_API_TOKEN=secret-6", 1, "16 to 512"),
        ("SIDECAR_API_TOKEN_READS=true", 1, "TOKEN_READS=\"true\""),
        ("SIDECAR_API_TLS_CERT=/c", 1, "TLS_KEY=\"\" is not usable"),
        ("SIDECAR_API_HOSTS=a:80", 1, "\"a:80\""),
        ("SIDECAR_STATE_DIR=here", 1, "absolute path"),
    ] {
        let config = run(lab.host(0), &format!("{variables} config")).assert_prints(code, &[]);
        let output = config.stdout + &config.stderr;
        assert_contains(&output, &[part]);
        assert!(!output.contains("secret-"), "{output}");
    }
}

/// DNS rebinding: a page with a host name that resolves to this host's address.
#[test]
fn rejects_foreign_host_names() {
    let lab = Lab::new(&NAMES[..1]);
    let agent = agent(&lab).env("SIDECAR_API_HOSTS", "*.lab.example");
    let agent = agent.start();
    let as_host = |name, line| send(&agent.host, Ipv4Addr::LOCALHOST, line, &[("Host", name)]);
    let drain = drain_line(&agent);
    for line in [&drain, "GET /api/v2/local", "GET /api/v2/settings"] {
        assert_error(&as_host("evil.example:7777", line), 421, "API_HOSTS");
    }
    for name in ["alpha", "localhost:7777", "a.lab.example"] {
        assert_eq!(as_host(name, &drain).status, 202, "{name}");
    }
}

#[test]
fn api_listens_on_configured_address() {
    let lab = Lab::new(&NAMES);
    let (alpha, beta) = (lab.host(0), lab.host(1));
    let bound_to = |address| agent(&lab).env("SIDECAR_HTTP_BIND", address).start();
    let on_loopback = bound_to("127.0.0.1:7777");
    assert!(beta.connect((alpha.ip, API_PORT).into()).is_err());
    drop(on_loopback);

    let agent = bound_to("[::]:7777");
    let drain = drain_line(&agent);
    let loopbacks: [IpAddr; 2] = [Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()];
    for address in loopbacks.into_iter().chain([alpha.address]) {
        assert_eq!(send(alpha, address, &drain, &[]).status, 202, "{address}");
    }
    assert_eq!(send_remote(&lab, "GET /health", "").status, 200);
    assert_eq!(send_remote(&lab, &drain, "").status, 403);
}

#[test]
fn api_serves_tls_and_reloads_certificate() {
    let lab = Lab::new(&NAMES);
    let (alpha, beta) = (lab.host(0), lab.host(1));
    let [certificate, key, trusted] = ["api.pem", "api.key", "trusted.pem"]
        .map(|name| lab.dir().join(name).display().to_string());
    // The agent starts although its certificate does not exist yet.
    let agent = agent(&lab)
        .env("SIDECAR_API_TLS_CERT", &certificate)
        .env("SIDECAR_API_TLS_KEY", &key)
        .launch();
    eventually("the missing file is logged", WAIT_TIMEOUT, || {
        contains(&agent.log(), &["TLS for the API", "api.pem"])
    });
    let url = format!("https://{}:{API_PORT}", alpha.ip);
    let curl = format!("curl -sSf --noproxy '*' --cacert {trusted} {url}/api/v2/routes");
    let fetch = || beta.try_output(&["sh", "-c", &curl]);
    let issue = format!(
        "openssl req -x509 -days 2 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=elsewhere \
         -addext subjectAltName=IP:{} -addext basicConstraints=critical,CA:FALSE -keyout {key} -out {certificate}",
        alpha.ip
    );
    for goal in ["the certificate is loaded", "its renewal is loaded"] {
        alpha.output(&Vec::from_iter(issue.split(' ')));
        fs::copy(&certificate, &trusted).unwrap();
        eventually(goal, WAIT_TIMEOUT, fetch);
    }

    // On its own host, the client pins the certificate: it is not valid for 127.0.0.1.
    let pinned = format!("SIDECAR_API_TLS_CERT={certificate} members");
    run_until(alpha, &pinned, 0, &["alpha"]);
    run(beta, &format!("members --addr {url} --ca {trusted}")).assert_prints(0, &["alpha"]);
    run(alpha, "members").assert_fails(1, &["this port requires TLS"]);

    lab.write("api.pem", "no certificate");
    eventually("the invalid file is logged", WAIT_TIMEOUT, || {
        contains(&agent.log(), &["no certificate in it"])
    });
    fetch().expect("the previous certificate stays in use");
}
