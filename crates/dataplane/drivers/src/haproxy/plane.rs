//! Implements [`DataPlane`] for HAProxy. This part is shared by classic mode and runtime mode.

use std::{net::IpAddr, sync::Arc, time::Duration};

use problem::ProblemReporter;
use routes::RoutingView;
use tokio::{sync::watch, task::JoinSet, time::Instant};

use super::{
    HaproxyConfig, HaproxyConfigState, HaproxyMode, HaproxyStatus,
    classic_mode::ClassicMode,
    counters::HaproxyCounterReader,
    error::HaproxyError,
    process::HaproxyProcess,
    reconciliation::{ManagedHaproxy, ReconcileScope},
    runtime::{RuntimeMode, ports_reserved_for_containers},
    signals, statistics_page, syslog,
};
use proxy::plane::{
    DataPlane, DataPlaneRunner, DriftRepairSchedule, NextCheckTime, PlaneCounters, PlaneReport,
    PlaneSpecificStatus, ServedRoutes,
};
use sys::backoff::Backoff;

/// Interval between searches for a syslog receiver.
const SYSLOG_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum backoff before a failed step of classic mode is retried. It is long because each attempt
/// runs external commands.
const CLASSIC_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long HAProxy's connections may take to finish when its container stops. The built-in proxy
/// uses the same limit.
const CONNECTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The HAProxy data plane.
#[derive(Debug)]
pub struct HaproxyPlane {
    haproxy: ManagedHaproxy,
    mode: ActiveMode,
    view: Option<Arc<RoutingView>>,
    syslog_due: Instant,
    /// Overrides [`HaproxyConfig::restricts_statistics`].
    restricts_statistics_rx: Option<watch::Receiver<bool>>,
    _missing_capability: ProblemReporter,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
enum ActiveMode {
    Classic(Box<ClassicMode>),
    Runtime(Box<RuntimeMode>),
}

impl HaproxyPlane {
    /// Creates the data plane for the address `bind`. `reserved` lists the agent's own ports, which
    /// HAProxy must not bind.
    pub fn new(
        config: HaproxyConfig,
        bind: IpAddr,
        reserved: Vec<u16>,
        planes: &DataPlaneRunner,
    ) -> Self {
        let process = HaproxyProcess::new(config);
        let config = &process.config;
        let mut tasks = JoinSet::new();
        sys::task::spawn_in_join_set(
            &mut tasks,
            process.orphans.clone().run(planes.shutdown.clone()),
        );
        let (name, mode) = match config.mode {
            HaproxyMode::Classic => ("classic", ActiveMode::Classic(Box::default())),
            HaproxyMode::Runtime => {
                let mode = RuntimeMode::new(config, bind, reserved);
                sys::task::spawn_in_join_set(
                    &mut tasks,
                    mode.ports
                        .clone()
                        .close_ports_containers_need(bind, planes.views_rx.clone()),
                );
                ("runtime", ActiveMode::Runtime(Box::new(mode)))
            }
        };
        let status = HaproxyStatus {
            mode: name,
            ..HaproxyStatus::default()
        };
        let mut missing_capability = ProblemReporter::default();
        missing_capability.replace_problems(signals::missing_cap_kill_warning(config));
        let counters = Arc::new(HaproxyCounterReader::new(config));
        Self {
            haproxy: ManagedHaproxy {
                process,
                bind,
                has_syslog: true,
                status,
                served: ServedRoutes::default(),
                counters,
            },
            mode,
            view: None,
            syslog_due: Instant::now(),
            restricts_statistics_rx: None,
            _missing_capability: missing_capability,
            _tasks: tasks,
        }
    }

    /// Restricts the statistics page while `restricts_rx` says so. A companion learns that from its
    /// agent, which can close at any time.
    #[must_use]
    pub fn restricting_statistics(mut self, restricts_rx: watch::Receiver<bool>) -> Self {
        self.restricts_statistics_rx = Some(restricts_rx);
        self
    }

    async fn reconcile(&mut self, mut scope: ReconcileScope) -> NextCheckTime {
        let (view, haproxy) = (self.view.as_ref()?, &mut self.haproxy);
        let config = &mut haproxy.process.config;
        if let Some(restricts) = self.restricts_statistics_rx.as_ref().map(|rx| *rx.borrow())
            && restricts != config.restricts_statistics
        {
            Arc::make_mut(config).restricts_statistics = restricts;
            if let ActiveMode::Runtime(mode) = &mut self.mode {
                mode.reconfigure(config, haproxy.bind);
            }
            scope = ReconcileScope::Change;
        }
        if self.syslog_due <= Instant::now() {
            self.syslog_due = Instant::now() + SYSLOG_PROBE_INTERVAL;
            let search = sys::task::spawn_blocking(syslog::is_syslog_listening);
            let has_syslog = search.await.unwrap_or(true);
            if std::mem::replace(&mut haproxy.has_syslog, has_syslog) != has_syslog {
                scope = ReconcileScope::Change;
            }
        }
        let outcome = match &mut self.mode {
            ActiveMode::Classic(mode) => mode.reconcile(haproxy, view, scope).await,
            ActiveMode::Runtime(mode) => mode.reconcile(haproxy, view, scope).await,
        };
        statistics_page::update_readers(&haproxy.process.config, view).await;
        let status = &mut haproxy.status;
        status.state = match &outcome {
            Err(HaproxyError::Deferred(due)) => return Some(*due),
            Ok(()) | Err(HaproxyError::StartFilesOutdated(_)) => HaproxyConfigState::Applied,
            Err(_) => HaproxyConfigState::Failed,
        };
        if let Err(error) = &outcome {
            *status.failures.entry(error.failed_step_name()).or_default() += 1;
        }
        status.problem = outcome.err().map(|error| error.problem());
        status.trouble = status.problem.as_ref().map(|problem| problem.cause.clone());
        None
    }
}

impl DataPlane for HaproxyPlane {
    const NAME: &'static str = "haproxy";

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        let is_same = |old: Arc<RoutingView>| match self.mode {
            _ if !Arc::ptr_eq(&old.routes, &view.routes) => false,
            // Templates can also read the catalog's records, so in classic mode any catalog change
            // may alter the configuration.
            ActiveMode::Classic(_) => old.catalog.changes == view.catalog.changes,
            ActiveMode::Runtime(_) => {
                ports_reserved_for_containers(&old) == ports_reserved_for_containers(view)
            }
        };
        if self.view.replace(view.clone()).is_some_and(is_same) {
            return None;
        }
        self.reconcile(ReconcileScope::Change).await
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        self.reconcile(ReconcileScope::Whole).await
    }

    async fn shut_down(self, leaving: bool) {
        let process = &self.haproxy.process;
        // Let HAProxy drain only if the agent is leaving the cluster and is PID 1 of a container,
        // because the agent's exit then kills HAProxy. Under a supervisor, HAProxy outlives the
        // agent. A custom reload command rules out draining too, because it may have started
        // HAProxy outside this container.
        let is_last_chance =
            leaving && std::process::id() == 1 && process.config.reload_command.is_none();
        match self.mode {
            ActiveMode::Runtime(mut mode) => mode.stop_managing_haproxy(process, leaving),
            ActiveMode::Classic(_) if is_last_chance => {
                process.pids().into_iter().for_each(signals::soft_stop);
            }
            ActiveMode::Classic(_) => {}
        }
        let deadline = Instant::now() + CONNECTION_DRAIN_TIMEOUT;
        while is_last_chance && !process.pids().is_empty() && Instant::now() < deadline {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    fn report(&self) -> PlaneReport {
        PlaneReport {
            served: Some(self.haproxy.served.clone()),
            error: self.haproxy.status.problem.clone(),
            detail: PlaneSpecificStatus::Haproxy(Arc::new(self.haproxy.status.clone())),
        }
    }

    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        Some(self.haproxy.counters.clone())
    }

    fn check_schedule(&self) -> DriftRepairSchedule {
        let mut schedule = DriftRepairSchedule::default();
        if let ActiveMode::Classic(_) = self.mode {
            schedule.retries = Backoff::new(schedule.interval, CLASSIC_BACKOFF_MAX);
            // In classic mode HAProxy keeps serving after the agent has exited. So stop applying
            // route updates once the agent starts to leave the cluster, as they would remove this
            // host's instances from HAProxy.
            schedule.runs_while_leaving = false;
        }
        schedule
    }
}
