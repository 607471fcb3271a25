//! Everything that the watcher remembers of a container, in one record. Pure.
//!
//! A record changes as a whole when its container has [started](Tracked::started), has [ended](Tracked::ended) or is
//! [listed](Tracked::listed). It does not outlast a listing without the container.
//!
//! An engine reports the end of a container before its listing shows it, and a stop signal that no listing ever shows. So the
//! state from the event takes precedence for a while, and then the listing's. A container that was withheld in vain returns by
//! itself.

use std::{
    borrow::Borrow,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use docker::short_id;
use problem::Problem;
use tokio::time::Instant;

use super::{
    super::{labels::variables::Variables, observation::Observation},
    isolation::PrivatePorts,
};
use crate::EngineHealth;

/// Time after which a listing reflects an event.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The short ID of a container, which is also that of its instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ContainerId(String);

/// The records of all containers. Its methods take full and short IDs.
#[derive(Debug, Default)]
pub(super) struct TrackedContainers(BTreeMap<ContainerId, Tracked>);

/// The record of one container.
#[derive(Debug, Default)]
pub(super) struct Tracked {
    /// State from an event that listings may not reflect yet, and the time at which it expires.
    event_override: Option<(EventOverride, Instant)>,
    /// Whether it was stopped, and so has not crashed.
    pub(super) is_stopped: bool,
    /// Exit code of the run that has just ended, from its event.
    pub(super) exit_code: i64,
    /// Whether the engine has reported a lack of memory in its latest run.
    pub(super) is_out_of_memory: bool,
    pub(super) health: KnownHealth,
    /// Its restart loop, with the time at which that is over.
    pub(super) restart: Option<(Instant, Problem)>,
    /// Correction that needed an inspection.
    pub(super) advice: Option<KnownAdvice>,
    /// Its variables that resemble labels; `None` until they were read.
    pub(super) variables: Option<Variables>,
    /// Whether it has the name of its service, if it is a one-off container; `None` until that was read.
    pub(super) has_service_alias: Option<bool>,
    /// Containers whose network it uses.
    pub(super) network_owners: Vec<ContainerId>,
    /// Time of its first network event since the last listing or its end.
    pub(super) connected_at: Option<SystemTime>,
    /// Way to the private ports of its present run.
    pub(super) private: Option<PrivatePorts>,
    /// Sockets of its present run, if it is part of a project.
    pub(super) observation: Option<Observation>,
}

/// Subject and changes of a container, and remedy and command for them.
pub(super) type KnownAdvice = ((String, String), (String, String));

/// State of a container, as an event reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventOverride {
    /// It has ended.
    Ended,
    /// It is paused.
    Paused,
    /// It is no longer paused.
    Resumed,
    /// It has received a signal to end, and finishes its work.
    Stopping,
    /// It has received `KILL`, and does no more work.
    Killed,
}

/// Last result of the engine's check of a container.
#[derive(Debug, Clone, Default)]
pub(super) enum KnownHealth {
    /// The engine has to be asked.
    #[default]
    Unknown,
    NoCheck,
    Checked(EngineHealth),
}

/// State of a container in a complete listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listed {
    /// It runs, is paused, or waits for its restart.
    Running {
        /// Whether the listing has the result of its check.
        has_health: bool,
    },
    Stopped,
}

/// Difference between a listing and an event that it should reflect by now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contradiction {
    /// It has ended, and is listed as running: the engine may only be slow.
    StillListed,
    /// It has received a signal to end, and did not.
    Survived,
}

impl ContainerId {
    pub(super) fn of(id: &str) -> Self {
        Self(short_id(id).to_owned())
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for ContainerId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TrackedContainers {
    pub(super) fn get(&self, id: &str) -> Option<&Tracked> {
        self.0.get(short_id(id))
    }

    /// Returns the record of a container, which begins empty.
    pub(super) fn entry(&mut self, id: &str) -> &mut Tracked {
        self.0.entry(ContainerId::of(id)).or_default()
    }

    /// All records, with their short IDs.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &Tracked)> {
        self.0.iter().map(|(id, tracked)| (id.as_str(), tracked))
    }

    /// State from an event that is in effect for a container.
    pub(super) fn event_override(&self, id: &str, now: Instant) -> Option<EventOverride> {
        self.get(id)?.event_override(now)
    }

    /// Time at which the next state from an event expires, so that a listing is needed.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(Tracked::override_end).min()
    }

    /// Applies a complete listing made now, which has these containers by short ID.
    pub(super) fn listed(
        &mut self,
        listing: &BTreeMap<&str, Listed>,
        now: Instant,
    ) -> Vec<(ContainerId, Contradiction)> {
        let mut contradictions = Vec::new();
        self.0.retain(|id, tracked| {
            let Some(listed) = listing.get(id.as_str()) else {
                return false;
            };
            let contradiction = tracked.listed(*listed, now);
            contradictions.extend(contradiction.map(|kind| (id.clone(), kind)));
            true
        });
        contradictions
    }
}

impl Tracked {
    /// Begins a new run. A restart loop goes on, and the container has joined its networks just before.
    pub(super) fn started(&mut self) {
        self.event_override = None;
        self.is_stopped = false;
        self.exit_code = 0;
        self.is_out_of_memory = false;
        self.health = KnownHealth::Unknown;
        self.private = None;
        self.observation = None;
    }

    /// Ends a run, as an event has reported now.
    pub(super) fn ended(&mut self, now: Instant) {
        self.is_stopped |= self.is_stopping(now);
        self.event_override = Some((EventOverride::Ended, now + SETTLED_AFTER));
        self.health = KnownHealth::Unknown;
        self.connected_at = None;
        self.private = None;
        self.observation = None;
    }

    /// Applies a listing made now.
    fn listed(&mut self, listed: Listed, now: Instant) -> Option<Contradiction> {
        let in_effect = self.event_override(now);
        let Listed::Running { has_health } = listed else {
            *self = Self {
                is_stopped: self.is_stopped || self.is_stopping(now),
                // It may be about to start.
                connected_at: self.connected_at,
                ..Self::default()
            };
            return None;
        };
        // The listing may be older than the end.
        self.is_stopped &= in_effect == Some(EventOverride::Ended);
        self.restart.take_if(|(until, _)| *until <= now);
        self.connected_at = None;
        if !has_health {
            // The event of a new result may have been missed.
            self.health = KnownHealth::Unknown;
        }
        let (expired, _) = self.event_override.take_if(|(_, until)| *until <= now)?;
        match expired {
            EventOverride::Ended => Some(Contradiction::StillListed),
            EventOverride::Stopping | EventOverride::Killed => Some(Contradiction::Survived),
            EventOverride::Paused | EventOverride::Resumed => None,
        }
    }

    /// Records that the container was paused or resumed now.
    pub(super) fn set_paused(&mut self, is_paused: bool, now: Instant) {
        // A container that is to end stays in that state, paused or not, until it has ended or its time is over.
        if self.is_stopping(now) {
            return;
        }
        let state = match is_paused {
            true => EventOverride::Paused,
            false => EventOverride::Resumed,
        };
        self.event_override = Some((state, now + SETTLED_AFTER));
    }

    /// Records that the container has received a signal to end, and has time until then.
    pub(super) fn set_stopping(&mut self, until: Instant) {
        self.event_override = Some((EventOverride::Stopping, until));
    }

    /// Records that the container has received `KILL`. Listings may show it as running until then.
    pub(super) fn set_killed(&mut self, until: Instant) {
        self.event_override = Some((EventOverride::Killed, until));
    }

    /// Whether it has received a signal to end, and its time is not over.
    pub(super) fn is_stopping(&self, now: Instant) -> bool {
        matches!(
            self.event_override(now),
            Some(EventOverride::Stopping | EventOverride::Killed)
        )
    }

    /// Time at which the state from an event expires.
    pub(super) fn override_end(&self) -> Option<Instant> {
        self.event_override.map(|(_, until)| until)
    }

    fn event_override(&self, now: Instant) -> Option<EventOverride> {
        let (state, until) = self.event_override?;
        (until > now).then_some(state)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RUNNING: Listed = Listed::Running { has_health: true };

    #[test]
    fn end_overrides_listings_until_they_must_reflect_it() {
        let now = Instant::now();
        let mut tracked = Tracked::default();
        tracked.ended(now);
        assert_eq!(tracked.override_end(), Some(now + SETTLED_AFTER));
        assert_eq!(tracked.listed(RUNNING, now), None);
        assert_eq!(tracked.event_override(now), Some(EventOverride::Ended));
        let later = now + SETTLED_AFTER;
        assert_eq!(tracked.event_override(later), None);
        let contradiction = tracked.listed(RUNNING, later);
        assert_eq!(contradiction, Some(Contradiction::StillListed));
        assert_eq!(tracked.override_end(), None);
        tracked.ended(later);
        assert_eq!(tracked.listed(Listed::Stopped, later), None);
        assert_eq!(tracked.override_end(), None);
        tracked.ended(later);
        tracked.started();
        assert_eq!(tracked.event_override(later), None);
    }

    #[test]
    fn stop_signal_overrides_listings_for_the_grace_period() {
        let now = Instant::now();
        let until = now + Duration::from_secs(15);
        let mut tracked = Tracked::default();
        tracked.set_stopping(until);
        tracked.set_paused(true, now);
        tracked.set_paused(false, now);
        let late = now + Duration::from_secs(14);
        assert_eq!(tracked.listed(RUNNING, late), None);
        assert_eq!(tracked.event_override(late), Some(EventOverride::Stopping));
        let contradiction = tracked.listed(RUNNING, until);
        assert_eq!(contradiction, Some(Contradiction::Survived));
        assert_eq!(tracked.event_override(until), None);
        assert!(!tracked.is_stopped);
    }

    #[test]
    fn end_after_a_stop_signal_is_a_stop_by_event_or_listing() {
        let now = Instant::now();
        let ends: [fn(&mut Tracked, Instant); 2] = [Tracked::ended, |tracked, now| {
            assert_eq!(tracked.listed(Listed::Stopped, now), None);
        }];
        for end in ends {
            let mut tracked = Tracked::default();
            end(&mut tracked, now);
            assert!(!tracked.is_stopped);
            tracked.set_stopping(now + Duration::from_secs(15));
            end(&mut tracked, now);
            assert!(tracked.is_stopped);
        }
    }

    proptest! {
        #[test]
        fn nothing_remains_of_a_container_that_a_listing_lacks(
            events in prop::collection::vec((0..3_usize, any::<bool>(), 0..5_u8), 0..40),
            listed in prop::collection::btree_map(0..3_usize, any::<bool>(), 0..3),
        ) {
            let now = Instant::now();
            let ids = ["a", "b", "c"].map(|digit| digit.repeat(64));
            let mut containers = TrackedContainers::default();
            for (index, is_full, event) in events {
                let id = if is_full { &ids[index] } else { short_id(&ids[index]) };
                let tracked = containers.entry(id);
                match event {
                    0 => tracked.started(),
                    1 => tracked.ended(now),
                    2 => tracked.set_paused(true, now),
                    3 => tracked.set_stopping(now + SETTLED_AFTER),
                    _ => tracked.connected_at = Some(SystemTime::UNIX_EPOCH),
                }
            }
            let state = |runs| if runs { RUNNING } else { Listed::Stopped };
            let listing = listed.iter().map(|(index, runs)| (short_id(&ids[*index]), state(*runs)));
            let listing: BTreeMap<_, _> = listing.collect();
            containers.listed(&listing, now);
            for (id, tracked) in containers.iter() {
                prop_assert!(listing.contains_key(id));
                prop_assert!(listing[id] == RUNNING || tracked.override_end().is_none());
            }
        }
    }
}
