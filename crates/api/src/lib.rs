//! The agent's interfaces for programs and people: HTTP API and web page, metrics, and webhooks.
//!
//! All of them read published snapshots and status. Only the commands of `http` change state: the catalog's writer
//! receives them through a queue.

pub mod api_tokens;
pub mod durations;
pub mod explain;
pub mod http;
pub mod local_status;
pub mod metrics;
#[cfg(target_os = "linux")]
pub mod profiler;
pub mod schema;
pub mod selection;
pub mod webhooks;
