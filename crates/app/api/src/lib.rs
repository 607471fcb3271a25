//! The agent's external interfaces: HTTP API and web UI, metrics, and webhooks.
//!
//! They all read snapshots and status values that other parts of the agent publish. Only the
//! commands in the `http` module change state; they are passed to the responsible component, such
//! as the catalog writer.

pub mod api_tokens;
pub mod cluster_problems;
pub mod durations;
pub mod explain;
pub mod http;
mod local_state;
pub mod local_status;
pub mod metrics;
#[cfg(target_os = "linux")]
pub mod profiler;
mod redaction;
pub mod schema;
pub mod webhooks;

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    pub use crate::{
        api_tokens::TOKENS_PER_FILE_MAX,
        http::commands::{DRAIN_TIMEOUT_MAX, HOST_CONFIRMATION_WAIT_MAX},
        http::connection::{
            BUFFER_BYTES_MAX, REQUEST_HEAD_TIMEOUT, REQUEST_HEADERS_MAX, WRITE_TIMEOUT,
        },
        http::limits::{NON_STREAMING_CONNECTIONS_MAX, STREAMING_CLIENTS_MAX},
        http::profile::PROFILE_SECONDS_MAX,
        http::request_body::REQUEST_BODY_BYTES_MAX,
        http::v2::event_log::RETAINED_CHANGES_MAX,
        http::v2::wait::{INSTANCES_PER_WAIT_MAX, WAIT_TIMEOUT_MAX},
        metrics::outages::SERVICES_IN_METRICS_MAX,
        metrics::plane::ENDPOINTS_IN_METRICS_MAX,
        webhooks::LISTENERS_MAX,
    };
}

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};

fn gzip(plain: &[u8]) -> Vec<u8> {
    // Use the fastest compression level. The API's documents shrink to about a tenth at any level,
    // and the highest level takes ten times as long.
    let mut encoder = GzEncoder::new(Vec::with_capacity(plain.len() / 8), Compression::fast());
    let compressed = encoder.write_all(plain).and_then(|()| encoder.finish());
    compressed.expect("invariant: writing to a Vec cannot fail")
}
