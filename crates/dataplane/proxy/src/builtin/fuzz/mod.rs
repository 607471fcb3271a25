//! Bodies of the fuzz targets in `fuzz/`. They report a bug by panicking.
//!
//! They live in this crate because they exercise its private code. Each compares that code with a
//! simple reference parser that gets all bytes at once. Connections are Unix socket pairs, which
//! need no ports.

#[cfg(test)]
mod tests;

use tokio::runtime::{Builder, Runtime};

use super::fuzz_support::input::FuzzInput;

/// Fuzzes the HTTP/1.1 relay with a client's requests or an endpoint's response. `http::h1::fuzz`
/// has the assertions.
pub fn http1(bytes: &[u8]) {
    if let Some(input) = FuzzInput::parse(bytes) {
        block_on(super::http::h1::fuzz::run(&input));
    }
}

/// Fuzzes the reader of tunnel frames from another proxy. `tunnel::fuzz` has the assertions.
pub fn tunnel(bytes: &[u8]) {
    if let Some(input) = FuzzInput::parse(bytes) {
        block_on(super::tunnel::fuzz::run(&input));
    }
}

fn block_on(body: impl Future<Output = ()>) {
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    }
    // Disable tokio's cooperative budget, so that `Pending` always means that input is missing.
    RUNTIME.with(|runtime| runtime.block_on(tokio::task::coop::unconstrained(body)));
}
