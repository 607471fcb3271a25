//! The roster: a cluster's hosts by key fingerprint, and its invitations, expulsions and guests. No
//! I/O.
//!
//! Expulsions are only ever added. Each agent adds (*enrols*) the hosts that authenticate to it, so
//! host lists differ between agents. A merge normally takes the union of two host lists.
//!
//! The exception is a merge in which one roster has missed an expulsion. The expelled machine may
//! have enrolled in that roster with a new key pair. So a host from that roster is kept only if:
//!
//! - the other roster lists it too, or
//! - it was admitted by an invitation that the expelled machine cannot have had.
//!
//! The same serialised form is used in the state directory and in messages, so fields may be added,
//! but never changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use catalog::{Fingerprint, GuestTunnelAuthorization, Timestamp};
use net::host_key::fingerprint_of;
use serde::{Deserialize, Serialize};

/// Maximum number of hosts. Beyond it, the least recently seen hosts are evicted.
const ENROLLED_HOSTS_MAX: usize = 16_384;
/// Maximum number of expulsions. They are never evicted from the roster.
pub const EXPULSIONS_MAX: usize = 4096;
/// Maximum number of invitations in the roster. `INVITATION_USES_MAX` is the maximum number of
/// hosts that one invitation admits.
pub const INVITATIONS_MAX: usize = 256;
pub const INVITATION_USES_MAX: u32 = 100;
/// Prefix of every guest name.
pub const GUEST_NAME_PREFIX: &str = "guest-";
/// Maximum number of unexpired guests.
pub const GUESTS_MAX: usize = 1024;
/// How long an invitation or guest is kept after it expires, so that a rejection can say why.
const RETENTION_AFTER_EXPIRY: Duration = Duration::from_secs(3 * 24 * 3600);
const DAY_SECONDS: u64 = 24 * 3600;

/// Identifier of a gossip key, an invitation or an expulsion. It reveals no secret.
pub type Id = Fingerprint;

/// A cluster's known hosts, invitations, expulsions and guests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The hosts that have authenticated and shown that they have a gossip key. They get the new
    /// keys after an expulsion, even if they were offline at the time.
    pub hosts: BTreeMap<Fingerprint, EnrolledHost>,
    /// Invitations, by the fingerprint of their secret.
    pub invitations: BTreeMap<Id, Invitation>,
    /// Expulsions, by random ID. As an exception, a host that learns of its own expulsion stores it
    /// under its key fingerprint.
    pub expulsions: BTreeMap<Id, Expulsion>,
    /// Guests, by the fingerprint of their key pair.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub guests: BTreeMap<Fingerprint, Guest>,
}

/// Roster entry of a host that has authenticated and shown that it has a gossip key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EnrolledHost {
    /// Last day on which the host was a member, in days since 1970. This field comes first so that
    /// the derived `Ord` sorts by it.
    pub day: u64,
    /// Name of the host.
    pub name: String,
}

/// Records which host did something, and when.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuditStamp {
    /// Time of the action.
    pub at: Timestamp,
    /// Name of the host.
    pub host: String,
    /// Fingerprint of the host's key pair.
    pub fingerprint: Fingerprint,
}

/// Permission for a limited number of hosts to fetch the gossip keys from the inviter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Who created the invitation, and when. Only that host accepts the invitation, so that two
    /// agents cannot both spend its last use.
    pub made: AuditStamp,
    /// Expiry time, by the inviter's clock.
    pub until: Timestamp,
    /// Maximum number of hosts that the invitation admits.
    pub uses: u32,
    /// The hosts that the invitation has admitted so far.
    pub admitted: BTreeSet<AuditStamp>,
    /// Whether an expulsion has cancelled the invitation, because the expelled host may have had
    /// its join line.
    pub is_cancelled: bool,
}

/// Record that a host was expelled from the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expulsion {
    /// Who ran the `expel` command, and when.
    pub made: AuditStamp,
    /// Name of the expelled host.
    pub host: String,
    /// Fingerprints of the expelled host: one per installation under that name. Empty if it never
    /// had a host key.
    pub fingerprints: BTreeSet<Fingerprint>,
    /// IDs of the gossip keys that the expelled host may have.
    #[serde(rename = "burned")]
    pub compromised: BTreeSet<Id>,
}

/// An invited guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guest {
    /// Who invited the guest, and when.
    pub made: AuditStamp,
    /// Name of the guest. Several guest invitations may share a name.
    pub name: String,
    /// The guest's access rights.
    pub access: GuestTunnelAuthorization,
    /// The expulsion, of the guest or of its inviter, that revoked the guest.
    pub ended: Option<AuditStamp>,
}

impl Guest {
    /// Whether the guest is neither revoked nor expired at `now`.
    pub fn is_valid(&self, now: Timestamp) -> bool {
        self.ended.is_none() && now < self.access.until
    }
}

/// State of an invitation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvitationState {
    /// The invitation can admit another host.
    Open,
    /// The invitation has no uses left.
    UsedUp,
    /// The invitation has expired.
    Expired,
    /// An expulsion has cancelled the invitation; see [`Invitation::is_cancelled`].
    Cancelled,
}

impl Invitation {
    pub(crate) fn has_uses_left(&self) -> bool {
        self.admitted.len() < self.uses as usize
    }

    /// Returns the invitation's state at `now`.
    pub fn state(&self, now: Timestamp) -> InvitationState {
        if !self.has_uses_left() {
            InvitationState::UsedUp
        } else if now >= self.until {
            InvitationState::Expired
        } else if self.is_cancelled {
            InvitationState::Cancelled
        } else {
            InvitationState::Open
        }
    }
}

/// For each of two rosters being merged, whether its host list can be trusted. A host list is
/// trusted if its roster already contained all of the other roster's expulsions.
#[derive(Clone, Copy)]
struct HostListTrustBySide {
    ours: bool,
    theirs: bool,
}

impl Roster {
    /// Returns the expulsion of the host with this key fingerprint.
    pub fn expulsion_of(&self, host: Fingerprint) -> Option<&Expulsion> {
        let mut all = self.expulsions.values();
        all.find(|expulsion| expulsion.fingerprints.contains(&host))
    }

    /// Returns the key fingerprints of all expelled hosts.
    pub fn expelled_fingerprints(&self) -> BTreeSet<Fingerprint> {
        let all = self.expulsions.values();
        all.flat_map(|expulsion| expulsion.fingerprints.iter().copied())
            .collect()
    }

    /// Whether a host with this name was expelled, and no other host has taken the name since.
    pub fn is_expelled_name(&self, name: &str) -> bool {
        let mut expulsions = self.expulsions.values();
        expulsions.any(|expulsion| expulsion.host == name) && !self.has_host_named(name)
    }

    /// Whether a host of this name is enrolled.
    pub fn has_host_named(&self, name: &str) -> bool {
        self.hosts.values().any(|host| host.name == name)
    }

    /// Whether an expelled host may have this gossip key.
    pub(crate) fn is_key_compromised(&self, key: Id) -> bool {
        let mut all = self.expulsions.values();
        all.any(|expulsion| expulsion.compromised.contains(&key))
    }

    /// Returns a value that is equal for rosters with the same expulsions.
    pub(crate) fn expulsions_digest(&self) -> Id {
        fingerprint_of(&Vec::from_iter(self.expulsions.keys().flat_map(|id| id.0)))
    }

    /// Returns the invitations, expulsions and guests, without the host list.
    pub(crate) fn without_hosts(&self) -> Self {
        Self {
            hosts: BTreeMap::new(),
            invitations: self.invitations.clone(),
            expulsions: self.expulsions.clone(),
            guests: self.guests.clone(),
        }
    }

    /// Whether two rosters are equal apart from their host lists. Changes to the host list need not
    /// be saved at once, because hosts enrol again after a restart.
    pub(crate) fn eq_ignoring_hosts(&self, other: &Self) -> bool {
        self.invitations == other.invitations
            && self.expulsions == other.expulsions
            && self.guests == other.guests
    }

    /// Whether this roster contains all expulsions of `other`.
    fn knows_expulsions_of(&self, other: &Self) -> bool {
        let mut theirs = other.expulsions.keys();
        theirs.all(|id| self.expulsions.contains_key(id))
    }

    /// Adds a host or renews its entry, unless it was expelled.
    pub(crate) fn enrol(&mut self, host: Fingerprint, name: &str, now: Timestamp) {
        if self.expulsion_of(host).is_none() {
            self.hosts.insert(host, EnrolledHost::new(name, now));
            self.evict_excess_hosts();
        }
    }

    fn evict_excess_hosts(&mut self) {
        while self.hosts.len() > ENROLLED_HOSTS_MAX {
            let oldest = self.hosts.iter().min_by_key(|(_, entry)| entry.day);
            if let Some(oldest) = oldest.map(|(host, _)| *host) {
                self.hosts.remove(&oldest);
            }
        }
    }

    /// Removes invitations and guests that expired long ago, and the oldest ones if there are too
    /// many.
    pub(crate) fn prune_expired(&mut self, now: Timestamp) {
        // Revoked guests are kept until they expire too. Otherwise a host that was offline during
        // the revocation would add them back.
        let lifespan = match self.guests.len() > GUESTS_MAX {
            true => Duration::ZERO,
            false => RETENTION_AFTER_EXPIRY,
        };
        self.guests
            .retain(|_, guest| now < guest.access.until.plus(lifespan));
        let invitations = &mut self.invitations;
        invitations.retain(|_, invitation| now < invitation.until.plus(RETENTION_AFTER_EXPIRY));
        while invitations.len() > INVITATIONS_MAX {
            let by_need = |(_, invitation): &(&Id, &Invitation)| {
                (
                    invitation.state(now) == InvitationState::Open,
                    invitation.made.at,
                )
            };
            if let Some(first) = invitations.iter().min_by_key(by_need).map(|(id, _)| *id) {
                invitations.remove(&first);
            }
        }
    }

    /// Adds the content of another roster.
    pub(crate) fn merge(&mut self, theirs: Self) {
        // Decide whose host list can be trusted before merging the expulsions. After the merge,
        // there is no way to tell which side had missed an expulsion.
        let host_list_trust = HostListTrustBySide {
            ours: self.knows_expulsions_of(&theirs),
            theirs: theirs.knows_expulsions_of(self),
        };
        self.merge_expulsions(theirs.expulsions);
        self.merge_invitations(theirs.invitations);
        self.merge_guests(theirs.guests);
        // An expulsion from one roster may cancel an invitation or guest from the other. Do this
        // before merging the hosts, since a cancelled invitation must not keep a host in the
        // roster.
        self.revoke_expelled_hosts();
        self.merge_hosts(theirs.hosts, host_list_trust);
    }

    fn merge_expulsions(&mut self, theirs: BTreeMap<Id, Expulsion>) {
        for (id, expulsion) in theirs {
            // Merge the two sets of gossip keys that the expelled host may know. The sets can
            // differ, because an agent adds the keys of any peer that has missed the expulsion.
            let compromised = expulsion.compromised.clone();
            let own = self.expulsions.entry(id).or_insert(expulsion);
            own.compromised.extend(compromised);
        }
    }

    fn merge_invitations(&mut self, theirs: BTreeMap<Id, Invitation>) {
        for (id, invitation) in theirs {
            // Merge by only adding uses and cancellations, so that an outdated copy cannot reopen
            // an invitation.
            let (admitted, is_cancelled) = (invitation.admitted.clone(), invitation.is_cancelled);
            let own = self.invitations.entry(id).or_insert(invitation);
            own.admitted.extend(admitted);
            own.is_cancelled |= is_cancelled;
        }
    }

    fn merge_guests(&mut self, theirs: BTreeMap<Fingerprint, Guest>) {
        for (fingerprint, guest) in theirs {
            // A revocation always wins. If both sides have one, keep the later, so that the result
            // does not depend on the merge order.
            let ended = guest.ended.clone();
            let own = self.guests.entry(fingerprint).or_insert(guest);
            own.ended = own.ended.take().max(ended);
        }
    }

    /// Merges the host lists, dropping hosts that may be an expelled machine with a new key pair.
    fn merge_hosts(
        &mut self,
        theirs: BTreeMap<Fingerprint, EnrolledHost>,
        host_list_trust: HostListTrustBySide,
    ) {
        // An agent that missed an expulsion has kept enrolling any host that had the old key. So if
        // only that agent lists a host, keep the host only if a valid invitation admitted it. A
        // legitimate host that is dropped here enrols again once it proves that it has a newer key.
        let invited = self.validly_invited_hosts();
        self.hosts.retain(|host, _| {
            host_list_trust.ours || theirs.contains_key(host) || invited.contains(host)
        });
        let expelled = self.expelled_fingerprints();
        for (host, entry) in theirs {
            match self.hosts.get_mut(&host) {
                // Keep the later day, since the least recently seen hosts are evicted first.
                Some(own) if entry.day > own.day => *own = entry,
                Some(_) => {}
                // Even a valid invitation does not restore an expelled key.
                None if expelled.contains(&host) => {}
                None if host_list_trust.theirs || invited.contains(&host) => {
                    self.hosts.insert(host, entry);
                }
                None => {}
            }
        }
        self.evict_excess_hosts();
    }

    /// Removes the expelled hosts, cancels the invitations that they created or used, and revokes
    /// their guests.
    pub(crate) fn revoke_expelled_hosts(&mut self) {
        let expelled = self.expelled_fingerprints();
        self.hosts.retain(|host, _| !expelled.contains(host));
        for invitation in self.invitations.values_mut() {
            let is_expelled = |act: &AuditStamp| expelled.contains(&act.fingerprint);
            let is_exposed =
                is_expelled(&invitation.made) || invitation.admitted.iter().any(is_expelled);
            invitation.is_cancelled |= is_exposed;
        }
        for expulsion in self.expulsions.values() {
            let is_its_guest =
                |guest: &&mut Guest| expulsion.fingerprints.contains(&guest.made.fingerprint);
            for guest in self.guests.values_mut().filter(is_its_guest) {
                guest.ended.get_or_insert_with(|| expulsion.made.clone());
            }
        }
    }

    /// Returns the hosts that were admitted by an invitation which no expulsion has cancelled.
    fn validly_invited_hosts(&self) -> BTreeSet<Fingerprint> {
        let valid = self.invitations.values();
        let valid = valid.filter(|invitation| !invitation.is_cancelled);
        let admitted = valid.flat_map(|invitation| &invitation.admitted);
        admitted.map(|act| act.fingerprint).collect()
    }
}

impl EnrolledHost {
    pub(crate) fn new(name: &str, now: Timestamp) -> Self {
        Self {
            day: now.since(Timestamp::EPOCH).as_secs() / DAY_SECONDS,
            name: name.to_owned(),
        }
    }
}
