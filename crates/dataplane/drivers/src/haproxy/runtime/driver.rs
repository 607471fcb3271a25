//! Reconciles HAProxy with the desired state.
//!
//! HAProxy's own state is the source of truth: the driver reads it back after every change and
//! checks it once a second. It repairs differences caused by manual changes or restarts. Adding
//! listening ports or pools (pre-allocated backends) needs a reload. The new worker takes over the
//! listening sockets, so that no connection is refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    ops::ControlFlow,
    time::Duration,
};

use catalog::Protocol;
use routes::RoutingView;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{
    changes,
    layout::{DESCRIPTION_PREFIX, STATISTICS_PORT, StartupLayout, StartupLayoutInputs},
    master::READY_POLL_INTERVAL,
    plan::{self, DesiredBackends, ObservedHaproxyState, PreallocatedBackend},
    published::{ListeningPorts, ports_reserved_for_containers},
    start_files,
    state::{self, WorkerIdentity},
};
use crate::haproxy::{
    HaproxyConfig,
    capacity::ProcessLimits,
    error::HaproxyError,
    process::HaproxyProcess,
    reconciliation::{ManagedHaproxy, ReconcileScope},
    routes_haproxy_can_serve, signals,
    socket::AdminSession,
};
use sys::backoff::Backoff;
use sys::lock;

/// How long a running HAProxy's admin socket may refuse connections before HAProxy is replaced.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after a reload during which the replaced worker may still answer at the socket.
const WORKER_OVERLAP_MAX: Duration = Duration::from_secs(2);
/// Minimum interval between planned reloads. It doubles with each failed reload, up to the maximum.
const RELOAD_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RELOAD_BACKOFF_MAX: Duration = Duration::from_secs(64);
/// Minimum interval between two starts of HAProxy. It doubles with each consecutive start, up to
/// `RESTART_BACKOFF_MAX`.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(250);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(8);
/// Maximum number of starts and reloads in one reconciliation.
const RECONCILE_PASSES_MAX: usize = 4;

/// Outcome of one reconciliation pass. `Continue` requests another pass, after a start or reload.
type ReconcilePassResult = Result<ControlFlow<()>, HaproxyError>;

/// Controls HAProxy in runtime mode, in which changes are sent to its admin socket.
#[derive(Debug)]
pub(in crate::haproxy) struct RuntimeMode {
    layout_inputs: StartupLayoutInputs,
    /// Ports of the agent itself.
    own_ports: Vec<u16>,
    /// Ports at which HAProxy must not listen.
    reserved: BTreeSet<u16>,
    lock: Option<fs::File>,
    desired: DesiredBackends,
    /// The name of this host, which decides the [order of servers](super::rotation).
    hostname: String,
    /// The PID and state of HAProxy's worker process. Set only if the last reconciliation pass
    /// brought that worker to the desired state.
    observed: Option<(u32, ObservedHaproxyState)>,
    /// Static settings (ports and backend pools) of the most recent HAProxy; `None` until this
    /// agent has seen one.
    layout: Option<StartupLayout>,
    pub(in crate::haproxy) ports: ListeningPorts,
    /// PID of the HAProxy worker that the latest reload replaced, and the time of that reload.
    replaced_worker: Option<(u32, Instant)>,
    /// Whether the files from which HAProxy would restart lag behind its running state.
    are_start_files_stale: bool,
    unreachable_since: Option<Instant>,
    starts: Backoff,
    reloads: Backoff,
}

impl RuntimeMode {
    pub(in crate::haproxy) fn new(
        config: &HaproxyConfig,
        bind: IpAddr,
        own_ports: Vec<u16>,
    ) -> Self {
        Self {
            layout_inputs: StartupLayoutInputs::new(config, bind),
            own_ports,
            reserved: BTreeSet::new(),
            lock: None,
            desired: DesiredBackends::new(),
            hostname: String::new(),
            observed: None,
            layout: None,
            ports: ListeningPorts::default(),
            replaced_worker: None,
            are_start_files_stale: true,
            unreachable_since: None,
            starts: Backoff::new(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX),
            reloads: Backoff::new(RELOAD_BACKOFF_MIN, RELOAD_BACKOFF_MAX),
        }
    }

    /// Makes HAProxy serve the routes of `view`.
    pub(in crate::haproxy) async fn reconcile(
        &mut self,
        haproxy: &mut ManagedHaproxy,
        view: &RoutingView,
        scope: ReconcileScope,
    ) -> Result<(), HaproxyError> {
        if scope == ReconcileScope::Change {
            self.desired =
                plan::to_desired_backends(&routes_haproxy_can_serve(&view.routes, haproxy.bind));
            self.hostname = view.catalog.hostname.to_string();
            self.reserved = ports_reserved_for_containers(view);
            self.reserved.extend(&self.own_ports);
        }
        if self.lock.is_none() {
            self.lock = Some(start_files::lock(&haproxy.process.config.dir)?);
        }
        for _ in 0..RECONCILE_PASSES_MAX {
            let outcome = self.reconcile_once(haproxy, scope).await;
            let missing = match &outcome {
                Ok(ControlFlow::Continue(())) => continue,
                Err(
                    HaproxyError::PortsUnavailable(ports) | HaproxyError::PoolsExhausted(ports),
                ) => &ports[..],
                Ok(_) | Err(HaproxyError::StartFilesOutdated(_)) => &[],
                Err(_) => return outcome.map(drop),
            };
            let missing = missing.iter().map(|port| (Protocol::Tcp, *port));
            haproxy.served.missing_ports = missing.collect();
            haproxy.served.routes = view.routes.number;
            return outcome.map(drop);
        }
        Err(HaproxyError::RestartBackoff)
    }

    /// Makes the next pass compare the running HAProxy with these settings, as at the start.
    pub(in crate::haproxy) fn reconfigure(&mut self, config: &HaproxyConfig, bind: IpAddr) {
        self.layout_inputs = StartupLayoutInputs::new(config, bind);
        self.layout = None;
    }

    async fn reconcile_once(
        &mut self,
        haproxy: &mut ManagedHaproxy,
        scope: ReconcileScope,
    ) -> ReconcilePassResult {
        let settled = self.observed.take();
        let Some((mut session, worker)) = self.connect_to_worker(&haproxy.process).await? else {
            return self.start_haproxy(haproxy).await;
        };
        haproxy.status.is_running = Some(true);
        let layout = match &self.layout {
            Some(layout) if layout.description() == worker.description => layout.clone(),
            _ => match self.find_running_layout(&haproxy.process, &worker).await? {
                Some(layout) if layout.asked == self.layout_inputs => {
                    info!(pid = worker.pid, "taking over the running HAProxy");
                    self.set_layout(layout.clone());
                    layout
                }
                other => {
                    info!(
                        pid = worker.pid,
                        "HAProxy runs with other settings, replacing it"
                    );
                    let old = other.unwrap_or_else(|| StartupLayout::assumed(&self.layout_inputs));
                    let next = self.compute_layout(haproxy, Some(&old)).await?;
                    let observed = (worker.pid, state::read(&mut session).await?);
                    return self.reload(haproxy, &old, next, observed).await;
                }
            },
        };
        let settled = settled.filter(|(pid, _)| *pid == worker.pid);
        let expects_no_change = scope == ReconcileScope::Whole && settled.is_some();
        let mut observed = match settled {
            Some((_, observed)) if scope == ReconcileScope::Change => observed,
            _ => state::read(&mut session).await?,
        };
        let plan = plan::plan_commands(&observed, &self.desired);
        self.are_start_files_stale |= !plan.changes.is_empty();
        if expects_no_change && let Some(first) = plan.changes.first() {
            let differences = plan.changes.len();
            haproxy.status.repairs += differences as u64;
            warn!(differences, %first, "another program changed HAProxy's state, restoring it");
        }
        let ports_without_pool = changes::converge(
            &mut session,
            plan,
            &mut observed,
            &self.desired,
            scope,
            &self.hostname,
        )
        .await?;
        self.observed = Some((worker.pid, observed));
        let saved = match scope {
            ReconcileScope::Whole => self.refresh_start_files(&haproxy.process),
            ReconcileScope::Change => Ok(()),
        };
        let next = self
            .reload_if_outdated(haproxy, &layout, &worker, ports_without_pool)
            .await?;
        match saved {
            Err(error) if next.is_break() => Err(HaproxyError::StartFilesOutdated(Box::new(error))),
            _ => Ok(next),
        }
    }

    /// Opens a session with the current worker; `None` if HAProxy has to be started.
    async fn connect_to_worker(
        &mut self,
        process: &HaproxyProcess,
    ) -> Result<Option<(AdminSession, WorkerIdentity)>, HaproxyError> {
        loop {
            let mut session = match AdminSession::open(&process.config.admin_socket()).await {
                Err(error) if error.is_not_listening() => {
                    let since = self.unreachable_since.get_or_insert_with(Instant::now);
                    let runs = self.layout.is_some() && process.master_pid().is_some();
                    if runs && since.elapsed() < UNREACHABLE_TIMEOUT {
                        return Err(HaproxyError::Unreachable(error));
                    }
                    return Ok(None);
                }
                session => session?,
            };
            self.unreachable_since = None;
            let worker = state::read_worker_identity(&mut session).await?;
            // For a moment after a reload, both the old and the new worker accept connections on
            // the admin socket. If this session has reached the old worker, reconnect.
            let replaced = self.replaced_worker.filter(|(pid, _)| *pid == worker.pid);
            if replaced.is_none_or(|(_, time)| time.elapsed() >= WORKER_OVERLAP_MAX) {
                return Ok(Some((session, worker)));
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Finds the layout (listening ports and pre-allocated backends) of a running HAProxy that this
    /// agent did not start. Another agent may have started it, or another program restarted it.
    async fn find_running_layout(
        &self,
        process: &HaproxyProcess,
        worker: &WorkerIdentity,
    ) -> Result<Option<StartupLayout>, HaproxyError> {
        let (config, description) = (&process.config, &worker.description);
        if !description.starts_with(DESCRIPTION_PREFIX) {
            let socket = config.admin_socket().display().to_string();
            return Err(HaproxyError::Unmanaged(socket, description.clone()));
        }
        process.check_minimum_version().await?;
        Ok(start_files::find_layout(&config.dir, description))
    }

    /// Reloads HAProxy if its startup settings are out of date and a reload would correct them.
    /// HAProxy should listen on every wanted port, have a pre-allocated backend for each, and log
    /// only if a syslog receiver exists.
    async fn reload_if_outdated(
        &mut self,
        haproxy: &mut ManagedHaproxy,
        layout: &StartupLayout,
        worker: &WorkerIdentity,
        ports_without_pool: Vec<u16>,
    ) -> ReconcilePassResult {
        let wanted = self.desired.keys().copied();
        let missing: Vec<u16> = wanted.filter(|port| !layout.listens_on(*port)).collect();
        let has_closed = !lock(&self.ports.closed).is_empty();
        let occupies = has_closed || self.reserved.iter().any(|port| layout.listens_on(*port));
        // Switching syslog on or off needs a reload, which closes idle client connections. So
        // logging is switched off only while HAProxy has no clients.
        //
        // While reloads are delayed by their backoff, logging is not switched on or off at all.
        // Waiting for the backoff would delay the report that the routes are served.
        let switches_log = layout.is_silent == haproxy.has_syslog
            && (haproxy.has_syslog || worker.is_idle)
            && self.reloads.next_attempt_time().is_none();
        if missing.is_empty() && ports_without_pool.is_empty() && !occupies && !switches_log {
            return Ok(ControlFlow::Break(()));
        }
        let next = self.compute_layout(haproxy, Some(layout)).await?;
        let opens = missing.iter().any(|port| next.listens_on(*port));
        let grows = (next.http, next.tcp) != (layout.http, layout.tcp);
        let helps = opens || grows || occupies || switches_log;
        match self.observed.take_if(|_| helps) {
            Some(observed) => {
                let reloaded = self.reload(haproxy, layout, next, observed).await?;
                info!(ports = ?missing, pools = ports_without_pool.len(), leaves_ports = occupies, switches_log,
                    "reloaded HAProxy and handed over its ports");
                Ok(reloaded)
            }
            None if ports_without_pool.is_empty() => Err(HaproxyError::PortsUnavailable(missing)),
            None => Err(HaproxyError::PoolsExhausted(ports_without_pool)),
        }
    }

    async fn compute_layout(
        &self,
        haproxy: &ManagedHaproxy,
        old: Option<&StartupLayout>,
    ) -> Result<StartupLayout, HaproxyError> {
        let (settings, old, reserved) = (
            self.layout_inputs.clone(),
            old.cloned(),
            self.reserved.clone(),
        );
        let needed: BTreeSet<u16> = self.desired.keys().copied().collect();
        let mut needs = BTreeMap::new();
        for backend in self.desired.values() {
            *needs.entry(backend.kind).or_default() += 1;
        }
        let limits = ProcessLimits::for_next_worker(haproxy.process.master_pid());
        let decide = move || {
            StartupLayout::compute(settings, old.as_ref(), &needed, &reserved, &needs, limits)
        };
        let decided = sys::task::spawn_blocking(decide).await;
        let mut layout =
            decided.map_err(|error| HaproxyError::NotResponding(error.to_string()))??;
        layout.is_silent = !haproxy.has_syslog;
        Ok(layout)
    }

    /// Reloads HAProxy with the current services, and with the ports and backends in `layout`. If
    /// that fails, writes the startup files again with the `old` ports and backends.
    async fn reload(
        &mut self,
        haproxy: &mut ManagedHaproxy,
        old: &StartupLayout,
        layout: StartupLayout,
        (worker, observed): (u32, ObservedHaproxyState),
    ) -> ReconcilePassResult {
        if let Some(due) = self.reloads.next_attempt_time() {
            return Err(HaproxyError::Deferred(due));
        }
        let process = &haproxy.process;
        let reloaded = async {
            self.write_start_files(process, &layout, &observed)?;
            process.reload_and_wait(worker, &layout).await
        };
        if let Err(error) = reloaded.await {
            self.reloads.schedule_next_attempt();
            // Restore the files that are known to work, for the next start.
            self.write_start_files(process, old, &observed)?;
            return Err(error);
        }
        self.reloads.reset();
        self.reloads.schedule_next_attempt();
        self.replaced_worker = Some((worker, Instant::now()));
        haproxy.status.count_reload(false);
        Ok(self.record_successful_start(layout))
    }

    /// Starts HAProxy with all wanted services.
    async fn start_haproxy(&mut self, haproxy: &mut ManagedHaproxy) -> ReconcilePassResult {
        let process = &haproxy.process;
        let is_running = process.master_pid().is_some();
        haproxy.status.is_running = Some(is_running);
        match self.starts.next_attempt_time() {
            // Return `Deferred` rather than a new error, so that the status keeps showing the error
            // that caused the backoff.
            Some(due) if haproxy.status.trouble.is_some() => {
                return Err(HaproxyError::Deferred(due));
            }
            Some(_) => return Err(HaproxyError::RestartBackoff),
            None => self.starts.schedule_next_attempt(),
        };
        let last = start_files::read_active_layout(&process.config.dir);
        // If a HAProxy is still running, the new one will replace it. Pass the running one's
        // startup settings as `old`, so that its ports do not count as taken by another program.
        let old = last.as_ref().filter(|_| is_running);
        let mut layout = self.compute_layout(haproxy, old).await?;
        if let Err(error) =
            self.write_start_files(process, &layout, &ObservedHaproxyState::default())
        {
            // The new startup files cannot be written, so start from the previous ones.
            layout = last.ok_or(error)?;
        }
        process.start_master(&layout).await?;
        info!("HAProxy was started");
        haproxy.status.count_reload(self.layout.is_some());
        Ok(self.record_successful_start(layout))
    }

    fn record_successful_start(&mut self, layout: StartupLayout) -> ControlFlow<()> {
        lock(&self.ports.closed).clear();
        if !layout.has_statistics {
            warn!(
                port = STATISTICS_PORT,
                "no statistics page: another program uses its port"
            );
        }
        self.set_layout(layout);
        self.ports.opened.notify_one();
        ControlFlow::Continue(())
    }

    fn set_layout(&mut self, layout: StartupLayout) {
        lock(&self.ports.open).clone_from(&layout.open);
        self.layout = Some(layout);
        self.are_start_files_stale = true;
    }

    /// Writes HAProxy's startup files so that they contain all desired services. Each service keeps
    /// the pre-allocated backend that it has in `observed`.
    fn write_start_files(
        &self,
        process: &HaproxyProcess,
        layout: &StartupLayout,
        observed: &ObservedHaproxyState,
    ) -> Result<(), HaproxyError> {
        let pools = PreallocatedBackend::all(layout.http, layout.tcp);
        let state = plan::predict_state_after_plan(observed, &self.desired, pools);
        start_files::write(&process.config.dir, layout, &state, &self.hostname)
    }

    fn refresh_start_files(&mut self, process: &HaproxyProcess) -> Result<(), HaproxyError> {
        if self.are_start_files_stale
            && let (Some(layout), Some((_, observed))) = (&self.layout, &self.observed)
        {
            self.write_start_files(process, layout, observed)?;
            self.are_start_files_stale = false;
        }
        Ok(())
    }

    /// Stops controlling HAProxy. If the agent is leaving the cluster, HAProxy finishes its
    /// connections and exits. Otherwise HAProxy keeps running.
    pub(in crate::haproxy) fn stop_managing_haproxy(
        &mut self,
        process: &HaproxyProcess,
        leaving: bool,
    ) {
        if let Err(error) = self.refresh_start_files(process) {
            warn!(%error, "cannot update HAProxy's files");
        }
        if leaving && self.lock.is_some() {
            process.pids().into_iter().for_each(signals::soft_stop);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;
    use crate::haproxy::test_script;
    use proxy::{plane::DataPlane as _, test_data::assert_contains};

    #[tokio::test]
    async fn outdated_running_haproxy_is_not_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let script = "#!/bin/sh\necho 'HAProxy version 2.4.22-0ubuntu0.22.04.3 2023/12/04'\n";
        let binary = test_script::write_fake_haproxy(dir.path(), script);
        let config = test_script::runtime_mode_test_config(dir.path(), binary.to_str().unwrap());
        let admin = UnixListener::bind(config.admin_socket()).unwrap();
        let serving = async {
            let (stream, _) = admin.accept().await.unwrap();
            let mut stream = BufReader::new(stream);
            for response in ["", "Pid: 17\ndescription: sidecar-runtime-0\n"] {
                stream.read_line(&mut String::new()).await.unwrap();
                let response = format!("{response}\n> ");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let mut plane = test_script::plane_for_test(&config);
        let view = RoutingView::from_routes(routes::Routes::default());
        tokio::join!(serving, plane.apply_routing_view(&view));
        let status = plane.report();
        let trouble = status.error.unwrap().cause;
        assert_contains(&trouble, "runtime mode needs HAProxy 2.6 or later");
        let proxy::plane::PlaneSpecificStatus::Haproxy(detail) = status.detail else {
            panic!("not the status of HAProxy: {:?}", status.detail);
        };
        assert_eq!(detail.state, crate::haproxy::HaproxyConfigState::Failed);
    }
}
