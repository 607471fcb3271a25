//! Whether this host takes part in gossip. [`crate::detached`] decides between these states.

/// Whether this host takes part in gossip, and how well peers can reach it. In every state except
/// `Member`, the host may miss gossiped changes, so it fetches them; see
/// [`crate::detached::follower`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GossipAttachmentState {
    /// The host takes part in gossip normally.
    #[default]
    Member,
    /// The host takes part in gossip, but only some peers can connect to it.
    PartlyReachable,
    /// The host takes part in gossip, but none of the peers it asked can connect to it.
    SeemsUnreachable,
    /// The host has left gossip because peers cannot connect to it.
    Detached,
}

impl GossipAttachmentState {
    /// Whether gossip keeps the catalog current.
    pub fn receives_gossip(self) -> bool {
        matches!(self, Self::Member | Self::PartlyReachable)
    }
}
