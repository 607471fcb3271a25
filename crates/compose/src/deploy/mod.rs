//! The part of `sidecar deploy` that needs no agent.
//!
//! `images` builds and pulls, and `forecast` asks Compose which containers are outdated. `steps` then decides the order and
//! the way of each replacement, from the `settings` of the services. `engine` has the single actions on containers, and
//! `snapshots` brings back containers that Compose has removed. `client/commands/deploy/` carries out the steps.
//!
//! A run stores no progress. Each one derives its steps from the containers that exist, and so repairs a killed one.
//!
//! Each of its drains ends by itself.

pub mod engine;
pub mod forecast;
pub mod images;
mod order;
pub mod release;
mod settings;
pub mod snapshots;
pub mod steps;
