//! Client for the API of Docker and Podman.
//!
//! The library `bollard` is not used, because its models are closed enums. One container in a state that it does not know, such
//! as `stopped` of an older Podman, makes the whole list unreadable, and an agent would see no container at all. Here, unknown
//! words stay text, and an unreadable container is set aside. This client also copes with filters in front of the socket, has its
//! own deadlines, and adds no library to the build.

mod client;
mod endpoint;
mod old_mount;
mod outage;
mod signal;
mod tls;
mod types;

pub use self::{
    client::{DockerClient, EngineError, EventStream, ping_engine, within},
    endpoint::{Encryption, EngineEndpoint, InvalidEndpoint},
    signal::is_stop_signal,
    types::*,
};
