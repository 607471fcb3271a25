//! Model of sidecar-executor, which runs a container for Mesos and polls Go Sidecar for its health.
//!
//! The test controls the waiting: the executor polls every 30 s, and waits for 10 s after a drain.

use std::{net::Ipv4Addr, sync::Arc};

use super::catalog::{Document, TOMBSTONE, UNHEALTHY};
use crate::{API_PORT, Host, Request, Response};

/// Tolerated failures in a row, as in its default `EXECUTOR_SIDECAR_MAX_FAILS`.
const FAILURES_MAX: usize = 3;
/// Length of a container ID in Go Sidecar.
const ID_LENGTH: usize = 12;
/// Headers of Go's HTTP client, which sends an empty `Content-Type` without a body.
const HEADERS: &[(&str, &str)] = &[
    ("Host", "localhost:7777"),
    ("User-Agent", "Go-http-client/1.1"),
    ("Content-Type", ""),
];

/// Result of a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Judgement {
    /// No response, or an unreadable one. It does not count as a failure of the task.
    Unreachable,
    /// The host or the container is not listed yet.
    NotFound,
    /// Alive, unknown or draining.
    Healthy,
    /// Unhealthy or gone, with the number of failures in a row.
    Tolerated(usize),
    /// One failure too many: the executor kills the task.
    Kill,
}

/// The executor of one task.
#[derive(Debug)]
pub struct LegacyExecutor {
    host: Arc<Host>,
    id: String,
    failures: usize,
}

impl LegacyExecutor {
    /// The executor of a container on this host. Mesos passes the host's name in `TASK_HOST`.
    pub fn new(host: &Arc<Host>, container: &str) -> Self {
        Self {
            host: Arc::clone(host),
            id: container[..ID_LENGTH].to_owned(),
            failures: 0,
        }
    }

    /// Polls the state once.
    pub fn judge(&mut self) -> Judgement {
        let get = Request {
            headers: &HEADERS[..2],
            ..Request::get("/state.json")
        };
        let Ok(response) = self.send(&get) else {
            return Judgement::Unreachable;
        };
        let Ok(mut document) = Document::decode(response.body.as_bytes()) else {
            return Judgement::Unreachable;
        };
        let server = document.servers.remove(&self.host.name);
        let Some(task) = server.and_then(|mut server| server.services.remove(&self.id)) else {
            return Judgement::NotFound;
        };
        if ![UNHEALTHY, TOMBSTONE].contains(&task.status) {
            self.failures = 0;
            return Judgement::Healthy;
        }
        if self.failures < FAILURES_MAX {
            self.failures += 1;
            return Judgement::Tolerated(self.failures);
        }
        self.failures = 0;
        Judgement::Kill
    }

    /// Requests a drain, as the executor does before it stops a container on behalf of Mesos.
    ///
    /// # Errors
    /// When the executor would retry.
    pub fn drain(&self) -> Result<(), String> {
        let path = format!("/api/services/{}/drain", self.id);
        let post = Request {
            headers: HEADERS,
            ..Request::post(&path)
        };
        match self.send(&post) {
            Ok(Response { status: 202, .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    fn send(&self, request: &Request<'_>) -> std::io::Result<Response> {
        self.host
            .request((Ipv4Addr::LOCALHOST, API_PORT).into(), request)
    }
}
