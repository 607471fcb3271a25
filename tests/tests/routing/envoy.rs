//! A real Envoy that an agent configures.

use std::{
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    sync::Arc,
};

use blackbox::{
    AgentBuilder, Bootstrap, Envoy, GOSSIP_PORT, Lab, LegacyPeer, LegacyPort, MockResponse,
    Release, Status, Timing, echo, envoy_status, eventually, sidecar, under_load, websocket_echo,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{cli, cli_ok, stop_for_restart, write_services},
    check::*,
    plane::*,
};

const HOST: &str = "solo";
const WEB: u16 = 10001;
const DB: u16 = 10002;
const CHAT: u16 = 10003;
const LATE: u16 = 10004;
const GET: &str = "GET / HTTP/1.1\r\nHost: lab\r\n\r\n";
const WARMING: &str = "cluster_manager.warming_clusters";

fn agent<'lab>(lab: &'lab Lab, services: &[Value]) -> AgentBuilder<'lab> {
    let agent = AgentBuilder::new(lab, 0).env_remove("SIDECAR_SEEDS");
    agent.services(services).env("SIDECAR_PROXY", "envoy")
}

fn web() -> Value {
    target("web", "http", 8001, WEB)
}

fn db() -> Value {
    target("db", "tcp", 8002, DB)
}

#[test]
fn serves_every_mode_with_every_bootstrap() {
    for (bootstrap, protocol) in [
        (Bootstrap::delta(), "delta"),
        (Bootstrap::sotw(), "sotw"),
        (Bootstrap::legacy(HOST), "sotw"),
    ] {
        let lab = Lab::new(&[HOST]);
        let host = lab.host(0);
        let _servers = [respond(host, 8001, "web"), respond(host, 8004, "late")];
        echo(host, any(8002));
        websocket_echo(host, any(8003));
        let mut agent = agent(&lab, &[]).start();
        let report = cli(host, "doctor").1;
        let absent = contains(&report, "no Envoy has connected");
        absent
            .or_else(|_| contains(&report, "connected Envoys: 0"))
            .unwrap();
        let envoy = Envoy::start(&lab, 0, &bootstrap);
        // Even without services, Envoy must start at once instead of waiting 15 s for a first response.
        eventually("Envoy is up", WAIT_TIMEOUT, || {
            contains(Envoy::admin(host, "/ready")?, "LIVE")
        });
        let chat = target("chat", "ws", 8003, CHAT);
        announce(&lab, &mut agent, &[web(), db(), chat.clone()]);
        wait_served(host, WEB, "web");
        for request in [
            "GET / HTTP/1.0\r\nHost: lab\r\n\r\n",
            "GET / HTTP/1.0\r\n\r\n",
        ] {
            let response = ask(&host.connect(proxied(WEB)).unwrap(), request);
            contains(response, "200 OK").unwrap();
        }
        let stream = wait("tcp is routed", || connect_echo(host, DB));
        let websocket = connect_websocket(host, proxied(CHAT));

        let late = target("late", "http", 8004, LATE);
        announce(&lab, &mut agent, &[db(), chat, late]);
        wait_served(host, LATE, "late");
        wait_closed(host, WEB);
        ping(&stream).and_then(|()| ping(&websocket)).unwrap();

        let status = envoy_status(&agent).unwrap();
        assert_eq!(status["streams"][0]["protocol"], protocol, "{status}");
        assert_eq!(status["nacks"], json!({}), "{}", envoy.log());
        assert_eq!(Envoy::statistic(host, WARMING), Ok(0));
        wait("doctor counts Envoy", || {
            contains(cli(host, "doctor").1, "connected Envoys: 1")
        });
    }
}

#[test]
fn serves_through_an_agent_restart_and_keeps_unchanged_clusters() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    let _servers = [respond(host, 8001, "web"), respond(host, 8004, "late")];
    let mut agent = agent(&lab, &[web()]).start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    wait_served(host, WEB, "web");
    let updates = || Envoy::statistic(host, "cluster_manager.cluster_modified").unwrap();
    let before = updates();
    under_load(host, &[WEB], || {
        agent.kill();
        write_services(&lab, host, &[web(), target("late", "http", 8004, LATE)]);
        agent.restart();
        wait_served(host, LATE, "late");
    });
    serves(host, WEB, "web").unwrap();
    assert_eq!(updates(), before, "unchanged clusters were replaced");
    assert_eq!(Envoy::statistic(host, WARMING), Ok(0));
}

/// Sends a request on an open connection, and returns the response of [`web`].
fn ask(mut stream: &TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    while !response.ends_with("\r\n\r\nweb") {
        let mut byte = [0];
        let outcome = stream.read_exact(&mut byte);
        outcome.unwrap_or_else(|error| panic!("{error} after {response:?}"));
        response.push(byte[0].into());
    }
    response
}

/// Envoy drains the connections of a listener that changes.
#[test]
fn upgrade_and_downgrade_replace_no_listener() {
    let earlier = Release::previous().program();
    for bootstrap in [Bootstrap::delta(), Bootstrap::sotw()] {
        let lab = Lab::new(&[HOST]);
        let host = lab.host(0);
        let _server = respond(host, 8001, "web");
        let mut services = vec![web()];
        let mut agent = agent(&lab, &services).program(&earlier).start();
        let _envoy = Envoy::start(&lab, 0, &bootstrap);
        wait_served(host, WEB, "web");
        let kept = host.connect(proxied(WEB)).unwrap();
        for (port, program) in [(LATE, &sidecar()), (LATE + 1, &earlier)] {
            stop_for_restart(&mut agent);
            agent.replace_program(program);
            services.push(target(&format!("late-{port}"), "http", 8001, port));
            write_services(&lab, host, &services);
            agent.restart();
            wait_served(host, port, "web");
            contains(ask(&kept, GET), "200 OK").unwrap();
            let modified = Envoy::statistic(host, "listener_manager.listener_modified");
            assert_eq!(modified, Ok(0), "{}", program.display());
        }
    }
}

#[test]
fn kept_connections_go_on_when_their_service_moves_to_the_built_in_proxy() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    let _server = respond(host, 8001, "web");
    let mut agent = agent(&lab, &[web()]).start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    wait_served(host, WEB, "web");
    let kept = [(); 2].map(|()| host.connect(proxied(WEB)).unwrap());
    for stream in &kept {
        contains(ask(stream, GET), "server: envoy").unwrap();
    }
    announce(&lab, &mut agent, &[with(web(), "Sticky", "cookie")]);
    wait("Envoy has given up the port", || {
        equals(
            Envoy::statistic(host, "listener_manager.listener_removed")?,
            1,
        )
    });
    cli_ok(host, "wait web");
    // Only the built-in proxy sets the cookie.
    contains(ask(&kept[0], GET), "set-cookie").unwrap();
    stop_for_restart(&mut agent);
    start_again(&mut agent);
    cli_ok(host, "wait web");
    contains(ask(&kept[1], GET), "set-cookie").unwrap();
}

#[test]
fn bad_record_affects_only_its_own_service() {
    let lab = Lab::new(&[HOST, "legacy"]);
    let (host, legacy) = (lab.host(0), lab.host(1));
    let _servers = [respond(host, 8001, "web"), respond(legacy, 8005, "odd")];
    let _squatter = host.listen(any(10077));
    let mut peer = LegacyPeer::start(Arc::clone(legacy), "lab", Timing::GO);
    let odd = "we\"ird'{}<script>$(id) %n ../ü\u{202e}:80,web:10001";
    for (id, service, mode, service_port) in [
        ("3f2a9c0d77e1", "badmode", "smtp", 10005),
        ("3f2a9c0d77e2", "squatted", "http", 10077),
        ("3f2a9c0d77e3", odd, "http", 10006),
        ("3f2a9c0d77e4", "far", "http", 10007),
    ] {
        peer.offer_with(id, service, Status::Alive, |record| {
            mode.clone_into(&mut record.proxy_mode);
            record.ports = Some(vec![LegacyPort {
                kind: "tcp".to_owned(),
                port: 8005,
                service_port,
                ip: legacy.ip.to_string(),
            }]);
        });
    }
    let agent = agent(&lab, &[web()]).first_host().start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    let seed = (host.ip, GOSSIP_PORT).into();
    wait("the legacy peer joins", || peer.join(seed));
    for (port, body) in [(WEB, "web"), (10006, "odd"), (10007, "odd")] {
        wait_served(host, port, body);
    }
    wait_closed(host, 10005);
    let rejected = wait("the rejected listener is reported", || {
        let status = envoy_status(&agent)?;
        equals(&status["streams"][0]["settled"], true)?;
        equals(&status["rejected"][0]["name"], "squatted:10077")?;
        Ok(status["rejected"].clone())
    });
    assert!(rejected[1].is_null(), "{rejected}");
    contains(&rejected[0]["words"], "10077").unwrap();
    contains(cli(host, "doctor").1, "listener squatted:10077").unwrap();
    let series = "sidecar_envoy_rejected{kind=\"listener\"}";
    assert_eq!(metric(&agent, series), Ok(1.0));
    assert_eq!(agent.count_log_lines("Envoy rejected a resource"), 1);
}

#[test]
fn draining_instance_keeps_connections_and_gets_no_new_ones() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    echo(host, any(8002));
    echo(host, any(8003));
    let other = with(target("db", "tcp", 8003, DB), "Hostname", "elsewhere");
    let agent = agent(&lab, &[db(), other]).start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    wait("the service is routed", || connect_echo(host, DB));
    let connect = || [(); 10].map(|()| connect_echo(host, DB).unwrap());
    let earlier = connect();
    drain(&agent, "db");
    let field = |name: &str| {
        let clusters = Envoy::admin(host, "/clusters")?;
        let prefix = format!("db:{DB}::{}:8002::{name}::", host.ip);
        let value = clusters.lines().find_map(|line| line.strip_prefix(&prefix));
        value.map(str::to_owned).ok_or(clusters)
    };
    wait("Envoy has the drain", || {
        contains(field("health_flags")?, "eds")
    });
    let before = field("cx_total").unwrap();
    let later = connect();
    assert_eq!(field("cx_total"), Ok(before));
    earlier.iter().chain(&later).try_for_each(ping).unwrap();
}

#[test]
fn service_settings_reach_envoy_and_are_reloaded() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    let _web = respond(host, 8001, "web");
    echo(host, any(8002));
    let write_settings = |connections: u32| {
        let settings = json!({ "*": {
            "connect_timeout": "1s", "request_timeout": "30s", "idle_timeout": "10m",
            "max_connections": connections, "max_pending_requests": 5, "max_requests": 6,
            "max_retries": 2, "max_requests_per_connection": 100,
            "outlier_detection": {
                "consecutive_5xx": 5, "consecutive_gateway_failure": 4, "interval": "10s",
                "base_ejection_time": "30s", "max_ejection_percent": 50,
            },
        } });
        lab.write("settings.json", &settings.to_string())
    };
    let file = write_settings(7001).display().to_string();
    let agent = agent(&lab, &[web(), db()]);
    let agent = agent.env("SIDECAR_ENVOY_SETTINGS_FILE", &file).start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    for connections in [7001, 7002] {
        write_settings(connections);
        wait("Envoy serves with the settings", || {
            let clusters = Envoy::admin(host, "/clusters")?;
            let limit = format!("default_priority::max_connections::{connections}");
            contains(&clusters, &format!("web:{WEB}::{limit}"))?;
            contains(&clusters, &format!("db:{DB}::{limit}"))?;
            serves(host, WEB, "web")?;
            connect_echo(host, DB)
        });
    }
    assert_eq!(envoy_status(&agent).unwrap()["nacks"], json!({}));
}

#[test]
fn instance_is_ejected_after_gateway_failures() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    let (_web, failing) = (respond(host, 8001, "web"), respond(host, 8004, ""));
    failing.set("/", MockResponse::status(503));
    let settings = json!({ "web": { "outlier_detection": {
        "consecutive_5xx": 1_000_000, "consecutive_gateway_failure": 3,
        "interval": "1h", "base_ejection_time": "1h", "max_ejection_percent": 50,
    } } });
    let file = lab.write("settings.json", &settings.to_string());
    let other = with(target("web", "http", 8004, WEB), "Hostname", "elsewhere");
    let agent = agent(&lab, &[web(), other]);
    let agent = agent.env("SIDECAR_ENVOY_SETTINGS_FILE", &file.display().to_string());
    let (_agent, _envoy) = (agent.start(), Envoy::start(&lab, 0, &Bootstrap::delta()));
    wait("the failing instance gets no more requests", || {
        host.count_responses(WEB, 20)?;
        ensure(failing.request_times("/").len() >= 3, "it was not tried")
    });
}

#[test]
fn lost_syn_only_delays_the_clients_of_a_sole_instance() {
    let lab = Lab::new(&[HOST, "server"]);
    let (host, server) = (lab.host(0), lab.host(1));
    let web_server = respond(server, 8001, "web");
    // A pooled connection would serve the requests whose own connects hang.
    web_server.set_raw(
        "/",
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 3\r\n\r\nweb",
    );
    echo(server, any(8002));
    let services = [web(), db()].map(|mut service| {
        service["Service"]["Ports"][0]["IP"] = server.ip.to_string().into();
        service
    });
    let _agent = agent(&lab, &services).start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    wait_served(host, WEB, "web");
    wait("tcp is routed", || connect_echo(host, DB));
    let lose_syns = |count: usize| {
        let condition = format!("tcp flags == syn numgen inc mod 1000 < {count}");
        lab.drop_packets(1, &condition)
    };

    // These are more than Envoy retries at a time by default.
    let clients = [(); 8].map(|()| host.connect(proxied(WEB)).unwrap());
    let loss = lose_syns(clients.len());
    for mut client in &clients {
        let request = "POST / HTTP/1.1\r\nHost: lab\r\nContent-Length: 0\r\n\r\n";
        client.write_all(request.as_bytes()).unwrap();
    }
    for mut client in &clients {
        let mut status = [0; 12];
        client.read_exact(&mut status).unwrap();
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
    }
    assert_eq!(loss.dropped(), clients.len());
    drop(loss);

    let loss = lose_syns(1);
    connect_echo(host, DB).unwrap();
    assert_eq!(loss.dropped(), 1);
}

#[test]
fn refused_request_goes_to_another_instance_but_a_sent_one_is_not_repeated() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    let server = respond(host, 8001, "web");
    server.set("/unavailable", MockResponse::status(503));
    server.set_raw("/garbled", "no response\r\n\r\n");
    let refusing = with(target("web", "http", 8004, WEB), "Hostname", "elsewhere");
    let _agent = agent(&lab, &[web(), refusing]).start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::delta());
    wait("Envoy has tried both instances", || {
        serves(host, WEB, "web")?;
        let name = format!("cluster.web_{WEB}.upstream_cx_connect_fail");
        ensure(Envoy::statistic(host, &name)? > 0, "no connect has failed")
    });
    host.count_responses(WEB, 10).unwrap();
    for (path, status) in [("/unavailable", 503), ("/garbled", 502)] {
        assert_eq!(host.get(proxied(WEB), path).unwrap().status, status);
        assert_eq!(server.request_times(path).len(), 1, "{path}");
    }
}

#[test]
fn go_sidecar_variables_move_or_disable_the_xds_server() {
    let lab = Lab::new(&[HOST]);
    let host = lab.host(0);
    let _web = respond(host, 8001, "web");
    let address = SocketAddr::from(([192, 168, 168, 170], WEB));
    let moved = agent(&lab, &[web()])
        .env_remove("SIDECAR_PROXY")
        .env("HAPROXY_DISABLE", "true")
        .env("ENVOY_GRPC_PORT", "7790")
        .env("ENVOY_BIND_IP", &address.ip().to_string())
        .env("ENVOY_USE_HOSTNAMES", "true")
        .start();
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::legacy(HOST).at_port(7790));
    wait("the service is routed at Envoy's address", || {
        equals(host.get(address, "/").map_err(describe)?.body, "web")
    });
    let is_open = |port: u16| host.connect((Ipv4Addr::LOCALHOST, port).into()).is_ok();
    assert_eq!([7776, 7790].map(is_open), [false, true]);
    drop(moved);

    let disabled = agent(&lab, &[web()]).env("ENVOY_USE_GRPC_API", "false");
    let disabled = disabled.start();
    assert!(!is_open(7776));
    assert_eq!(envoy_status(&disabled), Ok(Value::Null));
}
