//! Client for `grpc.health.v1.Health/Check`, with a new connection for each call.
//!
//! Not a general gRPC client: the check is one unary call, so this module frames its two messages
//! itself. HTTP/2 is hyper's.
//! Sources: the gRPC health checking protocol (`grpc/health/v1/health.proto`) and "gRPC over
//! HTTP2".

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    HeaderMap, Request, StatusCode,
    body::Incoming,
    client::conn::http2,
    header::{CONTENT_TYPE, TE, USER_AGENT},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use net::{
    connector::{AlpnProtocol, Deadline, DialError, Dialer, TimedOut},
    http_client::{USER_AGENT_VALUE, format_error_chain},
    http_connection::Stream,
};
use prost::Message as _;
use tokio_util::task::AbortOnDropHandle;

use super::check::GrpcTarget;

/// Maximum size of a response body, in bytes. A valid response is 7 bytes long.
const RESPONSE_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of the headers or trailers, in bytes.
const RESPONSE_HEADER_BYTES_MAX: u32 = 16 * 1024;
/// Maximum length of an error message that is kept, in characters.
const ERROR_MESSAGE_CHARS_MAX: usize = 256;

/// Reason why a server does not count as serving.
#[derive(Debug, thiserror::Error)]
pub(super) enum GrpcError {
    /// The connection failed.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The response is not valid HTTP/2 or not gRPC.
    #[error("no gRPC response: {reason}")]
    InvalidResponse {
        /// Why the response is invalid.
        reason: String,
    },
    /// The server returned a gRPC error status.
    #[error("gRPC status {name}: {message:?}")]
    Status {
        /// The gRPC status code, as its number and name.
        name: String,
        /// The error message that the server sent with the gRPC status.
        message: String,
    },
    /// The server responded with a status other than `SERVING`.
    #[error("its status is {status}, not SERVING")]
    NotServing {
        /// The serving status that the server reported, as named in the gRPC health protocol.
        status: &'static str,
    },
}

impl From<TimedOut> for GrpcError {
    fn from(late: TimedOut) -> Self {
        Self::Dial(late.into())
    }
}

/// Calls the server once; succeeds if the response is `SERVING`.
pub(super) async fn check_serving(
    dialer: &Dialer,
    target: &GrpcTarget,
    deadline: Deadline,
) -> Result<(), GrpcError> {
    let stream = dialer.connect(&target.address, deadline).await?;
    if target.encrypted {
        let host = &target.address.host;
        let stream = dialer
            .start_tls(stream, host, AlpnProtocol::Http2, deadline)
            .await?;
        call_health_check(Box::new(stream), target, deadline).await
    } else {
        call_health_check(Box::new(stream), target, deadline).await
    }
}

async fn call_health_check(
    stream: Box<dyn Stream>,
    target: &GrpcTarget,
    deadline: Deadline,
) -> Result<(), GrpcError> {
    let broken = |error: hyper::Error| GrpcError::InvalidResponse {
        reason: format_error_chain(&error),
    };
    let handshake = http2::Builder::new(TokioExecutor::new())
        .max_header_list_size(RESPONSE_HEADER_BYTES_MAX)
        .handshake(TokioIo::new(stream));
    let (mut sender, connection) = deadline
        .run_until_deadline("opening HTTP/2", handshake)
        .await?
        .map_err(broken)?;
    // The connection task is aborted when this function returns. Its errors can be ignored here,
    // since the request fails with them too.
    let _connection = AbortOnDropHandle::new(sys::task::spawn(async move {
        let _ = connection.await;
    }));
    let request = build_request(target)?;
    let waiting = "waiting for the answer";
    let response = deadline
        .run_until_deadline(waiting, sender.send_request(request))
        .await?
        .map_err(broken)?;
    if response.status() != StatusCode::OK {
        let reason = format!("HTTP status {}", response.status().as_u16());
        return Err(GrpcError::InvalidResponse { reason });
    }
    // A call that fails at once has its status in the headers.
    parse_grpc_status(response.headers()).unwrap_or(Ok(()))?;
    let kind = response.headers().get(CONTENT_TYPE);
    if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        let reason = format!("its content type is {kind:?}, not application/grpc");
        return Err(GrpcError::InvalidResponse { reason });
    }
    let (message, trailers) = deadline
        .run_until_deadline(waiting, read_response(response.into_body()))
        .await??;
    match parse_grpc_status(&trailers) {
        Some(status) => status?,
        None => {
            let reason = "it ended without a gRPC status".to_owned();
            return Err(GrpcError::InvalidResponse { reason });
        }
    }
    match serving_status(&message)? {
        "SERVING" => Ok(()),
        status => Err(GrpcError::NotServing { status }),
    }
}

fn build_request(target: &GrpcTarget) -> Result<Request<Full<Bytes>>, GrpcError> {
    let scheme = if target.encrypted { "https" } else { "http" };
    let uri = format!(
        "{scheme}://{}/grpc.health.v1.Health/Check",
        target.address.authority()
    );
    Request::post(uri)
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .header(USER_AGENT, USER_AGENT_VALUE)
        .body(Full::new(encode_request(&target.service)))
        .map_err(|error| GrpcError::InvalidResponse {
            reason: error.to_string(),
        })
}

#[derive(prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Encodes the request as one uncompressed gRPC message.
fn encode_request(service: &str) -> Bytes {
    let service = service.to_owned();
    let message = HealthCheckRequest { service }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), &message].concat().into()
}

/// Reads the whole response, up to a limit, and its trailers.
async fn read_response(mut body: Incoming) -> Result<(Bytes, HeaderMap), GrpcError> {
    let broken = |reason: String| GrpcError::InvalidResponse { reason };
    let (mut message, mut trailers) = (BytesMut::new(), HeaderMap::new());
    while let Some(frame) = body.frame().await {
        match frame
            .map_err(|error| broken(format_error_chain(&error)))?
            .into_data()
        {
            Ok(data) if message.len() + data.len() > RESPONSE_BYTES_MAX => {
                return Err(broken(format!(
                    "it is longer than {RESPONSE_BYTES_MAX} bytes"
                )));
            }
            Ok(data) => message.extend_from_slice(&data),
            Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
        }
    }
    Ok((message.freeze(), trailers))
}

/// Status of the call, if these headers or trailers contain one.
fn parse_grpc_status(headers: &HeaderMap) -> Option<Result<(), GrpcError>> {
    let number = headers.get("grpc-status")?.to_str().unwrap_or("?");
    if number == "0" {
        return Some(Ok(()));
    }
    let message = headers
        .get("grpc-message")
        .map_or(&b""[..], |value| value.as_bytes());
    let message = String::from_utf8_lossy(message);
    let name = match number {
        "1" => "1 CANCELLED",
        "2" => "2 UNKNOWN",
        "3" => "3 INVALID_ARGUMENT",
        "4" => "4 DEADLINE_EXCEEDED",
        "5" => "5 NOT_FOUND (there is no such service)",
        "7" => "7 PERMISSION_DENIED",
        "8" => "8 RESOURCE_EXHAUSTED",
        "12" => "12 UNIMPLEMENTED (it has no grpc.health.v1.Health)",
        "13" => "13 INTERNAL",
        "14" => "14 UNAVAILABLE",
        "16" => "16 UNAUTHENTICATED",
        other => other,
    };
    Some(Err(GrpcError::Status {
        name: name.to_owned(),
        message: message.chars().take(ERROR_MESSAGE_CHARS_MAX).collect(),
    }))
}

/// Decodes `HealthCheckResponse { ServingStatus status = 1 }` from one message.
fn serving_status(framed: &[u8]) -> Result<&'static str, GrpcError> {
    let broken = |reason: &str| GrpcError::InvalidResponse {
        reason: reason.to_owned(),
    };
    let (head, message) = framed
        .split_at_checked(5)
        .ok_or_else(|| broken("it is shorter than a gRPC message"))?;
    if head[0] != 0 {
        return Err(broken("it is compressed, which was not requested"));
    }
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
    if usize::try_from(length) != Ok(message.len()) {
        return Err(broken("it is not exactly one gRPC message"));
    }
    let HealthCheckResponse { status } = HealthCheckResponse::decode(message)
        .map_err(|_| broken("it is not a HealthCheckResponse"))?;
    Ok(match status {
        0 => "UNKNOWN",
        1 => "SERVING",
        2 => "NOT_SERVING",
        3 => "SERVICE_UNKNOWN",
        _ => "a status that the protocol does not know",
    })
}

#[cfg(test)]
mod tests;
