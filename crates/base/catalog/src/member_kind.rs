//! The kinds of software that take part in gossip.

use serde::{Deserialize, Serialize};

/// The software that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberImplementation {
    /// An agent of this implementation.
    Ours,
    /// Go Sidecar: it drops records that are not refreshed, and does not support digests.
    Go,
    /// Other software, for example Serf: it has no records and accepts none.
    Foreign,
}

/// The rule that decides how long a host's records stay valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordExpiryPolicy {
    /// Records are valid as long as their host is a member. Applies to agents of this
    /// implementation.
    Membership,
    /// Each record expires unless it is refreshed within its lifespan. Applies to Go Sidecar hosts,
    /// and to records whose host is not a gossip member.
    Refresh,
}

impl MemberImplementation {
    /// Returns the policy by which the records of this kind of member expire.
    pub fn expiry_policy(self) -> RecordExpiryPolicy {
        match self {
            Self::Ours => RecordExpiryPolicy::Membership,
            Self::Go | Self::Foreign => RecordExpiryPolicy::Refresh,
        }
    }
}
