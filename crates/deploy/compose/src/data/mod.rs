//! Collects the facts about this host that the [data rule](crate::rules::data) needs to prevent
//! data loss. Does no I/O.
//!
//! The modules are:
//! - `local` and `remote`: locate a service's data on this host and on other hosts.
//! - `hazards`: finds where the plan would lose that data.
//! - `hazard_errors`: builds the error messages for those cases.
//! - `data_warnings`: warns when evidence is missing.
//!
//! `tests/data_model.rs` tests all of this against a model that knows where the newest data is.

pub mod data_warnings;
pub(crate) mod hazard_errors;
pub mod hazards;
pub mod homes;
pub mod local;
mod remote;
