//! A mixed cluster: two agents and a scripted peer that behaves like Go Sidecar. Records travel in both directions,
//! both kinds detect dead members, no record is lost, and no dead record returns.
//!
//! The peer panics at any input that a Go node could not process, so that every test here also covers that.

use std::time::Duration;

use blackbox::{
    Agent, AgentBuilder, Lab, LegacyPeer, MockResponse, Responder,
    Status::{self, Alive, Draining, Tombstone, Unhealthy},
    Timing, eventually,
};
use rustix::process::Signal;

use crate::fixtures::{
    check::{Check, equals},
    cluster::{
        PORT, assert_clean_gossip, checked_service, go_sidecar, join, own_id, throughout_slowly,
    },
};

const NAMES: [&str; 3] = ["alpha", "beta", "legacy"];
const LEGACY: usize = 2;
/// The container ID of the legacy peer's instance.
const CONTAINER: &str = "3f2a9c0d77e1";
/// Image of the agents' instances, with characters that Go escapes.
const IMAGE: &str = "lab/<web> & more:1.0.0";

/// Timeout for a dead host. With three nodes, the suspicion timeout is five seconds, after a probe of at most two.
const SUSPICION: Duration = Duration::from_secs(15);
/// Timeout for a change on the legacy peer. Go Sidecar looks for changes every second, and announces them a second
/// later.
const ANNOUNCED: Duration = Duration::from_secs(4);
/// Timeout for a join, or for a change of health on an agent.
const CHECKED: Duration = Duration::from_secs(15);
const LEAVE: Duration = Duration::from_secs(3);
/// Timeout for reconnects between separated members, in either direction.
const RECONNECTED: Duration = Duration::from_secs(45);
/// Agents keep dead members for half a minute and a probe cycle, then try to reconnect every half minute.
const REAPED: Duration = Duration::from_secs(90);
/// Long enough for several push/pull exchanges and all copies of a tombstone.
const AFTERWARDS: Duration = Duration::from_secs(12);

struct Cluster {
    services: Vec<Responder>,
    agents: [Agent; 2],
    legacy: LegacyPeer,
}

impl Cluster {
    fn start(lab: &Lab, timing: Timing) -> Self {
        let services = Responder::on_each(lab, PORT);
        let mut web = [checked_service("web", 0)];
        web[0]["Service"]["Image"] = IMAGE.into();
        let agents = [0, 1].map(|host| {
            AgentBuilder::new(lab, host)
                // The legacy peer is no seed: an agent that loses it must reconnect by itself.
                .env("SIDECAR_SEEDS", &lab.host(1 - host).ip.to_string())
                .env("SIDECAR_PUSH_PULL_INTERVAL", "3s")
                .services(&web)
                .start()
        });
        let mut legacy = go_sidecar(lab, LEGACY, 0, timing);
        legacy.offer(CONTAINER, "web", Alive);
        let cluster = Self {
            services,
            agents,
            legacy,
        };
        eventually("all list all", CHECKED, || cluster.expect_without(None));
        cluster
    }

    /// Checks that all members but `absent` list exactly each other, and the instances with these statuses.
    fn expect(&self, absent: Option<&str>, statuses: [Status; 3]) -> Check {
        let web = Vec::from_iter(NAMES.into_iter().zip(statuses));
        let members = Vec::from_iter(NAMES.into_iter().filter(|name| absent != Some(name)));
        for agent in &self.agents {
            if absent != Some(&agent.host.name) {
                agent.expect_members(&members)?;
                agent.expect_instances("web", &web)?;
            }
        }
        if absent != Some("legacy") {
            self.legacy.expect_members(&members)?;
            self.legacy.expect_instances("web", &web)?;
        }
        Ok(())
    }

    /// The same with a tombstone for the instance of `absent`, and all others alive.
    fn expect_without(&self, absent: Option<&str>) -> Check {
        let status = |name| {
            if absent == Some(name) {
                Tombstone
            } else {
                Alive
            }
        };
        self.expect(absent, NAMES.map(status))
    }

    /// Waits until only `absent` is missing, and expects that no late message changes that.
    fn settle_without(&self, absent: Option<&str>, within: Duration) {
        let goal = format!("the absent member is {absent:?}");
        eventually(&goal, within, || self.expect_without(absent));
        throughout_slowly(&goal, AFTERWARDS, || self.expect_without(absent));
    }

    fn assert_clean_gossip(&self, expected: &[&str]) {
        for agent in &self.agents {
            assert_clean_gossip(agent, expected);
            assert_eq!(agent.count_log_lines("cannot be read"), 0);
        }
    }
}

#[test]
fn changes_flow_both_ways() {
    let lab = Lab::new(&NAMES);
    let mut cluster = Cluster::start(&lab, Timing::FAST);
    for status in [Unhealthy, Alive, Draining, Tombstone, Alive] {
        match status {
            Tombstone => cluster.legacy.withdraw(CONTAINER),
            _ => cluster.legacy.offer(CONTAINER, "web", status),
        }
        eventually("the agents have the peer's change", ANNOUNCED, || {
            cluster.expect(None, [Alive, Alive, status])
        });
    }
    for (http_status, status) in [(500, Unhealthy), (200, Alive)] {
        cluster.services[0].set("/health", MockResponse::status(http_status));
        eventually("the peer has the agent's change", CHECKED, || {
            cluster.expect(None, [status, Alive, Alive])
        });
    }
    let (alpha, legacy) = (&cluster.agents[0], &cluster.legacy);
    assert_eq!(alpha.instances("web"), Ok(legacy.instances("web")));
    let record = |host, id| legacy.record(host, id).expect("the peer has the record");
    let id = own_id(alpha, "web");
    assert_eq!(record("alpha", &id).image, IMAGE);

    // A refresh does not change a record. The legacy peer refreshes every few seconds here.
    let stamp = record("legacy", CONTAINER).updated;
    cluster.settle_without(None, CHECKED);
    assert_ne!(record("legacy", CONTAINER).updated, stamp);
    cluster.assert_clean_gossip(&[]);
}

#[test]
fn dead_legacy_peer_loses_services_until_restart() {
    let lab = Lab::new(&NAMES);
    let mut cluster = Cluster::start(&lab, Timing::FAST);
    cluster.legacy.kill();
    cluster.settle_without(Some("legacy"), SUSPICION);
    cluster.legacy.restart();
    join(&cluster.legacy, lab.host(1));
    cluster.settle_without(None, CHECKED);
    cluster.assert_clean_gossip(&[]);
}

#[test]
fn dead_or_leaving_agent_loses_services_until_restart() {
    let lab = Lab::new(&NAMES);
    let mut cluster = Cluster::start(&lab, Timing::FAST);
    cluster.agents[1].kill();
    cluster.settle_without(Some("beta"), SUSPICION);
    cluster.agents[1].restart();
    cluster.settle_without(None, CHECKED);
    cluster.agents[1].signal(Signal::TERM);
    cluster.settle_without(Some("beta"), LEAVE);
    cluster.agents[1].restart();
    eventually("it is back", CHECKED, || cluster.expect_without(None));
    // An agent that exits closes the streams that it has not answered yet.
    cluster.assert_clean_gossip(&["stream_no_answer"]);
}

/// The legacy peer writes tombstones for an agent that it cannot reach. The agent is alive and refutes them.
#[test]
fn partitioned_agent_refutes_tombstones() {
    let lab = Lab::new(&NAMES);
    let cluster = Cluster::start(&lab, Timing::FAST);
    lab.set_link_up(0, false);
    eventually("each side declares the other dead", 2 * SUSPICION, || {
        cluster.expect_without(Some("alpha"))?;
        cluster.agents[0].expect_members(&["alpha"])
    });
    lab.set_link_up(0, true);
    cluster.settle_without(None, RECONNECTED);
    // A state exchange may have been under way when the cable was cut.
    cluster.assert_clean_gossip(&["stream_timeout"]);
}

/// The legacy peer removes dead members and never reconnects. Agents do.
#[test]
fn partition_heals_after_legacy_peer_reaps_agents() {
    let lab = Lab::new(&NAMES);
    let mut timing = Timing::FAST;
    timing.gossip_to_the_dead = Duration::from_secs(3);
    let cluster = Cluster::start(&lab, timing);
    lab.set_link_up(LEGACY, false);
    eventually("the peer has reaped the agents", 2 * SUSPICION, || {
        equals(cluster.legacy.members().len(), 1)?;
        cluster.expect_without(Some("legacy"))
    });
    lab.set_link_up(LEGACY, true);
    cluster.settle_without(None, REAPED);
    // A state exchange may have been under way when the cable was cut.
    cluster.assert_clean_gossip(&["stream_timeout"]);
}

/// All intervals as in Go Sidecar: its members expire records that were not refreshed for eighty seconds.
#[test]
fn nothing_expires_among_quiet_members() {
    let lab = Lab::new(&NAMES);
    let cluster = Cluster::start(&lab, Timing::GO);
    throughout_slowly("no record expires", Duration::from_secs(88), || {
        cluster.expect_without(None)
    });
    // The logs also have changes between two polls.
    for agent in &cluster.agents {
        assert_eq!(agent.count_log_lines("to=Tombstone"), 0, "{}", agent.log());
    }
    cluster.assert_clean_gossip(&[]);
}
