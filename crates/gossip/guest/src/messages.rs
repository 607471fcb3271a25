//! Messages on a guest's connection, after the handshake. Keys may be added, but never changed.
//!
//! The member sends [`ClusterStateDelta`] whenever something changes, and in reply to each
//! [`GuestHeartbeat`]. An idle guest sends an empty report every few seconds, so each side notices
//! when the other is gone.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use catalog::{DepartedHost, Fingerprint, GuestScope, Homes, Timestamp};
use keys::trust::TrustRejection;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use traffic::GuestServiceCalls;

/// Time between two reports of an idle guest. A report and its reply take about 270 bytes with
/// their packets.
pub(crate) const GUEST_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for transferring an update, which may contain all service records.
pub(crate) const FULL_UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of services in a report.
pub(crate) const SERVICES_PER_REPORT_MAX: usize = 256;

/// Changes since the member's last message. The first message contains the whole state.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterStateDelta {
    /// The guest's invitation; only in the first message.
    #[serde(rename = "welcome", skip_serializing_if = "Option::is_none")]
    pub(crate) invitation: Option<GuestInvitationInfo>,
    /// New and changed members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<MemberEntry>,
    /// Names of the hosts that are no longer members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_members: Vec<String>,
    /// All dead hosts that ran an instance which the guest may use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead: Option<Vec<DepartedHost>>,
    /// The dead hosts that may still return within the grace period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) silent: Option<Vec<DeadHostInGracePeriod>>,
    /// New and changed service records from the member's catalog, in the JSON format that gossip
    /// uses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) records: Vec<Box<RawValue>>,
    /// Host and ID of the records that are gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) deleted: Vec<(String, String)>,
    /// Keys of all expelled hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expelled: Option<BTreeSet<Fingerprint>>,
    /// The data homes (the hosts that hold a service's data) of all services that the guest may
    /// use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) homes: Option<Homes>,
    /// If set, the member is closing the connection for this reason.
    #[serde(rename = "refusal", skip_serializing_if = "Option::is_none")]
    pub(crate) rejection: Option<TrustRejection>,
}

/// The guest's invitation, as stored in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GuestInvitationInfo {
    pub(crate) name: String,
    pub(crate) until: Timestamp,
    pub(crate) only: GuestScope,
    pub(crate) cluster_name: String,
}

/// A cluster member, as described to a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberEntry {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    /// The member's gossip metadata.
    pub(crate) meta: String,
}

/// A dead host that may still return within its grace period; the wire form of
/// [`catalog::SilentHost`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeadHostInGracePeriod {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) is_confirmed: bool,
    /// The host's instances that the guest may use, as they were before its death.
    pub(crate) records: Vec<Box<RawValue>>,
}

/// A guest's message to its member: a heartbeat, optionally with traffic counts.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GuestHeartbeat {
    /// The guest's calls since it last reported any, and its open connections; `None` in a plain
    /// heartbeat.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) calls: Option<Vec<GuestServiceCalls>>,
}

impl ClusterStateDelta {
    /// Whether the update contains no changes.
    pub(crate) fn is_empty(&self) -> bool {
        let Self {
            invitation,
            members,
            former_members,
            dead,
            silent,
            records,
            deleted,
            expelled,
            homes,
            rejection: refusal,
        } = self;
        invitation.is_none()
            && members.is_empty()
            && former_members.is_empty()
            && dead.is_none()
            && silent.is_none()
            && homes.is_none()
            && records.is_empty()
            && deleted.is_empty()
            && expelled.is_none()
            && refusal.is_none()
    }
}
