//! Messages of a guest's connection, after the greetings. Keys may be added, but never changed.
//!
//! The member sends [`News`] whenever it has some, and in reply to each [`Report`]. An idle guest sends an empty report every
//! few seconds, so both sides notice the loss of the other.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use catalog::{DepartedHost, Fingerprint, Homes, Scope, Timestamp};
use keys::trust::Refusal;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use traffic::GuestCalls;

/// Time between two reports of an idle guest. A report and its reply take about 270 bytes with their packets.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(4);
/// Time for a message that may have all records.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of services in a report.
pub(crate) const REPORTED_MAX: usize = 256;

/// Changes since the last message of the member. The first one has the whole state.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct News {
    /// Only in the first message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) welcome: Option<Welcome>,
    /// New and changed members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<MemberEntry>,
    /// Names of the hosts that are no members any more.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_members: Vec<String>,
    /// All dead hosts that had an instance for the guest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead: Option<Vec<DepartedHost>>,
    /// Those of them whose return the member awaits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) silent: Option<Vec<SilentEntry>>,
    /// New and changed records in the form of gossip, as the member's readers see them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) records: Vec<Box<RawValue>>,
    /// Host and ID of the records that are gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) deleted: Vec<(String, String)>,
    /// Keys of all expelled hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expelled: Option<BTreeSet<Fingerprint>>,
    /// All homes of the services that the guest may use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) homes: Option<Homes>,
    /// Reason why the connection ends here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<Refusal>,
}

/// The invitation, as the cluster has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) name: String,
    pub(crate) until: Timestamp,
    pub(crate) only: Scope,
    pub(crate) cluster_name: String,
}

/// A member of gossip.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberEntry {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    /// Its metadata.
    pub(crate) meta: String,
}

/// A [`catalog::SilentHost`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SilentEntry {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) is_confirmed: bool,
    /// Its instances for the guest, as they were before its death.
    pub(crate) records: Vec<Box<RawValue>>,
}

/// Message of a guest.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// Its calls since the last message that had this key, and its open connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) calls: Option<Vec<GuestCalls>>,
}

impl News {
    /// Whether it says nothing.
    pub(crate) fn is_empty(&self) -> bool {
        let Self {
            welcome,
            members,
            former_members,
            dead,
            silent,
            records,
            deleted,
            expelled,
            homes,
            refusal,
        } = self;
        welcome.is_none()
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
