//! Black-box tests: the `sidecar` binary on hosts in network namespaces, with real daemons, proxies
//! and peers.
//!
//! All modules are one test binary, so that it is linked once and its tests wait in parallel.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "fixtures fail like their tests")]

mod agent;
mod api;
mod cluster;
mod commands;
mod compose;
mod deploys;
mod discovery;
mod documentation;
mod fixtures;
mod guests;
mod haproxy;
mod health;
mod keys;
mod monitoring;
mod packaging;
mod page;
mod private_traffic;
mod remedies;
mod routing;
mod suite;
mod upgrade;
