//! The ports of a project's services, as their callers see them.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
};

use blackbox::{Agent, DockerDaemon, IMAGE, Lab, ProjectDirectory, sidecar, stripped};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{agents, assert_says};
use crate::{
    fixtures::{
        agent::{get_json, stop},
        check::*,
        cluster::post,
        plane::*,
    },
    upgrade::replace,
};

/// Starts `web`, and a `db` with these further settings. Both are idle.
fn shop<'lab>(lab: &'lab Lab, daemon: &DockerDaemon, settings: &str) -> ProjectDirectory<'lab> {
    let project = ProjectDirectory::new(lab, 0, daemon, "shop");
    let idle = format!("image: {IMAGE}, command: [/bin/busybox, sleep, 1d], stop_signal: SIGKILL");
    project.write(
        "compose.yaml",
        &format!(
            "services:\n  web: {{ {idle}, depends_on: [db] }}\n  db: {{ {idle}, {settings} }}\n"
        ),
    );
    project.run("sidecar compose web db && docker compose up -d");
    project
}

fn host() -> (Lab, DockerDaemon, Agent) {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start_newest(&lab, lab.host(0), "rows");
    let agent = agents(&lab, std::slice::from_ref(&daemon)).remove(0);
    (lab, daemon, agent)
}

fn listen(project: &ProjectDirectory<'_>, address: &str) {
    project.run(&format!(
        "docker exec shop-db-1 /bin/busybox httpd -h /www -p {address}"
    ));
}

fn await_answer(project: &ProjectDirectory<'_>, port: u16) {
    let call = format!("timeout 5 docker exec shop-web-1 /bin/busybox wget -qO- http://db:{port}/");
    wait("db answers", || equals(project.try_run(&call)?, "rows"));
}

fn await_doctor(project: &ProjectDirectory<'_>, text: &str) {
    wait(text, || {
        contains(project.run("sidecar doctor || true"), text)
    });
}

#[test]
fn undeclared_port_is_announced_unless_it_is_on_loopback() {
    let (lab, daemon, agent) = host();
    let project = shop(&lab, &daemon, "");
    listen(&project, "127.0.0.1:3001");
    listen(&project, "3000");
    await_answer(&project, 3000);
    let explanation = project.run("sidecar explain shop/db");
    assert_says(&explanation, &["db:3000 routes to"]);
    assert!(!explanation.contains("db:3001"), "{explanation}");
    let service = get_json(&agent, "/api/v2/services/shop%2Fdb").unwrap();
    let ports = service["instances"][0]["ports"].as_array().unwrap().iter();
    let ports = ports.map(|port| format!("{} {}", port["port"], port["observed"]));
    assert_eq!(Vec::from_iter(ports), ["80 null", "3000 true"]);
}

#[test]
fn agent_in_a_container_needs_the_proc_of_its_host() {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "");
    let program = stripped(&lab, &sidecar());
    daemon.import_files(&lab, "agent", &[(program.as_ref(), "sidecar")], &[]);
    daemon.run_script(
        "db",
        "--user 999 -l SidecarCompose=shop/db",
        "/bin/busybox httpd -f -p 3000",
    );
    let project = ProjectDirectory::new(&lab, 0, &daemon, "shop");
    let start = |options: &str| {
        let socket = daemon.socket().display();
        daemon.cli(&format!("run -d --name agent --network host --cap-drop ALL -v {socket}:/var/run/docker.sock {options} agent /sidecar"));
    };
    let mount = "-v /proc:/host/proc:ro";
    start("");
    await_doctor(&project, mount);
    daemon.cli("rm -f agent");
    start(mount);
    wait("the port is routed", || {
        contains(
            project.try_run("sidecar explain shop/db")?,
            "db:3000 routes to",
        )
    });
}

#[test]
fn each_port_is_refused_until_the_service_listens_there() {
    let (lab, daemon, _agent) = host();
    let project = shop(&lab, &daemon, "expose: ['5432']");
    for port in [80, 5432] {
        let test = format!("docker exec shop-web-1 /bin/busybox nc db {port} -e /bin/busybox true");
        assert_says(&project.try_run(&test).unwrap_err(), &["refused"]);
        listen(&project, &port.to_string());
        await_answer(&project, port);
    }
}

#[test]
fn failing_healthcheck_keeps_calls_away_only_while_another_instance_is_healthy() {
    let (lab, daemon, agent) = host();
    let project = shop(
        &lab,
        &daemon,
        "healthcheck: { test: test -e /well, interval: 500ms, retries: 1 }",
    );
    listen(&project, "80");
    await_answer(&project, 80);
    await_doctor(&project, "shop/db gets traffic although");
    assert_says(
        &project.run("sidecar explain shop/db"),
        &["still gets connections"],
    );
    assert_says(
        &project
            .try_run("sidecar wait shop/db --timeout 1s")
            .unwrap_err(),
        &["shop/db"],
    );

    project.run("docker exec shop-db-1 /bin/busybox touch /well && sidecar wait shop/db");
    project.run("docker exec shop-db-1 /bin/busybox rm /well");
    await_doctor(&project, "shop/db gets traffic although");
    await_answer(&project, 80);

    let id = daemon.cli("ps -q --filter name=shop-db-1");
    let await_routed = |is_routed: bool| {
        wait("the route follows", || {
            let routes = get_json(&agent, "/api/v2/routes")?["named_routes"].to_string();
            ensure(routes.contains(&id) == is_routed, routes)
        });
    };
    project.run(&format!("sidecar drain {id}"));
    await_routed(false);
    project.run(&format!("sidecar undrain {id} || true"));
    await_routed(true);
    daemon.run("healthy", "-l SidecarCompose=shop/db");
    await_routed(false);
}

/// The document of a container of the first host.
fn detail(agent: &Agent, daemon: &DockerDaemon, container: &str) -> Result<Value, String> {
    let id = daemon.cli(&format!("ps -q --filter name={container}"));
    get_json(agent, &format!("/api/v2/instances/dock/{id}"))
}

#[test]
fn agent_gives_a_deploy_portless_services_called_ports_and_holds() {
    let (lab, daemon, agent) = host();
    let project = shop(&lab, &daemon, "expose: ['5432']");
    let shows = |container: &str, pointer: &str, value: Value| {
        wait(pointer, || {
            equals(
                detail(&agent, &daemon, container)?.pointer(pointer),
                Some(&value),
            )
        });
    };
    shows("shop-db-1", "/instance/status", json!("Unhealthy"));
    let volume = daemon.cli("volume ls -q --filter label=SidecarComposeChoice");
    let label = project.run(&format!(
        "docker volume inspect -f '{{{{.Labels.SidecarComposeChoice}}}}' {volume}"
    ));
    let mut choice: Value = serde_json::from_str(&label).unwrap();
    choice["number"] = json!(99);
    choice["choice"]["portless"] = json!(["db"]);
    project.run(&format!(
        "docker volume create --label 'SidecarComposeChoice={choice}' {volume}9"
    ));
    shows("shop-db-1", "/instance/status", json!("Alive"));
    listen(&project, "80");
    listen(&project, "5432");
    shows("shop-db-1", "/check/kind", json!("Tcp"));

    await_answer(&project, 5432);
    shows("shop-db-1", "/called_ports", json!([5432]));

    daemon.run("next", "-l SidecarCompose=shop/db");
    shows("next", "/instance/status", json!("Alive"));
    let [old, new] =
        ["shop-db-1", "next"].map(|name| daemon.cli(&format!("ps -q --filter name={name}")));
    let take = format!("take?except={old}");
    for (command, status) in [(&*take, "Draining"), ("end", "Alive"), (&*take, "Draining")] {
        let path = format!("/api/v2/holds/shop%2Fdb/{command}");
        assert_eq!(post(&agent, &path).status, 200);
        let detail = get_json(&agent, &format!("/api/v2/instances/dock/{new}")).unwrap();
        assert_eq!(detail["instance"]["status"], status);
    }
    shows("next", "/instance/status", json!("Alive"));
}

/// ID and address of the stand-in for `db`.
fn stand_in(daemon: &DockerDaemon) -> (String, SocketAddr) {
    let id = daemon.cli("ps -q --filter label=SidecarStandIn=shop/db");
    let networks = &daemon.inspect(&id)["NetworkSettings"]["Networks"];
    let ip = networks["shop_default"]["IPAddress"].as_str().unwrap();
    (id, SocketAddr::new(ip.parse().unwrap(), 80))
}

fn waiting_client(lab: &Lab, address: SocketAddr) -> TcpStream {
    let mut client = lab.host(0).connect(address).unwrap();
    client.write_all(b"GET / HTTP/1.0\r\n").unwrap();
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    client
}

#[track_caller]
fn assert_ends(mut client: TcpStream) {
    let read = client.read(&mut [0]).map_err(|error| error.kind());
    assert!(
        matches!(read, Ok(0) | Err(ErrorKind::ConnectionReset)),
        "{read:?}"
    );
}

#[test]
fn connect_waits_for_the_next_instance_which_may_be_one_of_run() {
    let (lab, daemon, _agent) = host();
    let project = shop(&lab, &daemon, "");
    listen(&project, "80");
    await_answer(&project, 80);
    let (_, address) = stand_in(&daemon);
    project.run("docker stop shop-db-1");
    wait("a port loop waits", || {
        let connected = lab.host(0).connect(address);
        equals(
            connected.err().map(|error| error.kind()),
            Some(ErrorKind::TimedOut),
        )
    });
    let serve = "/bin/busybox httpd -h /www -p 80; until [ -e /end ]; do /bin/busybox sleep 1; done; exit 3";
    project.run(&format!(
        "docker compose run -d --use-aliases --name once db /bin/sh -c '{serve}'"
    ));
    await_answer(&project, 80);

    // Its failure is no crash of the service.
    project.run("docker exec -d once /bin/busybox touch /end; docker wait once");
    wait("db has no instance", || {
        let explanation = project.try_run("sidecar explain shop/db");
        ensure(explanation.is_err(), explanation)
    });
    let findings = project.run("sidecar doctor || true");
    assert!(!findings.contains("container once"), "{findings}");
}

#[test]
fn shared_alias_does_not_wait_for_a_stopped_service_and_a_missing_stand_in_is_reported() {
    let (lab, daemon, _agent) = host();
    let project = ProjectDirectory::new(&lab, 0, &daemon, "shop");
    // In this mode, the port of any other service would stay open.
    project.write(
        "compose.yaml",
        &format!(
            "services:
  web: {{ image: {IMAGE}, stop_signal: SIGKILL }}
  db: &db {{ image: {IMAGE}, stop_signal: SIGKILL, labels: [ProxyMode=http], networks: {{ default: {{ aliases: [pool] }} }} }}
  spare: *db
"
        ),
    );
    project.run("sidecar compose web db spare && docker compose up -d --no-deps web db spare");
    await_doctor(&project, "a stand-in container is stopped or disconnected");
    project.run("docker compose up -d");
    await_answer(&project, 80);
    let (_, address) = stand_in(&daemon);
    project.run("docker stop shop-db-1");
    wait("clients are refused", || {
        let connected = lab.host(0).connect(address);
        equals(
            connected.err().map(|error| error.kind()),
            Some(ErrorKind::ConnectionRefused),
        )
    });
}

#[test]
fn killed_stand_in_ends_the_connections_of_this_proxy_and_the_one_before() {
    let (lab, daemon, mut agent) = host();
    let project = shop(&lab, &daemon, "");
    listen(&project, "80");
    await_answer(&project, 80);
    let (id, address) = stand_in(&daemon);
    let accepted_client = || {
        let client = waiting_client(&lab, address);
        // Clients are accepted in their order.
        await_answer(&project, 80);
        client
    };
    let earlier = accepted_client();
    agent.set_env("SIDECAR_PROXY_THREADS", "3");
    replace(&mut agent, &sidecar());
    let later = accepted_client();
    assert_eq!(lab.host(0).processes("proxy-worker").len(), 2);
    daemon.cli(&format!("kill {id}"));
    assert_ends(later);
    assert_ends(earlier);
}

#[test]
fn stand_in_without_a_proxy_is_reported_and_refuses_its_clients() {
    let (lab, daemon, mut agent) = host();
    let project = shop(&lab, &daemon, "");
    listen(&project, "80");
    await_answer(&project, 80);
    let (_, address) = stand_in(&daemon);
    stop(&mut agent, Signal::TERM);
    let moved = lab.dir().join("moved");
    agent.set_env("SIDECAR_STATE_DIR", moved.to_str().unwrap());
    start_again(&mut agent);
    let client = waiting_client(&lab, address);
    await_doctor(&project, "a stand-in container is stopped");
    await_doctor(&project, "deploy the project again");
    assert_ends(client);
    assert_eq!(
        lab.host(0).connect(address).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    project.run("sidecar compose && docker compose up -d");
    // Compose may have restarted it with its stand-in.
    project.run("docker restart shop-db-1");
    listen(&project, "80");
    await_answer(&project, 80);
}
