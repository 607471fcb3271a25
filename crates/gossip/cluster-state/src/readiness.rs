//! Readiness gate: delays routing until a started agent has a complete view.
//!
//! Before it joins the cluster, an agent knows only its own instances, and before the first health
//! checks it does not know their status. Routes built from such a view would send clients to too
//! few instances, or report that a service does not exist. So routing begins only when the view is
//! complete, or when the missing parts have timed out. Until then, the proxy keeps the routes of
//! the previous agent.
//!
//! Peers that have just started themselves have no complete view either. A restarted agent
//! therefore waits until it holds records from before the restart, or until the other agents have
//! had time to return.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{LocalHost, Snapshot};
use routes::RoutingView;
use tokio::sync::watch;
use tracing::{debug, warn};

/// Timeout after which the first join counts as attempted: unresponsive seeds must not keep a host
/// from routing.
pub const FIRST_JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for discovery and the first health checks after the join: a Docker daemon that is down,
/// or a container that takes a minute to start, must not keep a host from routing.
const FIRST_CHECKS_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum wait for other agents that restart at the same time as this one. It equals memberlist's
/// shortest suspicion timeout.
const PEER_RESTART_WAIT_MIN: Duration = Duration::from_secs(5);
pub(crate) const PEER_RESTART_WAIT_MAX: Duration = Duration::from_secs(15);
/// Time allowed for the remaining records to arrive after a peer has started a state exchange.
const EXCHANGE_GRACE: Duration = Duration::from_millis(300);

/// Readiness condition that is pending until the first join was attempted.
pub(crate) const AWAITING_FIRST_JOIN: &str = "join";
/// Readiness condition that is pending while other agents may be restarting together with this one.
pub(crate) const AWAITING_RESTARTING_PEERS: &str = "restarting peers";
/// Readiness condition that is pending until the members were asked for a newer homes table (which
/// host holds each service's data).
const AWAITING_HOMES_SYNC: &str = "homes of data";
/// Readiness condition that is pending until Docker has listed the host ports that containers
/// publish, including stopped containers. The proxy must not bind those ports.
pub(crate) const AWAITING_PUBLISHED_PORTS: &str = "published ports";

/// Returns the readiness condition to report while this host has not yet synced the homes table
/// (which host holds each service's data) with the members. Without that sync, the host could route
/// callers to outdated data.
pub(crate) fn homes_sync_condition(host: &LocalHost, catalog: &Snapshot) -> Option<&'static str> {
    let has_data = || {
        catalog
            .instances()
            .any(|record| record.tags.is_routed_only_at_home())
    };
    (host.awaits_homes && (!host.homes.is_empty() || has_data())).then_some(AWAITING_HOMES_SYNC)
}

/// Whether the agent still waits for its first join, or for restarting peers.
pub(crate) fn is_first_join_pending(view: &RoutingView) -> bool {
    view.pending_steps.iter().any(|part| {
        [
            RoutingView::PENDING_STEP_AGENT_START,
            AWAITING_FIRST_JOIN,
            AWAITING_RESTARTING_PEERS,
        ]
        .contains(part)
    })
}

/// Waits until the first join was attempted and restarting peers have had time to return. Returns
/// `false` if the writer exits first.
pub(crate) async fn wait_for_first_join(views_rx: &mut watch::Receiver<Arc<RoutingView>>) -> bool {
    let is_joined = |view: &Arc<RoutingView>| !is_first_join_pending(view);
    views_rx.wait_for(is_joined).await.is_ok()
}

/// Tracks the wait for agents that restart together with this one. Pure.
#[derive(Debug)]
pub(crate) struct RestartingPeersWait {
    started: Instant,
    pub(crate) until: Instant,
    members: usize,
    was_joined: bool,
}

impl RestartingPeersWait {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            until: started + PEER_RESTART_WAIT_MIN,
            members: 0,
            was_joined: false,
        }
    }

    /// Returns whether the wait is over. `has_old_records` states that a peer has sent records from
    /// before the restart.
    pub(crate) fn update_and_check_done(
        &mut self,
        members: usize,
        joined: bool,
        has_old_records: bool,
        now: Instant,
    ) -> bool {
        if has_old_records {
            // If the old records arrived after the first join, allow time for the rest of that
            // exchange. If they arrived during the join, the join has already waited for all of
            // them.
            let rest = if self.was_joined {
                EXCHANGE_GRACE
            } else {
                Duration::ZERO
            };
            self.until = self.until.min(now + rest);
        } else if members > self.members {
            self.until = (now + FIRST_CHECKS_TIMEOUT)
                .clamp(self.until, self.started + PEER_RESTART_WAIT_MAX);
        }
        (self.members, self.was_joined) = (members, joined);
        now >= self.until
    }
}

/// Progress of the agent's startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartupProgress {
    /// Startup steps that are still pending.
    pub(crate) pending: Vec<&'static str>,
    /// Whether the first join was tried.
    pub(crate) joined: bool,
    /// Whether any local instance still has an unknown status.
    pub(crate) has_unknown_status: bool,
}

/// Decides when to start routing. Pure.
#[derive(Debug, Default)]
pub(crate) struct ReadinessGate {
    /// Deadline for the first health checks; set once the join was attempted.
    checks_until: Option<Instant>,
    pub(crate) is_open: bool,
}

impl ReadinessGate {
    /// Opens the gate, which lets routing start, once all startup steps are complete or the timeout
    /// has passed. The gate never closes again. Returns the conditions that are still pending.
    pub(crate) fn open_or_list_pending(
        &mut self,
        progress: &StartupProgress,
        now: Instant,
    ) -> Vec<&'static str> {
        if self.checks_until.is_none() && progress.joined {
            self.checks_until = Some(now + FIRST_CHECKS_TIMEOUT);
        }
        let mut pending = progress.pending.clone();
        // Wait for health checks only at startup. Once routing has started, an instance with an
        // unknown status is simply new.
        if progress.has_unknown_status && !self.is_open {
            pending.push("first checks");
        }
        let is_due = |until| pending.is_empty() || now >= until;
        if !self.is_open && self.checks_until.is_some_and(is_due) {
            self.is_open = true;
            if pending.is_empty() {
                debug!("all data is available, starting to route");
            } else {
                let pending = pending.join(", ");
                warn!("starting to route with incomplete data, still waiting for: {pending}");
            }
        }
        pending.retain(|part| !self.is_open || *part != "first checks");
        pending
    }

    /// Time at which [`ReadinessGate::open_or_list_pending`] must be called even without
    /// new progress, because the wait for health checks times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.checks_until.filter(|_| !self.is_open)
    }
}

/// Readiness condition that is pending while the cluster rejects this host or has expelled it.
pub const AWAITING_ADMISSION: &str = "admission to the cluster";

/// Publishes the conditions that `/ready` is still waiting for:
///
/// - the unfinished startup steps;
/// - the proxy, if it has not applied the newest routes;
/// - [`RoutingView::CATALOG_SYNC_STEP`], if the catalog is stale;
/// - [`AWAITING_ADMISSION`], if this host is excluded from its cluster.
pub async fn publish_unmet_conditions(
    mut view_rx: watch::Receiver<Arc<RoutingView>>,
    mut following_rx: watch::Receiver<bool>,
    mut is_current_rx: watch::Receiver<bool>,
    mut is_excluded_rx: watch::Receiver<bool>,
    ready_tx: watch::Sender<Vec<&'static str>>,
) {
    loop {
        let is_following = *following_rx.borrow_and_update();
        let view = view_rx.borrow_and_update().clone();
        let mut pending = view.pending_steps.clone();
        if view.is_routing && !is_following {
            pending.push("proxy");
        }
        if !*is_current_rx.borrow_and_update() {
            pending.push(RoutingView::CATALOG_SYNC_STEP);
        }
        if *is_excluded_rx.borrow_and_update() {
            pending.push(AWAITING_ADMISSION);
        }
        ready_tx.send_if_modified(|current| std::mem::replace(current, pending.clone()) != pending);
        tokio::select! {
            changed = view_rx.changed() => if changed.is_err() { return },
            changed = following_rx.changed() => if changed.is_err() { return },
            Ok(()) = is_current_rx.changed() => {}
            Ok(()) = is_excluded_rx.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(pending: &[&'static str], undecided: bool) -> StartupProgress {
        StartupProgress {
            pending: pending.to_vec(),
            joined: !pending.contains(&"join") && !pending.contains(&"start"),
            has_unknown_status: undecided,
        }
    }

    /// Returns the time at which the gate opens after these steps, in milliseconds, and the parts
    /// that `/ready` then reports as pending.
    fn opens(steps: &[(u64, StartupProgress)]) -> (u64, Vec<&'static str>) {
        let start = Instant::now();
        let mut gate = ReadinessGate::default();
        let mut current = progress(&["start"], false);
        for at in 0..60_000 {
            let step = steps.iter().find(|(when, _)| *when == at);
            current = step.map_or(current, |(_, progress)| progress.clone());
            let pending = gate.open_or_list_pending(&current, start + Duration::from_millis(at));
            if gate.is_open {
                assert_eq!(gate.deadline(), None);
                return (at, pending);
            }
        }
        panic!("the gate never opens");
    }

    #[test]
    fn gate_opens_when_the_view_is_complete() {
        let steps = [
            (1, progress(&["static file", "join"], false)),
            (20, progress(&["join"], true)),
            (30, progress(&[], true)),
            (40, progress(&[], false)),
        ];
        assert_eq!(opens(&steps), (40, vec![]));
        // The checks were faster than the join.
        let steps = [
            (20, progress(&["join"], false)),
            (300, progress(&[], false)),
        ];
        assert_eq!(opens(&steps), (300, vec![]));
    }

    #[test]
    fn gate_opens_after_the_timeout() {
        let no_engine = [(100, progress(&["docker listing"], false))];
        assert_eq!(opens(&no_engine), (3_100, vec!["docker listing"]));
        let starting = [(100, progress(&[], true))];
        assert_eq!(opens(&starting), (3_100, vec![]));
    }

    #[tokio::test]
    async fn proxy_is_awaited_last_and_whenever_it_lags() {
        let view = RoutingView::empty("a", "lab");
        let (view_tx, view_rx) = watch::channel(Arc::new(view.clone()));
        let (ready_tx, mut ready_rx) = watch::channel(Vec::new());
        let (following_tx, following_rx) = watch::channel(false);
        let task = tokio::spawn(publish_unmet_conditions(
            view_rx,
            following_rx,
            watch::channel(true).1,
            watch::channel(false).1,
            ready_tx,
        ));
        let awaits = |part| move |pending: &Vec<&str>| *pending == [part];
        ready_rx.wait_for(awaits("start")).await.unwrap();
        view_tx.send_replace(Arc::new(RoutingView {
            is_routing: true,
            pending_steps: Vec::new(),
            ..view
        }));
        ready_rx.wait_for(awaits("proxy")).await.unwrap();
        following_tx.send_replace(true);
        ready_rx.wait_for(Vec::is_empty).await.unwrap();
        following_tx.send_replace(false);
        ready_rx.wait_for(awaits("proxy")).await.unwrap();
        drop(view_tx);
        task.await.unwrap();
    }

    /// Returns the end of the wait, in ms after a start with a join at 10 ms.
    fn end_of_wait(members_at: &[u64], old_records_at: u64) -> Option<u64> {
        let start = Instant::now();
        let mut peers = RestartingPeersWait::new(start);
        (0..60_000).find(|at| {
            let members = members_at.iter().filter(|since| *since <= at).count();
            peers.update_and_check_done(
                members,
                *at >= 10,
                *at >= old_records_at,
                start + Duration::from_millis(*at),
            )
        })
    }

    #[test]
    fn restarted_agent_waits_only_among_restarted_peers() {
        assert_eq!(end_of_wait(&[5], 10), Some(10));
        assert_eq!(end_of_wait(&[900], 900), Some(1_200));
        assert_eq!(end_of_wait(&[5, 700], u64::MAX), Some(5_000));
        assert_eq!(end_of_wait(&[5, 4_000], u64::MAX), Some(7_000));
        let endless: Vec<u64> = (0..60_000).step_by(2_000).collect();
        assert_eq!(end_of_wait(&endless, u64::MAX), Some(15_000));
    }
}
