//! The documents of `/api/v2` that depend on no data plane, so that their readers compile without one. `api::schema` exports
//! them with all others, and has the rules for changing them.

mod agent;
mod commands;

mod homes;
mod instances;
pub mod selection;
mod words;

pub use discovery::docker::inventory::Inventories;

pub use self::{agent::*, commands::*, homes::*, instances::*, words::*};
