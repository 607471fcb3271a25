//! The scrape port of a stand-in: serves Prometheus HTTP service discovery for the instances of its
//! service, and proxies scrapes to them.
//!
//! `GET /targets` lists the instances. Every target has the address of this port, plus a query
//! parameter that selects the instance. A scrape thus keeps the path, parameters and credentials
//! that the user's Prometheus job sets. Only instances of the stand-in's own service are reachable,
//! so the stand-in's Docker networks still control access to them.
//!
//! Each connection carries only one request. Otherwise Prometheus would reuse it for other targets,
//! which all have the same address.
//!
//! Source: <https://prometheus.io/docs/prometheus/latest/http_sd/>.

use std::{fmt::Write as _, io, sync::Arc, time::Duration};

use routes::{ScrapeTarget, ScrapeTargets};
use serde_json::Value;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

use crate::builtin::{
    link::{BorrowedProxyStream, ProxyStream},
    proxy_state::{ProxyState, acquire_client_permit},
    socket_options::SocketUse,
    tcp::connection::connect_directly,
    upstream::Upstream,
};

/// Query parameter of a scrape request that selects the target by its
/// [`target_query_value`].
const TARGET_QUERY_PARAMETER: &str = "sidecar_target";
/// Size limits of a request head. Prometheus sends five header fields, plus the user's credentials.
const REQUEST_HEAD_BYTES_MAX: usize = 16 * 1024;
const HEADER_FIELDS_MAX: usize = 64;
/// Maximum duration of a connection to the scrape port. By default, Prometheus gives up on a scrape
/// after only 10 s.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(120);

/// HTTP server on the scrape port of one stand-in.
#[derive(Debug)]
pub(super) struct ScrapeServer {
    pub(super) service: String,
    pub(super) targets_rx: watch::Receiver<Arc<ScrapeTargets>>,
    pub(super) shared: Arc<ProxyState>,
}

/// What to do with the bytes of a request head received so far.
#[derive(Debug, PartialEq, Eq)]
enum ScrapeRequestAction<'a> {
    /// More bytes are needed.
    Read,
    /// Respond directly, with this status and body.
    Respond(&'static str, String),
    /// Forward this rewritten request to the target instance.
    Forward(&'a ScrapeTarget, Vec<u8>),
}

impl ScrapeServer {
    /// Accepts clients until the task is aborted.
    pub(super) async fn run(self, listener: TcpListener) {
        let server = Arc::new(self);
        loop {
            let Ok((client, address)) = listener.accept().await else {
                server.shared.back_off_for_fd_shortage().await;
                continue;
            };
            let permit = acquire_client_permit(address, &server.shared).await;
            let own = server.clone();
            sys::task::spawn_tracked(&server.shared.connections, async move {
                let served = tokio::select! {
                    served = timeout(SCRAPE_TIMEOUT, own.serve(&client)) => matches!(served, Ok(Ok(()))),
                    () = own.shared.force_close.cancelled() => false,
                };
                if !served {
                    // Reset the connection, so that a truncated response does not look complete.
                    BorrowedProxyStream::Tcp(&client).reset_on_close();
                }
                drop(permit);
            });
        }
    }

    async fn serve(&self, client: &TcpStream) -> io::Result<()> {
        let client = BorrowedProxyStream::Tcp(client);
        let (mut buffer, mut length) = (vec![0; REQUEST_HEAD_BYTES_MAX], 0);
        let (status, body) = loop {
            match client.read(&mut buffer[length..]).await? {
                0 => return Ok(()),
                count => length += count,
            }
            let targets = self.targets_rx.borrow().get(&self.service).cloned();
            let targets = targets.unwrap_or_default();
            match decide_scrape_action(&buffer[..length], &self.service, &targets) {
                ScrapeRequestAction::Read => {}
                ScrapeRequestAction::Respond(status, body) => break (status, body),
                ScrapeRequestAction::Forward(target, request) => match self.connect(target).await {
                    Ok(instance) => return relay(client, &instance, &request, &mut buffer).await,
                    Err(error) => {
                        let text = format!("cannot reach {}: {error}\n", target_name(target));
                        break ("503 Service Unavailable", text);
                    }
                },
            }
        };
        let kind = match status {
            "200 OK" => "application/json",
            _ => "text/plain",
        };
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
        );
        client.write(response.as_bytes()).await
    }

    /// Connects to a target without the endpoint pool: a scrape is not counted as a call, and its
    /// failure ejects no endpoint.
    async fn connect(&self, target: &ScrapeTarget) -> io::Result<ProxyStream> {
        let no_route = || io::Error::other("its host is dead, or has no tunnel");
        let destination = target.destination().ok_or_else(no_route)?;
        let (shared, connect_timeout) = (&self.shared, self.shared.limits.connect_timeout_last);
        Ok(match destination.tunnel {
            Some(tunnel) => {
                let opening =
                    shared
                        .tunnels
                        .open_stream(destination.address, tunnel.tag, connect_timeout);
                ProxyStream::Tunnel(opening.await?)
            }
            None => {
                let upstream = Upstream::new(destination, Arc::default());
                ProxyStream::Tcp(
                    timeout(connect_timeout, connect_directly(&upstream, shared)).await??,
                )
            }
        })
    }
}

/// Sends `request` to the instance, and relays everything that the instance sends back to the
/// client.
async fn relay(
    client: BorrowedProxyStream<'_>,
    instance: &ProxyStream,
    request: &[u8],
    buffer: &mut [u8],
) -> io::Result<()> {
    instance.set_options(SocketUse::Relayed);
    let instance = instance.socket();
    instance.write(request).await?;
    let (mut next, mut may_send) = ([0], true);
    loop {
        tokio::select! {
            count = instance.read(buffer) => match count? {
                0 => return Ok(()),
                count => client.write(&buffer[..count]).await?,
            },
            count = client.read(&mut next), if may_send => match count? {
                0 => may_send = false,
                // The instance ignored `connection: close`, and the client is reusing the
                // connection. Abort it, so that the client repeats its request on a new one.
                _ => return Err(io::ErrorKind::ConnectionAborted.into()),
            },
        }
    }
}

/// Name of a target among those of its service, such as `web-01/540612366b7d:8000`.
fn target_name(target: &ScrapeTarget) -> String {
    format!("{}/{}:{}", target.hostname, target.id, target.port)
}

/// Returns the value of the query parameter [`TARGET_QUERY_PARAMETER`] that selects `target`. It
/// never needs URL escaping, whatever the host name.
fn target_query_value(target: &ScrapeTarget) -> String {
    let instance = routes::stable_instance_hash(&target.hostname, &target.id);
    format!("{instance:x}-{}", target.port)
}

/// Parses the bytes that a client has sent so far, and decides how to handle the request.
fn decide_scrape_action<'a>(
    bytes: &[u8],
    service: &str,
    targets: &'a [ScrapeTarget],
) -> ScrapeRequestAction<'a> {
    let refuse = |status, text: &str| ScrapeRequestAction::Respond(status, format!("{text}\n"));
    let mut fields = [httparse::EMPTY_HEADER; HEADER_FIELDS_MAX];
    let mut request = httparse::Request::new(&mut fields);
    match request.parse(bytes) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) if bytes.len() < REQUEST_HEAD_BYTES_MAX => {
            return ScrapeRequestAction::Read;
        }
        _ => return refuse("400 Bad Request", "expected a short request in HTTP/1"),
    }
    let field = |name: &str| {
        let mut fields = request.headers.iter();
        fields.find(|field| field.name.eq_ignore_ascii_case(name))
    };
    let has_body = field("content-length").is_some() || field("transfer-encoding").is_some();
    if request.method != Some("GET") || has_body {
        return refuse("400 Bad Request", "expected GET without a body");
    }
    let uri = request.path.unwrap_or_default();
    let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let value = |pair: &'_ str, name| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned());
    let parameter = |name| pairs.clone().find_map(|pair| value(pair, name));
    let Some(wanted) = parameter(TARGET_QUERY_PARAMETER) else {
        let address = field("host").and_then(|field| str::from_utf8(field.value).ok());
        return match (
            path,
            address,
            parameter("port").map(|port| port.parse()).transpose(),
        ) {
            ("/targets", Some(address), Ok(port)) => ScrapeRequestAction::Respond(
                "200 OK",
                targets_json(service, targets, address, port),
            ),
            ("/targets", ..) => refuse(
                "400 Bad Request",
                "expected a Host header, and a number as port",
            ),
            _ => refuse(
                "404 Not Found",
                "this is the scrape port of a stand-in; try /targets",
            ),
        };
    };
    let Some(target) = targets
        .iter()
        .find(|target| target_query_value(target) == wanted)
    else {
        return refuse(
            "404 Not Found",
            "this instance has gone, or is one of another service",
        );
    };
    let (mut head, mut separator) = (format!("GET {path}"), '?');
    for pair in pairs.filter(|pair| value(pair, TARGET_QUERY_PARAMETER).is_none()) {
        head.push(std::mem::replace(&mut separator, '&'));
        head.push_str(pair);
    }
    let minor = request.version.unwrap_or(1);
    let _ = write!(head, " HTTP/1.{minor}\r\nconnection: close\r\n");
    let mut head = head.into_bytes();
    for field in request.headers.iter() {
        if !field.name.eq_ignore_ascii_case("connection") {
            for part in [field.name.as_bytes(), b": ", field.value, b"\r\n"] {
                head.extend_from_slice(part);
            }
        }
    }
    head.extend_from_slice(b"\r\n");
    ScrapeRequestAction::Forward(target, head)
}

/// Returns the JSON body for service discovery, with the targets of one `port` or of all ports.
fn targets_json(
    service: &str,
    targets: &[ScrapeTarget],
    address: &str,
    port: Option<u16>,
) -> String {
    let (project, service) = service.rsplit_once('/').unwrap_or(("", service));
    let quoted = |text: &str| Value::from(text).to_string();
    let (address, project, service) = (quoted(address), quoted(project), quoted(service));
    let mut groups = Vec::new();
    for target in targets
        .iter()
        .filter(|target| port.is_none_or(|port| port == target.port))
    {
        let (host, version) = (quoted(&target.hostname), quoted(&target.version));
        let (key, token) = (quoted(&target_name(target)), target_query_value(target));
        groups.push(format!(
            r#"{{"targets":[{address}],"labels":{{"instance":{key},"project":{project},"service":{service},"host":{host},"version":{version},"__param_{TARGET_QUERY_PARAMETER}":"{token}"}}}}"#
        ));
    }
    format!("[{}]\n", groups.join(",\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn targets() -> Vec<ScrapeTarget> {
        let target =
            |port| json!({ "hostname": "a \"b\"", "id": "0f", "version": "1.2", "port": port });
        serde_json::from_value(json!([target(8000), target(9100)])).unwrap()
    }

    #[test]
    fn targets_of_a_port_have_the_address_of_the_request() {
        let targets = targets();
        let request = b"GET /targets?port=9100 HTTP/1.1\r\nHost: api:27777\r\n\r\n";
        let ScrapeRequestAction::Respond("200 OK", body) =
            decide_scrape_action(request, "shop/api", &targets)
        else {
            panic!("no list");
        };
        let labels = json!({
            "instance": "a \"b\"/0f:9100", "project": "shop", "service": "api", "host": "a \"b\"", "version": "1.2",
            "__param_sidecar_target": target_query_value(&targets[1]),
        });
        let document: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(
            document,
            json!([{ "targets": ["api:27777"], "labels": labels }])
        );
    }

    #[test]
    fn instance_gets_one_request_without_the_parameter() {
        let targets = targets();
        let request = format!(
            "GET /m?{TARGET_QUERY_PARAMETER}={}&x=1&y HTTP/1.1\r\nConnection: keep-alive\r\nAuthorization: a\r\n\r\nGET / HTTP/1.1\r\n\r\n",
            target_query_value(&targets[1])
        );
        let expected = b"GET /m?x=1&y HTTP/1.1\r\nconnection: close\r\nAuthorization: a\r\n\r\n";
        assert_eq!(
            decide_scrape_action(request.as_bytes(), "shop/api", &targets),
            ScrapeRequestAction::Forward(&targets[1], expected.to_vec())
        );
    }

    #[test]
    fn other_requests_reach_no_instance() {
        let targets = targets();
        let token = target_query_value(&targets[0]);
        let other_port = token.replace("-8000", "-22");
        for (request, expected) in [
            (
                format!("GET /?{TARGET_QUERY_PARAMETER}={other_port} HTTP/1.1\r\n\r\n"),
                "404",
            ),
            (
                format!("POST /?{TARGET_QUERY_PARAMETER}={token} HTTP/1.1\r\n\r\n"),
                "400",
            ),
            (
                format!(
                    "GET /?{TARGET_QUERY_PARAMETER}={token} HTTP/1.1\r\nContent-Length: 1\r\n\r\n"
                ),
                "400",
            ),
            ("GET /metrics HTTP/1.1\r\n\r\n".to_owned(), "404"),
            (
                "GET /targets?port=http HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(),
                "400",
            ),
            (
                format!("GET /{}", "a".repeat(REQUEST_HEAD_BYTES_MAX)),
                "400",
            ),
        ] {
            let step = decide_scrape_action(request.as_bytes(), "shop/api", &targets);
            let is_refused = matches!(step, ScrapeRequestAction::Respond(status, _) if status.starts_with(expected));
            assert!(is_refused, "{request}: {step:?}");
        }
        assert_eq!(
            decide_scrape_action(b"GET /targ", "shop/api", &targets),
            ScrapeRequestAction::Read
        );
    }
}
