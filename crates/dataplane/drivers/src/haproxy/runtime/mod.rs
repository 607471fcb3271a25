//! Runtime mode: a HAProxy with a fixed configuration that receives every change over its admin
//! socket.
//!
//! One frontend listens on all ports from the start. An HAProxy map assigns each destination port
//! to a *pool*: one of many pre-allocated backends, initially empty. Connections to ports that are
//! not in the map are reset at once. For a new service, the agent picks a free pool, adds the
//! servers to it, and then adds the map entry. A reload is needed only for additional ports or
//! pools.
//!
//! Submodules:
//! - `plan`: computes commands from the current and the desired state, without I/O;
//! - `state`: queries HAProxy and parses its responses;
//! - `layout`, `start_files`: static settings, and the files from which HAProxy starts;
//! - `changes`: sends the commands of a plan;
//! - `rotation`: makes each host begin its round robin at another server;
//! - `master`: starts and reloads HAProxy;
//! - `published`: releases ports that containers need;
//! - `driver`: the reconciliation that combines these.
//!
//! All behaviour was measured with HAProxy 2.6.12. The commands are those of its Management Guide.

mod changes;
mod driver;
pub(crate) mod layout;
mod master;
mod plan;
mod published;
mod rotation;
mod start_files;
mod state;

pub(super) use self::{
    driver::RuntimeMode,
    published::ports_reserved_for_containers,
    state::{read_service_ports_by_pool, read_worker_identity},
};
pub(crate) use self::{layout::check_can_bind, start_files::LOCK_FILE};
