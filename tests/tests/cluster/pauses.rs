//! Programs that are paused for longer than the suspicion timeout and then resumed, in clusters of three agents and
//! three other members: Serf, and scripted legacy peers.
//!
//! All members declare the paused one dead and accept its return. No other member is declared dead, and the resumed one
//! does not suspect the others because of its own pause.

use std::time::Duration;

use blackbox::{Agent, AgentBuilder, Lab, LegacyPeer, Serf, Timing, eventually};
use rustix::process::Signal;

use crate::fixtures::{
    check::Check,
    cluster::{go_sidecar, throughout_slowly},
};

const NAMES: [&str; 6] = [
    "agent-1", "agent-2", "agent-3", "peer-1", "peer-2", "peer-3",
];
/// Index of the first peer.
const PEERS: usize = 3;
const JOINED: Duration = Duration::from_secs(15);
/// Timeout for a dead host. With six members, the suspicion timeout is at most thirty seconds, after a probe cycle.
const SUSPICION: Duration = Duration::from_secs(40);
/// Time after which a wrong suspicion by the resumed member would have ended in a death.
const AFTERWARDS: Duration = Duration::from_secs(10);

enum Member {
    Agent(Agent),
    Serf(Serf),
    Legacy(LegacyPeer),
}

impl Member {
    /// Checks that it lists all members but `absent` as alive.
    fn expect_without(&self, absent: Option<&str>) -> Check {
        let present = Vec::from_iter(NAMES.into_iter().filter(|name| absent != Some(name)));
        match self {
            Self::Agent(agent) => agent.expect_members(&present),
            Self::Legacy(peer) => peer.expect_members(&present),
            Self::Serf(serf) => {
                serf.expect(&present, &["alive"])?;
                serf.expect(absent.as_slice(), &["failed"])
            }
        }
    }

    fn signal(&mut self, signal: Signal) {
        match self {
            Self::Agent(agent) => agent.signal(signal),
            Self::Serf(serf) => serf.process.signal(signal),
            Self::Legacy(peer) => peer.set_paused(signal == Signal::STOP),
        }
    }

    /// Members that it has ever considered dead, in order.
    fn deaths(&self) -> Vec<String> {
        let (log, message) = match self {
            Self::Agent(agent) => (agent.log(), "member is gone"),
            Self::Serf(serf) => (serf.process.log(), "EventMemberFailed"),
            Self::Legacy(peer) => return peer.deaths(),
        };
        let name = |line: &str| NAMES.into_iter().find(|name| line.contains(name));
        let lines = log.lines().filter(|line| line.contains(message));
        lines.map(|line| name(line).expect(line).into()).collect()
    }
}

/// Starts the agents, each with another agent and a peer as its seeds, and the peers. Then pauses one of each kind.
fn pause_agent_and_peer(
    agent: fn(&Lab, usize) -> AgentBuilder<'_>,
    peer: fn(&Lab, usize) -> Member,
) {
    let lab = Lab::new(&NAMES);
    let mut members = Vec::from_iter((0..PEERS).map(|host| {
        let seeds = [(host + 1) % PEERS, PEERS + host].map(|seed| lab.host(seed).ip.to_string());
        let agent = agent(&lab, host).env("SIDECAR_SEEDS", &seeds.join(","));
        Member::Agent(agent.start())
    }));
    members.extend((PEERS..NAMES.len()).map(|host| peer(&lab, host)));
    let expect_without = |members: &[Member], absent: Option<&str>| {
        let named = members.iter().zip(NAMES);
        let mut running = named.filter(|(_, name)| absent != Some(name));
        running.try_for_each(|(member, _)| member.expect_without(absent))
    };
    eventually("all list all", JOINED, || expect_without(&members, None));
    for paused in [2, 5] {
        members[paused].signal(Signal::STOP);
        eventually("the paused member is dead", SUSPICION, || {
            expect_without(&members, Some(NAMES[paused]))
        });
        members[paused].signal(Signal::CONT);
        eventually("it is back", JOINED, || expect_without(&members, None));
        throughout_slowly("all stay", AFTERWARDS, || expect_without(&members, None));
    }
    for (member, name) in members.iter().zip(NAMES) {
        let mut expected = vec!["agent-3", "peer-3"];
        expected.retain(|paused| *paused != name);
        assert_eq!(member.deaths(), expected, "on {name}");
    }
}

#[test]
fn paused_members_rejoin_among_serf_agents() {
    pause_agent_and_peer(Serf::compatible_agent, |lab, host| {
        Member::Serf(Serf::start(lab, host, 0..NAMES.len()))
    });
}

#[test]
fn paused_members_rejoin_among_legacy_peers() {
    pause_agent_and_peer(
        |lab, host| AgentBuilder::new(lab, host),
        |lab, host| {
            let seed = if host == PEERS { 0 } else { PEERS };
            Member::Legacy(go_sidecar(lab, host, seed, Timing::GO))
        },
    );
}
