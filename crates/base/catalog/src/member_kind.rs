//! The programs that take part in gossip.

use serde::{Deserialize, Serialize};

/// Program that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberKind {
    /// An agent of this implementation.
    Ours,
    /// Go Sidecar: it drops records that are not refreshed, and does not support digests.
    Go,
    /// Another program, for example Serf: it has no records and accepts none.
    Foreign,
}

/// Rule that keeps the records of a host valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upkeep {
    /// Membership: records are valid as long as their host is a member. Applies to agents of this implementation.
    Membership,
    /// Refreshes: each record must be refreshed within its lifespan. Applies to Go Sidecar, and to records under a
    /// name that is not a member's.
    Refresh,
}

impl MemberKind {
    /// Condition for the validity of this member's records.
    pub fn upkeep(self) -> Upkeep {
        match self {
            Self::Ours => Upkeep::Membership,
            Self::Go | Self::Foreign => Upkeep::Refresh,
        }
    }
}
