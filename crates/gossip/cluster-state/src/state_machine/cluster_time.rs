//! Keeps the state machine on the cluster's time (the median of the hosts' wall clocks), and
//! handles clock corrections and long pauses.

use std::{sync::atomic::Ordering, time::Duration};

use catalog::Moment;
use tracing::warn;

use super::ClusterStateMachine;
use crate::{
    cluster_time::{self, ClockOffset},
    sync::message::MessageHeader,
};

/// If the process or machine was paused for this long, it drops all records of other hosts, because
/// it may have missed their deletion. Peers keep tombstones for only 3 h, and part of that time may
/// have passed before the pause.
pub const RESYNC_PAUSE_MIN: Duration = Duration::from_secs(3600);

impl ClusterStateMachine {
    /// Sets the total time that the machine has been suspended since the agent started, which the
    /// monotonic clock does not count. Whenever the total has grown, call this before the next
    /// input.
    pub fn set_total_suspended_time(&mut self, total: Duration) {
        self.clock.set_total_suspended_time(total);
    }

    /// Converts `own`, a reading of this host's clocks, to the cluster's time (the median of the
    /// hosts' wall clocks). Also handles any clock jump or long pause that the reading reveals.
    pub(super) fn advance_cluster_clock(&mut self, own: Moment) -> Moment {
        self.own_clock = own.wall;
        let reading = self
            .clock
            .read_corrected_time(own, self.snapshot().members.size());
        let now = reading.now;
        self.report_clock_correction(reading.jump);
        self.replica
            .set_cluster_time_offset(reading.offset_to_cluster);
        if reading.went_back || reading.jump.is_some() {
            let is_visible = self.replica.handle_clock_jump(reading.jump, now);
            if reading.jump.is_some() || is_visible {
                // Request a state exchange to recover records. The clock change may just have
                // dropped some, and others may have been rejected while the time was wrong.
                self.sync_scheduler.request_until_answered(now.monotonic);
            }
            self.apply_replica_effects(now);
        }
        if let Some(pause) = reading.paused {
            self.handle_process_pause(pause, now);
        }
        if self.clock.needs_more_peer_clocks() {
            self.sync_scheduler.request_random(now.monotonic);
        }
        now
    }

    /// Handles a pause of this process or its machine. Pauses add up until a state exchange finds
    /// no difference. Once they reach [`RESYNC_PAUSE_MIN`], all records of other hosts
    /// are dropped.
    ///
    /// The reason is that peers may have deleted some of these records and expired the tombstones
    /// meanwhile. Sending the records to those peers would revive them.
    ///
    /// Until a peer resends the records, one round trip later, readers see only this host's own
    /// services. That is safer than stale routes: a client that finds no instance retries, while an
    /// address from hours ago may belong to another service now.
    fn handle_process_pause(&mut self, pause: Duration, now: Moment) {
        self.paused_total += pause;
        if self.paused_total < RESYNC_PAUSE_MIN {
            return;
        }
        let duration = cluster_time::humanize_seconds(self.paused_total.as_secs());
        warn!("this agent was paused for {duration}; requesting the data of other hosts again");
        self.paused_total = Duration::ZERO;
        self.replica.drop_remote_records(now);
        self.sync_scheduler.request_until_answered(now.monotonic);
        self.apply_replica_effects(now);
    }

    /// Updates the clock correction metric, and reports a problem while this host's clock is being
    /// corrected. If the correction has not changed enough to update that problem, but the clock
    /// has jumped by `moved`, logs the jump instead.
    fn report_clock_correction(&mut self, moved: Option<ClockOffset>) {
        let correction = self.clock.correction_seconds();
        let gauge = &self.counters.clock_correction_seconds;
        gauge.store(correction, Ordering::Relaxed);
        let logged = self.logged_correction;
        let is_worth_logging = (correction == 0) != (logged == 0)
            || correction.abs_diff(logged) >= cluster_time::CLOCK_OFFSET_TOLERANCE.as_secs();
        if is_worth_logging {
            self.logged_correction = correction;
            let side = if correction < 0 { "ahead of" } else { "behind" };
            let offset = cluster_time::humanize_seconds(correction.unsigned_abs());
            let summary = format!("this host's clock is {offset} {side} the cluster's time");
            self.clock_problem.replace_problems(
                (correction != 0).then(|| cluster_time::clock_skew_problem(summary)),
            );
        } else if let Some(moved) = moved {
            let moved = moved.seconds();
            let step = cluster_time::humanize_seconds(moved.unsigned_abs());
            let direction = if moved < 0 { "back" } else { "forward" };
            warn!(
                "this host's clock was set {direction} by {step}; announcing this host's services again"
            );
        }
    }

    /// Records the sender's clock from the header of an agent's message. Returns the updated
    /// cluster time.
    pub(super) fn record_peer_clock(&mut self, head: &MessageHeader, now: Moment) -> Moment {
        if !self.is_peer_agent(&head.from) {
            return now;
        }
        self.clock
            .add_peer_clock_sample(&head.from, head.clock, now.monotonic);
        self.advance_cluster_clock(Moment {
            wall: self.own_clock,
            ..now
        })
    }

    /// While clocks disagree, requests the clock of each agent whose clock is unknown. Without
    /// this, two hosts that know different clocks could derive different times and reject each
    /// other's records. Does nothing if the cluster is too large for all clocks to be kept.
    pub(super) fn request_missing_clocks(&mut self, now: Moment) {
        let members = &self.replica.snapshot().members;
        if members.size() > cluster_time::TRACKED_PEER_CLOCKS_MAX || !self.clock.clocks_disagree() {
            return;
        }
        for name in members.keys() {
            if self.is_peer_agent(name) && !self.clock.has_clock_of(name) {
                self.sync_scheduler.queue_sync_with(name, now.monotonic);
            }
        }
    }
}
