//! The CLI commands, including `sidecar connect`, which lets a machine such as a laptop use the
//! cluster's services. They access a running agent only through its API and its files.

mod api_client;
pub mod commands;
mod connect;
pub mod keygen;
mod packaged;
pub mod static_check;
pub mod terminal;

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    pub use crate::api_client::agent::RESPONSE_BODY_BYTES_MAX;
}

pub use self::api_client::queries::legacy_catalog_watch_url;
