//! Restart of an engine that has ended without its containers.
//!
//! The containers go on, so their instances stay. A new process of Docker's engine opens its socket, ends these
//! containers, starts them with new ports, and only then answers requests. From the first request that it accepts until
//! its listing, the old ports may lead to other containers, so the instances are withdrawn. Docker with `live-restore`
//! and Podman keep containers and ports.

use std::{collections::BTreeMap, mem, time::Duration};

use catalog::Residence;
use docker::{EngineEndpoint, EngineError};
use hyper::StatusCode;
use sys::text::counted;
use tokio::time::Instant;

use super::{DockerWatcher, SessionEnd};
use crate::{Instance, SourceEvent};

/// Time without an answer after which a new engine counts as starting. A running engine answers a ping within
/// milliseconds. A starting one needs about a second before it changes the first port (Docker 20.10).
const STARTING_AFTER: Duration = Duration::from_millis(200);

/// Progress of the restart of an engine that renews the ports of its containers.
#[derive(Debug)]
pub(super) enum Restart {
    /// The engine has not ended.
    None,
    /// It has ended; its containers go on.
    Awaited,
    /// A new process accepts requests and does not answer yet. These instances are withdrawn, by short ID.
    Starting(BTreeMap<String, Instance>),
}

impl DockerWatcher {
    /// Notes that a failure was the end of the engine. Announces withdrawn instances again if it was a starting one.
    pub(super) async fn note_end(&mut self, error: &EngineError) -> Result<(), SessionEnd> {
        // An engine that hangs, or answers with an error, has not ended.
        let has_ended = matches!(
            error,
            EngineError::Closed | EngineError::Connection(_) | EngineError::Connect(_)
        );
        if !has_ended {
            return Ok(());
        }
        // An engine that shuts down stops its containers, and may be gone before it has reported their ends.
        let stopping = self
            .announced
            .keys()
            .filter(|id| self.is_stopping(id) && !self.is_seen_stopping(id));
        for id in stopping.cloned().collect::<Vec<_>>() {
            self.withdraw(&id).await?;
        }
        if !self.client.renews_ports() {
            return Ok(());
        }
        if let Restart::Starting(withdrawn) = mem::replace(&mut self.restart, Restart::Awaited) {
            self.announced = withdrawn;
            self.publish();
            for instance in self.announced.values() {
                self.send(SourceEvent::Apply(instance.clone())).await?;
            }
        }
        Ok(())
    }

    /// Whether a container stops, and the kernel will show its end. It may serve until then.
    fn is_seen_stopping(&self, id: &str) -> bool {
        self.is_stopping(id)
            && self.announced_private().any(|(other, private)| {
                other == id
                    && matches!(
                        private.residence,
                        Residence::Known {
                            process: Some(_),
                            ..
                        }
                    )
            })
    }

    /// Withdraws a container whose end no event has reported.
    pub(super) async fn withdraw(&mut self, id: &str) -> Result<(), SessionEnd> {
        self.tracked.entry(id).ended(Instant::now());
        self.delete(id).await
    }

    /// Withdraws the instances if the awaited process of the engine accepts a request and does not answer.
    pub(super) async fn await_restart(&mut self) -> Result<(), SessionEnd> {
        if !matches!(self.restart, Restart::Awaited) {
            return Ok(());
        }
        match self.client.ping(STARTING_AFTER).await {
            // With socket activation, a request also waits while the old engine still stops its containers.
            Err(EngineError::Timeout(_))
                if !self.announced.keys().any(|id| self.is_seen_stopping(id)) => {}
            result => return Ok(result?),
        }
        let withdrawn = mem::take(&mut self.announced);
        tracing::info!(
            endpoint = %self.config.endpoint,
            "docker engine starting: withdrawing {} until it lists its containers", counted(withdrawn.len(), "instance")
        );
        self.publish();
        for id in withdrawn.keys().cloned() {
            self.send(SourceEvent::Delete { id }).await?;
        }
        self.restart = Restart::Starting(withdrawn);
        Ok(())
    }

    /// Whether the next attempt needs no back-off: this one has lasted long enough, or there is no engine at a local socket,
    /// where a new one has to be noticed at once.
    pub(super) fn retries_at_once(&self, error: &EngineError) -> bool {
        let is_absent = match error {
            EngineError::Timeout(_) => return true,
            EngineError::Connect(_) => true,
            // The answer of a filter without an engine.
            EngineError::Status { status, .. } => *status == StatusCode::SERVICE_UNAVAILABLE,
            _ => false,
        };
        is_absent
            && matches!(self.config.endpoint, EngineEndpoint::Unix(_))
            && !self.announced.is_empty()
    }
}
