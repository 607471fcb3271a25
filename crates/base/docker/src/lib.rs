//! Client for the API of Docker and Podman.
//!
//! `client` has the requests, and `types` the answers. An agent connects to the engine's socket (`transport`). A command goes
//! through the user's `docker`, so that contexts work (`command_line`).
//!
//! The library `bollard` is not used, because its models are closed enums. One container in a state that it does not know, such
//! as `stopped` of an older Podman, makes the whole list unreadable, and an agent would see no container at all. Here, unknown
//! words stay text, and an unreadable container is set aside. This client also copes with filters in front of the socket, has its
//! own deadlines, and adds no library to the build.

mod client;
mod command_line;
mod endpoint;
mod error;
mod old_mount;
mod outage;
mod response;
mod signal;
mod tls;
mod transport;
mod types;

pub use self::{
    client::{DockerClient, EventStream, Filter, ping_engine},
    endpoint::{Encryption, EngineEndpoint, InvalidEndpoint},
    error::{EngineError, within},
    signal::{KILL, is_stop_signal},
    types::*,
};
