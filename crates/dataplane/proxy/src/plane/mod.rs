//! The trait that all data planes implement, and the control loop that drives each of them.
//!
//! A data plane implements [`DataPlane`], and the agent passes it to
//! [`DataPlaneRunner::start_control_loop`]. The readiness check, route confirmations, the API and
//! the web UI read only its [`PlaneReport`], so they work with any kind of data plane.
//!
//! Several data planes can share the ports of a host, such as the kernel data plane and the
//! built-in proxy. Each receives every routing update (`RoutingView`) and picks the routes that it
//! serves. Each has its own task, so a slow HAProxy reload delays no UDP route. The host reports as
//! served the oldest version of the routes that any data plane still uses.
//!
//! The loop checks each data plane every second, and retries while its report has an error.
//!
//! A new data plane belongs in this crate if it carries traffic, and otherwise in `drivers`. It
//! needs a variant in `drivers::kinds`, in `api_types::string_enums` and in the module `status`.

mod counters;
mod predecessor;
mod report;
pub mod status;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use problem::ProblemReporter;
use routes::RoutingView;
use sys::backoff::Backoff;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

pub use self::{
    counters::PlaneCounters,
    predecessor::PreviousProxy,
    report::{PlaneReport, PlaneReports, ServedRoutes},
    status::PlaneSpecificStatus,
};

/// The time at which a data plane asks for an extra check, before the next periodic one; `None` if
/// it needs none. Any check that runs earlier cancels the request.
pub type NextCheckTime = Option<Instant>;

/// A data plane: something that carries service traffic, such as the built-in proxy or HAProxy. Its
/// control loop calls one method at a time, lets it complete, and then publishes the plane's
/// report.
pub trait DataPlane: Send + 'static {
    /// Name of the data plane. It is the key of the plane's report, and appears in its problem
    /// messages.
    const NAME: &'static str;

    /// Applies the newest routing update, whose routes may be unchanged. Until the first call, the
    /// routes of the previous agent stay in force.
    fn apply_routing_view(
        &mut self,
        view: &Arc<RoutingView>,
    ) -> impl Future<Output = NextCheckTime> + Send;

    /// Compares the data plane with the last applied routes, repairs differences, and retries
    /// failed steps. May be called before the first `apply_routing_view`.
    fn repair_route_drift(&mut self) -> impl Future<Output = NextCheckTime> + Send;

    /// Stops controlling the data plane. If `leaving` is set, this host is leaving the cluster.
    /// Otherwise the next agent will take the data plane over.
    fn shut_down(self, leaving: bool) -> impl Future<Output = ()> + Send;

    /// Returns the data plane's current report: the routes that it serves, its error and its
    /// status.
    fn report(&self) -> PlaneReport;

    /// Returns the data plane's call and traffic counters, if it has any.
    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        None
    }

    /// Waits for an event that comes from the data plane itself, such as its process confirming a
    /// change. Must be cancel safe.
    fn wait_for_event(&mut self) -> impl Future<Output = NextCheckTime> + Send {
        std::future::pending()
    }

    /// Returns how often the control loop checks this data plane.
    fn check_schedule(&self) -> DriftRepairSchedule {
        DriftRepairSchedule::default()
    }
}

/// Schedule on which the control loop checks and repairs one data plane.
#[derive(Debug)]
pub struct DriftRepairSchedule {
    /// Interval between checks; 1 s.
    pub interval: Duration,
    /// Backoff between checks while the report has a problem; from 200 ms to 1 s.
    pub retries: Backoff,
    /// Whether routing updates and checks continue while this host is leaving the cluster; true by
    /// default.
    pub runs_while_leaving: bool,
}

impl Default for DriftRepairSchedule {
    fn default() -> Self {
        let interval = Duration::from_secs(1);
        Self {
            interval,
            retries: Backoff::new(interval / 5, interval),
            runs_while_leaving: true,
        }
    }
}

/// Runs the control loops of one process's data planes, and holds the channels that they share.
#[derive(Debug, Clone)]
pub struct DataPlaneRunner {
    /// Receives the newest routing update. If the sender is dropped, the last update stays in
    /// force.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// Newest report of each data plane.
    pub reports: PlaneReports,
    /// Cancelled when the data planes of earlier agents have released the ports. No routing update
    /// is applied before that.
    pub ports_released: CancellationToken,
    /// Cancelled before `shutdown` when this host leaves the cluster.
    pub leaving: CancellationToken,
    /// Cancel this to end the control loops and shut the data planes down.
    pub shutdown: CancellationToken,
    /// Whether the data planes' problems are added to this process's list of problems. It is
    /// `false` in a worker process, because the worker's agent reports the problems instead.
    pub reports_problems: bool,
}

impl DataPlaneRunner {
    /// Creates a runner that applies routes at once, without waiting for an earlier agent to
    /// release the ports.
    pub fn new(views_rx: watch::Receiver<Arc<RoutingView>>, shutdown: CancellationToken) -> Self {
        let vacated = CancellationToken::new();
        vacated.cancel();
        Self {
            views_rx,
            reports: PlaneReports::default(),
            ports_released: vacated,
            leaving: CancellationToken::new(),
            shutdown,
            reports_problems: true,
        }
    }

    /// Publishes the first report of `plane`. Returns the future that runs the plane's control loop
    /// until shutdown.
    pub fn start_control_loop<P: DataPlane>(
        &self,
        plane: P,
    ) -> impl Future<Output = ()> + Send + use<P> {
        self.reports.set_counters(P::NAME, plane.counters());
        self.reports.publish(P::NAME, plane.report());
        self.clone().run(plane)
    }

    async fn run(mut self, mut plane: impl DataPlane) {
        let mut schedule = plane.check_schedule();
        let mut reporter = ProblemReporter::default();
        // Time of the next check.
        let mut due = Instant::now();
        // Mark the current routing update as unseen, so that this data plane applies it.
        self.views_rx.mark_changed();
        loop {
            let next_view = async {
                self.ports_released.cancelled().await;
                // If the sender is dropped, the last routing update stays in force and the other
                // `select!` branches keep running.
                self.views_rx.changed().await.ok()?;
                Some(self.views_rx.borrow_and_update().clone())
            };
            let requested = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => break,
                () = self.leaving.cancelled(), if !schedule.runs_while_leaving => break,
                Some(view) = next_view => {
                    // Apply nothing until this agent has started routing. Until then, the routes of
                    // the previous agent stay in force.
                    if view.is_routing { plane.apply_routing_view(&view).await } else { None }
                }
                requested = plane.wait_for_event() => requested,
                () = tokio::time::sleep_until(due) => None,
            };
            let has_failed = self.publish_report(&plane, &mut reporter);
            if !has_failed {
                schedule.retries.reset();
                due = due.min(Instant::now() + schedule.interval);
            }
            if let Some(requested) = requested {
                due = due.min(requested);
            }
            // Check outside the `select!`, so that a constant stream of routing updates cannot
            // postpone the check.
            if due <= Instant::now() {
                let requested = plane.repair_route_drift().await;
                let has_failed = self.publish_report(&plane, &mut reporter);
                due = if has_failed {
                    schedule.retries.schedule_next_attempt()
                } else {
                    schedule.retries.reset();
                    Instant::now() + schedule.interval
                };
                if let Some(requested) = requested {
                    due = due.min(requested);
                }
            }
        }
        // If the loop ended because this host is leaving the cluster, the data plane keeps serving
        // its last routes until shutdown.
        self.shutdown.cancelled().await;
        plane.shut_down(self.leaving.is_cancelled()).await;
    }

    /// Publishes the plane's report and its problems. Returns whether the plane's last operation
    /// failed.
    fn publish_report<P: DataPlane>(&self, plane: &P, reporter: &mut ProblemReporter) -> bool {
        let report = plane.report();
        let has_failed = report.error.is_some();
        if self.reports_problems {
            reporter.replace_problems(report.error.iter().cloned().chain(report.detail.problems()));
        }
        // Register the counters again with every report, since the plane may have replaced them,
        // for example after its worker process restarted.
        self.reports.set_counters(P::NAME, plane.counters());
        self.reports.publish(P::NAME, report);
        has_failed
    }
}
