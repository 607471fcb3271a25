//! Clients and instances in virtual time, around the shipped [`Balancer`] or plain round robin.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    ops::Range,
    sync::atomic::Ordering::Relaxed,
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

const WARM_UP_CALLS: f64 = 200.0;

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
    /// Every call whose number is a multiple of this has this outcome at once, at any instance.
    pub(super) bad_calls: Option<(usize, Outcome)>,
    /// When the instances behave as [`Instance::sick`].
    pub(super) fault: Range<f64>,
    /// How long a call goes on after its answer has begun.
    pub(super) stream_time: f64,
    pub(super) end: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Instance {
    pub(super) role: Role,
    /// Number of calls that it works on at a time. The others wait in order.
    pub(super) workers: usize,
    pub(super) well: Behaviour,
    pub(super) sick: Behaviour,
    /// Its first call takes this much longer. That falls evenly over [`WARM_UP_CALLS`].
    pub(super) cold_delay: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Behaviour {
    pub(super) latency: f64,
    pub(super) error_rate: f64,
    pub(super) error_latency: f64,
    pub(super) error: Outcome,
    /// Whether an error comes only at the end of a stream that has begun well.
    pub(super) fails_late: bool,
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

/// What the proxy reports of a call.
#[derive(Clone, Copy)]
enum Event {
    Outcome(Outcome),
    End { is_answered: bool },
}

impl Event {
    fn report(self, balancer: &mut Balancer<Simulated>, ticket: &Ticket, now: Instant) {
        let entry = &mut balancer.entries[ticket.at];
        let load = &entry.endpoint.0;
        match self {
            Self::Outcome(outcome) => {
                (load.idle).fetch_add((outcome == Outcome::Answered).into(), Relaxed);
                balancer.record(ticket.at, ticket, outcome, now);
            }
            Self::End { is_answered } => {
                load.idle.fetch_sub(is_answered.into(), Relaxed);
                ticket.end(load, || now);
                entry.standing.end_call(ticket.call);
            }
        }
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
        // What happens to each call, by time, call and step.
        let mut events = BTreeMap::<(Instant, usize, u8), (Ticket, Event)>::new();
        let mut served = vec![0.0; self.instances.len()];
        let (mut seen, mut second, mut next_tick) = (Vec::new(), 0.0, 1.0);
        while second < self.end {
            let now = instant(second);
            while let Some(event) = events.first_entry().filter(|first| first.key().0 <= now) {
                let ((time, ..), (ticket, event)) = event.remove_entry();
                event.report(&mut balancer, &ticket, time);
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
            let (error, late_error, latency) = self.response(at, seen.len(), second, luck);
            let coldness = 0.0_f64.max(1.0 - served[at] / WARM_UP_CALLS);
            let latency = latency + self.instances[at].cold_delay * coldness;
            served[at] += 1.0;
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
            let is_answered = outcome == Outcome::Answered;
            let late_error = late_error.filter(|_| is_answered);
            let stream_time = if is_answered { self.stream_time } else { 0.0 };
            let end = now + took + Duration::from_secs_f64(stream_time);
            let steps = [
                (now + took, Some(Event::Outcome(outcome))),
                (end, late_error.map(Event::Outcome)),
                (end, Some(Event::End { is_answered })),
            ];
            for (step, (time, event)) in (0..).zip(steps) {
                let key = (time, seen.len(), step);
                events.extend(ticket.zip(event).map(|planned| (key, planned)));
            }
            seen.push(Seen {
                began: second,
                instance: at,
                took: took.as_secs_f64(),
                has_failed: !is_answered || late_error.is_some(),
            });
            second += spread(gap) / self.calls_per_second;
        }
        seen
    }

    /// Returns the errors of a call before and after its answer, and the mean time of its work.
    fn response(
        &self,
        at: usize,
        call: usize,
        second: f64,
        luck: f64,
    ) -> (Option<Outcome>, Option<Outcome>, f64) {
        let Instance { well, sick, .. } = self.instances[at];
        let behaviour = match self.fault.contains(&second) {
            true => sick,
            false => well,
        };
        let error = (luck < behaviour.error_rate).then_some(behaviour.error);
        match self.bad_calls {
            Some((period, outcome)) if call.is_multiple_of(period) => (Some(outcome), None, 0.0),
            _ if error.is_none() || behaviour.fails_late => (None, error, behaviour.latency),
            _ => (error, None, behaviour.error_latency),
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
