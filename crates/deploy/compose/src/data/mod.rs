//! The facts for the [data rule](crate::rules::data), as one host knows them. Pure.
//!
//! `local` and `remote` say where the data of a service is. `hazards` compares that with where it will be, and `refusals` has the
//! texts. `doubts` warns where the evidence is gone. `tests/data_model.rs` tests all of it against a model that knows where the
//! newest data is.

pub mod doubts;
pub mod hazards;
pub mod homes;
pub mod local;
pub(crate) mod refusals;
mod remote;
