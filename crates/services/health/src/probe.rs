//! Runs one health check, and describes its result.

use std::{future::Future, net::SocketAddr, time::Duration};

use super::{
    check::{Check, unreachable_notice},
    grpc::{self, GrpcError},
    tcp::{self, ListenerPresence},
};
use discovery::{Crash, Diagnostic};
use net::{
    connector::{Address, Deadline, DialError, Dialer, TimedOut},
    http_client::{HeaderMap, HttpClient, HttpError, without_credentials},
};
use sys::process::descriptors::is_caused_by_resource_exhaustion;
use sys::subprocess::{
    command::{self, CommandError},
    reaper::ProcessReaper,
};

/// The result of a check that passed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ProbeSuccess {
    /// A short description of the result. Every reader of the API sees it, so it quotes neither
    /// arguments nor output.
    pub(super) summary: String,
    /// The beginning of the response body or of the command's output.
    pub(super) output: String,
    /// A notice about a limitation of the check that was found while running it.
    pub(super) notice: Option<Diagnostic>,
}

/// Reason why an instance is not healthy.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeFailure {
    /// The response has a status outside of 200 to 299.
    #[error("{url} answers {status}, not 200 to 299")]
    Status {
        /// URL of the request.
        url: String,
        /// Status of the response, after redirects.
        status: u16,
        /// Beginning of the response's body.
        body: String,
    },
    /// There is no HTTP response.
    #[error("{}", describe_http_error(.0))]
    Http(#[from] HttpError),
    /// The instance does not accept connections.
    #[error("cannot connect to {address} ({})", describe_dial_error(.cause))]
    Tcp {
        /// Address of the check.
        address: Address,
        /// Reason for the failure.
        #[source]
        cause: DialError,
    },
    /// Docker's userland proxy accepts connections for a container that refuses them.
    #[error(
        "no process listens on {endpoint} in the container, although \
         {address} accepts connections"
    )]
    NoListener {
        /// The published port.
        address: Address,
        /// The container's own address and port, on which no process listens.
        endpoint: SocketAddr,
    },
    /// The server does not report `SERVING`.
    #[error("{target} fails its check ({cause})")]
    Grpc {
        /// The server and the gRPC service that were checked.
        target: String,
        /// The reported status, or the reason why there is none.
        #[source]
        cause: GrpcError,
    },
    /// The command failed.
    #[error("{}", .0.to_string().replace("exit status: ", "exit status "))]
    External(#[from] CommandError),
    /// The container's Docker health check is failing.
    #[error("Docker reports that its HEALTHCHECK fails")]
    Docker {
        /// Last output of that check.
        output: String,
    },
    /// The pod is not ready.
    #[error("Kubernetes reports that the pod is not ready")]
    Kubernetes {
        /// The reason that Kubernetes gives for the pod not being ready.
        output: String,
    },
    /// The container has crashed.
    #[error("{0}")]
    Crashed(Crash),
    /// The check cannot run.
    #[error("{reason}")]
    Unusable {
        /// Why the check cannot run.
        reason: String,
    },
}

/// Describes a failed request so that it can follow a colon.
fn describe_http_error(error: &HttpError) -> String {
    match error {
        HttpError::Dial { url, cause } => {
            format!("cannot request {url} ({})", describe_dial_error(cause))
        }
        HttpError::OtherProtocol { url } => format!("{url} speaks another protocol than HTTP"),
        HttpError::InvalidResponse { url, reason } => {
            format!("no HTTP answer from {url} ({reason})")
        }
        HttpError::Timeout { url, timed_out } => {
            format!("cannot request {url} ({})", describe_timeout(timed_out))
        }
        _ => error.to_string(),
    }
}

/// Describes a failed connection, without the address and the number of the system's error.
fn describe_dial_error(error: &DialError) -> String {
    match error {
        DialError::Connect { cause, .. } => {
            let cause = cause.to_string();
            cause
                .split(" (os error")
                .next()
                .unwrap_or(&cause)
                .to_owned()
        }
        DialError::Timeout(timed_out) => describe_timeout(timed_out),
        _ => error.to_string(),
    }
}

fn describe_timeout(timed_out: &TimedOut) -> String {
    timed_out.to_string().replace(": ", ", ")
}

impl ProbeFailure {
    /// Summarises the failure without quoting the check's arguments or output, which may be secret.
    pub(super) fn summary_without_secrets(&self) -> String {
        let verdict = match self {
            Self::Status { status, .. } => return format!("status {status}"),
            Self::External(CommandError::Failed { status, .. }) => return status.to_string(),
            Self::Docker { .. } | Self::Kubernetes { .. } | Self::Crashed(_) => {
                return self.to_string();
            }
            Self::External(CommandError::Start { .. }) => "the command cannot be started",
            Self::External(CommandError::Timeout { .. }) => "the command timed out",
            Self::Http(_) => "no HTTP response",
            Self::Tcp { .. } | Self::NoListener { .. } => "accepts no connections",
            Self::Grpc { .. } => "does not report SERVING",
            Self::Unusable { .. } => "the check cannot run",
        };
        verdict.to_owned()
    }

    /// Beginning of the output of the instance or the command; empty if there is none.
    pub(super) fn output(&self) -> &str {
        match self {
            Self::Status { body, .. } => body,
            Self::External(error) => error.output(),
            Self::Docker { output } | Self::Kubernetes { output } => output,
            Self::Http(_)
            | Self::Tcp { .. }
            | Self::NoListener { .. }
            | Self::Grpc { .. }
            | Self::Crashed(_)
            | Self::Unusable { .. } => "",
        }
    }

    /// Whether the check could not run because this host lacks file descriptors. It says nothing
    /// about the instance.
    pub(super) fn is_fd_shortage(&self) -> bool {
        is_caused_by_resource_exhaustion(self)
    }

    /// Whether the check got no answer at all within its time.
    pub(super) fn is_timeout(&self) -> bool {
        matches!(
            self,
            Self::Http(HttpError::Timeout { .. })
                | Self::Tcp {
                    cause: DialError::Timeout(_),
                    ..
                }
                | Self::Grpc {
                    cause: GrpcError::Dial(DialError::Timeout(_)),
                    ..
                }
                | Self::External(CommandError::Timeout { .. })
        )
    }

    /// Whether an HTTP check reached a server that responded, even if not with valid HTTP.
    pub(super) fn got_server_response(&self) -> bool {
        matches!(
            self,
            Self::Status { .. }
                | Self::Http(HttpError::InvalidResponse { .. } | HttpError::OtherProtocol { .. })
        )
    }

    /// Returns the endpoint that failed, if it differs from the address in the check's arguments.
    pub(super) fn failed_endpoint(&self) -> Option<SocketAddr> {
        match self {
            Self::NoListener { endpoint, .. } => Some(*endpoint),
            _ => None,
        }
    }
}

/// Runs health checks. Dropping the future returned by `run` closes the check's connections and
/// kills its processes.
pub(super) trait Probe: Clone + Send + Sync + 'static {
    /// Runs `check` once, for at most `limit`.
    fn run(
        &mut self,
        check: &Check,
        limit: Duration,
    ) -> impl Future<Output = Result<ProbeSuccess, ProbeFailure>> + Send;
}

/// Runs health checks, either over the network or by starting a command. Each instance has its own
/// clone.
#[derive(Debug, Clone)]
pub(super) struct Prober {
    http: HttpClient,
    dialer: Dialer,
    orphans: ProcessReaper,
    /// Whether connecting to the container's IP address is known to reach an unrelated container.
    /// This happens with a remote or rootless Docker daemon; see
    /// [`tcp::check_listening`].
    is_other_container_ip: bool,
}

impl Prober {
    pub(super) fn new(dialer: Dialer, orphans: ProcessReaper) -> Self {
        Self {
            http: HttpClient::new(dialer.clone()),
            dialer,
            orphans,
            is_other_container_ip: false,
        }
    }
}

impl Probe for Prober {
    async fn run(&mut self, check: &Check, limit: Duration) -> Result<ProbeSuccess, ProbeFailure> {
        match check {
            Check::AlwaysSuccessful => Ok(probe_success("this check always passes", "")),
            Check::Crashed(crash) => Err(ProbeFailure::Crashed(crash.clone())),
            Check::Unusable { reason } => Err(ProbeFailure::Unusable {
                reason: reason.clone(),
            }),
            Check::External { words } => {
                let output =
                    command::run_without_oom_protection(words, limit, &self.orphans).await?;
                Ok(probe_success("exit status 0", &output))
            }
            Check::HttpGet { url, headers } => self.http_get(url, headers, limit).await,
            Check::Tcp {
                address,
                container,
                may_confirm,
            } => {
                let endpoints = container.as_deref().unwrap_or_default();
                self.check_tcp(address, endpoints, *may_confirm, Deadline::after(limit))
                    .await
            }
            Check::AnyTcp { first, others } => {
                let deadline = Deadline::after(limit);
                let outcome = self.check_tcp(first, &[], false, deadline).await;
                if outcome.is_err() {
                    for other in others {
                        if let Ok(success) = self.check_tcp(other, &[], false, deadline).await {
                            return Ok(success);
                        }
                    }
                }
                outcome
            }
            Check::Grpc { target } => {
                // Boxed, because this future is three times as large as those of the other checks.
                let deadline = Deadline::after(limit);
                let call = Box::pin(grpc::check_serving(&self.dialer, target, deadline));
                call.await.map_err(|cause| ProbeFailure::Grpc {
                    target: target.to_string(),
                    cause,
                })?;
                Ok(probe_success("SERVING", ""))
            }
            Check::Docker { health } if health.healthy == Some(true) => {
                let summary = "Docker reports that its HEALTHCHECK passes";
                Ok(probe_success(summary, &health.output))
            }
            Check::Docker { health } => Err(ProbeFailure::Docker {
                output: health.output.clone(),
            }),
            Check::Kubernetes { readiness } if readiness.healthy == Some(true) => Ok(
                probe_success("Kubernetes reports that the pod is ready", ""),
            ),
            Check::Kubernetes { readiness } => Err(ProbeFailure::Kubernetes {
                output: readiness.output.clone(),
            }),
        }
    }
}

impl Prober {
    /// Runs a TCP check: connects to `address`, and to the `endpoints` in the container that Docker
    /// forwards `address` to.
    async fn check_tcp(
        &mut self,
        address: &Address,
        endpoints: &[SocketAddr],
        may_confirm: bool,
        deadline: Deadline,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        let tested = self.dialer.probe_half_open(address, deadline).await;
        let fail = |cause| ProbeFailure::Tcp {
            address: address.clone(),
            cause,
        };
        let published = tested.map_err(fail)?;
        let mut success = probe_success("accepts connections", "");
        if endpoints.is_empty() {
            return Ok(success);
        }
        let published = may_confirm.then_some(published);
        let state = tcp::check_listening(
            published,
            endpoints,
            deadline,
            &mut self.is_other_container_ip,
        )
        .await;
        let state = state.map_err(|cause| {
            let address = endpoints[0];
            fail(DialError::Connect { address, cause })
        })?;
        match state {
            ListenerPresence::Present => {}
            ListenerPresence::Absent(endpoint) => {
                return Err(ProbeFailure::NoListener {
                    address: address.clone(),
                    endpoint,
                });
            }
            ListenerPresence::Unreached(reason) => {
                success.notice = Some(unreachable_notice(&reason));
            }
        }
        Ok(success)
    }

    async fn http_get(
        &self,
        url: &str,
        headers: &HeaderMap,
        limit: Duration,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        let response = self.http.get(url, headers.clone(), limit).await?;
        // Drop the body if headers were sent: they may be credentials, which a server could echo in
        // part or in another form.
        let body = match headers.is_empty() {
            true => String::from_utf8_lossy(&response.body_preview)
                .trim()
                .to_owned(),
            false => String::new(),
        };
        if (200..300).contains(&response.status) {
            return Ok(probe_success(&format!("status {}", response.status), &body));
        }
        Err(ProbeFailure::Status {
            url: without_credentials(url),
            status: response.status,
            body,
        })
    }
}

fn probe_success(summary: &str, output: &str) -> ProbeSuccess {
    ProbeSuccess {
        summary: summary.to_owned(),
        output: output.to_owned(),
        notice: None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use net::resolver::Resolver;

    /// Returns the output of a check with these headers, against a server whose error quotes part
    /// of the token.
    async fn output(headers: HeaderMap) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let response =
                b"HTTP/1.1 403 Forbidden\r\ncontent-length: 19\r\n\r\nunknown token: s3cr";
            stream.write_all(response).await.unwrap();
        };
        let mut prober = Prober::new(Dialer::new(Resolver::default()), ProcessReaper::default());
        let check = Check::HttpGet { url, headers };
        let run = prober.run(&check, Duration::from_secs(30));
        let (result, ()) = tokio::join!(run, server);
        let failure = result.unwrap_err();
        assert!(failure.to_string().ends_with("answers 403, not 200 to 299"));
        failure.output().to_owned()
    }

    #[tokio::test]
    async fn check_with_headers_has_no_output() {
        let mut headers = HeaderMap::new();
        assert_eq!(output(headers.clone()).await, "unknown token: s3cr");
        headers.insert("authorization", "Bearer s3cr3t".parse().unwrap());
        assert_eq!(output(headers).await, "");
    }
}
