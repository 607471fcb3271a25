//! Labels that a container inherits from its image.

use std::fs;

use blackbox::{DockerDaemon, IMAGE, Lab, Release, Status, eventually, project_root, sidecar};

use super::{Shell, WAIT_TIMEOUT, sources::expect_no_problems};
use crate::fixtures::{
    docker::{DockerFixture, PAGE, WEB},
    source::local_status,
};

const IGNORED: &str = "has labels from its image";

/// Builds an image with these labels.
fn build(daemon: &DockerDaemon, image: &str, labels: &str) {
    let base = daemon.cli(&format!("create {IMAGE}"));
    daemon.cli(&format!("commit --change 'LABEL {labels}' {base} {image}"));
}

/// Starts a container whose image names its service.
fn run_service(daemon: &DockerDaemon, image: &str, service: &str, port: u16) {
    let labels = format!("ServiceName={service} ServicePort_80={port} HealthCheck=Tcp");
    build(daemon, image, &format!("{labels} SidecarListener={port}"));
    daemon.cli(&format!("run -d -P --name {service} {image}"));
}

/// A host without seeds, on which the image `vendor/tool` ran before the first agent.
fn fresh_host(docker_url: impl FnOnce(&Lab, &DockerDaemon) -> String) -> DockerFixture {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    run_service(&daemon, "vendor/tool:1", "tool", 9501);
    let url = docker_url(&lab, &daemon);
    let agents = vec![daemon.agent(&lab, 0).env("DOCKER_URL", &url).start()];
    DockerFixture {
        agents,
        daemon,
        lab,
    }
}

#[test]
fn image_names_no_service_on_a_closed_host_until_it_is_trusted() {
    let mut docker = fresh_host(|_, daemon| daemon.url());
    let shell = Shell::beside(&docker);
    docker.daemon.run("web", WEB);
    docker.await_served(9500);
    let setting = shell.remedy("explain tool", IGNORED);
    assert_eq!(setting, "SIDECAR_TRUSTED_IMAGES=vendor/tool");
    let status = shell.run("sidecar status || true");
    assert!(status.contains(IGNORED), "{status}");
    docker.check_listed("tool", &[]).unwrap();
    docker.check_closed(9501).unwrap();
    let listeners = |docker: &DockerFixture| local_status(docker.agent())["listeners"].to_string();
    assert!(!listeners(&docker).contains("/sidecar/update"));
    assert_eq!(docker.agent().count_log_lines(IGNORED), 1);

    shell.corrects_setting(&mut docker.agents[0], IGNORED);
    docker.await_served(9501);
    assert!(listeners(&docker).contains("/sidecar/update"));
}

#[test]
fn open_host_runs_the_command_of_an_image_only_if_it_is_trusted() {
    let mut docker = DockerFixture::start(&[], &[], &[("SIDECAR_SEEDS", "127.0.0.1")]);
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    let marker = docker.lab.dir().join("marker");
    let check = format!(
        "HealthCheck=External HealthCheckArgs=\"touch {}\"",
        marker.display()
    );
    build(
        daemon,
        "vendor/tool:1",
        &format!("ServiceName=tool ServicePort_80=9501 {check}"),
    );
    daemon.cli("run -d -P --name tool vendor/tool:1");
    let own =
        "-l ServiceName=own -l ServicePort_80=9502 -l HealthCheck=External -l HealthCheckArgs=true";
    daemon.cli(&format!("run -d -P {own} vendor/tool:1"));
    run_service(daemon, "team/shop:1", "shop", 9500);
    docker.await_served(9500);
    docker.await_served(9502);
    docker.await_listed("tool", &[Status::Unhealthy]);
    docker.check_closed(9501).unwrap();
    assert!(!marker.exists());

    shell.corrects_setting(&mut docker.agents[0], "may not run a command");
    docker.await_served(9501);
    assert!(marker.exists());
    expect_no_problems(&shell);
}

#[test]
fn repository_that_was_routed_before_the_upgrade_stays_routed() {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    let release = Release::of("0.9.0").program();
    let agents = vec![daemon.agent(&lab, 0).program(&release).start()];
    let mut docker = DockerFixture {
        agents,
        daemon,
        lab,
    };
    let shell = Shell::beside(&docker);
    run_service(&docker.daemon, "team/shop:1", "shop", 9500);
    docker.await_served(9500);
    docker.agents[0].replace_program(&sidecar());
    shell.restart_with(&mut docker.agents[0], "SIDECAR_TRUSTED_IMAGES=");
    docker.await_listed("shop", &[Status::Alive]);

    docker.daemon.cli("rm -f shop");
    run_service(&docker.daemon, "vendor/tool:1", "tool", 9501);
    shell.restart_with(&mut docker.agents[0], "SIDECAR_TRUSTED_IMAGES=");
    run_service(&docker.daemon, "team/shop:2", "shop2", 9502);
    docker.await_served(9502);
    let setting = shell.remedy("doctor", IGNORED);
    assert_eq!(setting, "SIDECAR_TRUSTED_IMAGES=vendor/tool");
    docker.check_closed(9501).unwrap();
}

#[test]
fn labels_count_until_the_socket_proxy_admits_images() {
    let shipped = fs::read_to_string(project_root().join("docker/engine-filter.cfg")).unwrap();
    let start = |lab: &Lab, daemon: &DockerDaemon, name: &str, filter: &str| {
        let socket = lab.dir().join("filter.sock").display().to_string();
        let filter = filter.replace("/run/engine/docker.sock", &socket).replace(
            "/var/run/docker.sock",
            &daemon.socket().display().to_string(),
        );
        lab.write(name, &filter);
        lab.spawn(0, name, &["haproxy", "-db", "-f", name])
    };
    let docker = fresh_host(|lab, _| format!("unix://{}/filter.sock", lab.dir().display()));
    let (lab, daemon, shell) = (&docker.lab, &docker.daemon, Shell::beside(&docker));
    let mut strict = start(
        lab,
        daemon,
        "strict.cfg",
        &shipped.replace("/images/", "/none/"),
    );
    docker.await_served(9501);
    let advice = shell.advice("doctor", "cannot inspect images");
    assert!(advice.contains("docker/engine-filter.cfg"), "{advice}");

    strict.kill();
    let _shipped = start(lab, daemon, "shipped.cfg", &shipped);
    eventually("the labels no longer count", 2 * WAIT_TIMEOUT, || {
        docker.check_closed(9501)
    });
    shell.expect_gone("doctor", "cannot inspect images");
}
