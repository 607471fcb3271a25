//! Combines the histories of all agents: each event once, with the time until all agents knew it.
//! Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use catalog::{Status, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::event::{Event, EventKind};

/// Observations of the loss of a host that fall within this window count as one event, since agents
/// notice a loss at different times. If one agent observes the loss twice, its second observation
/// starts a new event.
const HOST_EVENT_MERGE_WINDOW: Duration = Duration::from_secs(60);

/// An event in the cluster's history, merged from the observations of all agents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "HistoryEvent")]
pub struct ClusterEvent {
    /// The event, with the details of a failed health check from the instance's host.
    #[serde(flatten)]
    pub event: Event,
    /// How long the event took to reach all agents; null if no agent has observed it.
    pub reached: Option<EventPropagation>,
}

/// How long an event took to reach all agents that observed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Reached")]
pub struct EventPropagation {
    /// Number of agents that have observed the event.
    pub hosts: usize,
    /// The last agent to observe the event.
    pub last: String,
    /// Time until the last agent observed the event, in microseconds.
    pub delay_us: u64,
}

/// The history of one agent.
#[derive(Debug, Clone)]
pub struct HostHistory {
    /// Name of the agent's host.
    pub from: String,
    /// The agent's events, oldest first.
    pub events: Vec<Arc<Event>>,
}

/// Identifies one event across the histories of different agents, so that their observations can be
/// merged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum EventMergeKey {
    Instance(Timestamp, String, String, u8),
    Host(String, u8, usize),
    Roster(Timestamp, String, u8),
}

/// Returns the newest `events_max` events of all reports, oldest first. If `service` is given, host
/// events are included only for hosts with an event of that service.
pub fn merge_host_histories(
    reports: &[HostHistory],
    service: Option<&str>,
    events_max: usize,
) -> Vec<ClusterEvent> {
    let losses = host_change_times(reports);
    let mut merged: BTreeMap<EventMergeKey, ClusterEvent> = BTreeMap::new();
    for report in reports {
        for event in &report.events {
            let Some((key, delay_us)) = merge_key_and_delay(event, &losses) else {
                continue;
            };
            let reached = delay_us.map(|delay_us| EventPropagation {
                hosts: 1,
                last: report.from.clone(),
                delay_us,
            });
            let first = || ClusterEvent {
                event: Event {
                    delay_us: None,
                    ..Event::clone(event)
                },
                reached: None,
            };
            merged
                .entry(key)
                .or_insert_with(first)
                .merge_observation(event, reached);
        }
    }
    let mut events: Vec<ClusterEvent> = merged.into_values().collect();
    if service.is_some() {
        // When filtering by service, keep a host's events only if that host also has an event of
        // one of the service's instances.
        //
        // Look for those instance events in the unmerged reports. Merging drops the instance events
        // caused by the loss of a host, and they are often an instance's only events.
        let observed = reports.iter().flat_map(|report| &report.events);
        let instances = observed.filter(|event| event.instance_id().is_some());
        let hosts: BTreeSet<&str> = instances.map(|event| &*event.host).collect();
        events.retain(|merged| hosts.contains(&*merged.event.host));
    }
    events.sort_by(|a, b| (a.event.at, &a.event.host).cmp(&(b.event.at, &b.event.host)));
    events.drain(..events.len().saturating_sub(events_max));
    events
}

impl ClusterEvent {
    /// Merges one agent's observation into this cluster-wide event.
    fn merge_observation(&mut self, event: &Event, reached: Option<EventPropagation>) {
        self.event.at = self.event.at.min(event.at);
        if let EventKind::Instance {
            reason,
            verdict,
            address_changes,
            ..
        } = &mut self.event.kind
            && let EventKind::Instance {
                reason: other_reason,
                verdict: other_verdict,
                address_changes: other_changes,
                ..
            } = &event.kind
        {
            if other_reason.is_some() {
                reason.clone_from(other_reason);
                verdict.clone_from(other_verdict);
            }
            // Only some hosts may have seen the earlier addresses.
            if address_changes.is_empty() {
                address_changes.clone_from(other_changes);
            }
        }
        self.reached = match (self.reached.take(), reached) {
            (Some(a), Some(b)) => {
                let hosts = a.hosts + b.hosts;
                let last = if a.delay_us >= b.delay_us { a } else { b };
                Some(EventPropagation { hosts, ..last })
            }
            (a, b) => a.or(b),
        };
    }
}

/// Times of the first observation of each change of a host's state.
type HostChangeFirstSeenTimes = HashMap<(String, u8), Vec<Timestamp>>;

/// Returns when each change of a host's state was first observed by any agent.
fn host_change_times(reports: &[HostHistory]) -> HostChangeFirstSeenTimes {
    let mut observed: HashMap<_, Vec<(Timestamp, &str)>> = HashMap::new();
    for report in reports {
        for event in &report.events {
            if let EventKind::Host { state } = event.kind {
                let times = observed.entry((event.host.clone(), state as u8));
                times.or_default().push((event.at, &report.from));
            }
        }
    }
    let changes = observed.into_iter();
    let changes = changes.map(|(change, times)| (change, first_observation_times(times)));
    changes.collect()
}

/// Takes the agents' observations of one host entering one state, and groups them into events.
/// Returns the time of each event's first observation.
fn first_observation_times(mut observed: Vec<(Timestamp, &str)>) -> Vec<Timestamp> {
    observed.sort_unstable();
    let mut firsts: Vec<Timestamp> = Vec::new();
    let mut observers = BTreeSet::new();
    for (at, observer) in observed {
        let first = firsts.last();
        let is_first = first.is_none_or(|first| at.since(*first) > HOST_EVENT_MERGE_WINDOW);
        if is_first || observers.contains(observer) {
            observers.clear();
            firsts.push(at);
        }
        observers.insert(observer);
    }
    firsts
}

/// Returns two things: the key under which all agents' observations of this event are merged, and
/// how long this observer took to learn of the event, in microseconds. For a change of a host's
/// state, that delay counts from the first observation by any agent.
fn merge_key_and_delay(
    event: &Event,
    losses: &HostChangeFirstSeenTimes,
) -> Option<(EventMergeKey, Option<u64>)> {
    match &event.kind {
        EventKind::Instance {
            id,
            status,
            previous,
            ..
        } => {
            // Skip instance changes that merely follow from the loss or return of their host. Each
            // agent records those at a different time, and the loss or return is an event itself.
            let is_derived =
                event.delay_us.is_none() && [status, previous].contains(&&Status::Tombstone);
            let key = EventMergeKey::Instance(
                event.at,
                event.host.clone(),
                id.clone(),
                status.to_wire_number(),
            );
            (!is_derived).then_some((key, event.delay_us))
        }
        EventKind::Host { state } => {
            let times = losses.get(&(event.host.clone(), *state as u8))?;
            let number = times.partition_point(|first| *first <= event.at);
            let first = times.get(number.checked_sub(1)?)?;
            let key = EventMergeKey::Host(event.host.clone(), *state as u8, number);
            Some((key, u64::try_from(event.at.since(*first).as_micros()).ok()))
        }
        // Events about data homes come from the homes table, so no agent's history has them.
        EventKind::Home { .. } => None,
        EventKind::Roster { action, .. } => Some((
            EventMergeKey::Roster(event.at, event.host.clone(), *action as u8),
            None,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        HostState,
        event::tests::{at, event, record, with_reason},
    };

    fn report(from: &str, events: Vec<Event>) -> HostHistory {
        let (from, events) = (from.into(), events.into_iter().map(Arc::new).collect());
        HostHistory { from, events }
    }

    fn delayed(delay_us: u64, event: Event) -> Event {
        let delay_us = Some(delay_us);
        Event { delay_us, ..event }
    }

    #[test]
    fn event_is_listed_once_with_evidence_and_slowest_agent() {
        let fell = event("a", "1", 5, Status::Unhealthy);
        let own = with_reason(delayed(0, fell.clone()), "status 503");
        let reports = [
            report("b", vec![delayed(9_000, fell.clone())]),
            report("a", vec![event("a", "1", 3, Status::Alive), own.clone()]),
            report("c", vec![delayed(12_000, fell)]),
        ];
        let merged = merge_host_histories(&reports, None, 10);
        assert_eq!(merged.len(), 2);
        assert_eq!(merged[0].event.at, at(3));
        assert_eq!(merged[1].event.kind, own.kind);
        let reached = EventPropagation {
            hosts: 3,
            last: "c".into(),
            delay_us: 12_000,
        };
        assert_eq!(merged[1].reached, Some(reached));
        assert_eq!(merge_host_histories(&reports, None, 1), merged[1..]);
    }

    #[test]
    fn host_loss_is_one_event_for_all_observers() {
        let lost = |seconds| Event::for_host("b", HostState::Dead, at(seconds));
        let derived = |seconds, previous, status| Event {
            delay_us: None,
            ..Event::for_instance(
                &record("1", at(seconds), status),
                previous,
                None,
                Vec::new(),
                at(0),
            )
        };
        let gone = |seconds| derived(seconds, Status::Unknown, Status::Tombstone);
        let back = |seconds| derived(seconds, Status::Tombstone, Status::Alive);
        let mut reports = [
            report("a", vec![lost(100), gone(100), back(110), lost(1000)]),
            report("c", vec![lost(102), gone(102), back(111), lost(1001)]),
        ];
        let merged = merge_host_histories(&reports, None, 10);
        let times: Vec<_> = merged.iter().map(|loss| loss.event.at).collect();
        assert_eq!(times, [at(100), at(1000)]);
        let reached = merged[0].reached.as_ref().unwrap();
        assert_eq!((reached.hosts, &*reached.last), (2, "c"));
        assert_eq!(reached.delay_us, 2_000_000);
        assert_eq!(merge_host_histories(&reports, Some("web"), 10), merged);
        // Without an instance of the service, the host is not relevant.
        for report in &mut reports {
            report.events.retain(|event| event.instance_id().is_none());
        }
        assert_eq!(merge_host_histories(&reports, Some("web"), 10), []);
    }

    #[test]
    fn consecutive_losses_are_separate_events() {
        let lost = |seconds| Event::for_host("c", HostState::Dead, at(seconds));
        let reports = [
            report("a", vec![lost(100), lost(115)]),
            report("b", vec![lost(101), lost(114)]),
        ];
        let merged = merge_host_histories(&reports, None, 10);
        let losses = merged.iter().map(|loss| {
            let reached = loss.reached.as_ref().unwrap();
            (loss.event.at, reached.hosts, reached.delay_us)
        });
        let expected = [(at(100), 2, 1_000_000), (at(114), 2, 1_000_000)];
        assert_eq!(losses.collect::<Vec<_>>(), expected);
    }
}
