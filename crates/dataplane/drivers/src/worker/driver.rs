//! Agent side of the worker protocol: finds or starts a worker, sends it the routes, and receives
//! its status and logs.

use std::{
    io,
    os::fd::OwnedFd,
    process::Stdio,
    sync::Arc,
    time::{Duration, Instant},
};

use problem::Problem;
use tokio::{
    io::AsyncReadExt as _,
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    process::Command,
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::{info, warn};

use crate::{
    frames::{read, write},
    remote_calls::{CallSampleSender, RemoteCallCounters},
};

use super::{
    OWN_EXECUTABLE, TOKIO_THREADS_ENV_VAR, WorkerSettings, build_id, gossip_port,
    messages::{FromWorker, RoutesDiff, ToWorker, WorkerHello},
    socket::{self, SocketError},
};
use proxy::{
    builtin::{BuiltinPlane, BuiltinProxyStatus, ListenState},
    plane::PreviousProxy,
    plane::{DataPlane, NextCheckTime, PlaneCounters, PlaneReport},
};
use routes::{Routes, RoutingView};
use sys::process::exits_with_parent;
use sys::{backoff::Backoff, log::repeated_failure::FailureStreak};

/// Timeout for a new worker to start serving, and for a running one to send its hello.
const WORKER_START_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before an exited worker is replaced; doubles each time up to [`WORKER_RESTART_DELAY_MAX`].
const WORKER_RESTART_DELAY_MIN: Duration = Duration::from_millis(50);
const WORKER_RESTART_DELAY_MAX: Duration = Duration::from_secs(5);
/// Extra time that a worker gets to exit, after the deadline for draining its connections has
/// passed.
const WORKER_EXIT_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of bytes of a failed worker's stderr to include in the error.
const STDERR_BYTES_MAX: u64 = 4096;

/// Error of finding or starting a worker.
#[derive(Debug, thiserror::Error)]
enum WorkerConnectError {
    /// The control socket cannot be used.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The system cannot create a process or a socket.
    #[error("cannot start the proxy process: {0}")]
    System(#[from] io::Error),
    /// The worker has exited; contains its error output.
    #[error("the proxy process does not start: {0}")]
    Exited(String),
    /// The worker has not responded in time.
    #[error("the proxy process has not answered within {WORKER_START_TIMEOUT:?}")]
    Timeout,
}

impl WorkerConnectError {
    fn to_problem_report(&self) -> Problem {
        let problem = Problem::failed(
            WorkerPlane::NAME,
            "the built-in proxy does not accept routes",
        );
        let problem = problem.with_cause(self);
        match self {
            Self::Timeout => with_hung_worker_remedy(problem),
            Self::Socket(_) => {
                problem.with_remedy("run one agent for each gossip port, always as the same user")
            }
            _ => problem.with_remedy(
                "if the error names a resource limit, raise it; the agent retries automatically",
            ),
        }
    }
}

/// The data plane that runs the built-in proxy in a worker process, and restarts that process if it
/// exits.
///
/// If the first worker cannot be started and no other worker holds the ports, the proxy runs in the
/// agent's own process instead.
#[derive(Debug)]
pub struct WorkerPlane {
    settings: WorkerSettings,
    /// Writes one of the worker's log lines to the agent's log.
    write_log: fn(&str),
    /// Cancelled when the agent shuts down. It interrupts any wait for an unresponsive worker.
    shutdown: CancellationToken,
    state: WorkerConnectionState,
    view: Option<Arc<RoutingView>>,
    has_connected: bool,
    restarts: Backoff,
    exits: FailureStreak,
    /// Counters of the most recent proxy. Reading them fails while no proxy runs.
    counters: Option<Arc<dyn PlaneCounters>>,
}

/// State of the built-in proxy, as the agent knows it.
#[derive(Debug)]
enum WorkerConnectionState {
    /// No worker is connected. Holds the error of the last attempt, if it failed.
    Down(Option<WorkerConnectError>),
    /// A worker is connected.
    Up(WorkerConnection),
    /// The proxy runs in the agent's process. Also holds the task that passes it incoming tunnels.
    InAgent(
        Box<BuiltinPlane>,
        #[expect(dead_code, reason = "it ends the task")] AbortOnDropHandle<()>,
    ),
}

#[derive(Debug)]
struct WorkerConnection {
    to: OwnedWriteHalf,
    sent: Option<Arc<Routes>>,
    status_rx: watch::Receiver<Arc<BuiltinProxyStatus>>,
    receiver: AbortOnDropHandle<io::Error>,
    /// Receives requests to fetch the worker's call counts.
    requests_rx: mpsc::Receiver<bool>,
    /// A request for call counts that has yet to be sent to the worker.
    request: Option<ToWorker>,
}

impl DataPlane for WorkerPlane {
    const NAME: &'static str = BuiltinPlane::NAME;

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        self.view = Some(view.clone());
        let shutdown = self.shutdown.clone();
        shutdown
            .run_until_cancelled(self.connect_and_send_routes())
            .await?
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        if let WorkerConnectionState::InAgent(proxy, _) = &mut self.state {
            return proxy.repair_route_drift().await;
        }
        let shutdown = self.shutdown.clone();
        shutdown
            .run_until_cancelled(self.connect_and_send_routes())
            .await?
    }

    async fn shut_down(self, leaving: bool) {
        match self.state {
            WorkerConnectionState::InAgent(proxy, _) => proxy.shut_down(leaving).await,
            WorkerConnectionState::Up(mut connection) if leaving => {
                let limit = self.settings.options.limits.drain_deadline + WORKER_EXIT_GRACE_PERIOD;
                let is_stopping = write(&mut connection.to, &ToWorker::Stop).await.is_ok();
                if is_stopping && timeout(limit, connection.receiver).await.is_err() {
                    warn!("the proxy process has not exited in time");
                }
            }
            WorkerConnectionState::Up(_) | WorkerConnectionState::Down(_) => {}
        }
    }

    fn report(&self) -> PlaneReport {
        match &self.state {
            WorkerConnectionState::Up(connection) => connection.status_rx.borrow().report(),
            WorkerConnectionState::InAgent(proxy, _) => proxy.report(),
            WorkerConnectionState::Down(error) => PlaneReport {
                error: error.as_ref().map(WorkerConnectError::to_problem_report),
                ..Arc::<BuiltinProxyStatus>::default().report()
            },
        }
    }

    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        self.counters.clone()
    }

    async fn wait_for_event(&mut self) -> NextCheckTime {
        match &mut self.state {
            WorkerConnectionState::Down(_) => std::future::pending().await,
            WorkerConnectionState::InAgent(proxy, _) => proxy.wait_for_event().await,
            WorkerConnectionState::Up(connection) => {
                tokio::select! {
                    changed = connection.status_rx.changed() => {
                        if changed.is_ok() {
                            return None;
                        }
                    }
                    Some(has_host_network) = connection.requests_rx.recv() => {
                        // Do not send the request here, because writing to the worker is not cancel
                        // safe. Store it instead, and ask for the data plane's periodic check to
                        // run at once. That check sends the request.
                        connection.request = Some(ToWorker::TakeCalls { has_host_network });
                        return Some(Instant::now().into());
                    }
                }
                // The status channel has closed, so the task that receives the worker's messages
                // has ended. Fetch its error.
                let error = (&mut connection.receiver).await;
                self.handle_worker_disconnect(&error.unwrap_or_else(io::Error::from))
            }
        }
    }
}

impl WorkerPlane {
    /// Creates the data plane. It finds or starts a worker at its first route update or periodic
    /// check.
    pub fn new(settings: WorkerSettings, write_log: fn(&str), shutdown: CancellationToken) -> Self {
        Self {
            settings,
            write_log,
            shutdown,
            state: WorkerConnectionState::Down(None),
            view: None,
            has_connected: false,
            restarts: Backoff::new(WORKER_RESTART_DELAY_MIN, WORKER_RESTART_DELAY_MAX),
            exits: FailureStreak::default(),
            counters: None,
        }
    }

    /// Connects to a worker if necessary, and sends it the changes of the routes.
    async fn connect_and_send_routes(&mut self) -> NextCheckTime {
        if matches!(self.state, WorkerConnectionState::Down(_))
            && self.restarts.next_attempt_time().is_none()
        {
            self.state = self.connect().await;
        }
        match &mut self.state {
            WorkerConnectionState::Down(_) => self.restarts.next_attempt_time(),
            WorkerConnectionState::InAgent(proxy, _) => {
                proxy.apply_routing_view(self.view.as_ref()?).await
            }
            WorkerConnectionState::Up(WorkerConnection {
                to, sent, request, ..
            }) => {
                if let Some(request) = request.take()
                    && let Err(error) = write(to, &request).await
                {
                    return self.handle_worker_disconnect(&error);
                }
                let routes = &self.view.as_ref()?.routes;
                if sent.as_ref().is_some_and(|sent| Arc::ptr_eq(sent, routes)) {
                    return None;
                }
                let change = RoutesDiff::between(sent.as_deref(), routes);
                *sent = Some(routes.clone());
                let written = write(to, &ToWorker::Routes(change.into())).await;
                match written {
                    Ok(()) => None,
                    Err(error) => self.handle_worker_disconnect(&error),
                }
            }
        }
    }

    async fn connect(&mut self) -> WorkerConnectionState {
        let settings = &self.settings;
        match connect_or_start(settings).await {
            Ok(stream) => {
                self.has_connected = true;
                let (from, to) = stream.into_split();
                let (status_tx, status_rx) = watch::channel(Arc::default());
                let hang = Problem::failed(BuiltinPlane::NAME, "the proxy process hangs");
                let (counters, requests_rx, samples_tx) =
                    RemoteCallCounters::new("the proxy process", with_hung_worker_remedy(hang));
                self.counters = Some(Arc::new(counters));
                let receiver = sys::task::spawn(receive_worker_messages(
                    from,
                    self.write_log,
                    status_tx,
                    samples_tx,
                ));
                WorkerConnectionState::Up(WorkerConnection {
                    to,
                    sent: None,
                    status_rx,
                    receiver: AbortOnDropHandle::new(receiver),
                    requests_rx,
                    request: None,
                })
            }
            Err(error)
                if !self.has_connected && !socket::is_worker_running(settings.gossip_port) =>
            {
                warn!(%error, "the proxy runs in the agent's own process: its connections end with the agent");
                let proxy = BuiltinPlane::new(&settings.options, settings.bind, None);
                self.counters = proxy.counters();
                let tunnels = sys::task::spawn(gossip_port::receive_tunnels_and_keys(
                    settings.gossip_port,
                    proxy.tunnel_acceptor(),
                    drop,
                ));
                WorkerConnectionState::InAgent(proxy.into(), AbortOnDropHandle::new(tunnels))
            }
            Err(error) => {
                // Start the backoff before the next attempt.
                self.restarts.schedule_next_attempt();
                WorkerConnectionState::Down(Some(error))
            }
        }
    }

    fn handle_worker_disconnect(&mut self, error: &io::Error) -> NextCheckTime {
        if self.exits.record_failure(Instant::now()) {
            warn!(%error, "the proxy process has exited; starting another");
        }
        self.state = WorkerConnectionState::Down(None);
        Some(self.restarts.schedule_next_attempt())
    }
}

/// Finds the worker process that an earlier agent left running, and returns its open ports. If
/// `is_needed` is false, stops that worker instead.
pub async fn find_or_stop_previous(gossip_port: u16, is_needed: bool) -> PreviousProxy {
    if !is_needed {
        stop_previous_worker(gossip_port).await;
        return PreviousProxy::Absent;
    }
    let Ok(stream) = socket::connect(&socket::control_socket_name(gossip_port)) else {
        return PreviousProxy::Absent;
    };
    let first_status = async {
        let mut status = BuiltinProxyStatus::default();
        apply_next_status_change(&mut UnixStream::from_std(stream)?, &mut status).await?;
        Ok::<_, io::Error>(status)
    };
    // If the worker does not respond, assume that it has no open ports. Should it have some after
    // all, its first route update closes those that it must not keep.
    let status = timeout(WORKER_START_TIMEOUT, first_status).await;
    let status = status.ok().and_then(Result::ok).unwrap_or_default();
    let open = status
        .ports
        .iter()
        .filter(|(_, port)| port.listen == ListenState::Listening);
    PreviousProxy::Running(
        open.map(|(number, port)| (*number, port.interception_mode()))
            .collect(),
    )
}

/// Stops the running worker, and waits until its ports are free.
async fn stop_previous_worker(gossip_port: u16) {
    let Ok(stream) = socket::connect(&socket::control_socket_name(gossip_port)) else {
        return;
    };
    let ended = async {
        let mut stream = UnixStream::from_std(stream)?;
        let mut status = BuiltinProxyStatus::default();
        apply_next_status_change(&mut stream, &mut status).await?;
        info!("stopping the built-in proxy of an earlier agent with other settings");
        write(&mut stream, &ToWorker::Stop).await?;
        while !status.ports.is_empty() {
            apply_next_status_change(&mut stream, &mut status).await?;
        }
        Ok::<_, io::Error>(())
    };
    match timeout(WORKER_START_TIMEOUT, ended).await {
        Ok(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
            warn!(%error, "cannot stop the built-in proxy");
        }
        Err(_) => warn!(
            remedy = "pkill -f 'sidecar proxy-worker'",
            "the built-in proxy does not stop"
        ),
        Ok(_) => {}
    }
}

/// Reads the worker's messages until a status change arrives, and applies that change to `status`.
async fn apply_next_status_change(
    stream: &mut UnixStream,
    status: &mut BuiltinProxyStatus,
) -> io::Result<()> {
    loop {
        if let FromWorker::Status(change) = read(stream).await? {
            change.apply(status);
            return Ok(());
        }
    }
}

/// Connects to a worker with these settings: the running one, or a new one.
async fn connect_or_start(settings: &WorkerSettings) -> Result<UnixStream, WorkerConnectError> {
    let name = socket::control_socket_name(settings.gossip_port);
    match socket::connect(&name) {
        Ok(stream) => {
            let mut stream = UnixStream::from_std(stream)?;
            let hello = receive_hello(&mut stream).await?;
            if hello.knows_programs {
                // If this agent lacks the privileges to detach BPF programs, ask the worker to
                // detach them. The worker may be able to, because it keeps the privileges of the
                // earlier agent that started it.
                let message = if settings.can_detach {
                    ToWorker::KeepPrograms
                } else {
                    ToWorker::DetachPrograms
                };
                write(&mut stream, &message).await?;
            }
            if hello == worker_hello(settings) {
                info!("using the running proxy");
                return Ok(stream);
            }
            info!("the running proxy hands its ports over to a new one");
            let stdin = stream.into_std()?.into();
            match start_worker(settings, stdin, WorkerStartMode::Successor).await {
                Ok(()) => {}
                // The running worker is frozen or slow. Do not kill it, as it has connections; the
                // handover continues once it runs again.
                Err(WorkerConnectError::Timeout) => return Err(WorkerConnectError::Timeout),
                Err(error) => {
                    warn!(%error, "cannot replace the running proxy");
                    stop_previous_worker(settings.gossip_port).await;
                    start_worker(settings, socket::listen(&name)?, WorkerStartMode::Fresh).await?;
                }
            }
        }
        Err(SocketError::NotRunning) => {
            start_worker(settings, socket::listen(&name)?, WorkerStartMode::Fresh).await?;
        }
        Err(error) => return Err(error.into()),
    }
    let mut stream = UnixStream::from_std(socket::connect(&name)?)?;
    receive_hello(&mut stream).await?;
    Ok(stream)
}

pub(super) fn worker_hello(settings: &WorkerSettings) -> WorkerHello {
    WorkerHello {
        build: build_id(),
        // Serialisation cannot fail, because the settings contain only plain values.
        settings: serde_json::to_value(settings).unwrap_or_default(),
        knows_programs: true,
    }
}

async fn receive_hello(stream: &mut UnixStream) -> Result<WorkerHello, WorkerConnectError> {
    match timeout(WORKER_START_TIMEOUT, read(stream)).await {
        Ok(Ok(FromWorker::Hello(hello))) => Ok(hello),
        Ok(Ok(_)) => Err(io::Error::other("it does not identify itself").into()),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(WorkerConnectError::Timeout),
    }
}

/// Whether a new worker starts afresh or replaces a running one. This determines what its standard
/// input is connected to.
enum WorkerStartMode {
    /// The worker opens the ports itself. Its standard input is its control socket.
    Fresh,
    /// The worker inherits the ports. Its standard input is a connection to the previous worker.
    Successor,
}

/// Starts a worker and returns once it serves.
async fn start_worker(
    settings: &WorkerSettings,
    stdin: OwnedFd,
    start_mode: WorkerStartMode,
) -> Result<(), WorkerConnectError> {
    let mut command = Command::new(OWN_EXECUTABLE);
    command.arg0("sidecar").arg("proxy-worker").args([
        "--settings",
        &serde_json::to_string(settings).map_err(io::Error::from)?,
    ]);
    if matches!(start_mode, WorkerStartMode::Successor) {
        command.arg("--succeed");
    }
    if exits_with_parent() {
        command.arg("--with-parent");
    }
    let mut child = command
        // Pass only the thread count: the agent's other variables may contain secrets.
        .env_clear()
        .envs(std::env::var_os(TOKIO_THREADS_ENV_VAR).map(|value| (TOKIO_THREADS_ENV_VAR, value)))
        .current_dir("/")
        .stdin(Stdio::from(stdin))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    // The worker closes its standard error once it serves. Any output before that is the reason of
    // its failure.
    let mut error_output = String::new();
    if let Some(stderr) = child.stderr.take() {
        let mut stderr = stderr.take(STDERR_BYTES_MAX);
        let outcome = timeout(
            WORKER_START_TIMEOUT,
            stderr.read_to_string(&mut error_output),
        )
        .await;
        if outcome.is_err() {
            // Kill the worker only if it is not replacing another one. A successor may be about to
            // receive the previous worker's listening sockets, and killing it would close those
            // ports.
            if matches!(start_mode, WorkerStartMode::Fresh) {
                child.kill().await?;
            }
            return Err(WorkerConnectError::Timeout);
        }
    }
    if error_output.is_empty() {
        Ok(())
    } else {
        Err(WorkerConnectError::Exited(error_output.trim().to_owned()))
    }
}

/// Receives status, calls and log lines until the connection fails.
async fn receive_worker_messages(
    mut from: OwnedReadHalf,
    write_log: fn(&str),
    status_tx: watch::Sender<Arc<BuiltinProxyStatus>>,
    samples_tx: CallSampleSender,
) -> io::Error {
    loop {
        match read(&mut from).await {
            Ok(FromWorker::Status(change)) => {
                status_tx.send_modify(|status| change.apply(Arc::make_mut(status)));
            }
            Ok(FromWorker::Log(line)) => write_log(&line),
            Ok(FromWorker::Calls(calls)) => samples_tx.send_call_counts_sample(calls),
            Ok(FromWorker::Hello(_) | FromWorker::HandOver(_)) => {}
            Err(error) => return error,
        }
    }
}

/// Adds the remedy for a worker that does not respond.
fn with_hung_worker_remedy(problem: Problem) -> Problem {
    problem
        .with_remedy("kill the proxy process so that the agent starts a new one (open connections are closed)")
        .with_command("sudo pkill -KILL -f '^sidecar proxy-worker'")
}
