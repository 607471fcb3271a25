//! Time until an undeclared port works from another host, and the cost of observing idle containers:
//! `cargo bench -p blackbox --bench observed_ports`.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "observed_ports/figures.rs"]
mod figures;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
