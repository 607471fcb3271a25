//! Handles the restart of a Docker daemon that exited while its containers kept running.
//!
//! The instances stay announced while the daemon is down. A new daemon opens its socket, stops the
//! containers, restarts them with new ports, and only then responds to requests. In between, the
//! old ports may belong to other containers. The instances are therefore withdrawn from the moment
//! the new daemon accepts a connection until it has listed its containers. Podman, and Docker with
//! `live-restore`, keep both containers and ports.

use std::{collections::BTreeMap, mem, time::Duration};

use catalog::AddressOwnership;
use docker::{DaemonEndpoint, DaemonError};
use hyper::StatusCode;
use sys::text::pluralize;
use tokio::time::Instant;

use super::{DockerWatcher, SessionEnd};
use crate::{Instance, SourceEvent};

/// A new daemon that does not respond within this time counts as starting. A running daemon
/// responds to a ping within milliseconds; a starting one takes about a second before it changes
/// the first port (Docker 20.10).
const STARTUP_PING_TIMEOUT: Duration = Duration::from_millis(200);

/// Tracks a restart of the Docker daemon during which the daemon may give its containers new ports.
#[derive(Debug)]
pub(super) enum DaemonRestartState {
    /// The daemon has not exited.
    None,
    /// The daemon has exited, but its containers are still running.
    Exited,
    /// A new daemon accepts connections but does not respond yet. Holds the withdrawn instances, by
    /// short ID.
    Starting(BTreeMap<String, Instance>),
}

impl DockerWatcher {
    /// Records that the Docker daemon has exited, if `error` indicates an exit. Instances are
    /// withdrawn while a daemon starts. If the daemon exits before it has finished starting, they
    /// are announced again.
    pub(super) async fn detect_daemon_exit(
        &mut self,
        error: &DaemonError,
    ) -> Result<(), SessionEnd> {
        // A daemon that hangs or returns an error has not exited.
        let has_ended = matches!(
            error,
            DaemonError::Closed | DaemonError::Connection(_) | DaemonError::Connect(_)
        );
        if !has_ended {
            return Ok(());
        }
        // A daemon that shuts down stops its containers, and may exit before it has sent their exit
        // events.
        let stopping = self
            .announced
            .keys()
            .filter(|id| self.is_stopping(id) && !self.is_stopping_with_known_process(id));
        for id in stopping.cloned().collect::<Vec<_>>() {
            self.withdraw_without_exit_event(&id).await?;
        }
        if !self.client.reassigns_ports_on_restart() {
            return Ok(());
        }
        if let DaemonRestartState::Starting(withdrawn) =
            mem::replace(&mut self.restart, DaemonRestartState::Exited)
        {
            self.announced = withdrawn;
            self.publish_state();
            for instance in self.announced.values() {
                self.send(SourceEvent::Apply(instance.clone())).await?;
            }
        }
        Ok(())
    }

    /// Whether a container is stopping and its process is known, so that its exit can be detected
    /// without Docker. Such a container can stay announced until it exits.
    fn is_stopping_with_known_process(&self, id: &str) -> bool {
        self.is_stopping(id)
            && self.announced_private_access().any(|(other, private)| {
                other == id
                    && matches!(
                        private.address_ownership,
                        AddressOwnership::Known {
                            process: Some(_),
                            ..
                        }
                    )
            })
    }

    /// Withdraws a container for which no exit event arrived.
    pub(super) async fn withdraw_without_exit_event(&mut self, id: &str) -> Result<(), SessionEnd> {
        self.tracked.entry(id).on_exit(Instant::now());
        self.delete_instance(id).await
    }

    /// Withdraws all instances if a new Docker daemon is starting, because it may give the
    /// containers new ports. A daemon counts as starting if the previous one has exited and a ping
    /// times out.
    pub(super) async fn withdraw_if_daemon_starting(&mut self) -> Result<(), SessionEnd> {
        if !matches!(self.restart, DaemonRestartState::Exited) {
            return Ok(());
        }
        match self.client.ping(STARTUP_PING_TIMEOUT).await {
            // With socket activation, a ping also times out while the old daemon is still stopping
            // its containers. That does not mean that a new daemon is starting.
            Err(DaemonError::Timeout(_))
                if !self
                    .announced
                    .keys()
                    .any(|id| self.is_stopping_with_known_process(id)) => {}
            result => return Ok(result?),
        }
        let withdrawn = mem::take(&mut self.announced);
        tracing::info!(
            endpoint = %self.config.endpoint,
            "docker engine starting: withdrawing {} until it lists its containers", pluralize(withdrawn.len(), "instance")
        );
        self.publish_state();
        for id in withdrawn.keys().cloned() {
            self.send(SourceEvent::Delete { id }).await?;
        }
        self.restart = DaemonRestartState::Starting(withdrawn);
        Ok(())
    }

    /// Whether to reconnect to the daemon without a backoff delay. This applies if the failed
    /// attempt has already waited for a timeout. It also applies if no daemon is behind the local
    /// socket, because the start of a new daemon must be noticed at once.
    pub(super) fn should_skip_backoff(&self, error: &DaemonError) -> bool {
        let is_absent = match error {
            DaemonError::Timeout(_) => return true,
            DaemonError::Connect(_) => true,
            // A socket proxy returns 503 when the daemon behind it is down.
            DaemonError::Status { status, .. } => *status == StatusCode::SERVICE_UNAVAILABLE,
            _ => false,
        };
        is_absent
            && matches!(self.config.endpoint, DaemonEndpoint::Unix(_))
            && !self.announced.is_empty()
    }
}
