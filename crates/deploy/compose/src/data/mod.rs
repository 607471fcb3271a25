//! Collects this host's input to the [data rule](crate::rules::data). Does no I/O.
//!
//! `local` and `remote` locate a service's data. `hazards` compares that with the plan, and
//! `hazard_errors` has the error messages. `data_warnings` warns when evidence is missing.
//! `tests/data_model.rs` tests all of this against a model that knows where the newest data is.

pub mod data_warnings;
pub(crate) mod hazard_errors;
pub mod hazards;
pub mod homes;
pub mod local;
mod remote;
