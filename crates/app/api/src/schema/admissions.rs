//! Invitations, expulsions and guests.

use catalog::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{GuestState, InvitationState, KeyChangeProblem};

/// The recent invitations and guests, and all expulsions, oldest first. The lists are empty if the
/// agent was started without a join line (the token that holds a cluster's key and seeds).
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Admissions")]
pub struct ClusterAccessRecords {
    pub invitations: Vec<Invitation>,
    pub expulsions: Vec<Expulsion>,
    pub guests: Vec<Guest>,
    /// The reason why this host does not have its cluster's gossip keys; null if it has them.
    pub exclusion: Option<String>,
}

/// An invitation, which allows hosts to join the cluster.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// The host that created the invitation, and that admits the invited hosts.
    pub by: String,
    /// Key fingerprint of the host that created the invitation.
    pub by_fingerprint: String,
    pub at: Timestamp,
    pub until: Timestamp,
    /// State of the invitation. It is `cancelled` if a host was expelled while the invitation was
    /// open.
    #[schemars(extend("enum" = InvitationState::WORDS))]
    pub state: InvitationState,
    /// Maximum number of hosts that can join with the invitation.
    pub uses: u32,
    /// The hosts that have joined with the invitation.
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
    /// The host that invited the guest.
    pub by: String,
    pub at: Timestamp,
    pub until: Timestamp,
    /// The services and projects that the guest may use; empty means all.
    pub only: Vec<String>,
    /// State of the guest. It is `expelled` if the guest itself, or the host that invited it, was
    /// expelled.
    #[schemars(extend("enum" = GuestState::WORDS))]
    pub state: GuestState,
    /// The host on which the expel command ran; null if the guest was not expelled.
    pub expelled_by: Option<String>,
    /// When the guest was expelled; null if it was not.
    pub expelled_at: Option<Timestamp>,
}

/// The permanent removal of a host from the cluster.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Expulsion {
    /// The expelled host.
    pub name: String,
    /// Fingerprints of the expelled host's keys, one for each installation.
    pub fingerprints: Vec<String>,
    /// The host on which the expel command ran.
    pub by: String,
    pub at: Timestamp,
}

/// Result of a request to join a cluster with a join line.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Joined")]
pub struct JoinResponse {
    /// True if the agent has stored the join line and is restarting to use it. False if the host
    /// was already a member of that cluster.
    pub restarts: bool,
    /// Whether the agent expects other members after the restart. False for the first host of a
    /// cluster.
    pub has_peers: bool,
    /// The error that a member got when it tried to connect to this host; null if there was none.
    pub cannot_connect: Option<String>,
}

/// Outcome of an expulsion.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Expelled")]
pub struct ExpelResponse {
    pub name: String,
    pub fingerprints: Vec<String>,
    /// Whether the cluster has changed its gossip key, so that the expelled host's key no longer
    /// works.
    pub done: bool,
    /// Hosts that now reject the expelled host, and have stored the new gossip key.
    pub confirmed: Vec<String>,
    /// Hosts that are currently not members. They learn of the expulsion when they return.
    pub away: Vec<String>,
    /// The remaining hosts, which have not confirmed the expulsion.
    pub unconfirmed: Vec<KeyChangeProblem>,
    /// Number of open invitations that were cancelled.
    pub cancelled_invitations: usize,
    /// Whether a guest was expelled rather than a host. The gossip key does not change for a guest.
    #[serde(default)]
    pub guest: bool,
    /// Guests that lost their access because the expelled host had invited them.
    #[serde(default)]
    pub ended_guests: Vec<String>,
}
