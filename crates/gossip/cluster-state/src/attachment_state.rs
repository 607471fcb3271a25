//! The states that [`crate::detached`] decides between.

/// Relation of this host to its cluster. In all states but the first, it may miss changes and so fetches them; see
/// [`crate::detached::follower`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Attachment {
    /// It takes part in gossip.
    #[default]
    Member,
    /// It takes part in gossip, and only some peers can connect to it.
    PartlyReached,
    /// It takes part in gossip, and no asked peer can connect to it.
    Doubtful,
    /// It is no member.
    Detached,
}

impl Attachment {
    /// Whether gossip keeps the catalog current.
    pub fn receives_gossip(self) -> bool {
        matches!(self, Self::Member | Self::PartlyReached)
    }
}
