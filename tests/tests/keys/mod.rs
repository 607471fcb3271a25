//! Private clusters: keys, join lines, invitations and expulsions.

mod gossip_keys;
pub(crate) mod invitations;
mod join;
pub(crate) mod join_token;
