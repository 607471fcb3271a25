//! The host's side of `sidecar up`.

pub mod containers;
pub mod outline;
pub mod preview;
pub mod removal;
