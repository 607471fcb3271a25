//! `sidecar haproxy-api`: a real HAProxy on another host than the agent.

use std::{
    fs,
    net::Ipv4Addr,
    path::Path,
    time::{Duration, Instant},
};

use blackbox::{
    AgentBuilder, Exit, Haproxy, Host, Lab, MockResponse, Process, Request, Responder, Response,
    sidecar, throughout, under_load,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{agent::stop, check::*, plane::*};

const API: u16 = 7778;
const PORT: u16 = 10_000;
const OTHER: u16 = 10_001;
/// Downtime of a redeployed process.
const AWAY: Duration = Duration::from_secs(1);

/// Name, service port and address of a service.
type Service<'a> = (&'a str, u16, Ipv4Addr);

/// Starts `sidecar haproxy-api` on the first host, and waits for its API.
pub(crate) fn companion(lab: &Lab, variables: &[String], arguments: &[&str]) -> Process {
    let program = sidecar().display().to_string();
    let variables = Vec::from_iter(variables.iter().map(String::as_str));
    let command = [&["env"], &*variables, &[&program, "haproxy-api"], arguments];
    let process = lab.spawn(0, "haproxy-api", &command.concat());
    wait("the companion listens", || health(lab.host(0)));
    process
}

/// Variables for runtime mode.
pub(crate) fn runtime(haproxy: &Haproxy) -> Vec<String> {
    vec![
        format!("SIDECAR_HAPROXY_DIR={}", haproxy.dir().display()),
        "SIDECAR_HAPROXY_PORTS=10000-10019".to_owned(),
        "SIDECAR_HAPROXY_POOLS=4,4".to_owned(),
    ]
}

/// Variables for classic mode.
fn classic(haproxy: &Haproxy) -> Vec<String> {
    let (config, pid_file) = (haproxy.config(), haproxy.pid_file());
    vec![
        format!("HAPROXY_API_HAPROXY_CONFIGFILE={}", config.display()),
        format!("HAPROXY_API_HAPROXY_PIDFILE={}", pid_file.display()),
    ]
}

fn send(host: &Host, request: &Request<'_>) -> Check<Response> {
    let response = host.request((Ipv4Addr::LOCALHOST, API).into(), request);
    response.map_err(describe)
}

fn post(host: &Host, body: &str) -> Response {
    let mut request = Request::post("/update");
    request.body = body;
    send(host, &request).unwrap()
}

fn stored_state(host: &Host) -> (u16, String) {
    let response = send(host, &Request::get("/state")).unwrap();
    (response.status, response.body)
}

fn health(host: &Host) -> Check<(u16, Value)> {
    let response = send(host, &Request::get("/health"))?;
    let body = serde_json::from_str(&response.body).map_err(describe)?;
    Ok((response.status, body))
}

fn wait_healthy(host: &Host) -> Value {
    wait("the companion is healthy", || {
        let (status, body) = health(host)?;
        ensure(status == 200, &body).map(|()| body)
    })
}

/// A state with these services, and this second as the time of the last change.
fn state(second: u32, services: &[Service<'_>]) -> Value {
    let stamp = format!("2026-01-01T00:{:02}:{:02}Z", second / 60, second % 60);
    let mut records = json!({});
    for (number, (name, port, ip)) in services.iter().enumerate() {
        records[format!("id{number}")] = json!({
            "ID": format!("id{number}"), "Name": name, "Image": "image:1",
            "Created": "2026-01-01T00:00:00Z", "Hostname": "far",
            "Ports": [{ "Type": "tcp", "Port": 8300, "ServicePort": port, "IP": ip }],
            "Updated": stamp, "ProxyMode": "http", "Status": 0,
        });
    }
    json!({
        "Servers": { "far": { "Name": "far", "Services": records,
                              "LastUpdated": stamp, "LastChanged": stamp } },
        "LastChanged": stamp, "ClusterName": "lab", "Hostname": "far",
    })
}

/// Posts the event of a change, which must be accepted.
fn post_event(host: &Host, second: u32, services: &[Service<'_>]) {
    let state = state(second, services);
    let service = &state["Servers"]["far"]["Services"]["id0"];
    let change = json!({ "Service": service, "PreviousStatus": 3, "Time": state["LastChanged"] });
    let event = json!({ "State": state, "ChangeEvent": change });
    let response = post(host, &event.to_string());
    assert_eq!((response.status, response.body.as_str()), (200, ""));
}

#[test]
fn redeploying_agent_or_companion_fails_no_request() {
    let lab = Lab::new(&["front", "far"]);
    let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "run"));
    let _services = Responder::on_each(&lab, 8300);
    let web = target("web", "http", 8300, PORT);
    let mut agent = AgentBuilder::new(&lab, 1)
        .env("SIDECAR_PROXY", "none")
        .env("SIDECAR_LEAVE_ON_STOP", "false")
        .services(std::slice::from_ref(&web))
        .start();
    let follow = lab.host(1).ip.to_string();
    let start = || companion(&lab, &runtime(&haproxy), &["--follow", &follow]);
    let mut companion = start();
    wait_served(front, PORT, "far");
    // HAProxy serves a moment before the process that started it has ended.
    wait_healthy(front);
    let processes = haproxy.processes();
    let keeps_serving = || throughout("HAProxy serves", AWAY, || serves(front, PORT, "far"));
    let requests = under_load(front, &[PORT], || {
        for signal in [Signal::TERM, Signal::USR1] {
            let watches = || companion.count_log_lines("msg=\"watching the agent for changes\"");
            let before = watches();
            stop(&mut agent, signal);
            keeps_serving();
            agent.restart();
            wait("the companion follows", || {
                ensure(watches() > before, before)
            });
        }
        companion.signal(Signal::TERM);
        assert_eq!(companion.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
        keeps_serving();
        companion = start();
        wait_healthy(front);
    });
    assert!(requests > 50, "only {requests} requests");
    assert_eq!(haproxy.processes(), processes);

    let more = target("more", "http", 8300, OTHER);
    announce(&lab, &mut agent, &[web, more]);
    wait_served(front, OTHER, "far");

    // A restart of HAProxy does not change the cluster's records.
    let changes = agent.count_log_lines("service changed");
    haproxy.kill();
    wait_served(front, PORT, "far");
    assert_eq!(agent.count_log_lines("service changed"), changes);
}

#[test]
fn post_only_makes_a_following_companion_ask_its_agent() {
    let lab = Lab::new(&["front", "far"]);
    let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "run"));
    let _services = Responder::on_each(&lab, 8300);
    let (near, far) = (front.ip, lab.host(1).ip);
    let agent = Responder::start(lab.host(1), any(7777));
    let announce = |state: Value| {
        agent.set("/api/state.json", MockResponse::ok(&state.to_string()));
        state.to_string()
    };
    // Without a watch, only a post can cause a second fetch.
    agent.set("/watch", MockResponse::status(404));
    announce(state(1, &[("web", PORT, far)]));
    let _companion = companion(&lab, &runtime(&haproxy), &["--follow", &far.to_string()]);
    wait_served(front, PORT, "far");

    let current = announce(state(2, &[("web", PORT, far), ("more", OTHER, far)]));
    post_event(front, 9, &[("foreign", PORT, near)]);
    wait_served(front, OTHER, "far");
    assert_eq!(stored_state(front), (200, current));
    serves(front, PORT, "far").unwrap();
}

#[test]
fn companion_sends_its_token_and_keeps_a_closed_catalog_from_strangers() {
    const TOKEN: &str = "0123456789abcdef0123456789abcdef";
    let lab = Lab::new(&["front", "far", "stranger"]);
    let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "run"));
    let _services = Responder::on_each(&lab, 8300);
    let mut agent = AgentBuilder::new(&lab, 1)
        .env("SIDECAR_API_TOKEN", TOKEN)
        .env("SIDECAR_API_TOKEN_READS", "true")
        .services(&[target("web", "http", 8300, PORT)])
        .start();
    let follow = lab.host(1).ip.to_string();
    let start = |settings: &[&str]| {
        let mut variables = runtime(&haproxy);
        variables.extend(settings.iter().map(ToString::to_string));
        companion(&lab, &variables, &["--follow", &follow])
    };
    let end = |mut companion: Process| {
        companion.signal(Signal::TERM);
        companion.wait_for_exit(WAIT_TIMEOUT);
    };
    let wait_state = |client: &Host, status: u16, text: &str| {
        wait(&format!("{} gets {status}", client.name), || {
            let response = client.get((front.ip, API).into(), "/state");
            let response = response.map_err(describe)?;
            equals(response.status, status)?;
            contains(response.body, text)
        });
    };
    let refused = start(&[]);
    wait("the log names the token", || {
        contains(refused.log(), "set SIDECAR_API_TOKEN")
    });
    let health = front.get((front.ip, API).into(), "/health").unwrap();
    assert_eq!(health.status, 500);
    contains(health.body, "SIDECAR_API_TOKEN").unwrap();
    end(refused);

    let token = format!("SIDECAR_API_TOKEN={TOKEN}");
    let following = start(&[&token]);
    wait_served(front, PORT, "far");
    wait_state(lab.host(2), 200, "web");
    let wait_statistics = |client: &Host, status: u16| {
        wait(
            &format!("{} gets {status} from HAProxy", client.name),
            || {
                let response = client.get((front.ip, 3212).into(), "/;csv");
                equals(response.map_err(describe)?.status, status)
            },
        );
    };
    wait_statistics(lab.host(2), 200);

    stop(&mut agent, Signal::USR1);
    agent.set_env("SIDECAR_GOSSIP_KEY", "AAAAAAAAAAAAAAAAAAAAAA==");
    agent.restart();
    let setting = "SIDECAR_API_TOKEN_READS=false";
    wait_state(lab.host(2), 403, setting);
    wait_statistics(lab.host(2), 403);
    for client in [front, &container(&lab)] {
        wait_state(client, 200, "web");
        wait_statistics(client, 200);
    }
    let local = ("Host", "localhost");
    for (headers, status) in [
        (&[local][..], 200),
        (&[local, ("X-Forwarded-For", "203.0.113.9")], 403),
        (&[local, ("Origin", "https://page.example")], 403),
        (&[("Host", "page.example")], 403),
    ] {
        let mut request = Request::get("/state");
        request.headers = headers;
        assert_eq!(send(front, &request).unwrap().status, status, "{headers:?}");
    }
    serves(front, PORT, "far").unwrap();
    end(following);

    let _admitting = start(&[&token, setting]);
    wait_statistics(lab.host(2), 200);
    wait_state(lab.host(2), 200, "web");
}

#[test]
fn fetches_state_at_start_and_applies_only_newer_events() {
    let lab = Lab::new(&["front", "far"]);
    let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "classic"));
    let _services = Responder::on_each(&lab, 8300);
    let (near, far) = (front.ip, lab.host(1).ip);
    let agent = Responder::start(lab.host(1), any(7777));
    let initial = state(10, &[("web", PORT, far)]).to_string();
    agent.set("/state.json", MockResponse::ok(&initial));
    let settings = format!(
        "[haproxy_api]\nbind_ip = \"127.0.0.1\"\nbind_port = {API}\n\
         [haproxy]\nbind_ip = \"192.168.168.168\"\nconfig_file = {:?}\npid_file = {:?}\n\
         [sidecar]\nstate_url = \"http://{far}:7777/state.json\"\n",
        haproxy.config(),
        haproxy.pid_file()
    );
    let file = lab.write("haproxy-api.toml", &settings);
    // Go Sidecar's pause between two reloads.
    let hold_down = ["SIDECAR_HAPROXY_HOLD_DOWN=2s".to_owned()];
    let companion = companion(&lab, &hold_down, &["-f", file.to_str().unwrap()]);
    wait_served(front, PORT, "far");
    wait_healthy(front);
    assert_eq!(stored_state(front), (200, initial));

    post_event(front, 11, &[("web", PORT, near)]);
    wait_served(front, PORT, "front");
    let health = wait_healthy(front);
    assert_eq!(health["message"], "Healthy!");
    assert_eq!(health["last_changed"], "2026-01-01T00:00:11Z");
    assert_eq!(health["last_service_changed"]["Name"], "web");

    // The hold-down time separates two reloads, and only the last state is loaded.
    let reloads = || companion.count_log_lines("HAProxy runs a new configuration") as u64;
    let (before, start) = (reloads(), Instant::now());
    for (second, ip) in (12..32).zip([near, far].into_iter().cycle()) {
        post_event(front, second, &[("web", PORT, ip)]);
    }
    post_event(front, 32, &[("web", PORT, near), ("more", OTHER, near)]);
    wait_served(front, OTHER, "front");
    let (count, elapsed) = (reloads() - before, start.elapsed());
    assert!(count <= elapsed.as_secs() / 2 + 2, "{count} in {elapsed:?}");

    // An older event is accepted but not applied. It triggers a request for the whole state, because events may have
    // been missed.
    let current = stored_state(front);
    agent.set("/state.json", MockResponse::ok(&current.1));
    let fetches = || agent.request_times("/state.json").len();
    let before = fetches();
    post_event(front, 9, &[("web", PORT, far)]);
    assert_eq!(stored_state(front), current);
    wait("the state is fetched", || {
        ensure(fetches() > before, before)
    });
    wait_served(front, PORT, "front");

    let response = post(front, "{\"State\":{\"Servers\":3}}");
    let body: Value = serde_json::from_str(&response.body).unwrap();
    assert!(response.status == 500 && body["errors"][0].is_string());
    serves(front, OTHER, "front").unwrap();
}

#[test]
fn health_reports_dead_haproxy_and_rejected_configuration() {
    let lab = Lab::new(&["front"]);
    let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "classic"));
    let _services = Responder::on_each(&lab, 8300);
    let (broken, down) = (lab.dir().join("broken"), lab.dir().join("down"));
    let (config, pid_file) = (haproxy.config(), haproxy.pid_file());
    let (config, pid_file) = (config.display(), pid_file.display());
    let mut variables = classic(&haproxy);
    variables.extend([
        format!("HAPROXY_API_HAPROXY_VERIFYCMD=test ! -e {broken:?} && haproxy -c -f {config}"),
        format!("HAPROXY_API_HAPROXY_RELOADCMD=test ! -e {down:?} && haproxy -D -f {config} -p {pid_file}"),
        "SIDECAR_HAPROXY_HOLD_DOWN=0s".to_owned(),
    ]);
    let _companion = companion(&lab, &variables, &[]);
    let wait_error = |error: &str| {
        wait("the error is reported", || {
            let (status, body) = health(front)?;
            equals(status, 500).and_then(|()| contains(&body["errors"], &format!("{error:?}")))
        });
    };
    wait_error("No HAproxy running!");
    let no_state = "{\"errors\":[\"No currently stored state\"]}";
    assert_eq!(stored_state(front), (500, no_state.to_owned()));

    post_event(front, 1, &[("web", PORT, front.ip)]);
    wait_served(front, PORT, "front");
    wait_healthy(front);

    fs::write(&broken, "").unwrap();
    post_event(front, 2, &[("web", OTHER, front.ip)]);
    wait_error("Last attempted HAproxy config write failed!");
    serves(front, PORT, "front").unwrap();
    fs::remove_file(&broken).unwrap();
    wait_served(front, OTHER, "front");
    wait_healthy(front);

    fs::write(&down, "").unwrap();
    haproxy.kill();
    wait_error("No HAproxy running!");
    fs::remove_file(&down).unwrap();
    wait_served(front, OTHER, "front");
    wait_healthy(front);
}

#[test]
fn burst_of_300_events_ends_with_the_last_state() {
    let lab = Lab::new(&["front", "far"]);
    let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "run"));
    let _services = Responder::on_each(&lab, 8300);
    let (near, far) = (front.ip, lab.host(1).ip);
    let _companion = companion(&lab, &runtime(&haproxy), &["--subscribe", "web"]);
    for second in 1..=300 {
        let ip = if second == 300 { near } else { far };
        post_event(front, second, &[("web", PORT, ip), ("other", OTHER, near)]);
    }
    wait_served(front, PORT, "front");
    throughout("the last state stays", AWAY, || {
        serves(front, PORT, "front")
    });
    assert_eq!(health(front).unwrap().0, 200);
    serves(front, OTHER, "front").expect_err("there is no subscription");
}

/// Names that static files and labels cannot have, but records from the network can.
const MALICIOUS: [&str; 5] = [
    "evil\n    server x 203.0.113.9:80",
    "evil; shutdown frontend ports",
    "<script>203.0.113.9</script>",
    "%[env(PATH)] ${PATH}",
    "two words \\ \"203.0.113.9",
];

#[test]
fn malicious_names_reach_no_configuration_or_command() {
    for variables in [runtime, classic] {
        let lab = Lab::new(&["front"]);
        let (front, haproxy) = (lab.host(0), Haproxy::new(&lab, "haproxy"));
        let _services = Responder::on_each(&lab, 8300);
        let _companion = companion(&lab, &variables(&haproxy), &[]);
        let names = ["web"].into_iter().chain(MALICIOUS).zip(PORT..);
        let services = Vec::from_iter(names.map(|(name, port)| (name, port, front.ip)));
        post_event(front, 1, &services);
        wait_served(front, PORT, "front");
        wait_healthy(front);
        let contents = |dir: &Path| {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            String::from_iter(entries.filter_map(|entry| fs::read_to_string(entry.path()).ok()))
        };
        let files = contents(haproxy.dir()) + &contents(&haproxy.dir().join("current"));
        contains(&files, "frontend").unwrap();
        for part in [
            "server x",
            "203.0.113.9",
            "; shutdown",
            "<script",
            "env(",
            "${",
        ] {
            assert!(!files.contains(part), "{part} in {files}");
        }
    }
}
