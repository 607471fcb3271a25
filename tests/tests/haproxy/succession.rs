//! Behaviour that both modes of HAProxy share: its end after a change of the data plane, and syslog. The first agent is
//! that of a release.

use std::{fs, net::Ipv4Addr};

use blackbox::{Agent, AgentBuilder, Lab, PROXY_IP, Responder, echo, haproxy_status, sidecar};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    fixtures::{
        agent::stop,
        check::*,
        plane::{Plane::*, *},
    },
    upgrade::before,
};

const WEB: u16 = 10_001;
const ECHO: u16 = 10_002;
const ENDING: &str = "ending the HAProxy";

fn services() -> [Value; 2] {
    [
        target("web", "http", 8001, WEB),
        target("echo", "tcp", 8002, ECHO),
    ]
}

/// An agent without any setting for HAProxy.
fn plain(lab: &Lab, host: usize) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, host).services(&services())
}

fn start(agent: AgentBuilder<'_>) -> Agent {
    let agent = agent.start();
    wait_ready(&agent);
    wait("the service is routed", || {
        agent.host.count_responses(WEB, 1)
    });
    agent
}

/// Starts an agent and stops it. Its data plane continues.
fn start_and_stop(agent: AgentBuilder<'_>) {
    stop(&mut start(agent), Signal::USR1);
}

fn switch(mode: Plane, next: Plane) {
    let lab = Lab::new(&["solo"]);
    let (host, _web) = (lab.host(0), Responder::on_each(&lab, 8001));
    echo(host, any(8002));
    let old = mode.on(&lab, 0);
    start_and_stop(old.agent(&services()).program(&before()));
    let stream = connect_echo(host, ECHO).unwrap();
    let new = next.on(&lab, 0);
    let agent = start(new.agent(&services()));
    ping(&stream).unwrap();
    drop(stream);
    wait(&format!("{next:?} ends the HAProxy of {mode:?}"), || {
        equals(old.haproxy().processes().first(), None)
    });
    assert_eq!(serves(host, WEB, "solo"), Ok(()), "{mode:?} to {next:?}");
    assert_eq!(agent.count_log_lines("another program"), 0);
}

#[test]
fn other_data_plane_ends_the_haproxy_of_runtime_mode() {
    switch(Runtime, Builtin);
    switch(Runtime, Classic);
}

#[test]
fn other_data_plane_ends_the_haproxy_of_classic_mode() {
    switch(Classic, Runtime);
    switch(Classic, Envoy);
}

#[test]
fn haproxy_of_another_host_or_of_a_companion_continues() {
    let lab = Lab::new(&["alpha", "beta"]);
    let (proxy, _webs) = (Classic.on(&lab, 0), Responder::on_each(&lab, 8001));
    let mut first = start(proxy.agent(&services()));
    let neighbour = start(plain(&lab, 1));
    assert_eq!(neighbour.count_log_lines(ENDING), 0);
    stop(&mut first, Signal::USR1);
    start_and_stop(plain(&lab, 0).env("SIDECAR_PROXY", "none"));
    // Without a state, the companion leaves HAProxy unchanged.
    let command = format!("{} haproxy-api", sidecar().display());
    let _companion = spawn(&lab, 0, "companion", &command);
    let api = (Ipv4Addr::LOCALHOST, 7778).into();
    wait("the companion runs", || {
        lab.host(0).get(api, "/health").map_err(describe)
    });
    assert_eq!(start(plain(&lab, 0)).count_log_lines(ENDING), 0);
    assert!(!proxy.haproxy().processes().is_empty());
}

#[test]
fn unmarked_haproxy_ends_only_if_the_settings_name_it() {
    let lab = Lab::new(&["solo"]);
    let (proxy, _web) = (Classic.on(&lab, 0), Responder::on_each(&lab, 8001));
    let template = format!(
        "listen web\n mode http\n bind {PROXY_IP}:{WEB}\n http-request return status 200 content-type text/plain string old\n"
    );
    let template = lab.write("template", &template).display().to_string();
    let classic = || proxy.agent(&services());
    start_and_stop(classic().env("HAPROXY_TEMPLATE_FILE", &template));
    // With steering, the built-in proxy would get the clients of the HAProxy that stays.
    let mut second = start(without_capabilities(&lab, plain(&lab, 0), NO_BPF));
    serves(lab.host(0), WEB, "old").unwrap();
    stop(&mut second, Signal::USR1);
    let _third = start(classic().env("SIDECAR_PROXY", "builtin"));
    serves(lab.host(0), WEB, "solo").unwrap();
    wait("the HAProxy ends", || {
        equals(proxy.haproxy().processes().first(), None)
    });
}

#[test]
fn haproxy_of_a_reload_command_survives_an_unknown_pid_file() {
    let lab = Lab::new(&["solo"]);
    let (proxy, _web) = (Classic.on(&lab, 0), Responder::on_each(&lab, 8001));
    start_and_stop(proxy.agent(&services()));
    let earlier = proxy.haproxy().processes();
    let pid_file = lab.dir().join("unused.pid").display().to_string();
    let next = proxy.agent(&services()).env("HAPROXY_PID_FILE", &pid_file);
    let next = start(next.env("HAPROXY_RELOAD_COMMAND", "true"));
    assert_eq!(next.count_log_lines(ENDING), 0);
    let running = proxy.haproxy().processes();
    assert!(earlier.iter().any(|pid| running.contains(pid)));
}

/// Checks that requests cause no datagram to a closed port.
fn is_silent(agent: &Agent) -> Check {
    let refused = || {
        let counters = fs::read_to_string(format!("/proc/{}/net/snmp", agent.pid())).unwrap();
        // `Udp: InDatagrams NoPorts …`
        let udp = counters.lines().rfind(|line| line.starts_with("Udp: "));
        udp.unwrap().split(' ').nth(2).unwrap().to_owned()
    };
    let before = refused();
    agent.host.count_responses(WEB, 2)?;
    equals(refused(), before)
}

fn logs_only_to_a_receiver(mode: Plane) {
    let lab = Lab::new(&["solo"]);
    let (host, _web) = (lab.host(0), Responder::on_each(&lab, 8001));
    let proxy = mode.on(&lab, 0);
    start_and_stop(proxy.agent(&services()).program(&before()));
    let agent = start(proxy.agent(&services()));
    wait("HAProxy is silent", || is_silent(&agent));
    let syslog = host.bind_udp((Ipv4Addr::LOCALHOST, 514).into());
    syslog.set_nonblocking(true).unwrap();
    wait("a request is logged", || {
        serves(host, WEB, "solo").unwrap();
        receive(&syslog)
    });
    drop(syslog);
    wait("HAProxy is silent again", || is_silent(&agent));
    let status = haproxy_status(&agent).unwrap();
    assert!(status["reloads"].as_u64() <= Some(3), "{status}");
}

#[test]
fn runtime_mode_logs_only_while_syslog_has_a_receiver() {
    logs_only_to_a_receiver(Runtime);
}

#[test]
fn classic_mode_logs_only_while_syslog_has_a_receiver() {
    logs_only_to_a_receiver(Classic);
}
