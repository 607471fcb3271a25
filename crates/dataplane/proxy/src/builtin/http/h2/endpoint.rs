//! Forwards the request of an HTTP/2 client to an endpoint over HTTP/2.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Instant,
};

use h2::{Reason, RecvStream, client::ResponseFuture};
use hyper::{Request, Response, Uri, Version, header, http::request};

use super::{
    super::{
        attempt::{Attempt, AttemptError},
        exchange::{EndpointSide, HttpExchange},
        host_watch::WatchedConnection,
        upload::{RequestBodyUpload, UploadProgress},
    },
    body::{self, BodyPart, BodySource as _, H2Body},
    client::{H2Request, H2Responder},
    grpc,
};
use crate::{
    builtin::{
        attempts::Failure, http::error_responses::ProxyError, upstream::h2_pool::ReservedStream,
    },
    lost_host_signs::is_host_unreachable,
};

/// Sends a request on a new stream, and relays the response.
///
/// # Errors
/// When the endpoint does not respond.
pub(super) async fn forward_over_http2(
    mut link: ReservedStream,
    client: &mut H2Responder<'_>,
    request: &mut H2Request,
    exchange: &mut HttpExchange<'_>,
    attempt: &Attempt<'_>,
) -> Result<(), AttemptError> {
    let ready = poll_fn(|cx| link.sender.poll_ready(cx)).await;
    let head = to_h2_request(&request.head).ok_or(ProxyError::ConnectionTerminated)?;
    let progress = UploadProgress::new(!request.body.is_empty());
    let sent = ready.and_then(|()| link.sender.send_request(head, !progress.has_body));
    let (response, mut to) = sent.map_err(|_| AttemptError::Stale)?;
    let sending = pin!(async {
        let on_part = |part: &BodyPart| {
            if let BodyPart::Data { bytes, .. } = part {
                progress.record_sent_bytes(bytes.len());
            }
        };
        let sent = body::send_body(&mut request.body, &mut to, on_part).await;
        if sent.is_err() {
            // A reset with `NO_ERROR` means that the endpoint needs no more of the body (RFC 9113,
            // 8.1).
            let reset = poll_fn(|cx| Poll::Ready(to.poll_reset(cx))).await;
            if matches!(reset, Poll::Ready(Ok(Reason::NO_ERROR))) {
                progress.mark_endpoint_closing();
            }
        }
        progress.record_upload_result(sent)
    });
    let mut upload = RequestBodyUpload::new(sending, &progress);
    let mut endpoint = H2EndpointAttempt { attempt, response };
    let connection = WatchedConnection::Shared(&link.shared.socket);
    let waiting = exchange.await_response_head(
        attempt,
        client,
        &mut endpoint,
        connection,
        &mut upload,
        Instant::now(),
    );
    let (head, body) = waiting.await?.into_parts();
    let mut body = H2Body::new(body, false);
    let relaying = client.send_response(head, &mut body, &mut upload, exchange, attempt);
    relaying.await;
    Ok(())
}

/// HTTP/2 stream to an endpoint, on which one attempt waits for its response.
struct H2EndpointAttempt<'a> {
    attempt: &'a Attempt<'a>,
    response: ResponseFuture,
}

impl EndpointSide<H2Responder<'_>> for H2EndpointAttempt<'_> {
    type Head = Response<RecvStream>;

    /// Always ready: the head was handed to the connection when the stream was opened.
    fn poll_request_head_sent(&mut self, _: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        Poll::Ready(Ok(()))
    }

    fn poll_response_head(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut H2Responder<'_>,
    ) -> Poll<Result<Option<Self::Head>, AttemptError>> {
        if let Poll::Ready(Some(Ok(interim))) = self.response.poll_informational(cx) {
            client.send_1xx_response(interim.into_parts().0);
            return Poll::Ready(Ok(None));
        }
        let polled = Pin::new(&mut self.response).poll(cx);
        polled.map_ok(Some).map_err(|error| {
            let endpoint = self.attempt.selected.destination();
            tracing::debug!(%endpoint, %error, "an HTTP/2 request broke");
            match error.reason().filter(|_| error.is_remote()) {
                // In these two cases the endpoint has not processed the request, because it is
                // closing the connection or is overloaded.
                Some(_) if error.is_go_away() => AttemptError::Stale,
                Some(Reason::REFUSED_STREAM) => AttemptError::Stale,
                Some(reason)
                    if client.is_grpc && grpc::RESET_CODES_WITH_GRPC_STATUS.contains(&reason) =>
                {
                    client.respond.send_reset(reason);
                    ProxyError::StreamReset(reason).into()
                }
                // The crate `h2` does not tell which field it has rejected.
                None if error.is_library() && error.is_reset() => {
                    ProxyError::MalformedResponse(error.to_string().into()).into()
                }
                None if error.get_io().is_some_and(is_host_unreachable) => Failure::HostLost.into(),
                _ => Failure::Lost.into(),
            }
        })
    }
}

/// Converts a request to HTTP/2, with scheme and authority in its target.
fn to_h2_request(head: &request::Parts) -> Option<Request<()>> {
    let mut head = head.clone();
    let host = head.headers.remove(header::HOST)?;
    head.uri = Uri::builder()
        .scheme("http")
        .authority(host.as_bytes())
        .path_and_query(head.uri.path_and_query()?.clone())
        .build()
        .ok()?;
    head.version = Version::HTTP_2;
    Some(Request::from_parts(head, ()))
}
