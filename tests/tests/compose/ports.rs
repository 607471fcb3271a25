//! The ports of a project's services, as their callers see them.

use blackbox::{Agent, Engine, IMAGE, Lab, ProjectDirectory, sidecar, stripped};

use super::{agents, assert_says};
use crate::{check::*, plane_fixtures::*};

/// Starts `web`, and a `db` with these further settings. Both are idle.
fn shop<'lab>(lab: &'lab Lab, engine: &Engine, settings: &str) -> ProjectDirectory<'lab> {
    let project = ProjectDirectory::new(lab, 0, engine, "shop");
    let idle = format!("image: {IMAGE}, command: [/bin/busybox, sleep, 1d], stop_signal: SIGKILL");
    project.write(
        "compose.yaml",
        &format!(
            "services:\n  web: {{ {idle}, depends_on: [db] }}\n  db: {{ {idle}, {settings} }}\n"
        ),
    );
    project.types("sidecar compose web db && docker compose up -d");
    project
}

fn host() -> (Lab, Engine, Agent) {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start_newest(&lab, lab.host(0), "rows");
    let agent = agents(&lab, std::slice::from_ref(&engine)).remove(0);
    (lab, engine, agent)
}

fn listen(project: &ProjectDirectory<'_>, address: &str) {
    project.types(&format!(
        "docker exec shop-db-1 /bin/busybox httpd -h /www -p {address}"
    ));
}

fn await_answer(project: &ProjectDirectory<'_>, port: u16) {
    let call = format!("timeout 5 docker exec shop-web-1 /bin/busybox wget -qO- http://db:{port}/");
    wait("db answers", || equals(project.attempts(&call)?, "rows"));
}

fn await_doctor(project: &ProjectDirectory<'_>, text: &str) {
    wait(text, || {
        contains(project.types("sidecar doctor || true"), text)
    });
}

#[test]
fn undeclared_port_is_announced_unless_it_is_on_loopback() {
    let (lab, engine, _agent) = host();
    let project = shop(&lab, &engine, "");
    listen(&project, "127.0.0.1:3001");
    listen(&project, "3000");
    await_answer(&project, 3000);
    let explanation = project.types("sidecar explain shop/db");
    assert_says(&explanation, &["db:3000 leads to"]);
    assert!(!explanation.contains("db:3001"), "{explanation}");
}

#[test]
fn agent_in_a_container_needs_the_proc_of_its_host() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), "");
    let program = stripped(&lab, &sidecar());
    engine.import_files(&lab, "agent", &[(program.as_ref(), "sidecar")], &[]);
    engine.run_script(
        "db",
        "--user 999 -l SidecarCompose=shop/db",
        "/bin/busybox httpd -f -p 3000",
    );
    let project = ProjectDirectory::new(&lab, 0, &engine, "shop");
    let start = |options: &str| {
        let socket = engine.socket().display();
        engine.cli(&format!("run -d --name agent --network host --cap-drop ALL -v {socket}:/var/run/docker.sock {options} agent /sidecar"));
    };
    let mount = "-v /proc:/host/proc:ro";
    start("");
    await_doctor(&project, mount);
    engine.cli("rm -f agent");
    start(mount);
    wait("the port is routed", || {
        contains(
            project.attempts("sidecar explain shop/db")?,
            "db:3000 leads to",
        )
    });
}

#[test]
fn each_port_is_refused_until_the_service_listens_there() {
    let (lab, engine, _agent) = host();
    let project = shop(&lab, &engine, "expose: ['5432']");
    for port in [80, 5432] {
        let test = format!("docker exec shop-web-1 /bin/busybox nc db {port} -e /bin/busybox true");
        assert_says(&project.attempts(&test).unwrap_err(), &["refused"]);
        listen(&project, &port.to_string());
        await_answer(&project, port);
    }
}

#[test]
fn failing_healthcheck_keeps_calls_away_only_after_it_has_passed() {
    let (lab, engine, _agent) = host();
    let project = shop(
        &lab,
        &engine,
        "healthcheck: { test: test -e /well, interval: 500ms, retries: 1 }",
    );
    listen(&project, "80");
    await_answer(&project, 80);
    await_doctor(&project, "shop/db gets calls although");
    assert_says(
        &project.types("sidecar explain shop/db"),
        &["gets calls by name"],
    );
    assert_says(
        &project
            .attempts("sidecar wait shop/db --timeout 1s")
            .unwrap_err(),
        &["shop/db"],
    );

    project.types("docker exec shop-db-1 /bin/busybox touch /well && sidecar wait shop/db");
    project.types("docker exec shop-db-1 /bin/busybox rm /well");
    wait("db is not routed", || {
        let explanation = project.attempts("sidecar explain shop/db");
        ensure(explanation.is_err(), explanation)
    });
}
