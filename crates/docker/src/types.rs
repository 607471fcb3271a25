//! JSON types of the engine's API, as far as they are used: containers, one by one and listed, events and networks.
//!
//! Not the engine's schema: only the fields read here are declared, each may be absent or `null`, enumerations
//! are kept as text, and one unreadable container does not hide the others. Shapes are those of the Docker
//! Engine API 1.24 to 1.51 and of Podman's compatible API.

mod container;
mod event;
mod host_address;
mod inspection;
mod mount;
mod network;
#[cfg(test)]
mod tests;

pub use self::{
    container::{Container, Listing, PublishedPort, SERVICE_PORT, Unreadable, listing, short_id},
    event::{CHOICE_PREFIX, EngineEvent, EventAction},
    host_address::{HostAddress, without_brackets},
    inspection::{EngineHealth, Inspected, PortBinding},
    mount::{ContainerMount, is_for_logs_or_sockets, is_scratch_path},
    network::Network,
};
pub(crate) use self::{event::event, inspection::inspected};
