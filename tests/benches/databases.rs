//! Real clients and servers through a tunnel, compared with VPNs: `cargo bench -p blackbox --bench databases`.
//!
//! pgbench, redis-benchmark and iperf3 run in a container, and call their servers in another one by each way in turn. The bench
//! prints the medians of `DATABASES_ROUNDS` rounds, by default 5, relative to plain Compose on one host and to the better VPN. The
//! build in `SIDECAR_BIN_BEFORE` gets rows of its own.
//!
//! It needs `apt-get install postgresql redis-server iperf3 nebula wireguard-go wireguard-tools`.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "databases/figures.rs"]
mod figures;
#[cfg(target_os = "linux")]
#[path = "databases/vpns.rs"]
mod vpns;
#[cfg(target_os = "linux")]
#[path = "databases/ways.rs"]
mod ways;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
