//! The connection to a host: the system's `ssh`, with frames on its stdin and stdout. All functions
//! block.
//!
//! No user input reaches a shell. The remote command is `sidecar session` with a single Base64
//! argument.

pub mod frames;
pub(crate) mod login_error;
pub mod session;
pub mod session_input;
pub mod ssh;
mod ssh_config;

pub use self::{frames::Frame, session::Session, session_input::SessionInput};
