//! The connection to a host: the system's `ssh`, with frames on its stdin and stdout. All functions
//! block.
//!
//! No user input reaches a shell. The remote command is `sidecar session` with a single Base64
//! argument.

pub mod frames;
pub mod inbox;
pub(crate) mod login_error;
pub mod session;
pub mod ssh;
mod ssh_config;

pub use self::{frames::Frame, inbox::SessionInput, session::Session};
