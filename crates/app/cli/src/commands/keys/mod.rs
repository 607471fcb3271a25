//! The commands that admit and remove hosts and guests. They need the state directory of this
//! host's agent.

mod agent_process;
pub(super) mod expel;
pub(super) mod invite;
pub(super) mod join;
pub(super) mod join_token;
mod local_agent;
mod unreachable_members;
