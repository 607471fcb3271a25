//! Clients as they are in production, for half an hour: `cargo bench -p blackbox --bench soak`.
//!
//! Browsers load a page over six kept connections and are silent for 1 to 5 minutes. gRPC clients have subscriptions with a
//! message every 5 s. A pool of database connections in mode tcp is used in turn. The bench prints requests, CPU time
//! and memory over time, and fails when a request failed. CPU time for a request has to stay the same, and so has memory.
//!
//! The default is `SOAK_SECONDS=1800`. A shorter run has shorter silences.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "soak/figures.rs"]
mod figures;
#[cfg(target_os = "linux")]
#[path = "idle/lasting.rs"]
mod lasting;

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    return figures::run();
    #[cfg(not(target_os = "linux"))]
    std::process::ExitCode::FAILURE
}
