//! Cost of open connections without traffic: `cargo bench -p blackbox --bench idle`.
//!
//! One host holds 1,000 connections of each kind for 12 minutes: HTTP/1.1 after one request, WebSocket, TCP mode, HTTP/2
//! with an open stream, event streams of the API, and UDP sessions, which need a datagram from time to time. The bench prints
//! CPU time and memory of each process of the agent by the minute, and fails when they use 1 % of a processor or more.
//!
//! The defaults are `IDLE_CONNECTIONS=1000` of each kind and `IDLE_SECONDS=720`, which is longer than the proxy keeps an
//! idle HTTP/1.1 connection.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "idle/figures.rs"]
mod figures;
#[cfg(target_os = "linux")]
#[path = "idle/lasting.rs"]
#[allow(
    dead_code,
    reason = "shared with another bench, which needs more of it"
)]
mod lasting;

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    return figures::run();
    #[cfg(not(target_os = "linux"))]
    std::process::ExitCode::FAILURE
}
