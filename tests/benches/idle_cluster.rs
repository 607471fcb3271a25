//! The cost of an idle agent among ten hosts with ten services each: `cargo bench -p blackbox --bench idle_cluster`.
//!
//! Each service has an HTTP check, and announces a port that refuses other hosts. The build in `SIDECAR_BIN_BEFORE` forms a second
//! cluster at the same time. One more host for each build shows the peak of a proxy with one service.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "idle_cluster/figures.rs"]
mod figures;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
