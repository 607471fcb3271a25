//! Five agents and five Serf agents in one cluster: deaths, returns, graceful leaves and packet loss, observed by every
//! member.
//!
//! The seeds of every agent are its own Serf agent and, for the records that Serf does not forward, the first agent.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use blackbox::{Agent, Lab, Serf, Status, eventually};
use rustix::process::Signal;

use crate::fixtures::{
    agent::write_services,
    check::{Check, metric},
    cluster::{assert_clean_gossip, contains, service, throughout_slowly},
};

/// The agents come first. Each has a service of its own name.
const NAMES: [&str; 10] = [
    "agent-1", "agent-2", "agent-3", "agent-4", "agent-5", "serf-1", "serf-2", "serf-3", "serf-4",
    "serf-5",
];
const AGENTS: Range<usize> = 0..5;
const SERFS: Range<usize> = 5..10;

const JOINED: Duration = Duration::from_secs(15);
/// Timeout for a dead host. With ten members, the suspicion timeout is at most thirty seconds, after a probe cycle.
const SUSPICION: Duration = Duration::from_secs(40);
/// Timeout for a graceful leave. It travels by gossip, with rounds of 200 ms, and must be faster than a suspicion of at
/// least four seconds.
const LEAVE: Duration = Duration::from_secs(2);
const SPREAD: Duration = Duration::from_secs(10);
/// Interval at which an event is repeated, enough for it to reach all members.
const REPEAT: Duration = Duration::from_secs(3);
const LOSS: Duration = Duration::from_secs(20);
const LOSS_PERCENT: u8 = 10;

/// Log messages of memberlist and Serf about input that they could not decode.
const DECODE_ERRORS: [&str; 7] = [
    "decode",
    "decompress",
    "CRC",
    "not supported",
    "truncated",
    "type",
    "incompatible",
];
/// Serf takes the agents' state and messages for its own, and logs that.
const HARMLESS: [&str; 2] = [
    "Remote state has bad type prefix: 123",
    "Received message of unknown type: 123",
];

struct Cluster {
    agents: Vec<Agent>,
    serfs: Vec<Serf>,
    lab: Lab,
}

impl Cluster {
    fn start() -> Self {
        let lab = Lab::new(&NAMES);
        let serfs = Vec::from_iter(SERFS.map(|host| Serf::start(&lab, host, SERFS)));
        for serf in &serfs {
            eventually("Serf is one cluster", JOINED, || {
                serf.expect(&NAMES[SERFS], &["alive"])
            });
        }
        let agents = Vec::from_iter(AGENTS.map(|host| {
            let mut seeds = lab.host(SERFS.start + host).ip.to_string();
            seeds.extend((host > 0).then(|| format!(",{}", lab.host(0).ip)));
            let agent = Serf::compatible_agent(&lab, host).env("SIDECAR_SEEDS", &seeds);
            agent.services(&[service(NAMES[host], 0)]).start()
        }));
        Self { agents, serfs, lab }
    }

    /// Checks that all members outside `absent` list exactly each other, and that Serf lists the absent ones with one
    /// of `states`.
    fn expect_without(&self, absent: &[&str], states: &[&str]) -> Check {
        let present = Vec::from_iter(NAMES.into_iter().filter(|name| !absent.contains(name)));
        for (agent, name) in self.agents.iter().zip(&NAMES[AGENTS]) {
            if present.contains(name) {
                agent.expect_members(&present)?;
            }
        }
        for (serf, name) in self.serfs.iter().zip(&NAMES[SERFS]) {
            if present.contains(name) {
                serf.expect(&present, &["alive"])?;
                serf.expect(absent, states)?;
            }
        }
        Ok(())
    }

    /// Checks that every agent lists the service of each agent whose name has this prefix.
    fn expect_services(&self, prefix: &str) -> Check {
        for agent in &self.agents {
            for host in &NAMES[AGENTS] {
                agent.expect_instances(&format!("{prefix}{host}"), &[(host, Status::Alive)])?;
            }
        }
        Ok(())
    }

    fn await_whole(&self) {
        eventually("all are alive", JOINED, || self.expect_without(&[], &[]));
        eventually("all services are known", SPREAD, || {
            self.expect_services("")
        });
    }

    /// Number of deaths and departures that each member has detected so far.
    fn losses(&self) -> (Vec<f64>, Vec<[usize; 2]>) {
        let declared =
            |agent| metric(agent, "sidecar_gossip_deaths_declared_total").expect("metrics");
        let events = ["EventMemberFailed", "EventMemberLeave"];
        let logged = |serf: &Serf| events.map(|event| serf.process.count_log_lines(event));
        let agents = self.agents.iter().map(declared).collect();
        (agents, self.serfs.iter().map(logged).collect())
    }

    /// Serf sends an event eight times, and only Serf agents forward it. With ten members, half of them agents, about
    /// one in forty events misses a member. So it is repeated.
    fn spread_serf_event(&self) {
        let mut sent: Option<Instant> = None;
        eventually("every Serf agent receives the event", SPREAD, || {
            if sent.is_none_or(|at| at.elapsed() > REPEAT) {
                self.serfs[4].command(&["event", "deploy", "past-the-agents"]);
                sent = Some(Instant::now());
            }
            let has_event = |serf: &Serf| contains(&serf.process.log(), &["user-event: deploy"]);
            self.serfs.iter().try_for_each(has_event)
        });
    }

    fn kill_and_restart_one_of_each(&mut self) {
        self.agents[1].kill();
        self.serfs[1].process.kill();
        eventually("both deaths are detected", SUSPICION, || {
            self.expect_without(&["agent-2", "serf-2"], &["failed"])
        });
        self.serfs[1] = Serf::start(&self.lab, SERFS.start + 1, SERFS);
        self.agents[1].restart();
        self.await_whole();
    }

    fn announce_services_during_packet_loss(&self) {
        let before = self.losses();
        for host in 0..NAMES.len() {
            self.lab.start_packet_loss(host, LOSS_PERCENT);
        }
        for host in AGENTS {
            let names = [NAMES[host], &format!("late-{}", NAMES[host])];
            write_services(
                &self.lab,
                self.lab.host(host),
                &names.map(|name| service(name, 0)),
            );
        }
        throughout_slowly("no member is lost", LOSS, || self.expect_without(&[], &[]));
        assert_eq!(self.expect_services("late-"), Ok(()));
        for host in 0..NAMES.len() {
            assert!(
                self.lab.stop_packet_loss(host) > 0,
                "no loss on host {host}"
            );
        }
        // The counters also include deaths between two polls.
        assert_eq!(self.losses(), before);
    }

    fn terminate_agent(&mut self) {
        self.agents[4].signal(Signal::TERM);
        // Serf recognises a leave only by a message of its own, so it takes an agent's leave for a failure.
        eventually("the leave is known everywhere", LEAVE, || {
            self.expect_without(&["agent-5"], &["failed"])
        });
    }

    fn let_serf_leave_and_return(&mut self) {
        let absent = ["agent-5", "serf-5"];
        self.serfs[4].command(&["leave"]);
        eventually("the leave is known everywhere", LEAVE, || {
            self.expect_without(&absent, &["left", "failed"])
        });
        // Serf's own leave message is sent eight times, and forwarded by Serf agents only. One of ten members may miss it
        // and take the leave for a failure.
        let has_left = |serf: &Serf| serf.expect(&["serf-5"], &["left"]).is_ok();
        assert!(self.serfs[..4].iter().any(has_left));
        self.serfs[4].process.wait_for_exit(SPREAD);
        self.serfs[4] = Serf::start(&self.lab, SERFS.start + 4, 0..1);
        for agent in &self.agents[..4] {
            eventually("it is back", JOINED, || {
                agent.expect_members(&[&NAMES[..4], &NAMES[SERFS]].concat())
            });
        }
    }

    fn assert_no_decode_errors(&self) {
        let has = |line: &str, parts: &[&str]| parts.iter().any(|part| line.contains(part));
        for serf in &self.serfs {
            for line in serf.process.log().lines() {
                let is_error = has(line, &["[WARN]", "[ERR]"]) && has(line, &DECODE_ERRORS);
                assert!(!is_error || has(line, &HARMLESS), "{line}");
                assert!(!line.contains("panic:"), "{line}");
            }
        }
        for agent in &self.agents[..4] {
            assert_clean_gossip(agent, &[]);
        }
    }
}

#[test]
fn mixed_serf_cluster_survives_deaths_loss_and_leaves() {
    let mut cluster = Cluster::start();
    cluster.await_whole();
    cluster.spread_serf_event();
    cluster.kill_and_restart_one_of_each();
    cluster.announce_services_during_packet_loss();
    cluster.terminate_agent();
    cluster.let_serf_leave_and_return();
    cluster.assert_no_decode_errors();
}
