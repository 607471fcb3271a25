//! The API client with which commands find a running agent and talk to it. Read `agent` first.
//!
//! Only this module knows the API's paths: `queries` and `mutations` give `AgentClient` a method
//! for each operation.

pub(crate) mod address;
pub(crate) mod agent;
pub(crate) mod events;
pub(crate) mod mutations;
pub(crate) mod queries;
pub(crate) mod retry;
#[cfg(target_os = "linux")]
pub(crate) mod rollout;
#[cfg(test)]
pub(crate) mod scripted;
pub(crate) mod settings;
pub(crate) mod staleness;
pub(crate) mod subject;
