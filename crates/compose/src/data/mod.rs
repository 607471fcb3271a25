//! The rule on data: callers never pass from data that still exists to a place without it, and no two servers begin to write to
//! one place. Pure.
//!
//! `local` and `remote` say where the data of a service is. `rule` compares that with where it will be, and `refusals` has the
//! texts. `doubts` warns where the evidence is gone.
//! `tests/data_model.rs` holds the rule to a model that knows where the newest data is.

mod doubts;
pub mod hazards;
pub(crate) mod homes;
mod local;
pub(crate) mod refusals;
mod remote;
