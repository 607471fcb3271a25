//! The `Dockerfile` at the root, and the set-ups that need nothing but Docker. Its base image has the binary under test in place
//! of a compiler.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use blackbox::{DockerDaemon, IMAGE, Lab, Page, Request, project_root, require, sidecar, stripped};

use super::site::{DockerHost, localhost};
use crate::{
    commands::demo::await_samples,
    fixtures::{plane::while_probing, source::assert_parts},
};

/// The programs that the Dockerfile and `packaging/pack image` run.
const TOOLS: &str =
    "bash cat cut date dirname install mkdir mktemp mv readelf realpath rm sh sha256sum stat tar";
const CERTIFICATES: &str = "/etc/ssl/certs/ca-certificates.crt";

/// A host whose daemon has a substitute for the Dockerfile's default base image.
fn with_base_image(lab: &Lab) -> DockerHost<'_> {
    let host = lab.host(0);
    let daemon = DockerDaemon::start(lab, host, "page");
    let tools = TOOLS
        .split(' ')
        .map(|name| (require(name), format!("bin/{name}")));
    let mut files = Vec::from_iter(tools);
    files.extend([
        (require("env"), "usr/bin/env".to_owned()),
        (stripped(lab, &sidecar()).into(), "tmp/sidecar".to_owned()),
        (PathBuf::from(CERTIFICATES), CERTIFICATES[1..].to_owned()),
    ]);
    let files = Vec::from_iter(
        files
            .iter()
            .map(|(path, place)| (Path::new(path), &**place)),
    );
    daemon.import_files(
        lab,
        "rust:1-bookworm",
        &files,
        &["ENV SIDECAR_BIN=/tmp/sidecar"],
    );
    DockerHost { host, daemon }
}

/// The settings of the image `sidecar`, and the names, modes and contents of its files.
fn describe_image(lab: &Lab, docker_host: &DockerHost<'_>) -> String {
    let settings = "{{.Config.Entrypoint}} {{.Config.Cmd}} {{.Config.Env}} {{.Config.WorkingDir}} {{.Config.Labels}} {{.Config.User}}";
    let script = format!(
        "export DOCKER_HOST={}; cd $(mktemp -d -p {})
        docker image inspect --format '{settings}' sidecar
        docker export $(docker create sidecar) | tar -x
        find . -printf '%p %m %U\\n' | sort; find . -type f | sort | xargs sha256sum",
        docker_host.daemon.url(),
        lab.dir().display()
    );
    docker_host.host.output(&["sh", "-ec", &script])
}

#[test]
fn dockerfile_builds_the_packed_image() {
    let lab = Lab::new(&["solo"]);
    let docker_host = with_base_image(&lab);
    docker_host.build(&lab);
    let packed = describe_image(&lab, &docker_host);
    assert_parts(&packed, "./usr/local/bin/sidecar 755 0");
    assert_parts(&packed, "./usr/share/doc/sidecar/copyright 644 0");
    docker_host.daemon.cli("image rm --force sidecar");
    docker_host.run("docker build --quiet --tag sidecar ..", &[]);
    assert_eq!(describe_image(&lab, &docker_host), packed);
}

#[test]
fn readme_reaches_a_service_with_docker_alone() {
    let lab = Lab::new(&["solo"]);
    let docker_host = with_base_image(&lab);
    docker_host.daemon.docker(&["tag", IMAGE, "nginx"]);
    let [_package, container, labels] = &Page::read("README.md").section("## One host")[..] else {
        panic!("expected three blocks");
    };
    let script = format!(
        r#"sudo() {{ "$@"; }}
        export DOCKER_HOST={} PATH=/usr/local/bin:/usr/bin:/bin
        mount -t tmpfs none /usr/local/bin; cd {}
        {}{}"#,
        docker_host.daemon.url(),
        project_root().display(),
        container.text,
        labels.text
    );
    let output = docker_host
        .host
        .output(&["unshare", "--mount", "sh", "-ec", &script]);
    assert!(output.ends_with("\npage"), "{output}");
}

/// Three hosts, reached by published ports of this one.
#[test]
fn playground_builds_its_image_and_follows_failed_checks_and_restarts() {
    let lab = Lab::new(&["solo"]);
    let docker_host = with_base_image(&lab);
    let compose = |command| docker_host.compose(&["compose.playground.yaml"], command, "");
    let service_ports = [9500, 9501, 9502].map(localhost);
    let all = ["host1", "host2", "host3"];
    compose("up --detach");
    await_samples(docker_host.host, service_ports, &all);
    assert!(docker_host.browse("/ui/").contains("<html"));
    for port in [7777, 7778, 7779, 8081, 8082, 8083, 9500, 9501, 9502] {
        let host = docker_host.host;
        let is_public = host.connect((host.ip, port).into()).is_ok();
        assert!(!is_public, "{port} is open to other machines");
    }

    for change in ["restart hello2", "up --detach --force-recreate"] {
        compose(change);
        await_samples(docker_host.host, service_ports, &all);
    }
    // The clients of the first host notice neither the restart of another agent nor a failed check.
    let client = docker_host.host;
    let request = || assert_eq!(client.get(service_ports[0], "/").unwrap().status, 200);
    while_probing(Duration::from_millis(20), request, || {
        compose("restart host2");
        await_samples(docker_host.host, service_ports, &all);
        let fail = Request::post("/health?status=500");
        let response = docker_host.host.request(localhost(8082), &fail);
        response.expect("the sample responds");
        await_samples(docker_host.host, service_ports, &["host1", "host3"]);
    });

    compose("down");
    for port in service_ports {
        assert!(
            docker_host.host.connect(port).is_err(),
            "{port} is still open"
        );
    }
}
