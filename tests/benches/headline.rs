//! The headline figures of a program, beside those of an earlier one: `tests/scripts/headline`.
//!
//! `SIDECAR_BIN` and `SIDECAR_BIN_BEFORE` name the programs, which take turns. The bench itself needs no optimised build. It takes
//! about ten minutes on two cores; `HEADLINE_PERCENT=20` leaves a fifth of the rounds and of the measured idle time.
//!
//! | `HEADLINE_PARTS` | figures |
//! |---|---|
//! | `propagation` | the time until all hosts route by a change |
//! | `idle` | traffic, CPU time and memory of an agent among ten hosts, and the peak of a proxy |
//! | `streams` | the memory of an agent with 1,000 event streams |
//! | `tunnel` | rate and latency of small requests through a tunnel, and through two HAProxies with TLS |
//! | `databases` | pgbench, redis-benchmark and iperf3 through stand-ins, and through two HAProxies in plain text |
//! | `vpns` | the same, also through Nebula and WireGuard. It runs only if it is named |
//!
//! The last two need `apt-get install iperf3`, and `vpns` also `nebula wireguard-go wireguard-tools`.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "headline/mod.rs"]
mod headline;

fn main() {
    #[cfg(target_os = "linux")]
    headline::run();
}
