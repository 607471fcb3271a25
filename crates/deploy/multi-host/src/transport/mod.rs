//! The way to a host: the system's `ssh`, and frames on its standard input and output. All functions block.
//!
//! No text of the user reaches a shell. The remote command is `sidecar session` with one word in Base64.

pub mod frames;
pub mod inbox;
pub(crate) mod lines;
pub(crate) mod login_error;
pub mod session;
pub mod ssh;
mod ssh_config;

pub use self::{frames::Frame, inbox::Inbox, session::Session};
