//! Throughput and latency of an agent's API: `cargo bench -p blackbox --bench api_reads`.
//!
//! One agent and one client program (`wrk`, one thread, 64 connections) on the same machine. The bench prints:
//!
//! - requests per second, latency (p50 and p99) and bytes per second of four documents with 30, 1,000 and 10,000
//!   instances; also compressed, and as conditional requests of a client that has the current document;
//! - the same with 1,000 clients of the event stream and 100 changes a second, and the time of a change from the
//!   command to a client;
//! - memory for each idle client.
//!
//! The defaults are `API_READS_PARTS=sizes,changes,memory` and `API_READS_SECONDS=4` for one measurement.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "api_reads/figures.rs"]
mod figures;
#[cfg(target_os = "linux")]
#[path = "api_reads/listeners.rs"]
mod listeners;
#[cfg(target_os = "linux")]
#[path = "proxies/wrk.rs"]
#[allow(
    dead_code,
    reason = "shared with another bench, which needs more of it"
)]
mod wrk;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
