//! Ports of stand-ins. A stand-in is a container that has the name of a project's service. It opens
//! the service's ports in its own network namespace and passes the sockets to this proxy, which
//! serves them like service ports.
//!
//! A stand-in keeps its own copy of each socket, so a proxy upgrade need not pass these sockets on.
//! The old proxy disconnects, the stand-ins connect to the new one, and clients wait in the listen
//! queues meanwhile.
//!
//! An additional port lets Prometheus scrape individual instances: see [`prometheus_port`].
//!
//! These ports need no access control, since only this host and the containers in the stand-in's
//! networks can reach them.

mod prometheus_port;
mod services;
mod session;

use std::{path::PathBuf, sync::Arc, time::Instant};

use net::linux::stand_in::{self, PROXY_SOCKET_FILE_NAME, StandInChannel};
use routes::Routes;
use tokio::net::UnixListener;
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use self::services::StandInServices;
use super::{StandInsStatus, proxy_state::ProxyState, served_port::ServedPort};

/// Maximum number of connected stand-ins. Further connections are closed, and those stand-ins
/// retry.
const STAND_INS_MAX: usize = 4096;

/// The Unix socket to which stand-ins connect, and the ports that they have passed to this proxy.
#[derive(Debug)]
pub(super) struct StandIns {
    /// Directory of the socket; `None` for an agent without a state directory.
    directory: Option<PathBuf>,
    socket_state: StandInListenerState,
    acceptor: StandInAcceptor,
}

#[derive(Debug)]
enum StandInListenerState {
    /// The socket is not open yet, because no routes have arrived. Without routes, the proxy would
    /// treat every service as absent.
    AwaitingRoutes,
    Open(#[expect(dead_code, reason = "it ends the task")] AbortOnDropHandle<()>),
    Failed(String),
}

#[derive(Debug, Clone)]
struct StandInAcceptor {
    services: Arc<StandInServices>,
    shared: Arc<ProxyState>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl StandIns {
    pub(super) fn new(directory: Option<PathBuf>, shared: Arc<ProxyState>) -> Self {
        Self {
            directory,
            socket_state: StandInListenerState::AwaitingRoutes,
            acceptor: StandInAcceptor {
                services: Arc::new(StandInServices::new(shared.pools.clone())),
                shared,
                tasks: TaskTracker::new(),
                stop: CancellationToken::new(),
            },
        }
    }

    /// Applies new routes to the stand-ins' ports. They take effect for the next connection or
    /// request.
    pub(super) fn apply_routes(&mut self, routes: &Routes) {
        self.acceptor.services.apply_scrape_targets(&routes.scrapes);
        self.acceptor.services.apply_routes(&routes.named);
        // Decide whether real routes have arrived. A new proxy starts with empty routes whose
        // version number is 0. Routes inherited from the previous proxy also have the number 0, but
        // they count as real if they list any services.
        let are_known = routes.number > 0 || !routes.named.is_empty();
        if are_known && matches!(self.socket_state, StandInListenerState::AwaitingRoutes) {
            self.listen_for_stand_ins();
        }
    }

    /// Opens the socket again after a failure, or after another program has removed it.
    pub(super) fn reopen_socket_if_needed(&mut self) {
        let is_due = match self.socket_state {
            StandInListenerState::AwaitingRoutes => false,
            StandInListenerState::Open(_) => self
                .directory
                .iter()
                .any(|directory| !directory.join(PROXY_SOCKET_FILE_NAME).exists()),
            StandInListenerState::Failed(_) => true,
        };
        if is_due && self.acceptor.services.has_project_routes() {
            self.listen_for_stand_ins();
        }
    }

    fn listen_for_stand_ins(&mut self) {
        let Some(directory) = &self.directory else {
            return;
        };
        self.socket_state = match stand_in::listen(directory) {
            Ok(listener) => StandInListenerState::Open(AbortOnDropHandle::new(sys::task::spawn(
                self.acceptor.clone().run_accept_loop(listener),
            ))),
            Err(error) => StandInListenerState::Failed(format!("{}: {error}", directory.display())),
        };
    }

    pub(super) fn ports(&self) -> Vec<Arc<ServedPort>> {
        self.acceptor.services.ports()
    }

    /// Number of file descriptors that the stand-ins take.
    pub(super) fn descriptor_count(&self) -> usize {
        self.acceptor.services.descriptor_count()
    }

    pub(super) fn status(&self, now: Instant) -> StandInsStatus {
        let services = &self.acceptor.services;
        StandInsStatus {
            services: services.status(now),
            failure: match &self.socket_state {
                StandInListenerState::Failed(reason) if services.has_project_routes() => {
                    Some(reason.clone())
                }
                _ => None,
            },
        }
    }

    /// Stops accepting clients at the stand-ins' ports, so that the next proxy gets them. Open
    /// connections continue.
    pub(super) async fn close(&mut self) {
        self.socket_state = StandInListenerState::AwaitingRoutes;
        self.acceptor.stop.cancel();
        self.acceptor.tasks.close();
        self.acceptor.tasks.wait().await;
    }
}

impl StandInAcceptor {
    async fn run_accept_loop(self, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok(_) if self.tasks.len() >= STAND_INS_MAX => {}
                Ok((stream, _)) => {
                    let Self {
                        services,
                        shared,
                        stop,
                        tasks,
                    } = self.clone();
                    sys::task::spawn_tracked(
                        &tasks,
                        session::serve(StandInChannel(stream), services, shared, stop),
                    );
                }
                Err(_) => self.shared.back_off_for_fd_shortage().await,
            }
        }
    }
}
