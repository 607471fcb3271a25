//! Signal handlers of the process. They are installed first, because until then a signal kills the
//! process, or is ignored if it is PID 1 of a container.
//!
//! An agent cannot know whether it will be started again, so the signal tells it. SIGTERM makes it
//! leave the cluster, which removes its services from all hosts within a second. SIGUSR1 stops it
//! for a restart: other hosts keep its services until gossip's suspicion timeout expires.

use anyhow::Context as _;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};
use tokio_util::sync::CancellationToken;
use tracing::info;

/// The kind of shutdown that a signal requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Requested by SIGTERM or SIGINT. The host leaves the cluster, and its services are removed.
    Leave,
    /// Requested by SIGUSR1. The agent is about to be restarted, so its services stay in the routes
    /// of all hosts meanwhile.
    Restart,
}

/// Signals that an agent handles.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    restart: Signal,
    reload: Signal,
    withdraw: Signal,
    /// Cancelled on SIGUSR2, which announces that this host is about to shut down. The agent then
    /// takes the host's instances out of rotation.
    pub withdrawal: CancellationToken,
    /// Number of requests to reread files (SIGHUP).
    pub reloads_tx: watch::Sender<u64>,
}

impl Signals {
    /// Installs the handlers, in the runtime of the caller.
    ///
    /// # Errors
    /// If a handler cannot be installed.
    pub fn listen() -> anyhow::Result<Self> {
        let listen = |kind, name| signal(kind).with_context(|| format!("cannot listen for {name}"));
        Ok(Self {
            terminate: listen(SignalKind::terminate(), "SIGTERM")?,
            interrupt: listen(SignalKind::interrupt(), "SIGINT")?,
            restart: listen(SignalKind::user_defined1(), "SIGUSR1")?,
            reload: listen(SignalKind::hangup(), "SIGHUP")?,
            withdraw: listen(SignalKind::user_defined2(), "SIGUSR2")?,
            withdrawal: CancellationToken::new(),
            reloads_tx: watch::Sender::default(),
        })
    }

    /// Waits for a signal that stops the agent. Meanwhile, each SIGHUP increments `reloads_tx`,
    /// which makes the agent reread its files, and SIGUSR2 cancels `withdrawal`.
    pub async fn wait_for_stop(&mut self) -> StopMode {
        loop {
            let (name, stop) = tokio::select! {
                _ = self.terminate.recv() => ("SIGTERM", StopMode::Leave),
                _ = self.interrupt.recv() => ("SIGINT", StopMode::Leave),
                _ = self.restart.recv() => ("SIGUSR1", StopMode::Restart),
                _ = self.withdraw.recv() => {
                    info!("got SIGUSR2: this host shuts down");
                    self.withdrawal.cancel();
                    continue;
                }
                _ = self.reload.recv() => {
                    info!("got SIGHUP: reading the static file again");
                    self.reloads_tx.send_modify(|count| *count += 1);
                    continue;
                }
            };
            info!("got {name}");
            return stop;
        }
    }
}
