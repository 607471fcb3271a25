//! Clients and instances in virtual time, around the shipped [`Balancer`] or plain round robin.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    ops::Range,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use super::super::{
    balancer::Balancer,
    entry::{CallKind, Endpoint, Role, Ticket},
    standing::Outcome,
};
use crate::builtin::upstream::load::Load;

/// All times are in seconds.
#[derive(Debug, Clone)]
pub(super) struct World {
    pub(super) instances: Vec<Instance>,
    pub(super) kind: CallKind,
    pub(super) calls_per_second: f64,
    /// Whether arrivals and service times are exponentially distributed, and not constant.
    pub(super) is_random: bool,
    /// Clients give up after this time. The instance still does their work.
    pub(super) patience: f64,
    /// Every call whose number is a multiple of this fails at once, at any instance.
    pub(super) bad_call_period: Option<usize>,
    /// When the instances behave as [`Instance::sick`].
    pub(super) fault: Range<f64>,
    pub(super) end: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Instance {
    pub(super) role: Role,
    /// Number of calls that it works on at a time. The others wait in order.
    pub(super) workers: usize,
    pub(super) well: Behaviour,
    pub(super) sick: Behaviour,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Behaviour {
    pub(super) latency: f64,
    pub(super) error_rate: f64,
    pub(super) error_latency: f64,
    pub(super) error: Outcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Ours,
    RoundRobin,
}

/// One call, as its client saw it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Seen {
    pub(super) began: f64,
    pub(super) instance: usize,
    pub(super) took: f64,
    pub(super) has_failed: bool,
}

struct Simulated(Load, Instant);

impl Endpoint for Simulated {
    fn load(&self) -> &Load {
        &self.0
    }

    fn last_contact(&self) -> Instant {
        self.1
    }
}

impl World {
    /// Both policies get the same calls from the same `seed`.
    pub(super) fn run(&self, policy: Policy, seed: u64) -> Vec<Seen> {
        let mut random = Pcg64Mcg::seed_from_u64(seed);
        let start = Instant::now();
        let instant = |second: f64| start + Duration::from_secs_f64(second);
        let mut balancer = Balancer::default();
        for instance in &self.instances {
            let mut entry = balancer.new_entry(Simulated(Load::default(), start), start);
            balancer.assign(&mut entry, instance.role);
            balancer.entries.push(entry);
        }
        let mut turns = vec![0.0_f64; self.instances.len()];
        // For each instance, the times at which its busy workers become free.
        let mut workers = vec![BinaryHeap::<Reverse<Instant>>::new(); self.instances.len()];
        let mut endings = BTreeMap::<(Instant, usize), (Ticket, Outcome)>::new();
        let (mut seen, mut second, mut next_tick) = (Vec::new(), 0.0, 1.0);
        while second < self.end {
            let now = instant(second);
            while let Some(ending) = endings.first_entry().filter(|first| first.key().0 <= now) {
                let ((ended, _), (ticket, outcome)) = ending.remove_entry();
                balancer.record(ticket.at, &ticket, outcome, ended);
                ticket.end(&balancer.entries[ticket.at].endpoint.0, || ended);
            }
            if second >= next_tick {
                balancer.tick(now);
                next_tick = second + 1.0;
            }
            let ticket = (policy == Policy::Ours)
                .then(|| balancer.pick(self.kind, now))
                .flatten();
            let at = ticket.map_or_else(|| self.next_turn(&mut turns), |ticket| ticket.at);

            let [luck, work, gap] = [(); 3].map(|()| random.random::<f64>());
            let spread = |draw: f64| match self.is_random {
                true => -(1.0 - draw).ln(),
                false => 1.0,
            };
            let (error, latency) = self.response(at, seen.len(), second, luck);
            let busy = &mut workers[at];
            let free = (busy.len() >= self.instances[at].workers).then(|| busy.pop());
            let free = free.flatten().map_or(now, |Reverse(free)| free.max(now));
            let done = free + Duration::from_secs_f64(latency * spread(work));
            busy.push(Reverse(done));

            let took = (done - now).min(Duration::from_secs_f64(self.patience));
            let outcome = match now + took < done {
                true => Outcome::Abandoned,
                false => error.unwrap_or(Outcome::Answered),
            };
            endings.extend(ticket.map(|ticket| ((now + took, seen.len()), (ticket, outcome))));
            seen.push(Seen {
                began: second,
                instance: at,
                took: took.as_secs_f64(),
                has_failed: outcome != Outcome::Answered,
            });
            second += spread(gap) / self.calls_per_second;
        }
        seen
    }

    /// Returns the error of a call, if any, and the mean time that the instance works on it.
    fn response(&self, at: usize, call: usize, second: f64, luck: f64) -> (Option<Outcome>, f64) {
        let Instance { well, sick, .. } = self.instances[at];
        let behaviour = match self.fault.contains(&second) {
            true => sick,
            false => well,
        };
        if (self.bad_call_period).is_some_and(|period| call.is_multiple_of(period)) {
            (Some(Outcome::Failed), 0.0)
        } else if luck < behaviour.error_rate {
            (Some(behaviour.error), behaviour.error_latency)
        } else {
            (None, behaviour.latency)
        }
    }

    /// Plain weighted round robin, which never uses the reserve.
    fn next_turn(&self, turns: &mut [f64]) -> usize {
        let weight = |at: usize| f64::from(self.instances[at].role.weight);
        let regular = (0..turns.len()).filter(|at| weight(*at) > 0.0);
        let at = regular.min_by(|one, other| turns[*one].total_cmp(&turns[*other]));
        let at = at.unwrap();
        turns[at] += 1.0 / weight(at);
        at
    }
}
