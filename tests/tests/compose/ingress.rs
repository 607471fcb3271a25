//! The label `SidecarIngress`.

use blackbox::{Image, Traffic, require};

use super::*;

const PUBLISHED_PORT: u16 = 8080;

fn services() -> String {
    format!(
        "services:
  web:
    image: lab/app:1
    command: [/sh, -c, '${{START:-exec}} /lab-backend 0.0.0.0:80 $ANSWER']
    ports: ['{PUBLISHED_PORT}:80']
    labels: {{ SidecarIngress: '${{INGRESS:-true}}' }}
"
    )
}

#[test]
fn published_port_stays_open_through_a_good_and_a_broken_release() {
    let lab = Lab::new(&["one", "two", "visitor"]);
    let daemons = [
        DockerDaemon::start_newest(&lab, lab.host(0), "one"),
        DockerDaemon::start(&lab, lab.host(1), "two"),
    ];
    let _agents = agents(&lab, &daemons);
    let backend = Path::new(env!("CARGO_BIN_EXE_lab-backend"));
    let image = Image::from_files(
        &lab,
        &[(&*require("busybox"), "sh"), (backend, "lab-backend")],
    );
    let [one, two] = [0, 1].map(|host| {
        daemons[host].import(&image, "lab/app:1", &[]);
        let project = ProjectDirectory::new(&lab, host, &daemons[host], "shop");
        project.write("compose.yaml", &services());
        project.write(".env", &format!("ANSWER={}", lab.host(host).name));
        project
    });
    let visitor = lab.host(2);
    let entrance = |host| SocketAddr::from((lab.host(host).ip, PUBLISHED_PORT));
    let gets = |host, path, part: &str| {
        wait(part, || {
            let response = visitor.get_with_timeout(entrance(host), path, WAIT_TIMEOUT);
            contains(response.map_err(describe)?.body, part)
        });
    };

    one.run("sidecar deploy web --http web --watch 0s");
    gets(0, "/head", &format!("x-forwarded-for: {}\r\n", visitor.ip));
    let started = || daemons[0].inspect("shop-web-ingress-1")["State"]["StartedAt"].clone();
    let first_start = started();
    let traffic = Traffic::start(visitor, entrance(0), 20);
    one.run("ANSWER=good sidecar deploy --watch 0s");
    let broken = one.run("START=false sidecar deploy || echo \"exit $?\"");
    assert_says(&broken, &["exit 6"]);
    let report = traffic.stop();
    assert!(report.failures.is_empty(), "{:#?}", report.failures);
    gets(0, "/", "good");
    assert_eq!(started(), first_start);
    wait("the visitors are counted", || {
        contains(one.try_run("sidecar top --json")?, "shop/web")
    });
    one.run("docker stop shop-web-ingress-1");

    // The port passes from a container of plain Compose to the stand-in, and back.
    two.run("docker compose up -d");
    let added = two.run("sidecar compose web --http= && docker compose up -d");
    assert_says(&added, &["In tcp mode, the client's IP address is lost"]);
    gets(1, "/", "two");
    gets(1, "/", "good");
    two.run("export INGRESS=false; sidecar compose && docker compose up -d");
    gets(1, "/", "two");
    assert_eq!(two.run("docker ps -aqf name=ingress"), "");

    wait("the stopped stand-in is reported", || {
        contains(
            one.run("sidecar doctor || true"),
            "connections to shop/web is not connected",
        )
    });
}
