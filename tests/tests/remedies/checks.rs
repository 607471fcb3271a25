//! First mistakes with a container: the address of its check, the address of its program, and variables for labels.

use blackbox::{Engine, Lab, Status, eventually, require, sidecar};

use super::{
    SETTLED, Shell,
    sources::{await_service, expect_no_problems},
};
use crate::fixtures::{
    check::ensure,
    dock::{Dock, PAGE},
    source::local,
};

const SHOP: &str = "-l ServiceName=shop -l ServicePort_80=9500 --stop-timeout 0";

/// A script that serves the page at this address.
fn server(address: &str) -> String {
    format!("busybox httpd -f -p {address} -h /www")
}

#[test]
fn check_that_does_not_ask_its_container() {
    let dock = Dock::alone();
    let shell = Shell::beside(&dock);
    // A web server of the host answers at `localhost:80`, so that those checks pass.
    dock.engine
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
        dock.engine.run(
            &name,
            &format!("{options} {labels} -l 'HealthCheckArgs={args}'"),
        );
    }
    for (port, (.., problem)) in (9600..).zip(mistakes) {
        let line = shell.remedy(&format!("explain web-{port}"), problem);
        assert!(line.contains("{{ host }}:{{ tcp "), "{line}");
        assert_eq!(shell.remedy("doctor", &format!("\"web-{port}\"")), line);
        shell.types(&line);
    }
    dock.engine.cli("rm -f host");

    // These are right: the host's network, and a port that the host publishes.
    let check = "-l HealthCheck=HttpGet -l HealthCheckArgs=http://localhost";
    let shared =
        "--network host -l SidecarNetwork=host -l ServiceName=web-9606 -l ServicePort_80=9606";
    dock.engine.run("shared", &format!("{shared} {check}:80/"));
    let published = "-p 9607:80 -l ServiceName=web-9607 -l ServicePort_80=9607";
    dock.engine
        .run("published", &format!("{published} {check}:9607/"));
    for port in 9600..=9607 {
        await_service(&dock, &format!("web-{port}"));
    }
    expect_no_problems(&shell);
}

#[test]
fn program_that_listens_on_loopback() {
    let dock = Dock::alone();
    let shell = Shell::beside(&dock);
    // The last check passes, as a HEALTHCHECK does that asks `localhost`.
    let options = [
        "-l HealthCheck=Tcp",
        "-P",
        "-l HealthCheck=AlwaysSuccessful",
    ];
    let run = |port: u16, options: &str, address: &str| {
        let labels = format!("-l ServiceName=web-{port} -l ServicePort_80={port}");
        let options = format!("{options} {labels}");
        dock.engine
            .run_script(&format!("web-{port}"), &options, &server(address));
    };
    for (port, options) in (9600..).zip(options) {
        run(port, options, "127.0.0.1:80");
    }
    for (port, options) in (9600..).zip(options) {
        let fault = "its program listens on 127.0.0.1:80";
        shell.advice("doctor", fault);
        let advice = shell.advice(&format!("explain web-{port}"), fault);
        dock.engine.cli(&format!("rm -f web-{port}"));
        run(
            port,
            &format!("-l HealthCheck=Tcp {options}"),
            address_in(&advice),
        );
        dock.await_served(port);
    }
    expect_no_problems(&shell);
}

#[test]
fn program_that_listens_on_another_port() {
    let dock = Dock::alone();
    let shell = Shell::beside(&dock);
    let options = "-l ServiceName=shop -l HealthCheck=Tcp --stop-timeout 0";
    let wrong = format!("{options} -p 8080 -l ServicePort_8080=9601");
    dock.engine.run("shop", &wrong);
    let advice = shell.advice("explain shop", "listens on port 80, not on 8080");
    assert!(
        advice.ends_with("publish port 80 instead of 8080"),
        "{advice}"
    );
    let label = advice.split(' ').find(|word| word.contains('='));
    dock.engine.cli("rm -f shop");
    let right = format!("{options} -p 80 -l {}", label.expect(&advice));
    dock.engine.run("shop", &right);
    dock.await_served(9601);
    expect_no_problems(&shell);
}

fn address_in(advice: &str) -> &str {
    let (_, rest) = advice.split_once("listen on ").expect(advice);
    rest.split(',').next().expect(advice)
}

#[test]
fn loopback_is_the_likely_cause_for_an_agent_that_sees_no_processes() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), PAGE);
    let builder = engine.agent(&lab, 0).program(&require("unshare"));
    let builder = builder.args(&["--pid", "--fork", "--kill-child", "--mount-proc"]);
    let agents = vec![builder.args(&[&sidecar().display().to_string()]).start()];
    let dock = Dock {
        agents,
        engine,
        lab,
    };
    let options = format!("{SHOP} -P -l HealthCheck=Tcp");
    dock.engine
        .run_script("shop", &options, &server("127.0.0.1:80"));
    let advice = Shell::beside(&dock).advice("explain shop", "probably listens on 127.0.0.1");
    dock.engine.cli("rm -f shop");
    dock.engine
        .run_script("shop", &options, &server(address_in(&advice)));
    dock.await_served(9500);
}

#[test]
fn variables_in_place_of_labels() {
    let dock = Dock::alone();
    let (engine, shell) = (&dock.engine, Shell::beside(&dock));
    let secret = "--stop-timeout 0 -e PASSWORD=s3cret";
    engine.run(
        "unrelated",
        &format!("{secret} -e SERVICE_NAME=jobs -e ServiceName=jobs"),
    );
    engine.run(
        "store-1",
        &format!("{secret} -e ServiceName=shop -e ServicePort_80=9500 -e HealthCheck=Tcp"),
    );
    engine.run("cart-1", &format!("{secret} -P -e SERVICE_80_NAME=cart"));
    let line = shell.remedy("doctor", "store-1");
    for subject in ["shop", "9500", "store-1"] {
        assert_eq!(
            shell.remedy(&format!("explain {subject}"), "variables (-e)"),
            line
        );
    }
    let other_line = shell.remedy("explain cart", "Registrator");
    let published = format!("{} {}", local(dock.agent()), dock.agent().log());
    assert!(!published.contains("s3cret"), "{published}");
    shell.types(&line);
    shell.types(&other_line);
    dock.await_served(9500);
    await_service(&dock, "cart");
    expect_no_problems(&shell);
}

#[test]
fn starting_container_is_logged_as_unhealthy_only_if_it_stays_so() {
    let dock = Dock::alone();
    let (engine, agent) = (&dock.engine, dock.agent());
    let never = "-l ServiceName=never -l ServicePort_80=9501 -l HealthCheck=Tcp";
    engine.run_script("never", never, "busybox sleep 3600");
    let script = format!("busybox mkfifo /go; read word <> /go; {}", server("80"));
    engine.run_script("shop", &format!("{SHOP} -l HealthCheck=Tcp"), &script);
    dock.await_listed("shop", &[Status::Unhealthy]);
    engine.cli("exec shop /bin/sh -c 'echo > /go'");
    dock.await_served(9500);
    eventually("the other container is logged", 2 * SETTLED, || {
        ensure(agent.mentions("is unhealthy") > 0, agent.log())
    });
    let log = agent.log();
    let mut lines = log
        .lines()
        .filter(|line| line.contains("nhealthy") || line.contains("its check"));
    assert!(lines.all(|line| line.contains("never")), "{log}");
    let history = Shell::beside(&dock).types("sidecar history shop");
    assert!(
        history.contains("not ready yet") && !history.contains("→ Unhealthy"),
        "{history}"
    );
}
