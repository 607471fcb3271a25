//! First mistakes with a container: the address of its check, the address of its program, and variables for labels.

use blackbox::{DockerDaemon, Lab, Status, eventually, require, sidecar};

use super::{
    Shell, WAIT_TIMEOUT,
    sources::{await_service, expect_no_problems},
};
use crate::fixtures::{
    check::ensure,
    docker::{DockerFixture, PAGE},
    source::local_status,
};

const SHOP: &str = "-l ServiceName=shop -l ServicePort_80=9500 --stop-timeout 0";

/// A script that serves the page at this address.
fn server(address: &str) -> String {
    format!("busybox httpd -f -p {address} -h /www")
}

#[test]
fn check_that_does_not_ask_its_container() {
    let docker = DockerFixture::alone();
    let shell = Shell::beside(&docker);
    // A web server of the host answers at `localhost:80`, so that those checks pass.
    docker
        .daemon
        .run("host", "--network host -l SidecarDiscover=false");
    let mistakes = [
        (
            "-P",
            "HttpGet",
            "http://localhost/index.html",
            "not of the container",
        ),
        ("", "Tcp", "127.0.0.1:80", "not of the container"),
        (
            "-P",
            "HttpGet",
            "http://{{ host }}:80/",
            "not of the container",
        ),
        ("", "HttpGet", "http://NAME:80/", "only containers know"),
        (
            "-P",
            "HttpGet",
            "http://192.168.168.168:PORT/",
            "its own service",
        ),
        (
            "",
            "External",
            "curl -sf http://localhost:PORT/",
            "not of the container",
        ),
    ];
    for (port, (options, kind, args, _)) in (9600..).zip(mistakes) {
        let name = format!("web-{port}");
        let args = args
            .replace("NAME", &name)
            .replace("PORT", &port.to_string());
        let labels =
            format!("-l ServiceName={name} -l ServicePort_80={port} -l HealthCheck={kind}");
        docker.daemon.run(
            &name,
            &format!("--stop-timeout 0 {options} {labels} -l 'HealthCheckArgs={args}'"),
        );
    }
    for (port, (.., problem)) in (9600..).zip(mistakes) {
        let line = shell.remedy(&format!("explain web-{port}"), problem);
        assert!(line.contains("{{ host }}:{{ tcp "), "{line}");
        assert_eq!(shell.remedy("doctor", &format!("\"web-{port}\"")), line);
        shell.run(&line);
    }
    docker.daemon.cli("rm -f host");

    // These are right: the host's network, and a port that the host publishes.
    let check = "-l HealthCheck=HttpGet -l HealthCheckArgs=http://localhost";
    let shared =
        "--network host -l SidecarNetwork=host -l ServiceName=web-9606 -l ServicePort_80=9606";
    docker
        .daemon
        .run("shared", &format!("{shared} {check}:80/"));
    let published = "-p 9607:80 -l ServiceName=web-9607 -l ServicePort_80=9607";
    docker
        .daemon
        .run("published", &format!("{published} {check}:9607/"));
    for port in 9600..=9607 {
        await_service(&docker, &format!("web-{port}"));
    }
    expect_no_problems(&shell);
}

#[test]
fn program_that_listens_on_loopback() {
    let docker = DockerFixture::alone();
    let shell = Shell::beside(&docker);
    // The last check passes, as a HEALTHCHECK does that asks `localhost`.
    let options = [
        "-l HealthCheck=Tcp",
        "-P",
        "-l HealthCheck=AlwaysSuccessful",
    ];
    let run = |port: u16, options: &str, address: &str| {
        let labels = format!("-l ServiceName=web-{port} -l ServicePort_80={port}");
        let options = format!("{options} {labels}");
        docker
            .daemon
            .run_script(&format!("web-{port}"), &options, &server(address));
    };
    for (port, options) in (9600..).zip(options) {
        run(port, options, "127.0.0.1:80");
    }
    for (port, options) in (9600..).zip(options) {
        let fault = "its program listens on 127.0.0.1:80";
        shell.advice("doctor", fault);
        let advice = shell.advice(&format!("explain web-{port}"), fault);
        docker.daemon.cli(&format!("rm -f web-{port}"));
        run(
            port,
            &format!("-l HealthCheck=Tcp {options}"),
            address_in(&advice),
        );
        docker.await_served(port);
    }
    expect_no_problems(&shell);
}

#[test]
fn program_that_listens_on_another_port() {
    let docker = DockerFixture::alone();
    let shell = Shell::beside(&docker);
    let options = "-l ServiceName=shop -l HealthCheck=Tcp --stop-timeout 0";
    let wrong = format!("{options} -p 8080 -l ServicePort_8080=9601");
    docker.daemon.run("shop", &wrong);
    let advice = shell.advice("explain shop", "listens on port 80, not on 8080");
    assert!(
        advice.ends_with("publish port 80 instead of 8080"),
        "{advice}"
    );
    let label = advice.split(' ').find(|word| word.contains('='));
    docker.daemon.cli("rm -f shop");
    let right = format!("{options} -p 80 -l {}", label.expect(&advice));
    docker.daemon.run("shop", &right);
    docker.await_served(9601);
    expect_no_problems(&shell);
}

fn address_in(advice: &str) -> &str {
    let (_, rest) = advice.split_once("listen on ").expect(advice);
    rest.split(',').next().expect(advice)
}

#[test]
fn loopback_is_the_likely_cause_for_an_agent_that_sees_no_processes() {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    let builder = daemon.agent(&lab, 0).program(&require("unshare"));
    let builder = builder.args(&["--pid", "--fork", "--kill-child", "--mount-proc"]);
    let agents = vec![builder.args(&[&sidecar().display().to_string()]).start()];
    let docker = DockerFixture {
        agents,
        daemon,
        lab,
    };
    let options = format!("{SHOP} -P -l HealthCheck=Tcp");
    docker
        .daemon
        .run_script("shop", &options, &server("127.0.0.1:80"));
    let advice = Shell::beside(&docker).advice("explain shop", "probably listens on 127.0.0.1");
    docker.daemon.cli("rm -f shop");
    docker
        .daemon
        .run_script("shop", &options, &server(address_in(&advice)));
    docker.await_served(9500);
}

#[test]
fn variables_in_place_of_labels() {
    let docker = DockerFixture::alone();
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    let secret = "--stop-timeout 0 -e PASSWORD=s3cret";
    daemon.run(
        "unrelated",
        &format!("{secret} -e SERVICE_NAME=jobs -e ServiceName=jobs"),
    );
    daemon.run(
        "store-1",
        &format!("{secret} -e ServiceName=shop -e ServicePort_80=9500 -e HealthCheck=Tcp"),
    );
    daemon.run("cart-1", &format!("{secret} -P -e SERVICE_80_NAME=cart"));
    let line = shell.remedy("doctor", "store-1");
    for subject in ["shop", "9500", "store-1"] {
        assert_eq!(
            shell.remedy(&format!("explain {subject}"), "variables (-e)"),
            line
        );
    }
    let other_line = shell.remedy("explain cart", "Registrator");
    let published = format!("{} {}", local_status(docker.agent()), docker.agent().log());
    assert!(!published.contains("s3cret"), "{published}");
    shell.run(&line);
    shell.run(&other_line);
    docker.await_served(9500);
    await_service(&docker, "cart");
    expect_no_problems(&shell);
}

#[test]
fn starting_container_is_logged_as_unhealthy_only_if_it_stays_so() {
    let docker = DockerFixture::alone();
    let (daemon, agent) = (&docker.daemon, docker.agent());
    let never = "-l ServiceName=never -l ServicePort_80=9501 -l HealthCheck=Tcp";
    daemon.run_script("never", never, "busybox sleep 3600");
    let script = format!("busybox mkfifo /go; read word <> /go; {}", server("80"));
    daemon.run_script("shop", &format!("{SHOP} -l HealthCheck=Tcp"), &script);
    docker.await_listed("shop", &[Status::Unhealthy]);
    daemon.cli("exec shop /bin/sh -c 'echo > /go'");
    docker.await_served(9500);
    eventually("the other container is logged", 2 * WAIT_TIMEOUT, || {
        ensure(agent.count_log_lines("is unhealthy") > 0, agent.log())
    });
    let log = agent.log();
    let mut lines = log
        .lines()
        .filter(|line| line.contains("nhealthy") || line.contains("its check"));
    assert!(lines.all(|line| line.contains("never")), "{log}");
    let history = Shell::beside(&docker).run("sidecar history shop");
    assert!(
        history.contains("not ready yet") && !history.contains("→ Unhealthy"),
        "{history}"
    );
}
