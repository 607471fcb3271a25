//! The Docker watch loop: subscribes to events, lists containers, applies the events, and
//! reconnects after a failure.
//!
//! An unresponsive daemon is noticed after about 10 s, and retried at least every 5 s. A change to
//! a container's networks is applied within a second.

mod address_ownership;
mod callers;
mod crash;
mod instance;
mod isolation;
mod network_sharing;
mod placements;
mod problems;
mod restart;
mod sockets;
mod tracked;

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    time::Duration,
};

use docker::{
    Container, ContainerListing, DaemonError, DaemonEvent, DockerClient, EventAction, Network,
    SIGKILL, UndecodableContainer, is_stop_signal, short_id,
};
use net::resolver::Resolver;
use problem::ProblemReporter;
use sys::{
    backoff::{Backoff, jittered},
    task::sleep_until_or_forever,
};
use tokio::time::{Instant, sleep, sleep_until};

use self::{
    callers::ContainerListingScope,
    crash::mark_as_crashed,
    instance::has_docker_check,
    isolation::ReachabilityTests,
    placements::PlacementsReadState,
    restart::DaemonRestartState,
    tracked::{
        LastKnownDockerHealth, ListedContainerState, ListingEventMismatch, TrackedContainers,
    },
};
use super::{
    DockerConfig, image_labels::ImageLabelFilter, observation::ForcedReadSchedule,
    placement::ComposeProjects, rechecks::RefreshSchedule, stop, summary,
};
use crate::{Crash, Instance, SourceEvent, SourceName, SourceSender, status::StatusReporter};

/// Interval between full container listings, and thus the longest that a lost event goes unnoticed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before the full listing that an undecodable event triggers, so that one listing covers a
/// burst of such events.
const RESYNC_DEBOUNCE_DELAY: Duration = Duration::from_secs(1);
/// Delay before listing the containers again when a listing contradicts an earlier event.
const STALE_RESYNC_DELAY: Duration = Duration::from_secs(2);
/// Idle time after which the Docker daemon is pinged.
const PING_AFTER_IDLE: Duration = Duration::from_secs(5);
/// Ping timeout, after which the daemon counts as unresponsive.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after resubscribing in which an event may be a replay, older than the latest listing.
const EVENT_REPLAY_WINDOW: Duration = Duration::from_secs(10);
/// Time limit, per listing, for inspecting containers to suggest fixes.
const INSPECTION_TIME_LIMIT: Duration = Duration::from_secs(2);
/// Minimum and maximum delay between attempts to reach the Docker daemon.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Minimum length of a session that resets the reconnect backoff.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(5);

pub(super) struct DockerWatcher {
    config: DockerConfig,
    client: DockerClient,
    image_labels: ImageLabelFilter,
    /// Reports images that the daemon does not describe.
    images: ProblemReporter,
    events_tx: SourceSender,
    report: StatusReporter,
    /// Reports containers that have crashed or are in a restart loop.
    exits: ProblemReporter,
    /// Reports the problems of Compose projects, such as a service with containers in several
    /// projects.
    projects: ProblemReporter,
    /// The Compose containers, and the records in which `sidecar compose` stored which services of
    /// each project run on this host.
    compose_projects: ComposeProjects,
    placements_state: PlacementsReadState,
    /// End of the current [`INSPECTION_TIME_LIMIT`].
    inspect_deadline: Instant,
    /// Instances that were announced and not withdrawn, by short ID.
    announced: BTreeMap<String, Instance>,
    tracked: TrackedContainers,
    /// Containers to fetch again shortly, because Docker's API may lag behind their events.
    refreshes: RefreshSchedule,
    reachability_tests: ReachabilityTests,
    /// When the containers' listening sockets are polled next.
    poll_at: Option<Instant>,
    forced_reads: ForcedReadSchedule,
    /// Networks that were inspected since the latest listing, by name.
    networks: HashMap<String, Network>,
    /// Timestamp of the latest event in any session, in Unix nanoseconds by the daemon's clock.
    latest_event: Option<i64>,
    /// End of the current [`EVENT_REPLAY_WINDOW`].
    replay_until: Option<Instant>,
    /// Time of the current session's first listing.
    listed_at: Option<Instant>,
    latest_listing: Instant,
    resync_at: Instant,
    /// Whether the summary of the first listing was logged.
    is_summary_logged: bool,
    /// When the daemon became unreachable; `None` while it is reachable.
    lost_at: Option<Instant>,
    /// Whether the daemon's instances were withdrawn because it has been unreachable for longer
    /// than [`DockerConfig::hold`].
    is_expired: bool,
    restart: DaemonRestartState,
}

/// Why a session with the Docker daemon ended.
#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error(transparent)]
    Client(#[from] DaemonError),
    #[error("the receiver is closed")]
    ReceiverClosed,
}

impl DockerWatcher {
    pub(super) fn new(config: DockerConfig, resolver: Resolver, events_tx: SourceSender) -> Self {
        let now = Instant::now();
        Self {
            client: DockerClient::new(config.endpoint.clone(), resolver),
            report: StatusReporter::new(SourceName::Docker, config.sources_tx.clone()),
            image_labels: config.image_label_filter(),
            images: ProblemReporter::default(),
            exits: ProblemReporter::default(),
            projects: ProblemReporter::default(),
            compose_projects: ComposeProjects::default(),
            placements_state: PlacementsReadState::Due,
            inspect_deadline: now,
            config,
            events_tx,
            announced: BTreeMap::new(),
            tracked: TrackedContainers::default(),
            refreshes: RefreshSchedule::default(),
            reachability_tests: ReachabilityTests::default(),
            poll_at: None,
            forced_reads: ForcedReadSchedule::default(),
            networks: HashMap::new(),
            latest_event: None,
            replay_until: None,
            listed_at: None,
            latest_listing: now,
            resync_at: now,
            is_summary_logged: false,
            lost_at: None,
            is_expired: false,
            restart: DaemonRestartState::None,
        }
    }

    /// Watches the daemon, reconnecting after each failure. Returns when the receiver of the events
    /// is closed.
    pub(super) async fn run(&mut self) {
        let mut backoff = Backoff::new(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX);
        loop {
            let Err(end) = self.run_session().await;
            let SessionEnd::Client(error) = end else {
                return;
            };
            let Ok(delay) = self.handle_session_end(&error, &mut backoff).await else {
                return;
            };
            sleep(delay).await;
        }
    }

    /// Reports that the connection to the daemon was lost, and withdraws the instances that can no
    /// longer stay announced. Returns the delay before reconnecting.
    async fn handle_session_end(
        &mut self,
        error: &DaemonError,
        backoff: &mut Backoff,
    ) -> Result<Duration, SessionEnd> {
        self.detect_daemon_exit(error).await?;
        self.withdraw_exited().await?;
        let now = Instant::now();
        let listed_at = self.listed_at.take();
        if listed_at.is_some_and(|at| at.elapsed() >= BACKOFF_RESET_UPTIME) {
            backoff.reset();
        }
        let lost_at = *self.lost_at.get_or_insert(now);
        // A stale bind mount of the Docker socket does not mean that the daemon or its containers
        // have stopped. In that case, keep the containers announced without a time limit.
        let is_stale_mount = matches!(error, DaemonError::StaleMount);
        let hold = self.config.hold.filter(|_| !is_stale_mount);
        let is_hanging = matches!(error, DaemonError::Timeout(_));
        // When an established stream closes, try to reconnect before warning: daemons restart, and
        // socket proxies cut idle streams.
        if listed_at.is_some() && !is_hanging {
            tracing::debug!(endpoint = %self.config.endpoint, %error, "docker session ended");
        } else {
            let left = hold.map(|hold| hold.saturating_sub(now - lost_at));
            let problem = error.to_problem(&self.config.endpoint);
            self.report
                .mark_source_unavailable("unreachable", problem, self.announced.len(), left);
        }
        if hold.is_some_and(|hold| now - lost_at >= hold) {
            self.withdraw_after_outage().await?;
        }
        let running_hold = hold.filter(|_| !self.is_expired);
        let left = running_hold.map(|hold| hold.saturating_sub(lost_at.elapsed()));
        if self.should_skip_backoff(error) {
            backoff.reset();
        }
        // Retry no later than the end of the hold, so that the instances are withdrawn on time.
        let longest = left
            .unwrap_or(RECONNECT_BACKOFF_MAX)
            .max(RECONNECT_BACKOFF_MIN);
        Ok(jittered(backoff.next_delay()).min(longest))
    }

    /// Removes the instances of a Docker daemon that was unreachable for too long.
    async fn withdraw_after_outage(&mut self) -> Result<(), SessionEnd> {
        if self.is_expired {
            return Ok(());
        }
        self.is_expired = true;
        let instances = std::mem::take(&mut self.announced).len();
        self.compose_projects = ComposeProjects::default();
        self.report
            .report_instances_expired(instances, "SIDECAR_DOCKER_HOLD");
        self.publish_state();
        // Send an empty listing. This also withdraws the instances that the previous agent
        // announced, which the cluster may still have.
        self.send(SourceEvent::Init).await?;
        self.send(SourceEvent::InitDone).await
    }

    /// Runs one session with the Docker daemon: subscribes to its events, lists the containers, and
    /// handles events until an error occurs.
    async fn run_session(&mut self) -> Result<Infallible, SessionEnd> {
        self.withdraw_if_daemon_starting().await?;
        self.client.negotiate_api_version().await?;

        // Subscribe to events before listing the containers, so that no change falls between the
        // two requests. `since` makes Docker replay the events that were missed while disconnected.
        let since = self.latest_event.map(|at| at.saturating_add(1));
        let mut stream = self.client.watch_discovery_events(since).await?;
        self.resync().await?;
        self.lost_at = None;
        self.is_expired = false;
        self.restart = DaemonRestartState::None;
        self.report.mark_working(self.announced.len());
        self.listed_at = Some(Instant::now());
        self.replay_until = since.map(|_| Instant::now() + EVENT_REPLAY_WINDOW);
        self.client.refresh_daemon_settings().await?;
        let mut seen_at = Instant::now();
        loop {
            tokio::select! {
                event = stream.next() => self.handle_event(event?).await?,
                () = sleep_until(self.next_resync_at()) => self.resync().await?,
                () = sleep_until_or_forever(self.refreshes.next_refresh_at()) => {
                    self.run_due_refreshes().await?;
                }
                () = sleep_until(seen_at + PING_AFTER_IDLE) => {
                    self.client.ping(PING_TIMEOUT).await?;
                }
                // Socket polls and connection tests do not show that the daemon is alive, so they
                // do not postpone the ping.
                () = sleep_until_or_forever(self.poll_at) => {
                    self.poll_due_sockets().await?;
                    continue;
                }
                step = self.reachability_tests.next_event() => {
                    self.on_reachability_event(step);
                    continue;
                }
            }
            seen_at = Instant::now();
        }
    }

    /// Returns when to list all containers next. That is after the regular interval, or earlier if
    /// a listing is needed to confirm the state that an event reported.
    fn next_resync_at(&self) -> Instant {
        let wanted = self.tracked.next_event_state_expiry();
        let soon = wanted.map(|at| at.max(self.latest_listing + RESYNC_DEBOUNCE_DELAY));
        soon.map_or(self.resync_at, |soon| soon.min(self.resync_at))
    }

    fn schedule_resync(&mut self) {
        self.resync_at = self.resync_at.min(Instant::now() + RESYNC_DEBOUNCE_DELAY);
    }

    async fn handle_event(&mut self, event: DaemonEvent) -> Result<(), SessionEnd> {
        self.latest_event = self.latest_event.max(event.at);
        self.record_ip_lease_times(&event);
        let now = Instant::now();
        match event.action {
            // Call `record_policy_restart` first: it reads how the previous run exited,
            // which `on_start` resets.
            EventAction::Started(id) => {
                self.record_policy_restart(&id).await;
                self.tracked.entry(&id).on_start();
                self.refresh_container(&id).await?;
                self.refresh_network_sharers(&id).await?;
                self.withdraw_stale_crashes().await?;
            }
            EventAction::Removed(id) if self.is_kept_crash(short_id(&id)) => {}
            EventAction::Exited(id) | EventAction::Removed(id) => {
                self.tracked.entry(&id).is_stopped = true;
                self.handle_exit(&id, None, event.at).await?;
            }
            EventAction::Failed {
                id,
                exit_code,
                name,
            } => {
                let is_stop = self.had_unreported_signal(&id, exit_code).await;
                let tracked = self.tracked.entry(&id);
                tracked.is_stopped |= is_stop;
                tracked.exit_code = exit_code;
                let crash = self.crash_from_exit(&id, exit_code, name, event.at);
                self.handle_exit(&id, crash, event.at).await?;
                self.keep_crash_if_auto_removed(&id).await?;
            }
            EventAction::Signalled { id, signal } => {
                self.handle_signal(&id, signal, event.at).await?;
            }
            // A replayed pause or resume event may be out of date, so get the current state from a
            // listing instead.
            EventAction::Paused(_) | EventAction::Resumed(_) if self.may_be_replaying_events() => {
                self.schedule_resync();
            }
            EventAction::Paused(id) => {
                self.tracked.entry(&id).set_paused(true, now);
                self.announce_leaving(short_id(&id)).await?;
            }
            EventAction::Resumed(id) => {
                self.tracked.entry(&id).set_paused(false, now);
                self.refresh_container(&id).await?;
            }
            EventAction::Renamed(id) => {
                self.refresh_container(&id).await?;
                self.schedule_resync();
            }
            EventAction::HealthChanged(id) => {
                // Clients that waited for the container to be healthy need all its ports right
                // away.
                self.reread_sockets(&id).await;
                self.tracked.entry(&id).health = LastKnownDockerHealth::Unknown;
                self.refresh_container(&id).await?;
                let announced = self.announced.get(short_id(&id));
                if announced.is_some_and(has_docker_check) {
                    self.refreshes.schedule(&id, now);
                }
            }
            // Skip unknown containers: Docker connects a container to its networks before starting
            // it.
            EventAction::NetworkChanged(id)
                if self.is_announced_or_network_shared(&id) || self.is_in_caller_index(&id) =>
            {
                self.refresh_container(&id).await?;
                self.refresh_network_sharers(&id).await?;
                self.refreshes.schedule(&id, now);
            }
            EventAction::OutOfMemory(id) => self.handle_oom_event(&id).await?,
            // A deploy has changed which services run on this host, and is waiting for that to take
            // effect. So list the containers again immediately.
            EventAction::PlacementChanged => self.resync_at = now,
            EventAction::Reloaded => self.client.refresh_daemon_settings().await?,
            EventAction::NetworkChanged(_) | EventAction::Created { .. } | EventAction::Other => {}
            EventAction::Unreadable(reason) => {
                tracing::debug!(%reason, "unreadable docker event");
                self.schedule_resync();
            }
        }
        Ok(())
    }

    /// Handles a container's exit: announces it as crashed, or withdraws its instance.
    async fn handle_exit(
        &mut self,
        id: &str,
        crash: Option<Crash>,
        at: Option<i64>,
    ) -> Result<(), SessionEnd> {
        if self.has_restarted_since(id, at).await {
            return Ok(());
        }
        let short = short_id(id);
        self.tracked.entry(id).on_exit(Instant::now());
        self.compose_projects.forget_container(id);
        if let Some(crash) = crash
            && let Some(instance) = self.announced.get_mut(short)
        {
            mark_as_crashed(instance, crash);
            let instance = instance.clone();
            self.send(SourceEvent::Apply(instance)).await?;
        } else {
            self.delete_instance(short).await?;
        }
        // Keep the diagnostics of a container that is in a restart loop, so that they are not
        // logged again at each restart.
        if !self.is_still_in_restart_loop(id).await {
            self.tracked.entry(id).restart = None;
            if self.announced_crash(short).is_none() {
                self.report.retain_diagnostics(|other| other != short);
            }
        }
        self.publish_state();
        self.refresh_network_sharers(id).await
    }

    fn may_be_replaying_events(&self) -> bool {
        self.replay_until.is_some_and(|end| Instant::now() < end)
    }

    /// Whether the container was started again after the event at time `at`. Only checked while
    /// events may be replayed.
    async fn has_restarted_since(&self, id: &str, at: Option<i64>) -> bool {
        if !self.may_be_replaying_events() || !self.announced.contains_key(short_id(id)) {
            return false;
        }
        self.running_since(id).await > at
    }

    /// Marks a container as stopping as soon as it gets a stop signal, without waiting for its
    /// exit. On SIGKILL, withdraws it at once.
    async fn handle_signal(
        &mut self,
        id: &str,
        signal: Option<u8>,
        at: Option<i64>,
    ) -> Result<(), SessionEnd> {
        let short = short_id(id);
        let Some(signal) = signal.filter(|_| self.is_announced_or_network_shared(id)) else {
            return Ok(());
        };
        if self.has_restarted_since(id, at).await {
            return Ok(());
        }
        let now = Instant::now();
        if is_stop_signal(signal) {
            self.tracked
                .entry(id)
                .set_stopping(now + stop::default_grace_period());
            self.announce_leaving(short).await?;
        }
        // Withdraw a killed container immediately. It cannot serve even if it is its service's last
        // instance, and Docker takes tens of milliseconds to report its exit.
        if signal == SIGKILL {
            self.tracked
                .entry(id)
                .record_sigkill(now + stop::default_grace_period());
            self.delete_instance(short).await?;
            return self.refresh_network_sharers(id).await;
        }
        // The container may have a custom stop signal and grace period, which only an inspection
        // shows. An inspection is slow, so the common signals were handled above without one.
        let Some(container) = self.client.inspect_container_or_log(id).await else {
            return Ok(());
        };
        if !is_stop_signal(signal) && container.stop_signal != Some(signal) {
            return Ok(());
        }
        let grace = stop::grace_period(&container, self.client.default_stop_timeout());
        self.tracked.entry(id).set_stopping(now + grace);
        self.announce_leaving(short).await?;
        // Refresh the container, so that its diagnostics show that it is stopping.
        self.refresh_container(id).await?;
        self.refresh_network_sharers(id).await
    }

    fn is_announced_or_network_shared(&self, id: &str) -> bool {
        self.announced.contains_key(short_id(id)) || self.is_network_shared(id)
    }

    async fn run_due_refreshes(&mut self) -> Result<(), SessionEnd> {
        for id in self.refreshes.take_due(Instant::now()) {
            self.tracked.entry(&id).health = LastKnownDockerHealth::Unknown;
            self.refresh_container(&id).await?;
            self.refresh_network_sharers(&id).await?;
        }
        Ok(())
    }

    /// Lists all containers, and announces their instances as one complete listing. Sends nothing
    /// until Docker's whole response has arrived.
    async fn resync(&mut self) -> Result<(), SessionEnd> {
        // Reset the deadline first, so that a resync requested during this listing is not lost.
        self.resync_at = Instant::now() + RESYNC_INTERVAL;
        let ContainerListing {
            containers,
            undecodable,
        } = Box::pin(self.list_all()).await?;
        self.latest_listing = Instant::now();
        let (stopped, containers): (Vec<_>, Vec<_>) =
            containers.into_iter().partition(Container::is_stopped);
        self.record_callers(&containers, ContainerListingScope::AllContainers)
            .await;
        self.update_tracked(&containers, &stopped, &undecodable);
        self.compose_projects
            .apply_listing(containers.iter().chain(&stopped));
        self.placements_state = PlacementsReadState::Due;
        self.load_placements_if_due().await;
        self.inspect_deadline = self.latest_listing + INSPECTION_TIME_LIMIT;
        self.networks.clear();
        let mut instances = Vec::new();
        for container in &containers {
            instances.extend(self.container_to_instance(container, &containers).await);
        }
        for container in &stopped {
            instances.extend(self.find_crashed_instance(container).await);
        }
        for skipped in &undecodable {
            // A container that cannot be decoded still exists, so keep announcing its last known
            // instance.
            instances.extend(self.handle_undecodable(skipped));
        }
        instances.extend(self.kept_crashes(&instances));
        let instances: BTreeMap<_, _> = instances
            .into_iter()
            .map(|instance| (instance.record.id.clone(), instance))
            .collect();
        if !self.is_summary_logged {
            self.is_summary_logged = true;
            let software = self.client.daemon_name_and_version();
            let summary = summary::summarize_reachability(&containers, &instances);
            tracing::info!(endpoint = %self.config.endpoint, "{software} runs {summary}");
        }
        self.announced = instances;
        self.publish_state();
        self.send(SourceEvent::Init).await?;
        for instance in self.announced.values() {
            self.send(SourceEvent::InitApply(instance.clone())).await?;
        }
        self.send(SourceEvent::InitDone).await
    }

    /// Lists all containers, without the inherited labels that do not count.
    async fn list_all(&mut self) -> Result<ContainerListing, DaemonError> {
        let (client, filter) = (&mut self.client, &mut self.image_labels);
        let mut listing = client.list_containers().await?;
        filter.record_routed(client, &listing.containers).await?;
        filter.filter_all(client, &mut listing.containers).await?;
        Ok(listing)
    }

    /// Like [`Self::list_all`] for one container. The listing is empty if that is not running.
    async fn list_one(&mut self, id: &str) -> Result<ContainerListing, DaemonError> {
        let (client, filter) = (&mut self.client, &mut self.image_labels);
        let mut listing = client.list_running_by_id(id).await?;
        Box::pin(filter.filter(client, &mut listing.containers)).await?;
        Ok(listing)
    }

    /// Updates the tracked state of the containers from the latest listing, and drops the
    /// diagnostics of those that are no longer running.
    fn update_tracked(
        &mut self,
        running: &[Container],
        stopped: &[Container],
        undecodable: &[UndecodableContainer],
    ) {
        let mut listing = BTreeMap::new();
        for container in running {
            let has_health = container.healthcheck_result().is_some();
            listing.insert(
                short_id(&container.id),
                ListedContainerState::Running { has_health },
            );
        }
        for id in undecodable
            .iter()
            .filter_map(|skipped| skipped.id.as_deref())
        {
            // A container that cannot be decoded keeps its last known state.
            listing.insert(
                short_id(id),
                ListedContainerState::Running { has_health: true },
            );
        }
        self.report
            .retain_diagnostics(|id| listing.contains_key(id));
        for container in stopped {
            listing.insert(short_id(&container.id), ListedContainerState::Stopped);
        }
        for (id, mismatch) in self.tracked.reconcile(&listing, self.latest_listing) {
            match mismatch {
                // On a busy host, Docker still lists a container for seconds after it exited.
                ListingEventMismatch::StillListed => {
                    self.resync_at = self.latest_listing + STALE_RESYNC_DELAY;
                }
                ListingEventMismatch::Survived => tracing::warn!(
                    instance = %id.as_str(),
                    "the container received a stop signal but is still running; announcing it again"
                ),
            }
        }
    }

    /// Calls [`Self::announce_container`] through a boxed future, to save stack space. In
    /// unoptimised builds, each call site reserves the full size of an unboxed future, and many
    /// event handlers call this function.
    fn refresh_container(&mut self, id: &str) -> impl Future<Output = Result<(), SessionEnd>> {
        Box::pin(self.announce_container(id))
    }

    /// Fetches one container and announces its current state, or schedules a full listing if that
    /// fails.
    async fn announce_container(&mut self, id: &str) -> Result<(), SessionEnd> {
        let listing = match self.list_one(id).await {
            Ok(listing) => listing,
            Err(error) => {
                tracing::debug!(container = short_id(id), %error, "cannot inspect a container");
                self.schedule_resync();
                return Ok(());
            }
        };
        if let Some(skipped) = listing.undecodable.first() {
            self.handle_undecodable(skipped);
            return Ok(());
        }
        let container = listing.containers.first();
        if container.is_some_and(|container| container.network_namespace_owner().is_some()) {
            // The container shares another container's network, and Docker lists its ports under
            // that other container. A full listing is therefore needed.
            return self.resync().await;
        }
        self.record_callers(&listing.containers, ContainerListingScope::OneContainer)
            .await;
        if let Some(container) = container {
            self.record_compose_container(container).await;
        }
        self.inspect_deadline = Instant::now() + INSPECTION_TIME_LIMIT;
        let instance = match container {
            Some(container) => self.container_to_instance(container, &[]).await,
            None => None,
        };
        let Some(instance) = instance else {
            let short = short_id(id);
            if self.announced_crash(short).is_some() {
                return Ok(());
            }
            if container.is_none() && self.announced.contains_key(short) {
                // The container has exited in the meantime. Only its exit event or a full listing
                // can tell a crash from a stop.
                self.schedule_resync();
                return self.announce_leaving(short).await;
            }
            return self.delete_instance(short).await;
        };
        let before = self
            .announced
            .insert(instance.record.id.clone(), instance.clone());
        // Publish before the early return: the owner of the IP address may have changed even if the
        // instance has not.
        self.publish_state();
        if before.as_ref() == Some(&instance) {
            return Ok(());
        }
        self.send(SourceEvent::Apply(instance)).await
    }

    /// Announces that an instance is stopping or paused.
    async fn announce_leaving(&mut self, id: &str) -> Result<(), SessionEnd> {
        let Some(instance) = self.announced.get_mut(id) else {
            return Ok(());
        };
        if instance.is_leaving {
            return Ok(());
        }
        instance.is_leaving = true;
        let instance = instance.clone();
        self.send(SourceEvent::Apply(instance)).await
    }

    async fn delete_instance(&mut self, id: &str) -> Result<(), SessionEnd> {
        if self.announced.remove(id).is_none() {
            return Ok(());
        }
        self.publish_state();
        self.send(SourceEvent::Delete { id: id.to_owned() }).await
    }

    /// Publishes all state derived from the announced instances. Call this before sending their
    /// events, so that routing knows which container owns an IP address before it has a route to
    /// that address.
    fn publish_state(&mut self) {
        self.report.set_instance_count(self.announced.len());
        self.report.record_container_names(self.announced.values());
        self.images
            .replace_problems(self.image_labels.undescribed_problem());
        self.publish_exit_problems();
        self.publish_compose_projects();
        self.publish_ip_ownership();
    }

    async fn send(&self, event: SourceEvent) -> Result<(), SessionEnd> {
        self.events_tx
            .send((SourceName::Docker, event))
            .await
            .map_err(|_| SessionEnd::ReceiverClosed)
    }
}
