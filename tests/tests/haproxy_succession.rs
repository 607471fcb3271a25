//! Behaviour that both modes of HAProxy share: its end after a change of the data plane, and syslog. The first agent is
//! of the build in `SIDECAR_BIN_BEFORE`, if that is set.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::Ipv4Addr,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Bootstrap, Envoy, Haproxy, Host, Lab, PROXY_IP, Responder, Route, echo,
    eventually, haproxy_status, haproxy_target, sidecar,
};
use rustix::process::Signal;

use crate::upgrade::before;

const SETTLED: Duration = Duration::from_secs(30);
const WEB: u16 = 10_001;
const ECHO: u16 = 10_002;
const MODES: [&str; 2] = ["runtime", "classic"];

/// An agent with this data plane. Only HAProxy's modes get the paths of `haproxy`.
fn agent<'lab>(lab: &'lab Lab, host: usize, plane: &str, haproxy: &Haproxy) -> AgentBuilder<'lab> {
    let services = [
        haproxy_target("web", "http", 8001, WEB),
        haproxy_target("echo", "tcp", 8002, ECHO),
    ];
    let agent = AgentBuilder::new(lab, host).services(&services);
    match plane {
        "runtime" => haproxy.with_ports(agent, "10000-10019"),
        "classic" => haproxy.driven_by(agent),
        plane => agent.env("SIDECAR_PROXY", plane),
    }
}

fn serves(host: &Host) -> Result<(), String> {
    match host.route(WEB) {
        Route::Answer(_) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

fn start(agent: AgentBuilder<'_>) -> Agent {
    let agent = agent.start();
    eventually("the agent is ready", SETTLED, || agent.expect_ready());
    eventually("the service is served", SETTLED, || serves(&agent.host));
    agent
}

fn stop(agent: &mut Agent) {
    agent.signal(Signal::USR1);
    agent.ends(SETTLED);
}

fn switch(mode: &str, next: &str) {
    let lab = Lab::new(&["solo"]);
    let (host, _web) = (lab.host(0), Responder::on_each(&lab, 8001));
    echo(host, (host.ip, 8002).into());
    let (old, new) = (Haproxy::new(&lab, "old"), Haproxy::new(&lab, "new"));
    let mut first = start(agent(&lab, 0, mode, &old).program(&before()));
    let mut connection = host.connect((PROXY_IP, ECHO).into()).expect("an open port");
    let mut exchange = || {
        connection.write_all(b"ping").expect("an open connection");
        connection.read_exact(&mut [0; 4]).expect("an echo");
    };
    exchange();
    stop(&mut first);
    let _envoy = (next == "envoy").then(|| Envoy::start(&lab, 0, &Bootstrap::ours()));
    let second = start(agent(&lab, 0, next, &new));
    exchange();
    drop(connection);
    eventually("the old HAProxy has ended", SETTLED, || {
        let processes = old.processes();
        processes
            .is_empty()
            .then_some(())
            .ok_or_else(|| format!("{mode} to {next}: {processes:?}"))
    });
    assert_eq!(serves(host), Ok(()), "{mode} to {next}");
    assert_eq!(second.mentions("another program"), 0, "{}", second.log());
}

#[test]
fn other_data_plane_ends_the_haproxy_of_runtime_mode() {
    for next in ["builtin", "classic", "envoy"] {
        switch("runtime", next);
    }
}

#[test]
fn other_data_plane_ends_the_haproxy_of_classic_mode() {
    for next in ["builtin", "runtime", "envoy"] {
        switch("classic", next);
    }
}

#[test]
fn haproxy_of_another_host_or_of_a_companion_continues() {
    let lab = Lab::new(&["alpha", "beta"]);
    let _webs = Responder::on_each(&lab, 8001);
    let haproxy = Haproxy::new(&lab, "haproxy");
    let mut first = start(agent(&lab, 0, "classic", &haproxy));
    let neighbour = start(agent(&lab, 1, "builtin", &haproxy));
    assert_eq!(neighbour.mentions("ending the HAProxy"), 0);
    stop(&mut first);
    let mut without_plane = start(agent(&lab, 0, "none", &haproxy));
    stop(&mut without_plane);
    // Without a state it leaves HAProxy unchanged.
    let _companion = lab.program(
        0,
        "companion",
        &[&sidecar().display().to_string(), "haproxy-api"],
    );
    eventually("the companion runs", SETTLED, || {
        let health = lab
            .host(0)
            .get((Ipv4Addr::LOCALHOST, 7778).into(), "/health");
        health.map_err(|error| error.to_string())
    });
    let last = start(agent(&lab, 0, "builtin", &haproxy));
    assert_eq!(last.mentions("ending the HAProxy"), 0);
    assert_ne!(haproxy.processes(), [0; 0]);
}

#[test]
fn haproxy_with_an_unmarked_configuration_ends_only_if_the_settings_name_it() {
    let lab = Lab::new(&["solo"]);
    let _web = Responder::on_each(&lab, 8001);
    let haproxy = Haproxy::new(&lab, "haproxy");
    let template = format!(
        "listen web\n mode http\n bind {PROXY_IP}:{WEB}\n http-request return status 200 content-type text/plain string old\n"
    );
    let template = lab.write("template", &template).display().to_string();
    let mut first =
        start(agent(&lab, 0, "classic", &haproxy).env("HAPROXY_TEMPLATE_FILE", &template));
    stop(&mut first);
    let mut second = start(agent(&lab, 0, "builtin", &haproxy));
    assert_eq!(lab.host(0).route(WEB), Route::Answer("old".to_owned()));
    stop(&mut second);
    let _third = start(agent(&lab, 0, "classic", &haproxy).env("SIDECAR_PROXY", "builtin"));
    assert_eq!(lab.host(0).route(WEB), Route::Answer("solo".to_owned()));
}

#[test]
fn haproxy_of_a_reload_command_continues_with_an_unknown_pid_file() {
    let lab = Lab::new(&["solo"]);
    let _web = Responder::on_each(&lab, 8001);
    let haproxy = Haproxy::new(&lab, "haproxy");
    stop(&mut start(agent(&lab, 0, "classic", &haproxy)));
    let processes = haproxy.processes();
    let pid_file = lab.dir().join("unused.pid").display().to_string();
    let next = agent(&lab, 0, "classic", &haproxy)
        .env("HAPROXY_RELOAD_COMMAND", "true")
        .env("HAPROXY_PID_FILE", &pid_file);
    assert_eq!(start(next).mentions("ending the HAProxy"), 0);
    assert!(
        processes
            .iter()
            .any(|pid| haproxy.processes().contains(pid))
    );
}

/// Checks that requests cause no datagram to a closed port.
fn is_silent(agent: &Agent) -> Result<(), String> {
    let refused = || {
        let counters =
            fs::read_to_string(format!("/proc/{}/net/snmp", agent.pid())).expect("the agent runs");
        let udp = counters.lines().rfind(|line| line.starts_with("Udp: "));
        // `Udp: InDatagrams NoPorts …`
        udp.and_then(|line| line.split(' ').nth(2)?.parse::<u64>().ok())
            .expect("counters of UDP")
    };
    let before = refused();
    agent.host.answers(WEB, 10)?;
    match refused() - before {
        0 => Ok(()),
        count => Err(format!("{count} datagrams without a receiver")),
    }
}

#[test]
fn haproxy_logs_only_while_syslog_has_a_receiver() {
    for mode in MODES {
        let lab = Lab::new(&["solo"]);
        let (host, _web) = (lab.host(0), Responder::on_each(&lab, 8001));
        let haproxy = Haproxy::new(&lab, "haproxy");
        let mut first = start(agent(&lab, 0, mode, &haproxy).program(&before()));
        stop(&mut first);
        let agent = start(agent(&lab, 0, mode, &haproxy));
        eventually("HAProxy is silent", SETTLED, || is_silent(&agent));
        let syslog = host.datagrams((Ipv4Addr::LOCALHOST, 514).into());
        syslog.set_nonblocking(true).expect("an open socket");
        eventually("a request is logged", SETTLED, || {
            assert_eq!(serves(host), Ok(()), "{mode}");
            syslog
                .recv(&mut [0; 1024])
                .map_err(|error| error.to_string())
        });
        drop(syslog);
        eventually("HAProxy is silent again", SETTLED, || is_silent(&agent));
        let status = haproxy_status(&agent).expect("the API answers");
        assert!(status["reloads"].as_u64() <= Some(3), "{status}");
    }
}
