//! Events in which an instance passes its check and misbehaves, and then recovers.
//!
//! The instance lists the calls that it has affected, and only these may fail. The usual clients call a service too rarely to
//! show a share, so hosts with the built-in proxy get a further client meanwhile. Its checks count calls, not time.

use std::{
    collections::BTreeSet,
    sync::Mutex,
    thread::{self, sleep},
    time::Duration,
};

use super::{
    STEP_TIMEOUT,
    client::ask_once,
    cluster::{Cluster, lock},
    docker::{Container, State},
    judge::{Condition, Connection, Flow, Outcome, Place, Request},
    layout::{HOSTS, REPLICAS, SERVICES, STREAM_PORT},
    now,
    schedule::Event,
};
use crate::{FailureMode, eventually};

/// Hosts whose proxy one event checks. Each adds load.
const CHECKED_HOSTS_MAX: usize = 2;
/// Pause between the calls of the further client, which does not wait for answers.
const CALL_PAUSE: Duration = Duration::from_millis(25);
/// Calls between two looks at the shares.
const BATCH: usize = 30;
/// Range of the calls after which the failure mode must have affected at most half as many as with
/// round robin.
const CALLS_MIN: usize = 3 * BATCH;
const CALLS_MAX: usize = 40 * BATCH;
/// Calls of a batch that a recovered instance must get: half of its share, and more than the trials of an avoided one.
const RECOVERED_CALLS_MIN: usize = BATCH / REPLICAS / 2;

impl Cluster<'_> {
    pub(super) fn inject_failure(&self, failure_mode: FailureMode, event: &Event) {
        self.with_container(event, |container| {
            let begun = now();
            // Among other faults, the rest of the instances may be no better.
            let is_alone = !lock(&self.journal).has_held_since(begun, &Condition::Faults);
            let flows = if is_alone {
                self.flows_through_built_in_proxy(event)
            } else {
                Vec::new()
            };
            let calls = Mutex::new(Vec::new());
            self.set_failure_mode(container, Some(failure_mode));
            let (avoided, affected) = thread::scope(|scope| {
                let call = |flow| {
                    let (calls, sent) = (&calls, now());
                    scope.spawn(move || {
                        let request = self.call(flow, sent);
                        lock(calls).push(request);
                    });
                    sent.as_nanos()
                };
                let avoided = self.await_avoidance(container, failure_mode, &flows, call);
                sleep((begun + event.hold).saturating_sub(now()));
                // The recovery also ends the calls that hang.
                (avoided, self.set_failure_mode(container, None))
            });
            let instance = container.name.clone();
            self.step(format!(
                "  {instance} recovers; it affected {} calls",
                affected.len()
            ));
            let mut journal = lock(&self.journal);
            let condition = Condition::Sick {
                instance,
                sickness: failure_mode,
                affected,
            };
            journal.span(begun, now(), condition);
            lock(&calls).iter().for_each(|call| journal.request(call));
            if let Err(violation) = avoided {
                journal.violation(now(), violation);
            }
            drop(journal);
            for flow in flows {
                self.await_share(flow, &container.name);
            }
        });
    }

    /// Returns the numbers of the affected calls. Other events may restart the container, which heals it.
    fn set_failure_mode(
        &self,
        container: &Container<'_>,
        failure_mode: Option<FailureMode>,
    ) -> BTreeSet<u128> {
        let what = format!("{} has the sickness {failure_mode:?}", container.name);
        eventually(&what, STEP_TIMEOUT, || {
            container.bring(State::Running);
            let ip = container.address().ok_or("it has no address")?;
            let host = self.lab.host(container.host);
            host.set_failure_mode((ip, STREAM_PORT).into(), failure_mode)
        })
    }

    fn flows_through_built_in_proxy(&self, event: &Event) -> Vec<Flow> {
        let service = SERVICES[event.service];
        let hosts = (0..HOSTS.len()).map(|step| (event.host + step) % HOSTS.len());
        let hosts = hosts.filter(|host| lock(&self.nodes[*host]).plane.uses_built_in_for(service));
        let flow = |host| Flow {
            host,
            place: Place::Host,
            service: event.service,
            protocol: service.protocols[0],
            connection: Connection::New,
        };
        hosts.take(CHECKED_HOSTS_MAX).map(flow).collect()
    }

    fn call(&self, flow: Flow, sent: Duration) -> Request {
        self.lab.host(flow.host).within(|| ask_once(flow, sent))
    }

    /// Sends calls until each flow has clearly fewer affected ones than with round robin. `call` begins one, and returns its number.
    fn await_avoidance(
        &self,
        container: &Container<'_>,
        failure_mode: FailureMode,
        flows: &[Flow],
        call: impl Fn(Flow) -> u128,
    ) -> Result<(), String> {
        let mut pending = Vec::from_iter(flows.iter().map(|flow| (*flow, BTreeSet::new())));
        let mut shortfall = String::new();
        for calls in (BATCH..=CALLS_MAX).step_by(BATCH) {
            for _ in 0..BATCH {
                for (flow, numbers) in &mut pending {
                    numbers.insert(call(*flow));
                }
                sleep(CALL_PAUSE);
            }
            let all_affected = self.set_failure_mode(container, Some(failure_mode));
            pending.retain(|(flow, numbers)| {
                let affected = numbers.intersection(&all_affected).count();
                let text =
                    format!("{flow}: {failure_mode:?} has affected {affected} of {calls} calls");
                if is_avoided(failure_mode, affected, calls) {
                    self.step(format!("  {text}"));
                    return false;
                }
                shortfall = text;
                true
            });
            if pending.is_empty() {
                return Ok(());
            }
        }
        Err(format!("{} is not avoided: {shortfall}", container.name))
    }

    /// Sends batches of calls until the instance gets its part of one.
    fn await_share(&self, flow: Flow, instance: &str) {
        let what = format!("{flow}: {instance} gets its share again");
        eventually(&what, STEP_TIMEOUT, || {
            let mut answered = 0;
            for _ in 0..BATCH {
                let request = self.call(flow, now());
                lock(&self.journal).request(&request);
                let is_its = matches!(request.outcome, Outcome::Answered(name) if name == instance);
                answered += usize::from(is_its);
                sleep(CALL_PAUSE);
            }
            let has_share = answered >= RECOVERED_CALLS_MIN;
            has_share
                .then_some(())
                .ok_or_else(|| format!("{answered} of {BATCH} calls"))
        });
        self.step(format!("  {what}"));
    }
}

/// Whether so few of all calls since the beginning of a failure mode show that the proxy has met
/// the instance, and avoids it.
fn is_avoided(failure_mode: FailureMode, affected: usize, calls: usize) -> bool {
    let with_round_robin = match failure_mode {
        FailureMode::FailsHalf => calls / REPLICAS / 2,
        _ => calls / REPLICAS,
    };
    calls >= CALLS_MIN && (1..=with_round_robin / 2).contains(&affected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn avoidance_halves_the_failures_of_round_robin() {
        for (failure_mode, affected, calls, expected) in [
            (FailureMode::Fails, 20, 120, true),
            (FailureMode::Fails, 21, 120, false),
            (FailureMode::FailsHalf, 10, 120, true),
            (FailureMode::FailsHalf, 11, 120, false),
            (FailureMode::Hangs, 1, 30, false),
            (FailureMode::Hangs, 0, 120, false),
        ] {
            let actual = is_avoided(failure_mode, affected, calls);
            assert_eq!(actual, expected, "{failure_mode:?}: {affected} of {calls}");
        }
    }
}
