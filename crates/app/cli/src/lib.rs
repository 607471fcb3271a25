//! The operator's commands, and the guest on a laptop. They know a running agent only by its API and its files.

mod api_client;
pub mod commands;
mod connect;
pub mod keygen;
mod packaged;
pub mod static_check;
pub mod terminal;

pub use self::api_client::queries::watch_url;
