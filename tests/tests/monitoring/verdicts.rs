//! `status`, `services`, `explain` and the metrics tell whether clients are served.

use blackbox::{AgentBuilder, Lab, Route};
use rustix::process::Signal;

use crate::fixtures::{
    agent::{cli, cli_ok, stop, write_services},
    check::*,
    plane::*,
    source::{assert_parts, has_parts},
    status::{await_reported_outage, status},
};

const INSTANCE: u16 = 8300;
const WEB: u16 = 10_000;

#[test]
fn loser_of_a_port_is_down_until_it_has_another() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _servers = [
        respond(host, INSTANCE, "hello"),
        respond(host, 8301, "billing"),
    ];
    let hello = target("hello", "http", INSTANCE, WEB);
    let agent = Plane::Builtin
        .on(&lab, 0)
        .agent(std::slice::from_ref(&hello))
        .start();
    wait_served(host, WEB, "hello");
    write_services(
        &lab,
        host,
        &[hello.clone(), target("billing", "http", 8301, WEB)],
    );

    let reason = "not routed, because port 10000 belongs to hello";
    let screen = wait("the loser is down", || {
        let screen = cli_ok(host, "status");
        has_parts(
            &screen,
            &format!("1 up, 1 down … ✗ billing is down: {reason}"),
        )
        .map(|()| screen)
    });
    assert_eq!(screen.matches("not routed").count(), 1, "{screen}");
    assert_parts(cli_ok(host, "services"), reason);
    assert_parts(cli_ok(host, "services billing"), "not routed … hello");
    assert!(!cli(host, "explain billing").0);
    let series = r#"sidecar_service_cause{service="billing",cause="not-routed"}"#;
    assert_eq!(metric(&agent, series), Ok(1.0));

    write_services(
        &lab,
        host,
        &[hello, target("billing", "http", 8301, WEB + 1)],
    );
    wait_served(host, WEB + 1, "billing");
    wait("both are up", || status(host)?.check_quiet());
}

#[test]
fn outage_of_one_quiet_host_is_named_and_ends_with_its_errors() {
    let lab = Lab::new(&["busy", "quiet"]);
    let (busy, quiet) = (lab.host(0), lab.host(1));
    let _server = respond(busy, INSTANCE, "web");
    let web = target("web", "http", INSTANCE, WEB);
    let proxies = [Plane::Builtin.on(&lab, 0), Plane::Runtime.on(&lab, 1)];
    let _agents = [
        proxies[0].agent(&[web]).start(),
        proxies[1].agent(&[]).start(),
    ];
    wait_served(busy, WEB, "web");
    wait_served(quiet, WEB, "web");
    blackbox::under_load(busy, &[WEB], || {
        let rules = format!(
            "table inet lab {{ chain out {{ type filter hook output priority 0; \
             tcp dport {INSTANCE} reject with tcp reset; }}; }}"
        );
        quiet.output(&["nft", &rules]);
        await_reported_outage(quiet, "web", WEB);
        assert_parts(cli_ok(quiet, "status"), "web is failing … clients on quiet");
        wait("the other host agrees", || {
            has_parts(cli(busy, "services").1, "clients on quiet")
        });
        quiet.output(&["nft", "delete table inet lab"]);
        wait("no failure remains", || {
            serves(quiet, WEB, "web")?;
            status(quiet)?.check_served()
        });
    });
}

#[test]
fn host_that_leaves_is_a_failure_only_while_its_service_is_called() {
    let lab = Lab::new(&["alpha", "beta", "laptop"]);
    let _server = respond(lab.host(2), INSTANCE, "reports");
    // The laptop is no seed, whose absence would be a further problem.
    let start = |host| {
        AgentBuilder::new(&lab, host)
            .env("SIDECAR_PROXY", "builtin")
            .env("SIDECAR_SEEDS", &lab.host(0).ip.to_string())
    };
    let _servers = [0, 1].map(|host| start(host).start());
    let services = [target("reports", "http", INSTANCE, WEB)];
    let mut laptop = start(2).services(&services).start();
    let shown = |line: &str| {
        for host in &lab.hosts()[..2] {
            wait(line, || has_parts(cli(host, "status").1, line));
        }
    };
    let leave = |laptop: &mut blackbox::Agent| {
        wait("all hosts are members", || {
            laptop.expect_members(&["alpha", "beta", "laptop"])
        });
        cli_ok(&laptop.host, "wait reports");
        stop(laptop, Signal::TERM);
    };

    leave(&mut laptop);
    shown("! the agent of laptop has stopped or left … sidecar members --forget laptop");
    cli_ok(lab.host(0), "members --forget laptop");
    shown("no problems found");

    laptop.restart();
    wait_served(lab.host(1), WEB, "reports");
    leave(&mut laptop);
    wait("its client fails", || {
        ensure(
            !matches!(lab.host(1).route(WEB), Route::Answer(_)),
            "served",
        )
    });
    shown("✗ the agent of laptop has stopped or left … clients still call");
}
