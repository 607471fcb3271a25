//! Guests of a cluster: `cargo bench -p blackbox --bench guests`.
//!
//! - Behind a relay that delays each round trip by 80 ms, its handshake included: the time from the start of a guest to the
//!   answer of a program, and the time by which a new service reaches the guest later than its member.
//! - The traffic of an idle guest, and the cost of 200 to their member, relative to the same agent without them.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "guests/figures.rs"]
mod figures;

fn main() {
    #[cfg(target_os = "linux")]
    figures::run();
}
