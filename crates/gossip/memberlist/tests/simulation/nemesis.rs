//! Nemesis: injects faults at random times, of the kinds that the options allow.

use std::time::Duration;

use bytes::Bytes;
use memberlist::sim::HostId;
use memberlist::wire::message::{Alive, FailureReport, Message, ProtocolVersions, RawIp};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::scenario::{CheckResult, SEEDS, ScenarioRun, address, name};

/// Time after which a host that has left is switched off.
const LEAVE_GRACE: Duration = Duration::from_secs(3);
/// Limit on the addresses of a host in a run.
const MOVES_MAX: u8 = 200;

#[derive(Debug, Clone, Copy)]
enum NemesisAction {
    Write,
    Partition,
    Heal,
    Cut,
    MtuHole,
    Freeze,
    SlowDown,
    SpeedUp,
    Crash,
    Restart,
    Move,
    Leave,
    Forge,
}

impl ScenarioRun {
    /// Runs the chaos phase for its configured duration.
    pub(super) fn inject_faults(&mut self) -> CheckResult {
        let end = self.network.elapsed() + self.options.chaos;
        self.network.set_faults(self.options.faults);
        let actions = self.actions();
        while self.network.elapsed() < end {
            let mean = self.options.fault_interval;
            let pause = mean.mul_f64(-(1.0 - self.rng.random::<f64>()).ln());
            self.run_for(pause.min(end - self.network.elapsed()))?;
            self.stop_departed_hosts();
            if let Some(action) = actions.choose(&mut self.rng) {
                self.apply(*action);
            }
        }
        Ok(())
    }

    fn actions(&self) -> Vec<NemesisAction> {
        let kinds = self.options.fault_kinds;
        let table: [(bool, &[NemesisAction]); 10] = [
            (true, &[NemesisAction::Write, NemesisAction::Write]),
            (
                kinds.partitions,
                &[NemesisAction::Partition, NemesisAction::Heal],
            ),
            (kinds.cuts, &[NemesisAction::Cut]),
            (kinds.mtu_holes, &[NemesisAction::MtuHole]),
            (kinds.freezes, &[NemesisAction::Freeze]),
            (
                kinds.slow_processors,
                &[NemesisAction::SlowDown, NemesisAction::SpeedUp],
            ),
            (
                kinds.crashes,
                &[NemesisAction::Crash, NemesisAction::Restart],
            ),
            (kinds.moves, &[NemesisAction::Move]),
            (
                kinds.leaves,
                &[NemesisAction::Leave, NemesisAction::Restart],
            ),
            (kinds.forgeries, &[NemesisAction::Forge]),
        ];
        let allowed = table.into_iter().filter(|(allowed, _)| *allowed);
        allowed
            .flat_map(|(_, actions)| actions.iter().copied())
            .collect()
    }

    fn apply(&mut self, action: NemesisAction) {
        let id = self.pick();
        let other = self.pick_other(id);
        let seconds =
            |run: &mut Self, most| Duration::from_secs_f64(run.rng.random_range(0.1..most));
        match action {
            NemesisAction::Write => {
                let padding = *[0, 20, 200, 1000].choose(&mut self.rng).unwrap_or(&0);
                let key = format!("record-{}", self.rng.random_range(0..20));
                self.write(id, &key, padding);
            }
            NemesisAction::Partition => self.begin_partition(),
            NemesisAction::Heal => self.network.heal_partition(),
            NemesisAction::Cut => {
                let time = seconds(self, 20.0);
                let both = self.rng.random_bool(0.5);
                if self.rng.random_bool(0.5) {
                    self.network.cut_datagrams(id, other, time);
                } else {
                    self.network.cut_link(id, other, time);
                }
                if both {
                    self.network.cut_link(other, id, time);
                }
            }
            NemesisAction::MtuHole => {
                let mtu = self.rng.random_range(60..600);
                self.network.set_link_mtu(id, other, mtu);
            }
            NemesisAction::Freeze => {
                let time = seconds(self, 25.0);
                self.network.freeze_host(id, time);
            }
            NemesisAction::SlowDown => {
                let handling = Duration::from_micros(self.rng.random_range(100..60_000));
                let inbox = self.rng.random_range(1..100);
                self.network.set_processing_limits(id, handling, inbox);
            }
            NemesisAction::SpeedUp => self.network.reset_processing_limits(id),
            NemesisAction::Crash => self.network.crash(id),
            NemesisAction::Restart => self.restart_crashed_host(false),
            NemesisAction::Move => self.restart_crashed_host(true),
            NemesisAction::Leave => {
                self.network.with_node(id, memberlist::node::Node::leave);
                self.network.event_counts_mut().leaves += 1;
                self.left.insert(id, self.network.elapsed());
            }
            NemesisAction::Forge => self.forge_random(id, other),
        }
        self.log(&format!("{action:?} {id} {other}"));
    }

    /// Starts a partition with two or three sides of any size, sometimes passable in one direction.
    fn begin_partition(&mut self) {
        let sides = self.rng.random_range(2..=3);
        let hosts = self.network.host_count();
        let side_of = (0..hosts)
            .map(|_| self.rng.random_range(0..sides))
            .collect();
        let open = if self.rng.random_bool(0.3) {
            vec![(0, 1)]
        } else {
            Vec::new()
        };
        self.network.partition_by_sides(side_of, open);
    }

    fn restart_crashed_host(&mut self, elsewhere: bool) {
        let hosts = 0..self.options.hosts;
        let down: Vec<HostId> = hosts
            .filter(|id| self.network.node(*id).is_none())
            .collect();
        let Some(&id) = down.choose(&mut self.rng) else {
            return;
        };
        let generation = self.network.start_count(id);
        if elsewhere && id >= SEEDS && generation < u64::from(MOVES_MAX) {
            self.network.move_host(id, address(id, generation as u8));
        }
        self.restart(id);
    }

    fn stop_departed_hosts(&mut self) {
        let now = self.network.elapsed();
        let left = self.left.iter();
        let gone: Vec<HostId> = left
            .filter(|(_, since)| now - **since > LEAVE_GRACE)
            .map(|(id, _)| *id)
            .collect();
        for id in gone {
            self.left.remove(&id);
            self.network.crash(id);
        }
    }

    /// Sends `to` a forged message about `about`, or random bytes.
    fn forge_random(&mut self, to: HostId, about: HostId) {
        let incarnation = self.incarnation(about).max(1) + self.rng.random_range(0..3);
        let node = name(about);
        let from = name(self.rng.random_range(0..self.options.hosts));
        let message = match self.rng.random_range(0..5) {
            0 => Message::Suspect(FailureReport {
                incarnation,
                node,
                from,
            }),
            1 if from != node => Message::Dead(FailureReport {
                incarnation,
                node,
                from,
            }),
            kind @ 2..=3 => {
                let elsewhere = address(about, u8::MAX);
                let at = if kind == 2 {
                    self.network.host_addr(about).ip()
                } else {
                    elsewhere
                };
                // A host that is down must not be announced at an address where no node will ever
                // answer.
                if kind == 3 && self.network.node(about).is_none() {
                    return;
                }
                Message::Alive(Alive {
                    incarnation,
                    node,
                    addr: RawIp::from(at),
                    port: 7946,
                    meta: Bytes::from_static(b"forged"),
                    versions: ProtocolVersions::SUPPORTED,
                })
            }
            _ => {
                let length = self.rng.random_range(0..200);
                let bytes: Vec<u8> = (0..length).map(|_| self.rng.random()).collect();
                return self.forge_bytes(to, bytes.into());
            }
        };
        self.forge(to, &message);
    }
}
