//! Labels, ports and networks of containers, and the resulting records, routes and remarks.

use blackbox::{IMAGE, Status, eventually};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::get_json,
    check::{WAIT_TIMEOUT, ensure},
    docker::{DockerFixture, HTTP_CHECK, WEB},
    source::{assert_parts, has_parts, local_status, record},
};

/// Waits for the record of a service, and returns its ports as `IP:PORT/TYPE <- ServicePort`, sorted.
fn ports(docker: &DockerFixture, service: &str) -> Vec<String> {
    let ports = eventually(&format!("{service} is announced"), WAIT_TIMEOUT, || {
        let record = record(docker.agent(), service);
        record["Ports"]
            .as_array()
            .cloned()
            .ok_or_else(|| record.to_string())
    });
    let describe = |port: &Value| {
        let [ip, number, kind, service_port] =
            ["IP", "Port", "Type", "ServicePort"].map(|key| &port[key]);
        format!("{ip}:{number}/{kind} <- {service_port}").replace('"', "")
    };
    let mut ports: Vec<_> = ports.iter().map(describe).collect();
    ports.sort();
    ports
}

/// A container without labels has its image's name and is not routed. Those with
/// `SidecarDiscover=false` and those of `docker compose run` are skipped.
#[test]
fn labels_and_published_ports_become_records_and_routes() {
    let docker = DockerFixture::alone();
    let (daemon, agent) = (&docker.daemon, docker.agent());
    daemon.run(
        "hidden",
        "--network none -l ServiceName=hidden -l SidecarDiscover=false",
    );
    let one_off = "-l com.docker.compose.oneoff=True";
    daemon.run(
        "job",
        &format!("--network none -l ServiceName=job {one_off}"),
    );

    daemon.run("web", &format!("{WEB} {HTTP_CHECK}"));
    let port = daemon.published_port("web");
    assert_eq!(
        ports(&docker, "web"),
        [format!("10.88.0.1:{port}/tcp <- 9500")]
    );
    let web = record(agent, "web");
    assert_eq!(
        [&web["Image"], &web["Hostname"], &web["ProxyMode"]],
        [IMAGE, "dock", "http"]
    );
    docker.await_served(9500);

    // A later container is listed, so the hidden ones have been processed.
    assert_eq!(record(agent, "job"), Value::Null);
    assert_eq!(record(agent, "hidden"), Value::Null);
    assert_eq!(local_status(agent)["remarks"], json!([]));

    daemon.run("plain", "-P");
    let port = daemon.published_port("plain");
    assert_eq!(
        ports(&docker, IMAGE),
        [format!("10.88.0.1:{port}/tcp <- 0")]
    );

    // The wildcard addresses of both families count as one port, at the advertise address.
    let many = "-p 127.0.0.1:18080:80 -p 18081:81 -p 18053:53/udp -l ServiceName=many -l ProxyMode=tcp \
                -l ServicePort_80=9501 -l ServicePort_81=9502 -l ServicePort_53=9503 -l HealthCheck=AlwaysSuccessful";
    daemon.run("many", many);
    let expected = [
        "10.88.0.1:18053/udp <- 9503",
        "10.88.0.1:18081/tcp <- 9502",
        "127.0.0.1:18080/tcp <- 9501",
    ];
    assert_eq!(ports(&docker, "many"), expected);
    assert_eq!(record(agent, "many")["ProxyMode"], "tcp");
    // The container listens on only one of its ports.
    docker.await_served(9501);

    let routes = get_json(agent, "/api/v2/routes").unwrap();
    let service_ports = |protocol: &str| {
        let routes = routes[protocol].as_array().expect("a list").iter();
        Vec::from_iter(routes.map(|route| route["service_port"].clone()))
    };
    assert_eq!(service_ports("routes"), [9500, 9501, 9502]);
    assert_eq!(service_ports("udp_routes"), [9503]);
    assert!(!routes.to_string().contains(IMAGE), "{routes}");
}

#[test]
fn host_and_user_networks_need_no_published_port() {
    let docker = DockerFixture::alone();
    docker
        .daemon
        .cli("network create --subnet 172.28.0.0/24 backend");
    for (network, port, ip) in [("host", 9504, "10.88.0.1"), ("backend", 9505, "172.28.0.2")] {
        let options = format!(
            "--network {network} -l SidecarNetwork={network} -l ServiceName=in-{network} \
             -l ServicePort_80={port} -l HealthCheck=Tcp"
        );
        let name = format!("in-{network}");
        docker.daemon.run(&name, &options);
        assert_eq!(ports(&docker, &name), [format!("{ip}:80/tcp <- {port}")]);
        docker.await_served(port);
    }
}

/// Docker's port proxy accepts connections to 127.0.0.1 before it connects to the container.
#[test]
fn tcp_check_fails_without_a_listener_behind_the_port_proxy() {
    let docker = DockerFixture::alone();
    let options = |name, port| {
        format!(
            "-p 127.0.0.1:{port}:80 -l ServiceName={name} -l ServicePort_80=9500 -l HealthCheck=tcp"
        )
    };
    docker.daemon.run("served", &options("served", 18080));
    docker
        .daemon
        .run_script("idle", &options("idle", 18081), "busybox sleep 3600");
    docker.await_listed("served", &[Status::Alive]);
    docker.await_listed("idle", &[Status::Unhealthy]);
    assert_parts(
        &local_status(docker.agent())["checks"],
        "no process listens on",
    );
}

/// They raise no problem and are never unhealthy. A server that does not speak HTTP gets at most
/// one connection.
#[test]
fn containers_without_labels_are_left_alone() {
    let docker = DockerFixture::alone();
    let (daemon, agent) = (&docker.daemon, docker.agent());
    // Each server logs its connections. Like MariaDB it greets, or like PostgreSQL it closes.
    let servers = [
        ("usual", "-p 127.0.0.1:18080:3306", 3306, "echo hello", 0),
        ("moved", "-p 3307 --expose 3306", 3307, "echo hello", 0),
        ("greets", "-p 127.0.0.1:18081:4000", 4000, "echo hello", 1),
        ("closes", "-p 4000", 4000, "true", 1),
        ("labelled", "-p 4000 -l Weight=1", 4000, "echo hello", 1),
    ];
    for (name, options, port, response, _) in servers {
        let script = format!(
            r#"busybox nc -ll -p {port} -e /bin/sh -c "echo connection > /proc/1/fd/1; {response}; read line"; exit"#
        );
        daemon.run_script(name, options, &script);
    }
    // It has no `/version`.
    daemon.run("page", "-P");
    daemon.run_script("idle", "-P", "busybox sleep 3600");
    daemon.run("paused", "--network none");
    daemon.cli("pause paused");

    eventually(
        "all ports have had several Tcp checks",
        WAIT_TIMEOUT,
        || {
            let checks = local_status(agent)["checks"].take();
            let all = checks.as_object().expect("a map").values();
            let passed = all.filter(|check| {
                check["kind"] == "Tcp"
                    && check["status"] == "Alive"
                    && check["in_a_row"].as_u64() > Some(1)
            });
            ensure(passed.count() == servers.len() + 1, &checks)
        },
    );
    for (name, .., connections) in servers {
        let log = daemon.cli(&format!("logs {name}"));
        assert_eq!(log.matches("connection").count(), connections, "{name}");
    }
    let problems = local_status(agent)["problems"].to_string();
    assert!(
        !problems.contains(IMAGE) && !problems.contains("paused"),
        "{problems}"
    );
    let unhealthy = get_json(agent, "/api/v2/instances?status=Unhealthy").unwrap();
    assert_eq!(unhealthy["instances"], json!([]));
}

#[test]
fn invalid_labels_cause_remarks_and_affect_no_other_container() {
    let docker = DockerFixture::alone();
    let (daemon, agent) = (&docker.daemon, docker.agent());
    daemon.run(
        "typos",
        "-P -l ServiceName=typos -l ServicePort_81=9501 -l HealtCheck=HttpGet",
    );
    let endless =
        r#"{{ define "a" }}{{ template "a" }}{{ template "a" }}{{ end }}{{ template "a" }}"#;
    let template =
        json!({ "ServiceName": "endless", "HealthCheck": "HttpGet", "HealthCheckArgs": endless });
    for (name, labels) in [
        ("long", json!({ "ServiceName": "x".repeat(1 << 20) })),
        ("html", json!({ "ServiceName": "<script>" })),
        ("endless", template),
    ] {
        let description =
            json!({ "Image": IMAGE, "Labels": labels, "HostConfig": { "NetworkMode": "none" } });
        daemon.run_with_config(name, &description);
    }
    let typos =
        "ServicePort_81 … not exposed; … listens on 80 … HealtCheck … did you mean HealthCheck?";
    eventually("each container has its remark", WAIT_TIMEOUT, || {
        has_parts(docker.diagnostics("typos"), typos)?;
        has_parts(docker.diagnostics("long"), "1048576")?;
        has_parts(docker.diagnostics("html"), "invalid character '<'")?;
        has_parts(&local_status(agent)["checks"], "template")
    });
    assert_eq!(agent.count_log_lines("did you mean HealthCheck?"), 1);
    for path in ["/api/services.json", "/servers", "/metrics", "/state.json"] {
        let response = agent.api(path).expect("the API responds");
        let is_clean = !response.body.contains("<script") && !response.body.contains("xxxx");
        assert!(response.status == 200 && is_clean, "{path}: {response:?}");
    }

    daemon.run("web", WEB);
    docker.await_served(9500);
    daemon.cli("rm -f long typos");
    eventually("remarks end with their containers", WAIT_TIMEOUT, || {
        let remarks = docker.diagnostics("long") + &docker.diagnostics("typos");
        ensure(remarks.is_empty(), remarks)
    });
}
