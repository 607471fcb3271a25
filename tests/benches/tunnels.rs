//! Tunnels compared with pairs of other proxies that speak TLS to each other: `cargo bench -p blackbox --bench tunnels`.
//!
//! Two hosts with one core each. The sender runs the client (`wrk`) and the first proxy of a pair, the receiver runs the
//! second proxy and the backend. Every proxy has one thread. All pairs use TLS 1.3 with AES-128-GCM and authenticate both
//! sides. The data paths take turns, and the figures are medians of the rounds. Each measurement begins a second after its
//! client, when the connections are open.
//!
//! | way | path |
//! |---|---|
//! | `direct` | no proxy |
//! | `plain tcp`, `plain http` | the sender's built-in proxy, without encryption |
//! | `tunnel tcp`, `tunnel http` | two built-in proxies with a tunnel |
//! | `haproxy tcp`, `envoy tcp` | a TLS connection for each client connection |
//! | `haproxy http`, `envoy http` | HTTP/1.1 in a pool of TLS connections |
//! | `haproxy http-tcp` | the same, but the receiver only decrypts, as that of a tunnel does |
//! | `haproxy h2`, `envoy h2` | requests as streams of HTTP/2 |
//! | `relay pool`, `relay h2` | minimal relays of TCP connections: in a pool of TLS connections, or as CONNECT streams |
//!
//! The defaults are `TUNNELS_PARTS=small,large,connections`, `TUNNELS_ROUNDS=5` and `TUNNELS_SECONDS=4` for one
//! measurement. `TUNNELS_WAYS=tunnel,haproxy http` selects the ways with one of these texts in their names. `SIDECAR_BIN`
//! names the program under test. The backend and the relays are built in the profile of the bench.
//!
//! `TUNNELS_PARTS=sustained` measures new connections and their failures for `TUNNELS_SUSTAINED_SECONDS=120`, directly and
//! through a tunnel.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "proxies/envoy.rs"]
mod envoy;
#[cfg(target_os = "linux")]
#[path = "tunnels/figures.rs"]
mod figures;
#[cfg(target_os = "linux")]
#[path = "tunnels/pairs.rs"]
mod pairs;
#[cfg(target_os = "linux")]
#[path = "tunnels/relay.rs"]
mod relay;
#[cfg(target_os = "linux")]
#[path = "proxies/rounds.rs"]
#[allow(
    dead_code,
    reason = "shared with another bench, which needs more of it"
)]
mod rounds;
#[cfg(target_os = "linux")]
#[path = "tunnels/sustained.rs"]
mod sustained;
#[cfg(target_os = "linux")]
#[path = "proxies/ways.rs"]
#[allow(
    dead_code,
    reason = "shared with another bench, which needs more of it"
)]
mod ways;
#[cfg(target_os = "linux")]
#[path = "proxies/wrk.rs"]
#[allow(
    dead_code,
    reason = "shared with another bench, which needs more of it"
)]
mod wrk;

fn main() {
    #[cfg(target_os = "linux")]
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [command, arguments @ ..] if command == relay::COMMAND => relay::run(arguments),
        _ => figures::run(),
    }
}
