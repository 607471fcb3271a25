//! The programs that take part in gossip.

use serde::{Deserialize, Serialize};

use crate::Upkeep;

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

impl MemberKind {
    /// Condition for the validity of this member's records.
    pub fn upkeep(self) -> Upkeep {
        match self {
            Self::Ours => Upkeep::Membership,
            Self::Go | Self::Foreign => Upkeep::Refresh,
        }
    }
}
