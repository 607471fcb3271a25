//! Worker side of the worker protocol: the data plane, its control socket, and the connection to
//! the agent.

use std::{
    error::Error,
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    os::{fd::AsFd as _, unix::net::UnixStream as StdUnixStream},
    panic::resume_unwind,
    sync::Arc,
    thread,
    time::Duration,
};

use rustix::net::RecvFlags;
use sys::log::log_format::LogFormat;
use tokio::{
    net::{
        UnixListener, UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::{Builder, Runtime},
    signal::unix::{SignalKind, signal},
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, JoinSet},
};
use tokio_util::sync::CancellationToken;
use tracing::{Level, info, warn};

use crate::frames::{read, write};

use super::{
    TOKIO_THREADS_ENV_VAR, WorkerSettings,
    driver::worker_hello,
    exclusions, gossip_port, handover,
    logs::LogQueue,
    messages::{FromWorker, HandoverState, ProxyStatusDiff, ToWorker, WorkerHello},
    socket,
};
use crate::kernel;
use proxy::{
    builtin::{
        BuiltinPlane, BuiltinProxyStatus, CallMeterRegistry, ListenerHandover, ListeningSockets,
        TunnelAcceptor,
    },
    calls::CallCountsSample,
    plane::DataPlaneRunner,
};
use routes::RoutingView;
use sys::log::repeated_failure::FailureStreak;

/// After a panic of the data plane, how long the worker waits before exiting, so that the agent
/// receives the log line.
const EXIT_DELAY_AFTER_PANIC: Duration = Duration::from_millis(100);

/// Runs a worker until it is stopped, or until it has handed over its ports and its last connection
/// has closed.
///
/// If `takes_over` is set, standard input is a connection to the previous worker. Otherwise it is
/// the control socket. The worker closes its standard error to signal that it has started serving.
///
/// # Errors
/// If the worker cannot start.
pub fn run(
    settings: &WorkerSettings,
    takes_over: bool,
    start_logging: fn(Level, LogFormat, LogQueue),
) -> Result<(), Box<dyn Error + Send + Sync>> {
    // Start a new session, so that signals for the agent's terminal or process group do not reach
    // the worker. The call fails harmlessly if this process already leads a session.
    let _ = rustix::process::setsid();
    // Set the process name. The worker is started as `/proc/self/exe`, so it would otherwise be
    // named `exe`.
    rustix::thread::set_name(c"sidecar")?;
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    let (control, state, inherited, previous) = if takes_over {
        let previous = StdUnixStream::from(stdin);
        let inherited = handover::request_handover_state(&previous)
            .map_err(|error| format!("the running proxy does not hand its ports over: {error}"))?;
        (
            inherited.control,
            inherited.state,
            inherited.listeners,
            Some(previous),
        )
    } else {
        (
            stdin,
            HandoverState::default(),
            ListeningSockets::default(),
            None,
        )
    };
    let logs = LogQueue::default();
    start_logging(
        settings.parsed_log_level(),
        settings.log_format,
        logs.clone(),
    );
    let serve = async || {
        let worker = Worker::start(settings, state, inherited, logs);
        let informer =
            previous.map(|previous| sys::task::spawn(worker.report_to_predecessor(previous)));
        let control = socket::into_tokio_listener(control)?;
        let null = std::fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/null")?;
        rustix::stdio::dup2_stdin(&null)?;
        rustix::stdio::dup2_stderr(&null)?;
        let stop = worker.session.stop.clone();
        worker.serve(control).await?;
        if let Some(informer) = informer {
            stop.run_until_cancelled(informer).await;
        }
        Ok(())
    };
    let runtime = build_runtime(settings.threads)?;
    // Run on a separate thread: tasks briefly enter the network namespaces of containers, and on
    // the main thread `/proc/PID` would show the whole process in them.
    let outcome = thread::scope(|scope| scope.spawn(|| runtime.block_on(serve())).join());
    runtime.shutdown_background();
    outcome.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Builds the Tokio runtime. If only one thread is configured, it uses the current-thread
/// scheduler, because the work-stealing scheduler accounts for about a tenth of the instructions of
/// a small request.
fn build_runtime(threads: Option<NonZeroUsize>) -> io::Result<Runtime> {
    let threads = threads
        .or_else(|| std::env::var(TOKIO_THREADS_ENV_VAR).ok()?.parse().ok())
        .or_else(|| thread::available_parallelism().ok());
    match threads.map_or(1, NonZeroUsize::get) {
        1 => Builder::new_current_thread().enable_all().build(),
        count => Builder::new_multi_thread()
            .worker_threads(count)
            .enable_all()
            .build(),
    }
}

struct Worker {
    session: AgentControlSession,
    /// Cancelling this token stops the data plane. If the reason is a handover to a new worker, the
    /// data plane returns its listeners through `listeners_rx`. If the reason is a shutdown, it
    /// does not.
    end: CancellationToken,
    listeners_rx: oneshot::Receiver<ListeningSockets>,
    /// Cancelled once the next worker serves all ports; see [`ListenerHandover::successor_ready`].
    successor_serving: CancellationToken,
    /// Cancelled once this worker's routes are out of date; see [`ListenerHandover::outdated`].
    outdated: CancellationToken,
    /// Cancelled once a stateful service's data has moved to another host; see
    /// [`ListenerHandover::home_moved`].
    home_moved: CancellationToken,
    acceptor: TunnelAcceptor,
    plane: JoinHandle<()>,
}

/// The state with which the worker serves one agent's control connection.
#[derive(Clone)]
struct AgentControlSession {
    hello: WorkerHello,
    gossip_port: u16,
    logs: LogQueue,
    views_tx: watch::Sender<Arc<RoutingView>>,
    status_rx: watch::Receiver<Arc<BuiltinProxyStatus>>,
    meters: CallMeterRegistry,
    /// Stops the worker.
    stop: CancellationToken,
}

impl Worker {
    fn start(
        settings: &WorkerSettings,
        state: HandoverState,
        mut inherited: ListeningSockets,
        logs: LogQueue,
    ) -> Self {
        let (views_tx, views_rx) = watch::channel(RoutingView::from_routes(state.into_routes()));
        let (successor_tx, listeners_rx) = oneshot::channel();
        let stop = CancellationToken::new();
        // Close the inherited sockets that are not bound to the current bind address.
        let is_current = |address: io::Result<SocketAddr>| {
            address.is_ok_and(|address| address.ip() == settings.bind)
        };
        inherited
            .tcp
            .retain(|_, socket| is_current(socket.local_addr()));
        inherited
            .udp
            .retain(|_, socket| is_current(socket.local_addr()));
        inherited
            .redirected_udp
            .retain(|_, socket| is_current(socket.local_addr()));
        let (relieved, outdated) = (CancellationToken::new(), CancellationToken::new());
        let home_moved = CancellationToken::new();
        let handover = ListenerHandover {
            inherited,
            successor_tx,
            successor_ready: relieved.clone(),
            outdated: outdated.clone(),
            home_moved: home_moved.clone(),
            stop: stop.clone(),
        };
        let plane = BuiltinPlane::new(&settings.options, settings.bind, Some(handover));
        let mut planes = DataPlaneRunner::new(views_rx, stop.child_token());
        planes.leaving = stop.clone();
        planes.reports_problems = false;
        let keys_tx = views_tx.clone();
        let tunnels = gossip_port::receive_tunnels_and_keys(
            settings.gossip_port,
            plane.tunnel_acceptor(),
            move |keys| {
                keys_tx.send_modify(|view| {
                    let routes = Arc::make_mut(&mut Arc::make_mut(view).routes);
                    Arc::make_mut(&mut routes.tunnels).keys = keys;
                });
            },
        );
        sys::task::spawn(planes.shutdown.clone().run_until_cancelled_owned(tunnels));
        let enforcing = exclusions::revoke_in_old_workers(
            settings.gossip_port,
            views_tx.subscribe(),
            planes.shutdown.clone(),
        );
        sys::task::spawn(enforcing);
        Self {
            session: AgentControlSession {
                hello: worker_hello(settings),
                gossip_port: settings.gossip_port,
                logs,
                views_tx,
                status_rx: plane.status(),
                meters: plane.call_meters(),
                stop,
            },
            acceptor: plane.tunnel_acceptor(),
            plane: sys::task::spawn(planes.start_control_loop(plane)),
            end: planes.shutdown,
            listeners_rx,
            successor_serving: relieved,
            outdated,
            home_moved,
        }
    }

    /// Tells the previous worker when this one serves all ports, and later when the routes
    /// inherited from it become outdated.
    fn report_to_predecessor(&self, previous: StdUnixStream) -> impl Future<Output = ()> + use<> {
        let mut status_rx = self.session.status_rx.clone();
        let mut views_rx = self.session.views_tx.subscribe();
        let inherited = views_rx.borrow().routes.clone();
        let (end, home_moved) = (self.end.clone(), self.home_moved.clone());
        async move {
            // Wait until this worker has applied the routes that it inherited from the previous
            // worker. Its data plane publishes its first status at that point.
            drop(status_rx.wait_for(|status| status.process.is_some()).await);
            handover::report_serving_all_ports(&previous);
            let outdated =
                views_rx.wait_for(|view| handover::has_lost_instance(&inherited, &view.routes));
            drop(end.run_until_cancelled(outdated).await);
            handover::report_routes_outdated(&previous);
            if inherited.homes.is_empty() {
                return;
            }
            let has_moved =
                |view: &Arc<RoutingView>| handover::has_home_moved(&inherited, &view.routes);
            tokio::select! {
                true = async { views_rx.wait_for(has_moved).await.is_ok() } => {}
                // This worker has itself been replaced, and its successor has reported that a
                // service's data has moved.
                () = home_moved.cancelled() => {}
                _ = handover::wait_for_previous_exit(&previous) => return,
            }
            handover::report_home_moved(&previous);
        }
    }

    async fn serve(mut self, control: UnixListener) -> Result<(), Box<dyn Error + Send + Sync>> {
        sys::task::spawn(stop_on_signals(self.session.stop.clone())?);
        let mut sessions = JoinSet::new();
        let mut failure = FailureStreak::default();
        loop {
            tokio::select! {
                stream = socket::accept_trusted(&control, &mut failure) => {
                    // The newest agent replaces the one before.
                    sessions = JoinSet::new();
                    sys::task::spawn_in_join_set(&mut sessions, self.session.clone().serve(stream));
                }
                Some(Ok(Some(stream))) = sessions.join_next() => return self.hand_over_and_drain(stream, control).await,
                ended = &mut self.plane => {
                    if ended.is_err() {
                        tokio::time::sleep(EXIT_DELAY_AFTER_PANIC).await;
                    }
                    return Ok(ended?);
                }
            }
        }
    }

    /// Hands over all ports and waits until the last connection has closed.
    async fn hand_over_and_drain(
        self,
        stream: UnixStream,
        control: UnixListener,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        self.end.cancel();
        // If the data plane has just stopped, there are no listeners to hand over.
        let listeners = self.listeners_rx.await.unwrap_or_default();
        // Now that the data plane has stopped, start receiving from the next worker which hosts and
        // guests may no longer use tunnels. Starting earlier would be unsafe, as a route update of
        // the data plane could overwrite that list.
        sys::task::spawn(exclusions::receive_peer_revocations(
            self.session.gossip_port,
            self.acceptor,
        ));
        let routes = self.session.views_tx.borrow().routes.clone();
        let state = HandoverState::from_routes(&routes);
        let (stream, control) = (stream.into_std()?, control.into_std()?);
        sys::task::spawn_blocking(move || {
            if let Err(error) =
                handover::send_state_and_sockets(&stream, control.as_fd(), &listeners, state)
            {
                warn!(%error, "the new proxy did not take over the ports");
            }
            // Close this worker's copies of the sockets, so that only the new worker keeps them
            // open.
            drop((control, listeners));
            handover::wait_for_successor(&stream);
            self.successor_serving.cancel();
            if handover::wait_until_routes_outdated(&stream) {
                self.outdated.cancel();
            }
            handover::wait_until_home_moved(&stream);
            self.home_moved.cancel();
        });
        Ok(self.plane.await?)
    }
}

/// Stops the worker on SIGTERM or SIGINT.
fn stop_on_signals(shutdown: CancellationToken) -> io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // SIGHUP, SIGUSR1 and SIGUSR2 are commands for agents, so the worker ignores them.
    let ignored = (
        signal(SignalKind::hangup())?,
        signal(SignalKind::user_defined1())?,
        signal(SignalKind::user_defined2())?,
    );
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        shutdown.cancel();
        drop(ignored);
    })
}

impl AgentControlSession {
    /// Serves an agent until it disconnects. Returns the stream if a new worker requests the
    /// handover on it.
    async fn serve(self, stream: UnixStream) -> Option<UnixStream> {
        let (mut from, mut to) = stream.into_split();
        let hello = FromWorker::Hello(self.hello.clone());
        write(&mut to, &hello).await.ok()?;
        // Stop `report_to_agent` with a token instead of dropping it, so that it
        // completes a partly sent frame. The handover may follow on the same stream.
        let end = CancellationToken::new();
        // Discard the calls that were counted before this agent connected. Reported all at once,
        // they would look like a traffic spike.
        self.meters.take_call_sample(false);
        let (calls_tx, calls_rx) = mpsc::channel(1);
        let commands = async {
            let _ends_updates = end.clone().drop_guard();
            self.handle_commands(&mut from, calls_tx).await
        };
        let (wants_handover, ()) =
            tokio::join!(commands, self.report_to_agent(&mut to, calls_rx, &end));
        let stream = from.reunite(to).ok().filter(|_| wants_handover)?;
        // The new worker may have exited since its request, for example while this process was
        // frozen. Abort the handover then, because the ports would close with nobody to take them.
        let has_ended = matches!(
            rustix::net::recv(&stream, &mut [0], RecvFlags::DONTWAIT),
            Ok((0, _))
        );
        (!has_ended).then_some(stream)
    }

    /// Executes the agent's commands. Returns `false` when the agent disconnects, and `true` when a
    /// new worker requests the handover.
    ///
    /// This worker detaches the kernel's BPF programs when it is stopped. When it is replaced, it
    /// detaches them unless the agent has sent [`ToWorker::KeepPrograms`]. An older agent does not
    /// know about the programs, and would otherwise leave them attached with outdated endpoints.
    async fn handle_commands(
        &self,
        from: &mut OwnedReadHalf,
        calls_tx: mpsc::Sender<CallCountsSample>,
    ) -> bool {
        let mut keeps_programs = false;
        loop {
            match read(from).await {
                Ok(ToWorker::Routes(change)) => {
                    self.views_tx.send_modify(|view| {
                        change.apply(Arc::make_mut(&mut Arc::make_mut(view).routes));
                    });
                }
                Ok(ToWorker::Stop) => {
                    kernel::detach_or_log(self.gossip_port);
                    self.stop.cancel();
                }
                Ok(ToWorker::TakeCalls { has_host_network }) => {
                    if let Ok(reply) = calls_tx.try_reserve() {
                        reply.send(self.meters.take_call_sample(has_host_network));
                    }
                }
                Ok(ToWorker::KeepPrograms) => keeps_programs = true,
                Ok(ToWorker::DetachPrograms) => {
                    kernel::detach_or_log(self.gossip_port);
                }
                Ok(ToWorker::HandOver) => {
                    if !keeps_programs {
                        kernel::detach_or_log(self.gossip_port);
                    }
                    return true;
                }
                Err(error) => {
                    // No agent is connected now, so this line stays in the log queue until the next
                    // agent prints it.
                    info!(reason = %error, "the previous agent disconnected; the proxy kept its routes");
                    self.views_tx.send_modify(|view| {
                        Arc::make_mut(&mut Arc::make_mut(view).routes).port_confirmations = None;
                    });
                    return false;
                }
            }
        }
    }

    /// Sends log lines, call counts and status changes to the agent, until the connection is closed
    /// or `end` is cancelled.
    async fn report_to_agent(
        &self,
        to: &mut OwnedWriteHalf,
        mut calls_rx: mpsc::Receiver<CallCountsSample>,
        end: &CancellationToken,
    ) {
        let mut last_sent = Arc::<BuiltinProxyStatus>::default();
        let mut status_rx = self.status_rx.clone();
        status_rx.mark_changed();
        loop {
            let message = tokio::select! {
                () = end.cancelled() => return,
                line = self.logs.next() => FromWorker::Log(line),
                Some(calls) = calls_rx.recv() => FromWorker::Calls(calls),
                Ok(()) = status_rx.changed() => {
                    let newest = status_rx.borrow_and_update().clone();
                    let change = ProxyStatusDiff::between(&last_sent, &newest);
                    last_sent = newest;
                    FromWorker::Status(change)
                }
            };
            if write(to, &message).await.is_err() {
                return;
            }
        }
    }
}
