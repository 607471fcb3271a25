//! Connections through `docker system dial-stdio`, which finds the daemon the same way as the
//! user's own commands.
//!
//! Each connection needs its own child process, so idle ones are pooled for later requests.
//! Concurrent requests get separate connections, and so never wait for a slow `stop`. A cancelled
//! request closes its connection, so that no later request reads its response.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request, header::HOST, http::response::Parts};
use net::http_connection::{Body, HttpConnection};
use sys::{
    lock,
    subprocess::program_output::{output_with_timeout, piped_command, summarize_failure_stderr},
};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use crate::error::DaemonError;

/// Value of the `Host` header, which the Docker daemon ignores.
pub(crate) const HOST_HEADER_VALUE: &str = "docker";
/// How long to wait for a pooled connection to respond to a ping. Also limits the wait for a failed
/// `docker` process to print its error.
const PING_OR_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the response to a ping.
const PING_RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of idle connections in the pool. A deploy needs one connection for each service
/// that it replaces concurrently.
const IDLE_CONNECTIONS_MAX: usize = 16;

/// The `docker` command, and its pool of idle connections.
#[derive(Debug)]
pub(crate) struct CliConnectionPool {
    program: Vec<&'static str>,
    idle: Mutex<Vec<DialStdioConnection>>,
}

#[derive(Debug)]
struct DialStdioConnection {
    http: HttpConnection,
    /// The `dial-stdio` process. Killed on drop; if our own process is killed, it exits when its
    /// stdin closes.
    process: Child,
}

/// A connection checked out of the pool while a response is being read.
#[derive(Debug)]
pub(crate) struct PooledConnection {
    connection: Box<DialStdioConnection>,
    owner: Arc<CliConnectionPool>,
}

impl Default for CliConnectionPool {
    fn default() -> Self {
        Self::new(vec!["docker"])
    }
}

impl CliConnectionPool {
    pub(crate) fn new(program: Vec<&'static str>) -> Self {
        Self {
            program,
            idle: Mutex::default(),
        }
    }

    /// Sends a request, and waits for the response headers.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: Request<Full<Bytes>>,
    ) -> Result<((Parts, Body), PooledConnection), DaemonError> {
        if let Some(mut kept) = self.take_idle_connection(request.method()).await {
            match kept.http.send(request.clone()).await {
                Ok(response) => return Ok((response, self.wrap_as_pooled(kept))),
                Err(_) if request.method().is_safe() => {}
                Err(error) => return Err(self.explain_connection_error(kept, error).await),
            }
        }
        let mut new = self.spawn_dial_stdio().await?;
        match new.http.send(request).await {
            Ok(response) => Ok((response, self.wrap_as_pooled(new))),
            Err(error) => Err(self.explain_connection_error(new, error).await),
        }
    }

    /// Takes an idle connection from the pool for a request with this `method`.
    ///
    /// Podman and socket proxies close idle connections. A read-only request can then be retried on
    /// a new connection, but a mutating request cannot. The connection is therefore pinged before a
    /// mutating request.
    async fn take_idle_connection(&self, method: &Method) -> Option<DialStdioConnection> {
        let mut connection = lock(&self.idle).pop()?;
        let check = async {
            connection.http.is_open().await
                && (method.is_safe() || connection.ping().await.is_some())
        };
        let is_usable = timeout(PING_OR_EXIT_TIMEOUT, check).await == Ok(true);
        is_usable.then_some(connection)
    }

    fn wrap_as_pooled(self: &Arc<Self>, connection: DialStdioConnection) -> PooledConnection {
        PooledConnection {
            connection: Box::new(connection),
            owner: self.clone(),
        }
    }

    async fn explain_connection_error(
        &self,
        connection: DialStdioConnection,
        error: hyper::Error,
    ) -> DaemonError {
        let reason = self.dial_stdio_error_message(connection.process).await;
        reason.map_or_else(|| error.into(), DaemonError::CommandLine)
    }

    async fn spawn_dial_stdio(&self) -> Result<DialStdioConnection, DaemonError> {
        let cannot_run =
            |error: io::Error| DaemonError::CommandLine(format!("cannot run docker: {error}"));
        let mut command = self.docker_command(&["system", "dial-stdio"]);
        // Use a separate process group, so that Ctrl-C in the terminal does not kill this
        // connection. The caller may still need it to finish or undo a step.
        command.process_group(0);
        let mut process = command.spawn().map_err(cannot_run)?;
        let (Some(output), Some(input)) = (process.stdout.take(), process.stdin.take()) else {
            return Err(cannot_run(io::ErrorKind::BrokenPipe.into()));
        };
        let http = HttpConnection::open(tokio::io::join(output, input)).await?;
        Ok(DialStdioConnection { http, process })
    }

    /// Returns the error message of the `dial-stdio` process if it has failed.
    async fn dial_stdio_error_message(&self, process: Child) -> Option<String> {
        let ended = timeout(PING_OR_EXIT_TIMEOUT, process.wait_with_output()).await;
        let reason = summarize_failure_stderr("docker", &ended.ok()?.ok()?)?;
        // The errors of `dial-stdio` are obscure and mention a "raw stream". Run `docker ps` to get
        // the familiar error message, which also suggests a fix.
        match output_with_timeout(
            &mut self.docker_command(&["ps", "--quiet"]),
            &[],
            PING_OR_EXIT_TIMEOUT,
        )
        .await
        {
            Ok(Ok(output)) => summarize_failure_stderr("docker", &output).or(Some(reason)),
            _ => Some(reason),
        }
    }

    fn docker_command(&self, arguments: &[&str]) -> Command {
        let mut command = piped_command(&self.program);
        command.args(arguments);
        command
    }
}

impl DialStdioConnection {
    async fn ping(&mut self) -> Option<()> {
        let ping = Request::get("/_ping").header(HOST, HOST_HEADER_VALUE);
        let ping = ping.body(Full::default()).ok()?;
        let (_, body) = self.http.send(ping).await.ok()?;
        body.read_to_end(PING_RESPONSE_BYTES_MAX, None).await.ok()?;
        self.http.is_open().await.then_some(())
    }
}

impl PooledConnection {
    /// Returns the connection to the pool. The whole response must have been read.
    pub(crate) fn return_to_pool(self) {
        let mut idle = lock(&self.owner.idle);
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(*self.connection);
        }
    }
}
