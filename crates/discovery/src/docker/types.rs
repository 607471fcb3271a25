//! JSON types of the engine's API, as far as they are used: containers, one by one and listed, events and networks.
//!
//! Not the engine's schema: only the fields read here are declared, each may be absent or `null`, enumerations
//! are kept as text, and one unreadable container does not hide the others. Shapes are those of the Docker
//! Engine API 1.24 to 1.51 and of Podman's compatible API.

mod container;
mod event;
mod inspection;
mod mount;
mod network;
#[cfg(test)]
mod tests;

pub(super) use self::{
    container::{Container, Listing, PublishedPort, SERVICE_PORT, Unreadable, listing, short_id},
    event::{EngineEvent, EventAction, event},
    inspection::{Inspected, PortBinding, inspected},
    network::Network,
};
pub use self::{
    event::CHOICE_PREFIX,
    mount::{ContainerMount, is_for_logs_or_sockets, is_scratch_path},
};
