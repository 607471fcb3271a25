//! HTTP client for an agent's API. It opens one connection per request, limits every wait and every
//! body size, and formats errors as one line.

use std::{io, marker::PhantomData, time::Duration};

use config::read_unquoted_env_vars;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use net::{
    api_beacon,
    connector::{Deadline, DialError, Dialer},
    http_client::{HttpClient, HttpError, StreamingResponse},
    pem, percent_encoded,
    resolver::Resolver,
};
use problem::{CommandExitCode, Error, Problem, ProblemCode};
use rustls::pki_types::CertificateDer;
use serde::de::DeserializeOwned;
use sys::files::user_file;

use super::{
    address::{AgentEndpoint, ConnectionFlags, TrustedCertificates},
    events::Subscription,
};
use crate::terminal::text::escape_for_terminal;

/// Maximum size of a response body. A response with 100,000 instances is half as large.
pub const RESPONSE_BODY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Timeout for the connection and the response head; longer for commands that wait.
const RESPONSE_HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the response body.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes to read from an error response.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a file with certificates, in bytes.
const CERTIFICATE_FILE_BYTES_MAX: u64 = 4 << 20;

/// API client for one agent.
#[derive(Debug, Clone)]
pub(crate) struct AgentClient {
    /// Endpoint of the agent.
    pub(crate) endpoint: AgentEndpoint,
    client: HttpClient,
}

enum Method {
    Get,
    /// A POST request with an optional JSON body.
    Post(Option<String>),
}

/// An agent's raw JSON response, which is expected to deserialise as `T`.
#[derive(Debug)]
pub(crate) struct RawJsonResponse<T> {
    /// The JSON as received, including keys that this version does not know.
    pub(crate) text: String,
    url: String,
    content: PhantomData<T>,
}

impl<T: DeserializeOwned> RawJsonResponse<T> {
    /// Deserialises the response.
    pub(crate) fn deserialize(&self) -> Result<T, Error> {
        self.deserialize_as()
    }

    /// Deserialises the response as another type, such as one that keeps all keys.
    pub(crate) fn deserialize_as<U: DeserializeOwned>(&self) -> Result<U, Error> {
        sys::json::decode(&self.text).map_err(|error| {
            let problem = Problem::failed(
                "agent",
                format!("unexpected response from {}", self.url),
            )
            .with_cause(error)
            .with_remedy(
                "check that this address is a sidecar agent with the same version as this command",
            );
            problem.into()
        })
    }
}

impl AgentClient {
    /// Returns the client for the agent that the flags or the environment of this process select.
    pub(crate) fn from_connection(connection: &ConnectionFlags) -> Result<Self, Error> {
        Self::new(connection.select_endpoint(
            &read_unquoted_env_vars(),
            &api_beacon::published_api_addresses(),
        )?)
    }

    pub(crate) fn new(endpoint: AgentEndpoint) -> Result<Self, Error> {
        let resolver = Resolver::default();
        let dialer = match &endpoint.trust {
            TrustedCertificates::System => Ok(Dialer::new(resolver)),
            TrustedCertificates::Authorities(path) => read_certificates(path)
                .and_then(|all| Dialer::with_root_certificates(resolver, all))
                .map_err(|reason| format!("--ca {}: {reason}", path.display())),
            TrustedCertificates::Certificate(path) => read_certificates(path)
                .and_then(|mut all| Dialer::with_pinned_certificate(resolver, all.swap_remove(0)))
                .map_err(|reason| format!("SIDECAR_API_TLS_CERT={}: {reason}", path.display())),
        };
        let dialer = dialer.map_err(Error::usage)?;
        Ok(Self {
            endpoint,
            client: HttpClient::new(dialer),
        })
    }

    /// Subscribes to the changes that follow the one with the ID `after`, or else to those from now
    /// on.
    pub(crate) async fn subscribe_to_changes(
        &self,
        after: Option<&str>,
    ) -> Result<Subscription, Error> {
        let path = "/api/v2/events?topics=changes";
        let after = after.and_then(|id| HeaderValue::from_str(id).ok());
        let response = self
            .send_request(path, Method::Get, after, Duration::ZERO)
            .await?;
        if response.status != 200 {
            let problem = self.unexpected_response(path, "it did not return an event stream");
            return Err(problem.into());
        }
        Ok(Subscription::new(response))
    }

    /// Sends a GET request.
    pub(super) async fn get<T>(&self, path: &str) -> Result<RawJsonResponse<T>, Error> {
        Ok(self.json_response(
            path,
            self.request_text(path, Method::Get, Duration::ZERO).await?,
        ))
    }

    /// Sends a GET request. `extra_timeout` is added to the default response timeout.
    pub(super) async fn get_with_extra_time<T>(
        &self,
        path: &str,
        extra_timeout: Duration,
    ) -> Result<RawJsonResponse<T>, Error> {
        Ok(self.json_response(
            path,
            self.request_text(path, Method::Get, extra_timeout).await?,
        ))
    }

    /// Sends a POST request without a body. `extra_timeout` is added to the default response
    /// timeout.
    pub(super) async fn post_without_body<T>(
        &self,
        path: &str,
        extra_timeout: Duration,
    ) -> Result<RawJsonResponse<T>, Error> {
        self.post(path, None, extra_timeout).await
    }

    /// Like [`AgentClient::post_without_body`], with a JSON body.
    pub(super) async fn post<T>(
        &self,
        path: &str,
        json: Option<String>,
        extra_timeout: Duration,
    ) -> Result<RawJsonResponse<T>, Error> {
        Ok(self.json_response(
            path,
            self.request_text(path, Method::Post(json), extra_timeout)
                .await?,
        ))
    }

    fn json_response<T>(&self, path: &str, text: String) -> RawJsonResponse<T> {
        RawJsonResponse {
            text,
            url: self.endpoint.url(path),
            content: PhantomData,
        }
    }

    /// Returns the body of a successful response.
    async fn request_text(
        &self,
        path: &str,
        method: Method,
        extra_timeout: Duration,
    ) -> Result<String, Error> {
        let response = self.send_request(path, method, None, extra_timeout).await?;
        self.read_body(response, RESPONSE_BODY_BYTES_MAX, RESPONSE_BODY_TIMEOUT)
            .await
    }

    /// Sends a request. Returns the head of a successful response, or an error with the agent's
    /// reason.
    async fn send_request(
        &self,
        path: &str,
        method: Method,
        last_event: Option<HeaderValue>,
        extra_timeout: Duration,
    ) -> Result<StreamingResponse, Error> {
        let endpoint = &self.endpoint;
        let mut headers = HeaderMap::new();
        headers.extend(last_event.map(|id| (HeaderName::from_static("last-event-id"), id)));
        headers.extend(endpoint.token.clone().map(|token| (AUTHORIZATION, token)));
        let (url, deadline) = (
            endpoint.url(path),
            Deadline::after(RESPONSE_HEAD_TIMEOUT + extra_timeout),
        );
        let client = &self.client;
        let (is_command, json) = match method {
            Method::Get => (false, None),
            Method::Post(json) => (true, json),
        };
        let response = client.open_without_redirects(&url, is_command, json, headers, deadline);
        let response = response
            .await
            .map_err(|error| self.unreachable_error(&error))?;
        let status = response.status;
        if (200..300).contains(&status) {
            return Ok(response);
        }
        let error_body = self
            .read_body(response, ERROR_BODY_BYTES_MAX, RESPONSE_HEAD_TIMEOUT)
            .await?;
        let mut problem = match (status, error_message(&error_body)) {
            // The command's target does not exist (404), or is in a state that does not permit the
            // command (409).
            (404 | 409, Some(reason)) if is_command => Problem::failed("agent", reason),
            (404 | 409, Some(reason)) => {
                Problem::failed("agent", endpoint.to_string()).with_cause(reason)
            }
            (404 | 409, None) => self.unexpected_response(path, "no such path").with_remedy(
                "check that this address is a sidecar agent with the same version as this command",
            ),
            (401 | 403 | 421, reason) => {
                let what = format!("the agent at {endpoint} rejects the request");
                let reason = reason.unwrap_or_else(|| format!("status {status}"));
                let mut problem = Problem::failed("agent", what).with_cause(reason);
                if status == 403 && endpoint.token.is_none() && !endpoint.is_this_host() {
                    problem = problem.with_remedy(
                        "pass the token with --token-file or SIDECAR_API_TOKEN, or run the command on that host",
                    );
                }
                return Err(Error::new(CommandExitCode::Refused, problem));
            }
            (_, reason) => {
                let reason = reason.as_deref().unwrap_or("no reason given");
                self.unexpected_response(path, &format!("status {status}: {reason}"))
            }
        };
        problem.code = match status {
            404 => Some(ProblemCode::NotFound),
            503 => Some(ProblemCode::Unavailable),
            _ => None,
        };
        Err(problem.into())
    }

    async fn read_body(
        &self,
        head: StreamingResponse,
        limit: usize,
        time: Duration,
    ) -> Result<String, Error> {
        let body = head.read_body(limit, Deadline::after(time)).await;
        let body = body.map_err(|error| self.unreachable_error(&error))?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    fn unexpected_response(&self, path: &str, reason: &str) -> Problem {
        let (endpoint, path) = (&self.endpoint, path.split('?').next().unwrap_or(path));
        let what = format!("the agent at {endpoint} cannot answer {path}");
        Problem::failed("agent", what).with_cause(reason)
    }

    /// Returns the error for an agent that cannot be reached. It names the address, the cause and a
    /// remedy.
    fn unreachable_error(&self, error: &HttpError) -> Error {
        let refused = match self.endpoint.chosen_by {
            None => {
                "start the agent (`sudo systemctl start sidecar`), or select another one with --addr HOST[:PORT]"
            }
            Some(_) => {
                "check that the agent is running on that host, and that \
                 SIDECAR_HTTP_BIND allows remote connections"
            }
        };
        let not_http = match self.endpoint.scheme {
            "https" => "check that this is the agent's API port",
            _ => "check that this is the agent's API port, and add --tls if it uses TLS",
        };
        let (cause, remedy) = match error {
            HttpError::Dial { cause, .. } => match cause {
                DialError::Connect { cause, .. } => match cause.kind() {
                    io::ErrorKind::ConnectionRefused => ("connection refused".to_owned(), refused),
                    _ => (cause.to_string(), "check the address"),
                },
                DialError::Tls { .. } | DialError::TlsSetup { .. } => (
                    cause.to_string(),
                    "check that the agent uses TLS, and pass its CA certificate with --ca FILE",
                ),
                _ => (cause.to_string(), "check the address"),
            },
            HttpError::Timeout {
                timed_out: late, ..
            } => (
                late.to_string(),
                "check that no firewall blocks the port, and that the host is not overloaded",
            ),
            HttpError::InvalidResponse { reason, .. } => {
                (format!("no HTTP answer ({reason})"), not_http)
            }
            HttpError::OtherProtocol { .. } => {
                ("no HTTP answer (another protocol)".to_owned(), not_http)
            }
            other => (other.to_string(), "check the address"),
        };
        let endpoint = &self.endpoint;
        let others = Vec::from_iter(endpoint.others.iter().map(ToString::to_string));
        let remedy = match others.join(", ").as_str() {
            "" => remedy.to_owned(),
            others => format!("select an agent of this host with --addr: {others}"),
        };
        let problem = Problem::failed("agent", format!("cannot reach the agent at {endpoint}"))
            .with_code(ProblemCode::AgentUnreachable);
        Error::new(
            CommandExitCode::Unreachable,
            problem.with_cause(cause).with_remedy(remedy),
        )
    }
}

/// Appends a query string to `path`, leaving out the parameters whose value is `None`.
pub(super) fn with_query(path: &str, query: &[(&str, Option<&str>)]) -> String {
    let mut url = path.to_owned();
    for (name, value) in query {
        let separator = if url == path { '?' } else { '&' };
        url.extend(value.map(|value| format!("{separator}{name}={}", percent_encoded(value))));
    }
    url
}

/// Extracts the message of a JSON error response as one printable line.
fn error_message(document: &str) -> Option<String> {
    let value: serde_json::Value = sys::json::decode(document).ok()?;
    Some(escape_for_terminal(value.get("message")?.as_str()?))
}

/// Reads the certificates from a PEM file. Fails if it has none.
fn read_certificates(path: &std::path::Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = user_file::read_pem(path, CERTIFICATE_FILE_BYTES_MAX);
    let text = text.map_err(|error| error.to_string())?;
    pem::parse_certificates(text.as_bytes()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    #[tokio::test]
    async fn queries_and_commands_send_the_token() {
        let (mut agent, mut heads_rx) =
            scripted::start_mock_agent(ResponseScript::always_json("{}")).await;
        agent.endpoint.token = Some(HeaderValue::from_static("Bearer s3cret"));
        agent.get::<()>("/api/v2/hosts").await.unwrap();
        agent
            .post_without_body::<()>("/drain", Duration::ZERO)
            .await
            .unwrap();
        for line in ["GET /api/v2/hosts HTTP/1.1\r\n", "POST /drain HTTP/1.1\r\n"] {
            let head = heads_rx.recv().await.unwrap();
            assert!(head.starts_with(line), "{head}");
            assert!(head.contains("authorization: Bearer s3cret\r\n"), "{head}");
        }
    }

    #[tokio::test]
    async fn rejections_have_their_exit_code_and_an_escaped_message() {
        let error_body = |status| {
            ResponseScript::always_status(status, r#"{"message":"no \u001b[31m","status":"error"}"#)
        };
        for (status, exit) in [(401, 4), (403, 4), (421, 4), (500, 1), (404, 1)] {
            let (agent, _heads_rx) = scripted::start_mock_agent(error_body(status)).await;
            let failure = agent.get::<()>("/x").await.unwrap_err();
            assert_eq!(failure.exit as u8, exit, "{failure}");
            let text = failure.to_string();
            assert!(text.contains(r"no \u{1b}[31m"), "{text}");
            assert!(text.contains(&agent.endpoint.to_string()), "{text}");
        }
        let (agent, _heads_rx) =
            scripted::start_mock_agent(ResponseScript::always_status(404, "404 page not found\n"))
                .await;
        let failure = agent.get::<()>("/x").await.unwrap_err();
        assert!(failure.to_string().contains("no such path"), "{failure}");
    }

    #[tokio::test]
    async fn connection_errors_have_cause_and_remedy() {
        let (mut agent, _heads_rx) =
            scripted::start_mock_agent(ResponseScript::always_raw("220 mail.example ESMTP\r\n"))
                .await;
        let failure = agent.get::<()>("/x").await.unwrap_err();
        assert_eq!(failure.exit, CommandExitCode::Unreachable);
        assert!(
            failure
                .to_string()
                .contains("check that this is the agent's API port")
        );
        // No process listens on this port.
        agent.endpoint.address.port = 1;
        let failure = agent.get::<()>("/x").await.unwrap_err();
        assert_eq!(failure.exit, CommandExitCode::Unreachable);
        assert_eq!(
            failure.to_string(),
            "cannot reach the agent at 127.0.0.1:1: connection refused; start the \
             agent (`sudo systemctl start sidecar`), or select another one with --addr HOST[:PORT]"
        );
    }

    #[tokio::test]
    async fn redirects_are_not_followed_with_a_token() {
        let redirect = "HTTP/1.1 307 X\r\nlocation: /elsewhere\r\ncontent-length: 0\r\n\r\n";
        let (mut agent, mut heads_rx) =
            scripted::start_mock_agent(ResponseScript::always_raw(redirect)).await;
        agent.endpoint.token = Some(HeaderValue::from_static("Bearer s3cret"));
        let failure = agent
            .post_without_body::<()>("/x", Duration::ZERO)
            .await
            .unwrap_err();
        assert!(failure.to_string().contains("it redirects to"), "{failure}");
        heads_rx.recv().await.unwrap();
        assert!(heads_rx.try_recv().is_err(), "a second request");
    }

    #[tokio::test]
    async fn only_the_given_certificate_authority_is_trusted() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let root = &include_bytes!("../../../../base/net/tests/vectors/tls/root.der")[..];
        let leaf = &include_bytes!("../../../../base/net/tests/vectors/tls/localhost.der")[..];
        let other = &include_bytes!("../../../../base/net/tests/vectors/tls/authority.der")[..];
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let acceptor = net::test_tls::acceptor(b"http/1.1");
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let Ok(mut stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}";
                let _ = stream.write_all(response).await;
                let _ = stream.shutdown().await;
            }
        });
        let host = "127.0.0.1".to_owned();
        let mut endpoint = AgentEndpoint::remote(net::connector::Address { host, port });
        endpoint.scheme = "https";
        let file = tempfile::NamedTempFile::new().unwrap();
        let authorities = TrustedCertificates::Authorities(file.path().into());
        // With a pinned certificate the server name does not matter, but any other certificate is
        // rejected.
        let pinned = TrustedCertificates::Certificate(file.path().into());
        for (trust, certificate, expected) in [
            (&authorities, root, Ok("{}")),
            (&authorities, other, Err(CommandExitCode::Unreachable)),
            (
                &TrustedCertificates::System,
                root,
                Err(CommandExitCode::Unreachable),
            ),
            (&pinned, leaf, Ok("{}")),
            (&pinned, root, Err(CommandExitCode::Unreachable)),
        ] {
            let pem = data_encoding::BASE64.encode(certificate);
            let pem = format!("-----BEGIN CERTIFICATE-----\n{pem}\n-----END CERTIFICATE-----\n");
            std::fs::write(&file, pem).unwrap();
            endpoint.trust = trust.clone();
            let response = AgentClient::new(endpoint.clone())
                .unwrap()
                .get::<()>("/x")
                .await;
            let body = response.as_ref().map(|document| &*document.text);
            assert_eq!(body.map_err(|failure| failure.exit), expected, "{trust:?}");
        }
        std::fs::write(&file, "nothing").unwrap();
        endpoint.trust = authorities;
        let failure = AgentClient::new(endpoint).unwrap_err().to_string();
        assert!(failure.contains("no certificate in it"), "{failure}");
    }
}
