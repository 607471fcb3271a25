//! Determines whether a gRPC call has failed. The HTTP status does not show that, since it is 200
//! for failed calls too (gRPC's `PROTOCOL-HTTP2.md`).
//!
//! If an instance resets a stream with `CANCEL`, `ENHANCE_YOUR_CALM` or `INADEQUATE_SECURITY`, the
//! client gets that code.

use std::time::{Duration, Instant};

use h2::Reason;
use hyper::HeaderMap;

use crate::builtin::{balance::Outcome, metrics::call::ClientDeadline};

/// RST_STREAM error codes that a gRPC client maps to a specific status (`CANCELLED`,
/// `RESOURCE_EXHAUSTED`, `PERMISSION_DENIED`). Any other code counts as an error of the instance.
pub(super) const RESET_CODES_WITH_GRPC_STATUS: [Reason; 3] = [
    Reason::CANCEL,
    Reason::ENHANCE_YOUR_CALM,
    Reason::INADEQUATE_SECURITY,
];

/// Returns the outcome that `grpc-status` in these headers or trailers stands for; `None` if it is
/// `OK` or missing. The errors are `UNKNOWN`, `DEADLINE_EXCEEDED`, `INTERNAL`, `UNAVAILABLE` and
/// `DATA_LOSS`.
pub(in crate::builtin) fn bad_outcome(fields: &HeaderMap) -> Option<Outcome> {
    match fields.get("grpc-status")?.as_bytes() {
        b"0" => None,
        b"2" | b"4" | b"13" | b"14" | b"15" => Some(Outcome::Failed),
        _ => Some(Outcome::Declined),
    }
}

/// Returns the client's deadline, from the request's `grpc-timeout` header.
pub(super) fn parse_client_deadline(fields: &HeaderMap, started: Instant) -> ClientDeadline {
    let timeout = fields.get("grpc-timeout");
    let timeout = timeout.and_then(|value| parse_timeout(value.to_str().ok()?));
    // Subtract a tenth as a margin: the client's timer started earlier than `started`, and its
    // cancellation may travel faster than its request did.
    let deadline = timeout.and_then(|timeout| started.checked_add(timeout - timeout / 10));
    deadline.map_or(ClientDeadline::Never, ClientDeadline::At)
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_a_number_and_a_unit() {
        let millis = [
            "2M",
            "1500m",
            "999000u",
            "",
            "S",
            "5",
            "-1S",
            "99999999999H",
        ]
        .map(|text| parse_timeout(text).map(|timeout| timeout.as_millis()));
        assert_eq!(millis[..3], [Some(120_000), Some(1500), Some(999)]);
        assert_eq!(millis[3..], [None; 5]);
    }
}
