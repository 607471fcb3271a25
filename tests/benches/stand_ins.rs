//! Stand-ins compared with a service port: `cargo bench -p blackbox --bench stand_ins`.
//!
//! `wrk` runs in a container, and calls one backend through one proxy in both ways by turns. The bench also prints the
//! memory and wake-ups of an idle stand-in, and the time of `sidecar compose` for 15 services.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "stand_ins/figures.rs"]
mod figures;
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
