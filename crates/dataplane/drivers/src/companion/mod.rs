//! The link between an agent without a data plane and the companion (`sidecar haproxy-api`) that
//! serves the clients of its host.
//!
//! The companion connects to an abstract socket that is named after the host of the state it has
//! received. Only the same network namespace has that socket, so a companion on another host never
//! counts, not even behind an SSH tunnel. Go's companion and those before 0.9.0 do not connect.
//!
//! The companion [reports](report_to_agent) what HAProxy serves, and the agent treats it as a
//! [data plane](CompanionPlane). No route depends on the link: the state still comes over HTTP.

mod absence;
mod backlog;
mod link;
mod plane;
mod reporter;

pub use proxy::plane::status::companion::{COMPANION_NAME, CompanionSetup, CompanionStatus};

pub use self::{
    plane::{CompanionPlane, ForgetRequest, forget_stored_companion},
    reporter::report_to_agent,
};
