//! The cost of ten times the work: `cargo bench -p blackbox --bench scaling`.
//!
//! It prints the CPU time of an agent and of its proxy, from their start until all services, claims of one port, containers,
//! stand-ins or guests are served. `SCALING_PARTS=services,claims,containers,stand-ins,guests` selects parts. The build in
//! `SIDECAR_BIN_BEFORE` gets rows of its own.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "scaling/figures.rs"]
mod figures;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
