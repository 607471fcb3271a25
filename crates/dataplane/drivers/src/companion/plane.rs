//! The agent's end of the link.
//!
//! The agent remembers its companion in the state directory. Otherwise a reboot, or a restart of
//! the agent, would hide a companion that stays away.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use catalog::Timestamp;
use problem::Problem;
use proxy::plane::{
    DataPlane, NextCheckTime, PlaneCounters, PlaneReport, PlaneSpecificStatus, ServedRoutes,
    status::companion::{COMPANION_NAME, CompanionSetup, CompanionStatus},
};
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    task::run_blocking_work,
};
use tokio::{
    net::UnixStream,
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::{
    absence::Absence,
    backlog::Backlog,
    link::{self, CallsRequest, Message, Report},
};
use crate::{frames, remote_calls::RemoteCallCounters};

/// How long a remembered companion may take to connect after the agent has started. It tries every
/// second, but after a boot it first needs a state from the ready agent.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between the exit of a companion and the look at its ports. In a container, HAProxy exits a
/// moment after it.
const EXIT_DELAY: Duration = Duration::from_millis(200);
/// Delay after the socket has failed.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(5);

const COMPANION_FILE: StateFile = StateFile {
    name: "companion.json",
    version: 1,
    bytes_max: 1 << 20,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "a companion that is already gone is not reported",
};

#[derive(Debug, Serialize, Deserialize)]
struct StoredCompanion {
    companion: Option<CompanionSetup>,
}

/// Asks to forget a companion that is gone. The reply is `false` if it is connected.
pub type ForgetRequest = oneshot::Sender<bool>;

/// The companion of this host, if it has one, as a data plane.
#[derive(Debug)]
pub struct CompanionPlane {
    state: State,
    view: Option<Arc<RoutingView>>,
    /// The agent's route versions, by `LastChanged` of the state that has them.
    routes: Backlog<Timestamp, u64>,
    directory: StateDirectory,
    stored: Option<CompanionSetup>,
    connection_rx: watch::Receiver<Option<Connection>>,
    forget_rx: mpsc::Receiver<ForgetRequest>,
    _accepting: AbortOnDropHandle<()>,
}

#[derive(Debug)]
enum State {
    Unknown,
    /// The previous agent had this companion. Its time begins once this agent has started.
    Expected(CompanionSetup, Option<Instant>),
    Connected(Connection),
    Gone(CompanionSetup, Option<Problem>),
}

#[derive(Debug, Clone)]
struct Connection {
    report: Report,
    counters: Arc<RemoteCallCounters>,
}

impl State {
    fn setup(&self) -> Option<&CompanionSetup> {
        match self {
            Self::Unknown => None,
            Self::Expected(setup, _) | Self::Gone(setup, _) => Some(setup),
            Self::Connected(connection) => Some(&connection.report.setup),
        }
    }
}

async fn load(directory: &StateDirectory) -> Option<CompanionSetup> {
    let directory = directory.clone();
    run_blocking_work(move || directory.load_json::<StoredCompanion>(COMPANION_FILE))
        .await?
        .companion
}

async fn save(directory: &StateDirectory, companion: Option<CompanionSetup>) {
    let document = StoredCompanion { companion };
    directory.save_json(COMPANION_FILE, &document).await;
}

/// Forgets the companion of an earlier agent, for an agent that has a data plane of its own.
pub async fn forget_stored_companion(directory: &StateDirectory) {
    if load(directory).await.is_some() {
        save(directory, None).await;
    }
}

impl CompanionPlane {
    /// Loads the remembered companion, and accepts one for the state of `host`.
    pub async fn start(
        host: String,
        directory: StateDirectory,
        forget_rx: mpsc::Receiver<ForgetRequest>,
    ) -> Self {
        let stored = load(&directory).await;
        let (connection_tx, connection_rx) = watch::channel(None);
        let expected = stored.clone().map(|setup| State::Expected(setup, None));
        Self {
            state: expected.unwrap_or(State::Unknown),
            view: None,
            routes: Backlog::new(),
            directory,
            stored,
            connection_rx,
            forget_rx,
            _accepting: AbortOnDropHandle::new(sys::task::spawn(accept(host, connection_tx))),
        }
    }

    fn update_served_routes(&mut self) {
        if let State::Connected(connection) = &self.state
            && let Some(state) = connection.report.served
        {
            self.routes.advance(state);
        }
    }

    fn set_connection(&mut self, connection: Option<Connection>) {
        let previous = std::mem::replace(&mut self.state, State::Unknown);
        self.state = match (previous, connection) {
            (State::Connected(_), Some(connection)) => State::Connected(connection),
            (_, Some(connection)) => {
                info!("the companion on this host has connected");
                self.routes = Backlog::new();
                if let Some(view) = &self.view {
                    self.routes
                        .push(view.catalog.last_changed, view.routes.number);
                }
                State::Connected(connection)
            }
            (State::Connected(old), None) => State::Gone(old.report.setup, None),
            (state, None) => state,
        };
        self.update_served_routes();
    }

    async fn observe_absence(&mut self, view: &RoutingView) {
        let setup = match &mut self.state {
            State::Unknown | State::Connected(_) => return,
            State::Expected(setup, deadline) => {
                if view.pending_steps.is_empty() {
                    deadline.get_or_insert(Instant::now() + RECONNECT_TIMEOUT);
                }
                if deadline.is_none_or(|deadline| Instant::now() < deadline) {
                    return;
                }
                setup.clone()
            }
            State::Gone(setup, _) => setup.clone(),
        };
        let listening = run_blocking_work(listening_addresses).await;
        self.state = match Absence::observe(&setup, &view.routes, &listening).problem() {
            None => State::Unknown,
            problem => State::Gone(setup, problem),
        };
    }
}

impl DataPlane for CompanionPlane {
    const NAME: &'static str = COMPANION_NAME;

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        let old = self.view.replace(view.clone());
        if old.is_none_or(|old| old.routes.number != view.routes.number) {
            self.routes
                .push(view.catalog.last_changed, view.routes.number);
            self.update_served_routes();
        }
        None
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        if let Some(view) = self.view.clone() {
            self.observe_absence(&view).await;
        }
        if self.stored.as_ref() != self.state.setup() {
            self.stored = self.state.setup().cloned();
            save(&self.directory, self.stored.clone()).await;
        }
        None
    }

    async fn wait_for_event(&mut self) -> NextCheckTime {
        tokio::select! {
            Ok(()) = self.connection_rx.changed() => {
                let connection = self.connection_rx.borrow_and_update().clone();
                let is_connected = connection.is_some();
                self.set_connection(connection);
                if !is_connected {
                    return Some(Instant::now() + EXIT_DELAY);
                }
            }
            Some(reply_tx) = self.forget_rx.recv() => {
                let is_gone = !matches!(self.state, State::Connected(_));
                if is_gone {
                    self.state = State::Unknown;
                }
                let _ = reply_tx.send(is_gone);
            }
            else => std::future::pending().await,
        }
        Some(Instant::now())
    }

    async fn shut_down(self, _leaving: bool) {}

    fn report(&self) -> PlaneReport {
        // A companion that is gone holds up no deploy in the cluster: it sends no requests to wait
        // for, or will never change its routes.
        let routes = match &self.state {
            State::Expected(..) => Some(0),
            State::Connected(connection) => {
                let routes = self.routes.served().unwrap_or(0);
                connection.report.served.map(|_| routes)
            }
            State::Unknown | State::Gone(..) => None,
        };
        let status = self.state.setup().map(|setup| {
            let mut status = CompanionStatus::new(setup.clone());
            match &self.state {
                State::Connected(Connection { report, .. }) => {
                    status.connected = true;
                    status.counts_calls = report.counts_calls;
                    status.missing_ports.clone_from(&report.missing_ports);
                    status.problems.clone_from(&report.problems);
                }
                State::Gone(_, problem) => status.problems.extend(problem.clone()),
                // HAProxy keeps its counts until the companion is back.
                _ => status.counts_calls = true,
            }
            Arc::new(status)
        });
        PlaneReport {
            served: routes.map(|routes| ServedRoutes {
                routes,
                ..ServedRoutes::default()
            }),
            error: None,
            detail: PlaneSpecificStatus::Companion(status),
        }
    }

    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        match &self.state {
            State::Connected(connection) => Some(connection.counters.clone()),
            _ => None,
        }
    }
}

/// Serves one companion at a time. Never returns.
async fn accept(host: String, connection_tx: watch::Sender<Option<Connection>>) {
    loop {
        if let Ok(listener) = link::listen(&host) {
            while let Ok((stream, _)) = listener.accept().await {
                if link::is_trusted(&stream) {
                    serve(stream, &connection_tx).await;
                    connection_tx.send_replace(None);
                }
            }
        }
        sleep(LISTEN_RETRY_DELAY).await;
    }
}

/// Passes on a companion's reports and calls until it disconnects.
async fn serve(stream: UnixStream, connection_tx: &watch::Sender<Option<Connection>>) {
    let hang = Problem::failed(
        "haproxy",
        format!("the companion (`sidecar {COMPANION_NAME}`) hangs"),
    );
    let (counters, mut requests_rx, samples_tx) =
        RemoteCallCounters::new("the companion", hang.with_remedy("restart it"));
    let (counters, (mut from, mut to)) = (Arc::new(counters), stream.into_split());
    let reading = async {
        while let Ok(Message { report, calls }) = frames::read(&mut from).await {
            if let Some(report) = report {
                let counters = counters.clone();
                connection_tx.send_replace(Some(Connection { report, counters }));
            }
            if let Some(calls) = calls {
                samples_tx.send_call_counts_sample(calls);
            }
        }
    };
    let writing = async {
        while requests_rx.recv().await.is_some()
            && frames::write(&mut to, &CallsRequest {}).await.is_ok()
        {}
    };
    tokio::select! {
        () = reading => {}
        () = writing => {}
    }
}

fn listening_addresses() -> BTreeSet<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Ok(inodes) = net::linux::sock_diag::listener_inodes_by_address(catalog::Protocol::Tcp) {
        return inodes.into_keys().collect();
    }
    BTreeSet::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_file_of_each_release_round_trips() {
        sys::release_fixtures::assert_state_round_trips(COMPANION_FILE, |directory| {
            let stored = directory.load_json::<StoredCompanion>(COMPANION_FILE);
            COMPANION_FILE.encode(&stored.unwrap())
        });
    }
}
