//! The watcher's per-container state. Pure.
//!
//! The state is updated as a whole when its container has [started](TrackedContainer::on_start),
//! has [exited](TrackedContainer::on_exit) or is
//! [listed](TrackedContainer::reconcile). It is dropped when a listing no
//! longer has the container.
//!
//! Docker sends an exit event before its listings reflect the exit, and listings never show a stop
//! signal. So an event overrides the listing for a limited time. A container that was withdrawn but
//! kept running is then announced again automatically.

use std::{
    borrow::Borrow,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use docker::short_id;
use problem::Problem;
use tokio::time::Instant;

use super::{
    super::{labels::variables::EnvVariables, observation::SocketObserver},
    isolation::PrivatePortReachability,
};
use crate::DockerHealthResult;

/// Time after which listings are expected to reflect an event.
const DOCKER_LISTING_LAG_MAX: Duration = Duration::from_secs(2);

/// The short ID of a container, which is also that of its instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ContainerId(String);

/// The tracked state of all containers. Its methods accept both full and short IDs.
#[derive(Debug, Default)]
pub(super) struct TrackedContainers(BTreeMap<ContainerId, TrackedContainer>);

/// The tracked state of one container.
#[derive(Debug, Default)]
pub(super) struct TrackedContainer {
    /// State from an event that listings may not reflect yet, and the time at which it expires.
    event_override: Option<(ReportedState, Instant)>,
    /// Whether the container was stopped deliberately, so that its exit is not a crash.
    pub(super) is_stopped: bool,
    /// Exit code from the container's latest exit event.
    pub(super) exit_code: i64,
    /// Whether Docker reported an OOM kill during the latest run.
    pub(super) is_out_of_memory: bool,
    pub(super) health: LastKnownDockerHealth,
    /// If the container is in a restart loop: when the loop counts as over, and the problem to
    /// report.
    pub(super) restart: Option<(Instant, Problem)>,
    /// The suggested fix for the container's configuration, as text and as a command. Cached
    /// because building it requires an inspection.
    pub(super) cached_fix: Option<CachedFixSuggestion>,
    /// The container's environment variables that look like Sidecar labels, and may have been meant
    /// as labels; `None` until the container is inspected.
    pub(super) variables: Option<EnvVariables>,
    /// For a one-off container, whether it has its service's name as a network alias; `None` until
    /// inspected.
    pub(super) has_service_alias: Option<bool>,
    /// The containers whose network this container shares.
    pub(super) network_owners: Vec<ContainerId>,
    /// Time of the container's first network event since the last listing or its last exit.
    pub(super) connected_at: Option<SystemTime>,
    /// How the private ports of the current run are reached.
    pub(super) private: Option<PrivatePortReachability>,
    /// Observes the sockets on which the container has listened since it last started. Only set if
    /// the container is part of a multi-host project.
    pub(super) socket_observer: Option<SocketObserver>,
}

/// A cached suggestion for fixing a container's configuration, as `((subject, correction), (remedy,
/// command))`. The first pair is the cache key. The second is the fix, in words and as a shell
/// command.
pub(super) type CachedFixSuggestion = ((String, String), (String, String));

/// A container state that an event reported. It overrides Docker's listings, which may lag behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportedState {
    /// The container has exited.
    Ended,
    /// The container is paused.
    Paused,
    /// The container was unpaused.
    Resumed,
    /// The container has received a stop signal and is shutting down.
    Stopping,
    /// The container has received SIGKILL.
    Killed,
}

/// The last known result of a container's Docker health check.
#[derive(Debug, Clone, Default)]
pub(super) enum LastKnownDockerHealth {
    /// The container must be inspected to get the result.
    #[default]
    Unknown,
    NoCheck,
    Checked(DockerHealthResult),
}

/// State of a container in a complete listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListedContainerState {
    /// The container is running, paused or restarting.
    Running {
        /// Whether the listing includes the health check result.
        has_health: bool,
    },
    Stopped,
}

/// How a container listing contradicts an earlier event, although Docker has had time to catch up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListingEventMismatch {
    /// The container has exited but is still listed as running. Docker may just be slow.
    StillListed,
    /// The container received a stop signal but did not exit.
    Survived,
}

impl ContainerId {
    pub(super) fn new(id: &str) -> Self {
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
    pub(super) fn get(&self, id: &str) -> Option<&TrackedContainer> {
        self.0.get(short_id(id))
    }

    /// Returns a container's state, creating it if needed.
    pub(super) fn entry(&mut self, id: &str) -> &mut TrackedContainer {
        self.0.entry(ContainerId::new(id)).or_default()
    }

    /// Returns each container's short ID and tracked state.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &TrackedContainer)> {
        self.0.iter().map(|(id, tracked)| (id.as_str(), tracked))
    }

    /// Returns the state that a recent event reported for a container, while it still overrides
    /// listings.
    pub(super) fn unexpired_event_state(&self, id: &str, now: Instant) -> Option<ReportedState> {
        self.get(id)?.unexpired_event_state(now)
    }

    /// When the next [`ReportedState`] expires. The containers must then be listed
    /// again.
    pub(super) fn next_event_state_expiry(&self) -> Option<Instant> {
        self.0
            .values()
            .filter_map(TrackedContainer::event_state_expires_at)
            .min()
    }

    /// Applies a full container listing, keyed by short ID. Returns the containers whose listed
    /// state contradicts an earlier event.
    pub(super) fn reconcile(
        &mut self,
        listing: &BTreeMap<&str, ListedContainerState>,
        now: Instant,
    ) -> Vec<(ContainerId, ListingEventMismatch)> {
        let mut contradictions = Vec::new();
        self.0.retain(|id, tracked| {
            let Some(listed) = listing.get(id.as_str()) else {
                return false;
            };
            let contradiction = tracked.reconcile(*listed, now);
            contradictions.extend(contradiction.map(|kind| (id.clone(), kind)));
            true
        });
        contradictions
    }
}

impl TrackedContainer {
    /// Resets the state when the container starts. Keeps `restart`, since a restart loop spans
    /// several runs, and `connected_at`, since a container joins its networks just before it
    /// starts.
    pub(super) fn on_start(&mut self) {
        self.event_override = None;
        self.is_stopped = false;
        self.exit_code = 0;
        self.is_out_of_memory = false;
        self.health = LastKnownDockerHealth::Unknown;
        self.private = None;
        self.socket_observer = None;
    }

    /// Records an exit event.
    pub(super) fn on_exit(&mut self, now: Instant) {
        self.is_stopped |= self.is_stopping(now);
        self.event_override = Some((ReportedState::Ended, now + DOCKER_LISTING_LAG_MAX));
        self.health = LastKnownDockerHealth::Unknown;
        self.connected_at = None;
        self.private = None;
        self.socket_observer = None;
    }

    /// Updates the container's state from a new container listing. If the listing contradicts an
    /// earlier event, returns the contradiction.
    fn reconcile(
        &mut self,
        listed: ListedContainerState,
        now: Instant,
    ) -> Option<ListingEventMismatch> {
        let in_effect = self.unexpired_event_state(now);
        let ListedContainerState::Running { has_health } = listed else {
            *self = Self {
                is_stopped: self.is_stopped || self.is_stopping(now),
                // Keep the time of the network event, as the container may be about to start.
                connected_at: self.connected_at,
                ..Self::default()
            };
            return None;
        };
        // The container is listed as running, so clear `is_stopped`, unless it exited so recently
        // that the listing may be out of date.
        self.is_stopped &= in_effect == Some(ReportedState::Ended);
        self.restart.take_if(|(until, _)| *until <= now);
        self.connected_at = None;
        if !has_health {
            // A health event may have been missed, so inspect again.
            self.health = LastKnownDockerHealth::Unknown;
        }
        let (expired, _) = self.event_override.take_if(|(_, until)| *until <= now)?;
        match expired {
            ReportedState::Ended => Some(ListingEventMismatch::StillListed),
            ReportedState::Stopping | ReportedState::Killed => Some(ListingEventMismatch::Survived),
            ReportedState::Paused | ReportedState::Resumed => None,
        }
    }

    /// Records that the container was paused or resumed now.
    pub(super) fn set_paused(&mut self, is_paused: bool, now: Instant) {
        // A stopping container stays in that state, paused or not, until it exits or its grace
        // period is over.
        if self.is_stopping(now) {
            return;
        }
        let state = match is_paused {
            true => ReportedState::Paused,
            false => ReportedState::Resumed,
        };
        self.event_override = Some((state, now + DOCKER_LISTING_LAG_MAX));
    }

    /// Records that the container has received a stop signal, and has until `until` to exit.
    pub(super) fn set_stopping(&mut self, until: Instant) {
        self.event_override = Some((ReportedState::Stopping, until));
    }

    /// Records that the container has received SIGKILL. Listings may show it as running until
    /// `until`.
    pub(super) fn record_sigkill(&mut self, until: Instant) {
        self.event_override = Some((ReportedState::Killed, until));
    }

    /// Whether the container has received a stop signal and is still within its grace period.
    pub(super) fn is_stopping(&self, now: Instant) -> bool {
        matches!(
            self.unexpired_event_state(now),
            Some(ReportedState::Stopping | ReportedState::Killed)
        )
    }

    /// When the container's [`ReportedState`] expires.
    pub(super) fn event_state_expires_at(&self) -> Option<Instant> {
        self.event_override.map(|(_, until)| until)
    }

    fn unexpired_event_state(&self, now: Instant) -> Option<ReportedState> {
        let (state, until) = self.event_override?;
        (until > now).then_some(state)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RUNNING: ListedContainerState = ListedContainerState::Running { has_health: true };

    #[test]
    fn end_overrides_listings_until_they_must_reflect_it() {
        let now = Instant::now();
        let mut tracked = TrackedContainer::default();
        tracked.on_exit(now);
        assert_eq!(
            tracked.event_state_expires_at(),
            Some(now + DOCKER_LISTING_LAG_MAX)
        );
        assert_eq!(tracked.reconcile(RUNNING, now), None);
        assert_eq!(
            tracked.unexpired_event_state(now),
            Some(ReportedState::Ended)
        );
        let later = now + DOCKER_LISTING_LAG_MAX;
        assert_eq!(tracked.unexpired_event_state(later), None);
        let contradiction = tracked.reconcile(RUNNING, later);
        assert_eq!(contradiction, Some(ListingEventMismatch::StillListed));
        assert_eq!(tracked.event_state_expires_at(), None);
        tracked.on_exit(later);
        assert_eq!(
            tracked.reconcile(ListedContainerState::Stopped, later),
            None
        );
        assert_eq!(tracked.event_state_expires_at(), None);
        tracked.on_exit(later);
        tracked.on_start();
        assert_eq!(tracked.unexpired_event_state(later), None);
    }

    #[test]
    fn stop_signal_overrides_listings_for_the_grace_period() {
        let now = Instant::now();
        let until = now + Duration::from_secs(15);
        let mut tracked = TrackedContainer::default();
        tracked.set_stopping(until);
        tracked.set_paused(true, now);
        tracked.set_paused(false, now);
        let late = now + Duration::from_secs(14);
        assert_eq!(tracked.reconcile(RUNNING, late), None);
        assert_eq!(
            tracked.unexpired_event_state(late),
            Some(ReportedState::Stopping)
        );
        let contradiction = tracked.reconcile(RUNNING, until);
        assert_eq!(contradiction, Some(ListingEventMismatch::Survived));
        assert_eq!(tracked.unexpired_event_state(until), None);
        assert!(!tracked.is_stopped);
    }

    #[test]
    fn end_after_a_stop_signal_is_a_stop_by_event_or_listing() {
        let now = Instant::now();
        let ends: [fn(&mut TrackedContainer, Instant); 2] =
            [TrackedContainer::on_exit, |tracked, now| {
                assert_eq!(tracked.reconcile(ListedContainerState::Stopped, now), None);
            }];
        for end in ends {
            let mut tracked = TrackedContainer::default();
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
                    0 => tracked.on_start(),
                    1 => tracked.on_exit(now),
                    2 => tracked.set_paused(true, now),
                    3 => tracked.set_stopping(now + DOCKER_LISTING_LAG_MAX),
                    _ => tracked.connected_at = Some(SystemTime::UNIX_EPOCH),
                }
            }
            let state = |runs| if runs { RUNNING } else { ListedContainerState::Stopped };
            let listing = listed.iter().map(|(index, runs)| (short_id(&ids[*index]), state(*runs)));
            let listing: BTreeMap<_, _> = listing.collect();
            containers.reconcile(&listing, now);
            for (id, tracked) in containers.iter() {
                prop_assert!(listing.contains_key(id));
                prop_assert!(listing[id] == RUNNING || tracked.event_state_expires_at().is_none());
            }
        }
    }
}
