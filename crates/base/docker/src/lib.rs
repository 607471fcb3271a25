//! Client for the API of Docker and Podman.
//!
//! The `client` module has the requests, and `types` the responses. The agent connects to the
//! daemon's socket (module `transport`). CLI commands go through the user's `docker` binary, so
//! that Docker contexts work (module `command_line`).
//!
//! We do not use `bollard`, because its models are closed enums. With `bollard`, one container in
//! an unknown state, such as an older Podman's `stopped`, makes the whole list undecodable, and the
//! agent would see no containers at all. This client keeps unknown values as strings, and skips a
//! container that it cannot decode. It also copes with socket proxies, has its own deadlines, and
//! adds no dependency to the build.

mod client;
mod command_line;
mod daemon_config;
mod endpoint;
mod error;
mod remedies;
mod response;
mod signal;
mod stale_mount;
mod tls;
mod transport;
mod types;

pub use self::{
    client::{DockerClient, EventStream, Filter, LIST_RESPONSE_BYTES_MAX, ping_daemon},
    daemon_config::default_stop_timeout,
    endpoint::{DaemonEndpoint, Encryption, InvalidEndpoint},
    error::{DaemonError, with_timeout},
    signal::{SIGKILL, is_stop_signal},
    types::*,
};
