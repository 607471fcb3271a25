//! The `/api/v2` types that depend on no data plane, so that API clients compile without one.
//! `api::schema` re-exports them with the other API types, and states the rules for changing them.

mod agent;
mod commands;

mod homes;
mod instances;
pub mod selection;
mod string_enums;

pub use discovery::docker::inventory::ProjectInventory;

pub use self::{agent::*, commands::*, homes::*, instances::*, string_enums::*};
