//! Bodies of the fuzz targets in `fuzz/`. A finding is a panic; a function that returns has found nothing.
//!
//! They are in this crate since they drive its private parts. Each compares them with a simple reader that has all bytes at
//! once. Connections are pairs of Unix sockets, which need no ports.

#[cfg(test)]
mod tests;

use tokio::runtime::{Builder, Runtime};

use super::fuzz_support::input::Input;

/// Relays the requests of a client or the response of an endpoint. The properties are in `http::h1::fuzz`.
pub fn http1(bytes: &[u8]) {
    if let Some(input) = Input::parse(bytes) {
        block_on(super::http::h1::fuzz::run(&input));
    }
}

/// Reads the frames of another proxy. The properties are in `tunnel::fuzz`.
pub fn tunnel(bytes: &[u8]) {
    if let Some(input) = Input::parse(bytes) {
        block_on(super::tunnel::fuzz::run(&input));
    }
}

fn block_on(body: impl Future<Output = ()>) {
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    }
    // A task that has to wait then really lacks bytes.
    RUNTIME.with(|runtime| runtime.block_on(tokio::task::coop::unconstrained(body)));
}
