//! Fault scenarios: a single fault in a calm cluster, with an exactly known result and a time
//! bound. The seed selects them. Any sequence of as many seeds as there are fault scenarios covers
//! each.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use memberlist::node::Node;
use memberlist::sim::{
    HostId, NetworkFaults, OptionalInvariants, VersionedRecordApp, suspicion_timeout_range,
};
use memberlist::wire::encode_message;
use memberlist::wire::message::{
    Alive, FailureReport, Message, NodeState, ProtocolVersions, RawIp,
};
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_pcg::Pcg64Mcg;

use super::scenario::{
    CheckResult, HEALING_DURATION_MAX, SEEDS, ScenarioRun, address, all_observe, name,
    observed_state,
};

const SECOND: Duration = Duration::from_secs(1);

/// Kind of fault scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultScenario {
    /// A live host is accused. It refutes in time, and the old accusation has no effect after that.
    Accusation,
    /// Each accuser shortens a suspicion once.
    Confirmation,
    /// A live host is declared dead. It refutes, and all members accept it as alive again.
    FalseDeath,
    /// A host crashes. All members declare it dead in time, never accept it as alive again, and
    /// reap it.
    Crash,
    /// A host loses power. As it is silent, it is declared dead within five probe intervals.
    PowerCut,
    /// A host leaves. No member ever suspects it.
    Leave,
    /// Two hosts cannot reach each other. Indirect probes keep both alive.
    CutPair,
    /// Only streams reach a host, which is sufficient to keep it alive.
    StreamsOnly,
    /// Acks arrive after the timeout but before the end of the round. They count.
    LateAcks,
    /// A host freezes for a part of the shortest suspicion. No member is declared dead.
    ShortFreeze,
    /// A host freezes for long. After waking it declares no member dead.
    LongFreeze,
    /// A host freezes while it waits for an ack, and the ack is lost meanwhile. It suspects no
    /// member.
    FreezeDuringProbe,
    /// A host restarts, before or after its death was detected.
    Restart,
    /// All hosts but one restart, and none of them joins the one that considers them dead.
    MassRestart,
    /// A host restarts at another address.
    Move,
    /// A partition shorter than any suspicion. No member is declared dead.
    ShortPartition,
    /// A partition after which both sides have reaped each other.
    LongPartition,
    /// Like `LongPartition`, but after all seeds have left, while every host keeps trying to reach
    /// them.
    RetiredSeeds,
    /// A record reaches all members by gossip.
    Dissemination,
    /// Hundreds of simultaneous records fill datagrams completely.
    Flood,
    /// A second host of the same name starts. The first one keeps the name.
    NameConflict,
    /// Irrefutable accusations, and one that is hard to refute.
    Irrefutable,
    /// An unknown sender sends pings and relay requests. Each gets exactly the correct response.
    RelayRequests,
}

impl FaultScenario {
    /// All fault scenarios. The position of `Flood` gives it a seed with long datagrams in every
    /// band.
    pub(super) const ALL: [Self; 23] = [
        Self::Accusation,
        Self::Confirmation,
        Self::FalseDeath,
        Self::Crash,
        Self::Leave,
        Self::CutPair,
        Self::StreamsOnly,
        Self::LateAcks,
        Self::Flood,
        Self::LongFreeze,
        Self::FreezeDuringProbe,
        Self::Restart,
        Self::MassRestart,
        Self::Move,
        Self::ShortPartition,
        Self::LongPartition,
        Self::Dissemination,
        Self::ShortFreeze,
        Self::NameConflict,
        Self::Irrefutable,
        Self::RelayRequests,
        Self::PowerCut,
        Self::RetiredSeeds,
    ];

    /// Draws two fault scenarios: the one that is due for this seed, and any other.
    pub(super) fn draw(seed: u64, rng: &mut Pcg64Mcg) -> Vec<Self> {
        let all = Self::ALL.len();
        let turn = (seed % all as u64) as usize;
        let step = rng.random_range(1..all);
        vec![Self::ALL[turn], Self::ALL[(turn + step) % all]]
    }
}

impl ScenarioRun {
    pub(super) fn run_fault_scenario(&mut self, fault_scenario: FaultScenario) -> CheckResult {
        match fault_scenario {
            FaultScenario::Accusation => self.accusation(),
            FaultScenario::Confirmation => self.confirmation(),
            FaultScenario::FalseDeath => self.false_death(),
            FaultScenario::Crash => self.crash(),
            FaultScenario::PowerCut => self.power_cut(),
            FaultScenario::Leave => self.leave(),
            FaultScenario::CutPair => self.cut_pair(),
            FaultScenario::StreamsOnly => self.streams_only(),
            FaultScenario::LateAcks => self.late_acks(),
            FaultScenario::ShortFreeze => self.short_freeze(),
            FaultScenario::LongFreeze => self.long_freeze(),
            FaultScenario::FreezeDuringProbe => self.freeze_during_probe(),
            FaultScenario::Restart => self.restart_one(),
            FaultScenario::MassRestart => self.restart_most(),
            FaultScenario::Move => self.move_one(),
            FaultScenario::ShortPartition => self.short_partition(),
            FaultScenario::LongPartition => self.long_partition(),
            FaultScenario::RetiredSeeds => self.retired_seeds(),
            FaultScenario::Dissemination => self.disseminate(),
            FaultScenario::Flood => self.flood(),
            FaultScenario::NameConflict => self.name_conflict(),
            FaultScenario::Irrefutable => self.irrefutable(),
            FaultScenario::RelayRequests => self.relay_requests(),
        }
    }

    fn accusation(&mut self) -> CheckResult {
        let accused = self.pick();
        let hearer = self.pick_other(accused);
        let incarnation = self.incarnation(accused);
        self.forbid_death();
        self.forge(hearer, &suspect(accused, incarnation, "accuser"));
        self.await_refutation(
            "P4 refutation",
            accused,
            incarnation,
            self.shortest_suspicion(),
        )?;
        self.forbid_suspicion();
        // Neither the refuted accusation nor an older one may have an effect again.
        for hearer in self.live() {
            self.forge(hearer, &suspect(accused, incarnation, "accuser"));
            self.forge(hearer, &dead(accused, incarnation));
        }
        self.run_for(2 * SECOND)
    }

    fn confirmation(&mut self) -> CheckResult {
        let accused = self.pick();
        let hearer = self.pick_other(accused);
        let incarnation = self.incarnation(accused);
        for other in self.live() {
            // No refutation and no other accuser may interfere.
            self.network.cut_link(other, hearer, 2 * SECOND);
        }
        self.run_for(3 * NetworkFaults::default().latency_max)?;
        let mut deadlines = Vec::new();
        for accuser in ["one", "one", "another"] {
            self.forge(hearer, &suspect(accused, incarnation, accuser));
            self.run_for(3 * NetworkFaults::default().latency_max)?;
            let node = self.network.node(hearer);
            let row = node.and_then(|node| node.rows().find(|row| row.name == name(accused)));
            deadlines.push(row.and_then(|row| row.suspected_until));
        }
        let wanted = self.options.config.suspicion_mult as usize - 2;
        let counts = wanted > 0 && self.live().len() >= wanted + 2;
        let [first, repeated, confirmed] = deadlines[..] else {
            return Ok(());
        };
        let fitting = if counts {
            confirmed < repeated
        } else {
            confirmed == repeated
        };
        if first.is_some() && first == repeated && fitting {
            return Ok(());
        }
        let detail = format!("{} ends the suspicion at {deadlines:?}", name(hearer));
        Err(("P4 refutation", detail))
    }

    fn false_death(&mut self) -> CheckResult {
        let accused = self.pick();
        let hearer = self.pick_other(accused);
        // An accused member that receives the accusation itself refutes at once.
        let incarnation = self.incarnation(accused);
        self.forge(accused, &dead(accused, incarnation));
        self.run_for(3 * NetworkFaults::default().latency_max)?;
        if self.incarnation(accused) == incarnation {
            let detail = format!("{} does not refute its death", name(accused));
            return Err(("P4 refutation", detail));
        }
        self.run_for(5 * SECOND)?;
        let incarnation = self.incarnation(accused);
        self.forge(hearer, &dead(accused, incarnation));
        self.run_for(3 * NetworkFaults::default().latency_max)?;
        // Its old announcement does not refute the accusation.
        let alive = self.alive(accused, incarnation);
        self.forge(hearer, &alive);
        self.await_refutation("P5 convergence", accused, incarnation, 15 * SECOND)
    }

    fn await_refutation(
        &mut self,
        invariant: &'static str,
        accused: HostId,
        incarnation: u32,
        bound: Duration,
    ) -> CheckResult {
        let live = self.live();
        self.wait(invariant, bound, "the refutation everywhere", |network| {
            live.iter().all(|id| {
                let member = network
                    .node(*id)
                    .and_then(|node| node.member(&name(accused)));
                member.is_some_and(|member| {
                    member.state == NodeState::Alive && member.incarnation > incarnation
                })
            })
        })
    }

    fn crash(&mut self) -> CheckResult {
        let victim = self.pick();
        let incarnation = self.incarnation(victim);
        self.network.crash(victim);
        self.await_death(victim)?;
        self.set_rules(OptionalInvariants {
            gone: BTreeSet::from([name(victim)]),
            ..OptionalInvariants::default()
        });
        let live = self.live();
        let all_dead = all_observe(&self.network, &live, victim, |state| {
            state == Some(NodeState::Dead)
        });
        if all_dead {
            // A slow member repeats an outdated announcement.
            let hearer = self.pick();
            let alive = self.alive(victim, incarnation);
            self.forge(hearer, &alive);
        }
        self.await_reaping(victim)
    }

    fn power_cut(&mut self) -> CheckResult {
        let victim = self.pick();
        self.network.cut_power(victim);
        let config = &self.options.config;
        if !config.tcp_pings {
            return self.await_death(victim);
        }
        let bound = 5 * config.probe_interval;
        let (condition, state) = ("a silent death", Some(NodeState::Dead));
        self.await_state("P1 completeness", bound, condition, victim, state)?;
        self.await_reaping(victim)
    }

    /// Waits until the crashed host is dead everywhere: every member has probed it once, and the
    /// shortest suspicion has expired. Without confirmations a suspicion would last several times
    /// longer.
    fn await_death(&mut self, victim: HostId) -> CheckResult {
        let live = self.live();
        let doubted = |state| state != Some(NodeState::Alive);
        self.wait(
            "P1 completeness",
            self.two_cycles(),
            "suspicion",
            |network| {
                live.iter()
                    .any(|id| doubted(observed_state(network, *id, victim)))
            },
        )?;
        // Each failed round slows a prober down; it recovers by the next rounds.
        let rounds = live.len() as u32 + 4;
        let bound = self.shortest_suspicion() + self.options.config.probe_interval * rounds;
        self.wait("P1 completeness", bound, "death", |network| {
            all_observe(network, &live, victim, |state| {
                !matches!(state, Some(NodeState::Alive | NodeState::Suspect))
            })
        })
    }

    fn await_reaping(&mut self, victim: HostId) -> CheckResult {
        let bound = self.options.config.gossip_to_the_dead + 3 * self.two_cycles() + 10 * SECOND;
        self.await_state("P1 completeness", bound, "reaping", victim, None)
    }

    fn leave(&mut self) -> CheckResult {
        let leaver = self.pick();
        self.set_rules(OptionalInvariants {
            no_suspicion: true,
            leaver: Some(name(leaver)),
            ..OptionalInvariants::default()
        });
        self.network.with_node(leaver, Node::leave);
        self.network.event_counts_mut().leaves += 1;
        let bound = 15 * self.options.config.gossip_interval + SECOND;
        let (condition, state) = ("the leave everywhere", Some(NodeState::Left));
        self.await_state("P12 leave", bound, condition, leaver, state)?;
        self.wait("P12 leave", 10 * SECOND, "the leave is sent", |network| {
            network
                .node(leaver)
                .is_some_and(|node| !node.is_leave_message_pending())
        })?;
        self.network.crash(leaver);
        self.set_rules(OptionalInvariants {
            no_suspicion: true,
            gone: BTreeSet::from([name(leaver)]),
            ..OptionalInvariants::default()
        });
        self.await_reaping(leaver)
    }

    fn cut_pair(&mut self) -> CheckResult {
        let one = self.pick();
        let other = self.pick_other(one);
        let time = self.two_cycles();
        self.forbid_suspicion();
        self.network.cut_link(one, other, time);
        self.network.cut_link(other, one, time);
        let before = self.network.event_counts();
        self.run_for(time)?;
        let after = self.network.event_counts();
        if after.acks_relayed == before.acks_relayed {
            return Err(("P2 accuracy", "no ack was relayed".to_owned()));
        }
        Ok(())
    }

    fn streams_only(&mut self) -> CheckResult {
        if !self.options.config.tcp_pings {
            return Ok(());
        }
        let deaf = self.pick();
        let time = self.two_cycles();
        self.forbid_suspicion();
        for other in self.live() {
            self.network.cut_datagrams(deaf, other, time);
            self.network.cut_datagrams(other, deaf, time);
        }
        let before = self.network.event_counts();
        self.run_for(time)?;
        let after = self.network.event_counts();
        if after.probes_answered_by_tcp_only == before.probes_answered_by_tcp_only {
            return Err(("P2 accuracy", "no ping by stream was answered".to_owned()));
        }
        Ok(())
    }

    fn late_acks(&mut self) -> CheckResult {
        let config = &self.options.config;
        // The round-trip time is halfway between the timeout and the end of the round.
        let latency = (config.probe_timeout + config.probe_interval) / 4;
        self.forbid_suspicion();
        self.set_latency(latency);
        self.run_for(self.two_cycles())
    }

    fn short_freeze(&mut self) -> CheckResult {
        let sleeper = self.pick();
        let time = self.shortest_suspicion().mul_f64(0.4);
        self.forbid_death();
        self.network.freeze_host(sleeper, time);
        self.run_for(time)?;
        let (condition, state) = ("the host is alive again", Some(NodeState::Alive));
        self.await_state("P4 refutation", 15 * SECOND, condition, sleeper, state)
    }

    fn long_freeze(&mut self) -> CheckResult {
        let sleeper = self.pick();
        let verdicts = |run: &Self| {
            let node = run.network.node(sleeper);
            node.map(|node| node.counters().deaths_declared)
        };
        let before = verdicts(self);
        self.network.freeze_host(sleeper, 20 * SECOND);
        self.run_for(20 * SECOND)?;
        self.converge("P5 convergence", self.convergence_bound())?;
        if verdicts(self) == before {
            return Ok(());
        }
        let detail = format!("{} declares others dead on waking", name(sleeper));
        Err(("P4 refutation", detail))
    }

    fn freeze_during_probe(&mut self) -> CheckResult {
        let sleeper = self.pick();
        // Slow enough that a ping is in flight when the host stops.
        let latency = Duration::from_millis(90);
        self.set_latency(latency);
        let begin = self.network.elapsed();
        self.wait("P1 completeness", 4 * SECOND, "a ping", |network| {
            let checker = network.checker();
            checker.and_then(|checker| checker.last_direct_ping_time(sleeper)) > Some(begin)
        })?;
        let suspicions = |run: &Self| {
            let node = run.network.node(sleeper);
            node.map(|node| node.counters().suspicions)
        };
        let before = suspicions(self);
        let time = 8 * SECOND;
        for other in self.live() {
            self.network.cut_link(other, sleeper, time);
        }
        self.network.freeze_host(sleeper, time);
        self.run_for(time + 5 * latency)?;
        if suspicions(self) == before {
            return Ok(());
        }
        let detail = format!("{} suspects others after its own pause", name(sleeper));
        Err(("P2 accuracy", detail))
    }

    fn restart_one(&mut self) -> CheckResult {
        let victim = self.pick();
        self.network.crash(victim);
        if self.rng.random_bool(0.5) {
            self.await_death(victim)?;
        }
        self.restart(victim);
        let bound = 10 * SECOND + 2 * self.options.config.push_pull_interval;
        self.converge("P5 convergence after a restart", bound)
    }

    fn restart_most(&mut self) -> CheckResult {
        let survivor = self.pick();
        let mut others = self.live();
        others.retain(|id| *id != survivor);
        for id in &others {
            self.network.crash(*id);
        }
        let bound = self.convergence_bound();
        self.wait(
            "P1 completeness",
            bound,
            "the survivor is alone",
            |network| {
                let node = network.node(survivor);
                node.is_some_and(|node| node.members().len() == 1)
            },
        )?;
        others.shuffle(&mut self.rng);
        for (at, id) in others.iter().enumerate() {
            *self.network.application_mut(*id) = Some(VersionedRecordApp::default());
            let started = self.network.restart(*id);
            debug_assert!(started.is_ok(), "settings that were valid once");
            if let Some(earlier) = at.checked_sub(1) {
                self.network.join(*id, others[earlier]);
            }
        }
        self.converge("P5 convergence after a restart", bound)
    }

    fn move_one(&mut self) -> CheckResult {
        let live = self.live();
        let Some(&mover) = live.last().filter(|id| **id >= SEEDS) else {
            return self.restart_one();
        };
        self.network.crash(mover);
        let moves = self.network.start_count(mover) as u8;
        self.network.move_host(mover, address(mover, moves));
        self.restart(mover);
        self.converge("P5 convergence after a move", self.convergence_bound())
    }

    fn short_partition(&mut self) -> CheckResult {
        let time = self.shortest_suspicion().mul_f64(0.4);
        self.forbid_death();
        self.split_in_two();
        self.run_for(time)?;
        self.network.heal_partition();
        self.converge(
            "P4 refutation",
            15 * SECOND + self.options.config.push_pull_interval,
        )
    }

    fn long_partition(&mut self) -> CheckResult {
        self.partition_until_reaped(Duration::ZERO)?;
        self.network.heal_partition();
        self.converge("P6 partition healing", HEALING_DURATION_MAX)
    }

    /// Contact attempts to the seeds must not replace those to the other side.
    fn retired_seeds(&mut self) -> CheckResult {
        let seeds: Vec<HostId> = (0..SEEDS).collect();
        if self.live().len() < SEEDS + 2 {
            return Ok(());
        }
        for &seed in &seeds {
            self.network.with_node(seed, Node::leave);
            self.run_for(2 * SECOND)?;
            self.network.crash(seed);
        }
        let time = Duration::from_secs(self.rng.random_range(0..600));
        self.partition_until_reaped(time)?;
        self.network.heal_partition();
        self.converge("P6 partition healing", HEALING_DURATION_MAX)
    }

    /// Splits the cluster until both sides have reaped each other, and then for `time`.
    fn partition_until_reaped(&mut self, time: Duration) -> CheckResult {
        let sides = self.split_in_two();
        let bound = self.convergence_bound();
        let live = self.live();
        self.wait(
            "P1 completeness",
            bound,
            "the sides forget each other",
            |network| {
                live.iter().all(|one| {
                    live.iter().all(|other| {
                        sides[*one] == sides[*other]
                            || observed_state(network, *one, *other).is_none()
                    })
                })
            },
        )?;
        // Agents add their missing seeds again at this interval.
        let again = 40 * SECOND;
        let end = self.network.elapsed() + time;
        while self.network.elapsed() < end {
            self.run_for(again.min(end - self.network.elapsed()))?;
            for &id in &live {
                self.join_seeds(id);
            }
        }
        Ok(())
    }

    fn split_in_two(&mut self) -> Vec<u32> {
        let mut live = self.live();
        live.shuffle(&mut self.rng);
        let cut = self.rng.random_range(1..live.len());
        let mut sides = vec![0; self.network.host_count()];
        for id in &live[..cut] {
            sides[*id] = 1;
        }
        self.network.partition_by_sides(sides.clone(), Vec::new());
        sides
    }

    fn disseminate(&mut self) -> CheckResult {
        let author = self.pick();
        let key = "news";
        let stamp = self.write(author, key, 50);
        let live = self.live();
        let bound = 20 * self.options.config.gossip_interval + SECOND;
        self.wait("P16 user data", bound, "a record everywhere", |network| {
            live.iter().all(|id| {
                let catalogue = network.application(*id);
                catalogue.and_then(|catalogue| catalogue.version(key)) >= Some(stamp)
            })
        })
    }

    fn flood(&mut self) -> CheckResult {
        let author = self.pick();
        for number in 0..300 {
            self.write(author, &format!("f{number}"), 0);
        }
        self.converge("P16 user data", self.convergence_bound())
    }

    fn name_conflict(&mut self) -> CheckResult {
        let owner = self.pick();
        let target = self.pick_other(owner);
        let id = self.network.host_count();
        let mut config = self.options.config.clone();
        config.name = name(owner);
        config.advertise = address(id, 250);
        self.forbid_suspicion();
        let before = self.network.event_counts().conflicts;
        let added = self.network.add_host(config);
        debug_assert_eq!(added, Ok(id), "settings that were valid once");
        self.network.join(id, target);
        self.run_for(10 * SECOND)?;
        let conflicts = self.network.event_counts().conflicts - before;
        self.network.crash(id);
        if let Some(checker) = self.network.checker_mut() {
            checker.mark_host_running(&name(owner));
        }
        if conflicts == 0 {
            return Err(("P19 takeover", "no conflict was counted".to_owned()));
        }
        Ok(())
    }

    fn irrefutable(&mut self) -> CheckResult {
        let accused = self.pick();
        self.forbid_suspicion();
        let before = self.network.event_counts().irrefutable_refused;
        let cluster = self.options.config.cluster_name.clone();
        let mut sent = 0;
        for hearer in self.live() {
            if hearer == accused {
                continue;
            }
            for message in [
                suspect(accused, u32::MAX - 1, "accuser"),
                dead(accused, u32::MAX - 1),
            ] {
                let mut bytes = encode_message(&message, &cluster);
                // The encoder refuses to write the highest incarnation.
                let highest = [0xce, 0xff, 0xff, 0xff, 0xfe];
                if let Some(at) = bytes.windows(5).position(|window| window == highest) {
                    bytes[at + 4] = 0xff;
                }
                self.forge_bytes(hearer, Bytes::from(bytes));
                sent += 1;
            }
        }
        self.run_for(2 * SECOND)?;
        let refused = self.network.event_counts().irrefutable_refused - before;
        if refused != sent {
            let detail = format!("{refused} of {sent} irrefutable accusations were refused");
            return Err(("P4 refutation", detail));
        }
        self.set_rules(OptionalInvariants::default());
        let far = 1 << 30;
        self.forge(accused, &suspect(accused, far, "accuser"));
        self.await_refutation("P4 refutation", accused, far, 15 * SECOND)
    }

    pub(super) fn forbid_suspicion(&mut self) {
        self.set_rules(OptionalInvariants {
            no_suspicion: true,
            ..OptionalInvariants::default()
        });
    }

    fn forbid_death(&mut self) {
        self.set_rules(OptionalInvariants {
            no_death: true,
            ..OptionalInvariants::default()
        });
    }

    /// Gives every message the same delay, on a network without other faults.
    fn set_latency(&mut self, latency: Duration) {
        self.network.set_faults(NetworkFaults {
            latency_min: latency,
            latency_mean: latency,
            latency_max: latency,
            ..NetworkFaults::default()
        });
    }

    /// Waits until all hosts that are live now hold `about` in this state; `None` is reaped.
    fn await_state(
        &mut self,
        invariant: &'static str,
        bound: Duration,
        condition: &str,
        about: HostId,
        expected: Option<NodeState>,
    ) -> CheckResult {
        let live = self.live();
        self.wait(invariant, bound, condition, |network| {
            all_observe(network, &live, about, |state| state == expected)
        })
    }

    pub(super) fn shortest_suspicion(&self) -> Duration {
        suspicion_timeout_range(&self.options.config, self.live().len()).0
    }

    fn alive(&self, about: HostId, incarnation: u32) -> Message {
        Message::Alive(Alive {
            incarnation,
            node: name(about),
            addr: RawIp::from(self.network.host_addr(about).ip()),
            port: self.network.host_addr(about).port(),
            meta: Bytes::new(),
            versions: ProtocolVersions::SUPPORTED,
        })
    }
}

fn suspect(about: HostId, incarnation: u32, from: &str) -> Message {
    Message::Suspect(FailureReport {
        incarnation,
        node: name(about),
        from: from.to_owned(),
    })
}

fn dead(about: HostId, incarnation: u32) -> Message {
    Message::Dead(FailureReport {
        incarnation,
        node: name(about),
        from: "accuser".to_owned(),
    })
}
