//! Many real agents at once: `cargo bench -p blackbox --bench cluster`.
//!
//! All agents start together with ten services each and one seed. Then all of them restart, and then a partition splits the
//! cluster in half and heals. For each event it prints the time until every host has every instance, the mean CPU time and
//! bytes of an agent until then, and its CPU time at rest.
//!
//! The defaults are `CLUSTER_HOSTS=100` and `CLUSTER_EVENTS=start,restart,partition`. `CLUSTER_KEY=1` uses a join line. The
//! build in `SIDECAR_BIN_BEFORE` gets rows of its own.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "cluster/figures.rs"]
mod figures;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
