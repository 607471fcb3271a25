//! Tests of the crate's public interface. Simulations and memory measurements are separate test
//! binaries.

mod cluster;
#[cfg(feature = "driver")]
mod conformance;
#[cfg(feature = "driver")]
mod driver;
#[cfg(feature = "driver")]
mod encrypted_relay;
#[cfg(feature = "driver")]
mod encryption;
#[cfg(feature = "driver")]
mod hardening;
#[cfg(all(feature = "driver", target_os = "linux"))]
mod serf_encrypted;
#[cfg(feature = "driver")]
mod support;
mod vectors;
