//! Invitations, expulsions and guests.

use catalog::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{GuestState, HostProblem, InvitationState};

/// The invitations and guests of the last days and all expulsions, oldest first. Empty for an agent without a join line.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Admissions {
    pub invitations: Vec<Invitation>,
    pub expulsions: Vec<Expulsion>,
    pub guests: Vec<Guest>,
    /// Reason why this host does not have the keys of its cluster; otherwise null.
    pub exclusion: Option<String>,
}

/// Permission for hosts to join.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// The host that has made it, and that admits the others.
    pub by: String,
    /// Fingerprint of that host.
    pub by_fingerprint: String,
    pub at: Timestamp,
    pub until: Timestamp,
    /// `cancelled`: a host was expelled while it was open.
    #[schemars(extend("enum" = InvitationState::WORDS))]
    pub state: InvitationState,
    /// Number of hosts that it may admit.
    pub uses: u32,
    /// The hosts that it has admitted.
    pub admitted: Vec<AdmittedHost>,
}

/// A host that has used an invitation.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdmittedHost {
    pub name: String,
    pub fingerprint: String,
    pub at: Timestamp,
}

/// A machine that may use services through `sidecar connect`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Guest {
    pub name: String,
    pub fingerprint: String,
    /// The host that has invited it.
    pub by: String,
    pub at: Timestamp,
    pub until: Timestamp,
    /// Its services and projects; empty for all.
    pub only: Vec<String>,
    /// `expelled`: by itself, or with the host that has invited it.
    #[schemars(extend("enum" = GuestState::WORDS))]
    pub state: GuestState,
    /// The host on which that command ran; otherwise null.
    pub expelled_by: Option<String>,
    /// The time of that command; otherwise null.
    pub expelled_at: Option<Timestamp>,
}

/// The removal of a host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Expulsion {
    /// The expelled host.
    pub name: String,
    /// Its keys, one for each installation.
    pub fingerprints: Vec<String>,
    /// The host on which the command ran.
    pub by: String,
    pub at: Timestamp,
}

/// Outcome of the command to take a join line.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Joined {
    /// Whether the agent has stored the line, and starts anew with it. False if it was a member already.
    pub restarts: bool,
    /// Whether other hosts are to be its members then. False for the first host of a cluster.
    pub has_peers: bool,
    /// Error of a member that has tried to connect to this host; otherwise null.
    pub cannot_connect: Option<String>,
}

/// Outcome of an expulsion.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Expelled {
    pub name: String,
    pub fingerprints: Vec<String>,
    /// Whether the gossip key has changed.
    pub done: bool,
    /// Hosts that refuse it, and have stored the new key.
    pub confirmed: Vec<String>,
    /// Hosts that are no members now. They learn it when they return.
    pub away: Vec<String>,
    /// All other hosts.
    pub unconfirmed: Vec<HostProblem>,
    /// Number of open invitations that were cancelled.
    pub cancelled_invitations: usize,
    /// Whether it was a guest. Then no key has to change.
    #[serde(default)]
    pub guest: bool,
    /// The guests that the host had invited.
    #[serde(default)]
    pub ended_guests: Vec<String>,
}
