//! Runs a [`World`] with plain round robin, or with the shipped code that selects endpoints,
//! classifies outcomes and plans retries. Only the sockets and the clock are simulated.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use hyper::{HeaderMap, header::HeaderName};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use routes::Destination;

use super::world::{Error, Policy, Seen, World};
use crate::builtin::{
    attempts::{Attempts, Failure, Step},
    balance::{CallKind, EndpointPool, InstanceSettings, Outcome, PoolContext, SelectedEndpoint},
    http::{attempt::AttemptError, error_responses::ProxyError, h2::grpc},
    limits::ProxyLimits,
};

const WARM_UP_CALLS: f64 = 200.0;

struct Run<'a> {
    world: &'a World,
    policy: Policy,
    start: Instant,
    /// The pool of each host.
    pools: Vec<EndpointPool>,
    /// For each host, the progress of each instance in plain round robin.
    turns: Vec<Vec<f64>>,
    /// For each instance, the times at which its busy workers become free.
    workers: Vec<BinaryHeap<Reverse<Instant>>>,
    served: Vec<f64>,
    /// The next event of each open call, by time and call.
    events: BTreeMap<(Instant, usize), (Call, Event)>,
    seen: Vec<Seen>,
}

struct Call {
    number: usize,
    attempts: Attempts,
    /// Decides whether an instance fails the call.
    luck: f64,
    /// Its work, as a multiple of the mean.
    work: f64,
}

enum Event {
    /// The wait for the response head is over. If that has come, the body may still go wrong.
    Head(SelectedEndpoint, Result<Option<Error>, Option<Error>>),
    End(SelectedEndpoint, Option<Error>),
}

impl World {
    /// Both policies get the same calls from the same `seed`.
    pub(super) fn run(&self, policy: Policy, seed: u64) -> Vec<Seen> {
        let mut random = Pcg64Mcg::seed_from_u64(seed);
        let mut run = Run::new(self, policy);
        let spread = |draw: f64| match self.is_random {
            true => -(1.0 - draw).ln(),
            false => 1.0,
        };
        let (mut second, mut next_tick) = (0.0, 1.0);
        while second < self.end {
            let now = run.start + Duration::from_secs_f64(second);
            run.advance_to(now);
            if second >= next_tick {
                run.pools.iter().for_each(|pool| pool.tick(now));
                next_tick = second + 1.0;
            }
            let [luck, work, gap] = [(); 3].map(|()| random.random::<f64>());
            let number = run.seen.len();
            let has_body = self.has_uploads && number / self.hosts % 2 == 1;
            run.seen.push(Seen {
                began: second,
                has_body,
                ..Seen::default()
            });
            let is_repeatable = self.kind == CallKind::Request && !has_body;
            let call = Call {
                number,
                attempts: Attempts::new(self.kind, is_repeatable, now),
                luck,
                work: spread(work),
            };
            run.attempt(call, now);
            second += spread(gap) / self.calls_per_second;
        }
        run.advance_to(run.start + Duration::from_secs_f64(self.end + self.patience));
        run.seen
    }

    /// The pool of one host. An instance's index is its port.
    fn pool(&self, host: usize, now: Instant) -> EndpointPool {
        let context = PoolContext::default();
        context.first_turn.store(host, Relaxed);
        let pool = EndpointPool::new(Arc::new(context));
        let weights = (0..).zip(&self.instances).map(|(port, instance)| {
            let address = SocketAddr::from(([10, 0, 0, 1], port));
            (address.into(), instance.role.weight)
        });
        pool.replace_instances(&weights.collect(), &|_| InstanceSettings::default(), now);
        let mut state = pool.inner.lock().unwrap();
        for (entry, instance) in state.balancer.entries.iter_mut().zip(&self.instances) {
            entry.role = instance.role;
        }
        drop(state);
        pool
    }
}

impl<'a> Run<'a> {
    fn new(world: &'a World, policy: Policy) -> Self {
        let (start, count) = (Instant::now(), world.instances.len());
        Self {
            world,
            policy,
            start,
            pools: Vec::from_iter((0..world.hosts).map(|host| world.pool(host, start))),
            turns: vec![vec![0.0; count]; world.hosts],
            workers: vec![BinaryHeap::new(); count],
            served: vec![0.0; count],
            events: BTreeMap::new(),
            seen: Vec::new(),
        }
    }

    fn pool(&self, call: &Call) -> &EndpointPool {
        &self.pools[call.number % self.pools.len()]
    }

    fn attempt(&mut self, mut call: Call, now: Instant) {
        let selected = match self.policy {
            Policy::RoundRobin => None,
            Policy::Ours => {
                let pool = &self.pools[call.number % self.pools.len()];
                let time_limit = ProxyLimits::default().connect_deadline;
                match call.attempts.next(pool, time_limit, now) {
                    Step::Try(selected) => Some(selected),
                    Step::Wait(_) | Step::Fail => return,
                }
            }
        };
        let index = |destination: Destination| destination.address.port().into();
        let at = (selected.as_ref()).map_or_else(
            || self.next_turn(call.number),
            |one| index(one.destination()),
        );
        let began = self.seen[call.number].began;
        let (error, late_error, latency) = self.world.response(at, call.number, began, call.luck);
        let done = match error {
            Some(Error::Refuses) => now,
            _ => self.work(at, latency, call.work, now),
        };
        let began = self.start + Duration::from_secs_f64(began);
        let head_at = done.min(began + Duration::from_secs_f64(self.world.patience));
        let head = match error {
            _ if head_at < done => Err(None),
            Some(_) => Err(error),
            None => Ok(late_error),
        };
        let seen = &mut self.seen[call.number];
        if !seen.has_failed {
            seen.instance = at;
        }
        (seen.took, seen.has_failed) = ((head_at - began).as_secs_f64(), head != Ok(None));
        seen.deliveries += u8::from(error != Some(Error::Refuses));
        if let Some(selected) = selected {
            let key = (head_at, call.number);
            self.events.insert(key, (call, Event::Head(selected, head)));
        }
    }

    /// Gives work to an instance. Returns when it is done.
    fn work(&mut self, at: usize, latency: f64, factor: f64, now: Instant) -> Instant {
        let instance = &self.world.instances[at];
        let coldness = 0.0_f64.max(1.0 - self.served[at] / WARM_UP_CALLS);
        self.served[at] += 1.0;
        let busy = &mut self.workers[at];
        let free = (busy.len() >= instance.workers).then(|| busy.pop());
        let free = free.flatten().map_or(now, |Reverse(free)| free.max(now));
        let done =
            free + Duration::from_secs_f64((latency + instance.cold_delay * coldness) * factor);
        busy.push(Reverse(done));
        done
    }

    fn advance_to(&mut self, now: Instant) {
        while let Some(event) = self
            .events
            .first_entry()
            .filter(|first| first.key().0 <= now)
        {
            let ((time, _), (call, event)) = event.remove_entry();
            self.report(call, event, time);
        }
    }

    /// Reports an event as the proxy does.
    fn report(&mut self, mut call: Call, event: Event, now: Instant) {
        let pool = self.pool(&call);
        match event {
            Event::Head(selected, Ok(late_error)) => {
                selected.upstream().path.hear(now);
                pool.record(&selected, Outcome::of_status(200), now);
                let is_stalled = late_error == Some(Error::Stalls);
                selected.set_idle(!is_stalled);
                let time = if is_stalled {
                    self.world.patience
                } else {
                    self.world.stream_time
                };
                let key = (now + Duration::from_secs_f64(time), call.number);
                self.events
                    .insert(key, (call, Event::End(selected, late_error)));
            }
            Event::Head(selected, Err(error)) => {
                let (outcome, failure) = self.classify(error);
                pool.record(&selected, outcome, now);
                if let Some(failure) = failure {
                    call.attempts.record(&selected, failure, now);
                    release(selected, now);
                    return self.attempt(call, now);
                }
                pool.record_end(&selected);
                release(selected, now);
            }
            Event::End(selected, error) => {
                if error.is_some() {
                    pool.record(&selected, self.classify(error).0, now);
                }
                pool.record_end(&selected);
                release(selected, now);
            }
        }
    }

    /// Returns what the proxy makes of an instance's error, or of a client that gives up (`None`).
    fn classify(&self, error: Option<Error>) -> (Outcome, Option<Failure>) {
        let outcome = |error: AttemptError| error.outcome().unwrap();
        match error {
            None => (outcome(ProxyError::ClientGone.into()), None),
            Some(Error::Status(status)) => (Outcome::of_status(status), None),
            Some(Error::GrpcStatus(code)) => {
                let field = (HeaderName::from_static("grpc-status"), code.into());
                (
                    grpc::bad_outcome(&HeaderMap::from_iter([field])).unwrap(),
                    None,
                )
            }
            Some(Error::Closes) if self.world.kind == CallKind::Connection => {
                (Outcome::HungUp, None)
            }
            Some(Error::Closes) => (outcome(Failure::Lost.into()), Some(Failure::Lost)),
            Some(Error::Refuses) => (Outcome::Unreachable, Some(Failure::Unsent)),
            Some(Error::Stalls) => (
                Outcome::Stalled(Duration::from_secs_f64(self.world.patience)),
                None,
            ),
        }
    }

    /// Plain weighted round robin, which never uses the reserve and never retries.
    fn next_turn(&mut self, call: usize) -> usize {
        let (host, count) = (call % self.world.hosts, self.world.instances.len());
        let (turns, instances) = (&mut self.turns[host], &self.world.instances);
        let weight = |at: usize| f64::from(instances[at].role.weight);
        let regular = (host..host + count)
            .map(|at| at % count)
            .filter(|at| weight(*at) > 0.0);
        let at = regular
            .min_by(|one, other| turns[*one].total_cmp(&turns[*other]))
            .unwrap();
        turns[at] += 1.0 / weight(at);
        at
    }
}

/// Ends a call. Its drop reads the real clock, so the call's start moves to that clock.
fn release(mut selected: SelectedEndpoint, now: Instant) {
    let age = now - selected.began();
    let began = Instant::now().checked_sub(age);
    selected.ticket.call.began = began.unwrap_or_else(|| selected.began());
}
