//! Builds each kind of check from its arguments, after their templates are evaluated. Pure.

use catalog::Protocol;
use discovery::{Diagnostic, Instance};
use net::{
    connector::Address,
    http_client::{
        HeaderMap, HeaderName, HeaderValue, HttpError, redact_reason, validate_url,
        without_credentials,
    },
};
use sys::subprocess::shell_words;

use super::{Check, GrpcTarget, HEADER_LABEL_PREFIX, port};

/// Builds an `HttpGet` check, validating the URL.
pub(super) fn http_get_check(url: String, headers: HeaderMap) -> Result<Check, String> {
    if url.trim().is_empty() {
        return Err("HttpGet needs a URL as its argument".to_owned());
    }
    match validate_url(&url) {
        Ok(()) => Ok(Check::HttpGet { url, headers }),
        Err(HttpError::InvalidUrl { url, reason }) => {
            Err(format!("{url:?} is not a valid URL ({reason})"))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// HTTP headers that describe the connection or the request body. The HTTP client sets them, so
/// users cannot.
const RESERVED_HEADERS: [&str; 4] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "upgrade",
];
/// Maximum number of configured header fields.
pub const HEADERS_MAX: usize = 64;

/// Header fields of an HTTP check. Invalid ones are left out, with a notice.
pub(super) fn parse_headers(instance: &Instance, notices: &mut Vec<Diagnostic>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in &instance.check.headers.0 {
        // Only as bytes may a value have letters outside ASCII.
        let field = (
            name.parse::<HeaderName>(),
            HeaderValue::from_bytes(value.as_bytes()),
        );
        let reason = match field {
            (Ok(name), _) if RESERVED_HEADERS.contains(&name.as_str()) => {
                "the agent sets this field"
            }
            _ if headers.len() == HEADERS_MAX => "there are more than 64",
            (Ok(name), Ok(mut value)) => {
                value.set_sensitive(true);
                headers.insert(name, value);
                continue;
            }
            (Err(_), _) => "this is not the name of a header field",
            (_, Err(_)) => "its value has characters that are not allowed in header fields",
        };
        let text = format!("header {name:?} of the health check is ignored because {reason}");
        notices.push(
            Diagnostic::new(text).with_label_removal_fix(&format!("{HEADER_LABEL_PREFIX}{name}")),
        );
    }
    headers
}

/// Builds an `External` check from a command line.
pub(super) fn external_check(line: &str) -> Result<Check, String> {
    match shell_words::split(line) {
        Ok(words) if words.is_empty() => {
            Err("External needs a command line as its argument".to_owned())
        }
        Ok(words) => Ok(Check::External { words }),
        Err(error) => Err(format!(
            "command line {:?}: {error}",
            without_credentials(line)
        )),
    }
}

/// Builds a `Tcp` check from `host:port` or `tcp://host:port`.
pub(super) fn tcp_check(text: &str, instance: &Instance) -> Result<Check, String> {
    let authority = text.strip_prefix("tcp://").unwrap_or(text);
    let address = Address::parse(authority).map_err(|error| {
        let error = redact_reason(text, error);
        let text = without_credentials(text);
        format!("Tcp needs host:port as its argument, not {text:?} ({error})")
    })?;
    let container = port::container_endpoints(instance, &address);
    Ok(Check::Tcp {
        address,
        container,
        may_confirm: !instance.is_unlabelled,
    })
}

/// Builds the default check for an instance of a multi-host project. The check passes if any of the
/// instance's TCP ports is open.
///
/// Returns `None` if the container declares no TCP port. Undeclared ports on which it was seen
/// listening are not enough: a worker may open a port briefly, and has not failed when it closes
/// it.
pub(super) fn any_open_port_check(instance: &Instance) -> Option<Check> {
    let ports = instance.record.port_list().iter();
    let ports =
        ports.filter(|port| port.has_host_only_address() && port.protocol() == Some(Protocol::Tcp));
    ports
        .clone()
        .find(|port| !port.is_routed_by_name() || instance.container_ports.contains(&port.port))?;
    let mut addresses = ports.map(|port| Address {
        host: port.ip.clone(),
        port: port.port,
    });
    let first = addresses.next()?;
    let others = addresses.filter(|other| *other != first).collect();
    Some(Check::AnyTcp { first, others })
}

/// Builds a `Grpc` check from `[scheme://]host:port[/service]`. The scheme is `grpc` or `http`, or
/// `grpcs` or `https` for TLS.
pub(super) fn grpc_check(text: &str) -> Result<Check, String> {
    let fail = |error: String| {
        let error = redact_reason(text, error);
        let text = without_credentials(text);
        format!("Grpc needs host:port or host:port/service as its argument, not {text:?} ({error})")
    };
    let (scheme, rest) = text.split_once("://").unwrap_or(("grpc", text));
    let encrypted = match scheme {
        "grpc" | "http" => false,
        "grpcs" | "https" => true,
        other => {
            return Err(fail(format!(
                "its scheme {other:?} is not grpc, grpcs, http or https"
            )));
        }
    };
    let (authority, service) = rest.split_once('/').unwrap_or((rest, ""));
    Ok(Check::Grpc {
        target: GrpcTarget {
            address: Address::parse(authority).map_err(fail)?,
            encrypted,
            service: service.to_owned(),
        },
    })
}

/// Builds a check that uses the result of Docker's own health check.
pub(super) fn docker_check(instance: &Instance) -> Result<Check, String> {
    let health = instance.docker_health.clone().ok_or(
        "Docker uses the HEALTHCHECK of the container's image, but this instance has none",
    )?;
    Ok(Check::Docker { health })
}

/// Builds a check that uses a pod's readiness.
pub(super) fn kubernetes_check(instance: &Instance) -> Result<Check, String> {
    let readiness = instance
        .docker_health
        .clone()
        .ok_or("Kubernetes uses the readiness of a pod, but this instance is not a pod")?;
    Ok(Check::Kubernetes { readiness })
}
