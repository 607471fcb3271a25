//! The rules for which hosts may get the gossip keys. No I/O.
//!
//! A *pass* is a host's proof that it has a gossip key. A key is *compromised* if an expelled host
//! may have it. The *roster* lists the known hosts, invitations, expulsions and guests. A host that
//! was not expelled is trusted in two cases:
//!
//! - It shows a pass for a valid key that is not compromised, as a host with the current join line
//!   does.
//! - It shows a pass for a compromised key and is in the roster. Such a host has not received the
//!   new key yet, or was offline. This works until an operator finishes a later rotation.
//!
//! Keys and expulsions are always sent together. So a key that was created after an expulsion only
//! reaches hosts that know of that expulsion.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use catalog::{Fingerprint, Timestamp};
use memberlist::Key;
use net::host_key::{GossipKeyProof, derive_gossip_proof_key, fingerprint_of, has_valid_proof};
use serde::{Deserialize, Serialize};

use crate::{
    key_document::KeyDocument,
    roster::{AuditStamp, Expulsion, Guest, Id, InvitationState, Roster},
};

/// How long after redeeming an invitation a host may redeem it again. Without this limit, the host
/// could use the invitation to fetch new gossip keys even after the key it was given had been
/// retired.
const REDEEM_RETRY_WINDOW: Duration = Duration::from_secs(120);

/// The access-control state that all agents of a cluster share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustState {
    /// The gossip keys.
    pub document: KeyDocument,
    /// The known hosts, invitations, expulsions and guests.
    pub roster: Roster,
}

/// The identity and the key proofs that the other side of a connection has presented.
#[derive(Debug, Clone)]
pub struct PeerCredentials {
    /// Fingerprint of the key that the peer authenticated with.
    pub fingerprint: Fingerprint,
    /// The host name that the peer claims.
    pub name: String,
    /// One proof for each gossip key that the peer has. The proofs for keys that it still accepts
    /// come first, in keyring order.
    pub passes: Vec<GossipKeyProof>,
}

/// Reason why a host is not trusted. The text is meant for the operator of that host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrustRejection {
    /// The host was expelled. The value records who expelled it, and when.
    #[error("{} expelled this host at {}", .0.host, truncate_to_seconds(.0.at))]
    Expelled(AuditStamp),
    /// The host has no gossip key that admits it.
    #[error("the hosts have no common gossip key")]
    NoKey,
    /// The host is configured for another cluster.
    #[error("the hosts differ in SIDECAR_CLUSTER_NAME or SIDECAR_GOSSIP_LABEL")]
    OtherCluster,
    /// The invitation was used up by the named hosts.
    #[error("the invitation is used up: it has admitted {}", sys::text::format_list_up_to(.0, 4))]
    UsedUp(Vec<String>),
    /// The invitation expired at this time.
    #[error("the invitation expired at {}", truncate_to_seconds(*.0))]
    Expired(Timestamp),
    /// The invitation was cancelled by a later expulsion.
    #[error("the invitation was cancelled when a host was expelled")]
    Cancelled,
    /// The inviter no longer knows the invitation.
    #[error("the invitation expired or was used up some time ago")]
    Forgotten,
    /// The joining host's name is already used by the live member at this address. Only sent in a
    /// [trial join](crate::join::trial_join).
    #[error("the member at {0} has the same name as this host")]
    NameTaken(SocketAddr),
    /// The host that was asked for admission is itself joining another cluster. Only sent in a
    /// [trial join](crate::join::trial_join), which tests a join line.
    #[error("that host is joining another cluster at this moment")]
    Moving,
    /// The guest or its inviter was expelled. The value records who ordered the expulsion, and
    /// when.
    #[error("{} revoked the invitation in SIDECAR_JOIN at {}", .0.host, truncate_to_seconds(.0.at))]
    GuestExpelled(AuditStamp),
    /// The server knows no guest with the client's key.
    #[error("it does not know the invitation in SIDECAR_JOIN")]
    UnknownGuest,
    /// The host that was asked is starting, was expelled, or has no capacity for another guest.
    #[error("it is starting, was expelled, or has no room for another guest")]
    NotServing,
}

/// Truncates a timestamp to whole seconds.
pub fn truncate_to_seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_unix_nanos(time.as_unix_nanos() / 1_000_000_000 * 1_000_000_000)
}

fn key_id(key: &Key) -> Id {
    fingerprint_of(&derive_gossip_proof_key(key.secret_bytes()).0)
}

impl PeerCredentials {
    /// Whether the peer has proved that it has this gossip key.
    pub(crate) fn has_key(&self, key: &Key) -> bool {
        has_valid_proof(
            self.fingerprint,
            &self.passes,
            &derive_gossip_proof_key(key.secret_bytes()),
        )
    }
}

/// Computes the proofs that `host` possesses each of these gossip keys.
pub(crate) fn key_proofs<'a>(
    host: Fingerprint,
    keys: impl Iterator<Item = &'a Key>,
) -> Vec<GossipKeyProof> {
    let pass = |key: &Key| GossipKeyProof::new(&derive_gossip_proof_key(key.secret_bytes()), host);
    keys.map(pass).collect()
}

impl TrustState {
    /// Computes the proofs that `host` possesses each known gossip key. Retired keys are included,
    /// so that a peer that was offline during a key change can still verify one of the proofs.
    pub(crate) fn key_proofs(&self, host: Fingerprint) -> Vec<GossipKeyProof> {
        key_proofs(
            host,
            self.document.keys().chain(self.document.retired_keys()),
        )
    }

    fn is_compromised(&self, key: &Key) -> bool {
        !self.roster.expulsions.is_empty() && self.roster.is_key_compromised(key_id(key))
    }

    /// Whether an expelled host may have one of the valid keys.
    pub(crate) fn has_compromised_key(&self) -> bool {
        self.document.keys().any(|key| self.is_compromised(key))
    }

    fn reject_expelled(&self, host: Fingerprint) -> Result<(), TrustRejection> {
        match self.roster.expulsion_of(host) {
            Some(expulsion) => Err(TrustRejection::Expelled(expulsion.made.clone())),
            None => Ok(()),
        }
    }

    /// Decides whether a host may have the keys.
    pub(crate) fn authorize_key_access(
        &self,
        peer: &PeerCredentials,
    ) -> Result<(), TrustRejection> {
        self.reject_expelled(peer.fingerprint)?;
        let is_enrolled = self.roster.hosts.contains_key(&peer.fingerprint);
        let newest_first = self.document.retired_keys().iter().rev();
        let owed = newest_first.take_while(|key| self.is_compromised(key));
        let mut keys = self.document.keys().chain(owed);
        let is_trusted =
            keys.any(|key| (is_enrolled || !self.is_compromised(key)) && peer.has_key(key));
        is_trusted.then_some(()).ok_or(TrustRejection::NoKey)
    }

    /// Decides whether a machine may use services as a guest.
    pub(crate) fn authorize_guest(
        &self,
        fingerprint: Fingerprint,
        now: Timestamp,
    ) -> Result<&Guest, TrustRejection> {
        let guest = self.roster.guests.get(&fingerprint);
        let guest = guest.ok_or(TrustRejection::UnknownGuest)?;
        match &guest.ended {
            _ if guest.is_valid(now) => Ok(guest),
            Some(command) => Err(TrustRejection::GuestExpelled(command.clone())),
            None => Err(TrustRejection::Expired(guest.access.until)),
        }
    }

    /// Adds the peer to the list of known hosts, if it is trusted with the gossip keys.
    pub(crate) fn enrol_if_trusted(
        &mut self,
        peer: &PeerCredentials,
        now: Timestamp,
    ) -> Result<(), TrustRejection> {
        self.authorize_key_access(peer)?;
        self.roster.enrol(peer.fingerprint, &peer.name, now);
        Ok(())
    }

    /// Lets `peer` redeem an invitation that this host (`own`) created. From then on the peer is
    /// treated as having the gossip keys. The peer may redeem the invitation again for a short
    /// time, in case it lost the response or its first request only tested the join line.
    pub(crate) fn redeem_invitation(
        &mut self,
        own: Fingerprint,
        secret: &[u8],
        peer: &mut PeerCredentials,
        now: Timestamp,
    ) -> Result<(), TrustRejection> {
        self.reject_expelled(peer.fingerprint)?;
        let invitation = self.roster.invitations.get_mut(&fingerprint_of(secret));
        let invitation = invitation.filter(|invitation| invitation.made.fingerprint == own);
        let invitation = invitation.ok_or(TrustRejection::Forgotten)?;
        let is_recent = |act: &AuditStamp| {
            act.fingerprint == peer.fingerprint && now < act.at.plus(REDEEM_RETRY_WINDOW)
        };
        let is_repeated = invitation.admitted.iter().any(is_recent)
            && self.roster.hosts.contains_key(&peer.fingerprint);
        match invitation.state(now) {
            _ if is_repeated && now < invitation.until => {}
            InvitationState::Open => {
                invitation.admitted.insert(AuditStamp {
                    at: now,
                    host: peer.name.clone(),
                    fingerprint: peer.fingerprint,
                });
            }
            InvitationState::UsedUp => {
                let names = invitation.admitted.iter().map(|act| act.host.clone());
                return Err(TrustRejection::UsedUp(names.collect()));
            }
            InvitationState::Expired => return Err(TrustRejection::Expired(invitation.until)),
            InvitationState::Cancelled => return Err(TrustRejection::Cancelled),
        }
        self.roster.enrol(peer.fingerprint, &peer.name, now);
        peer.passes = self.key_proofs(peer.fingerprint);
        Ok(())
    }

    /// Adopts the keys and the roster (known hosts, invitations, expulsions and guests) that the
    /// inviter sent in return for an invitation. Both are ignored if this host already knows the
    /// primary key that was sent, as happens when the inviter has missed a key change. Returns
    /// whether they were adopted.
    pub(crate) fn adopt_from_inviter(&mut self, granted: Self) -> bool {
        let is_new = !self
            .document
            .is_valid_or_retired_key(granted.document.primary());
        if is_new {
            *self = granted;
        }
        is_new
    }

    /// If the peer is trusted, merges its keys and its roster (known hosts, invitations, expulsions
    /// and guests) into ours.
    pub(crate) fn merge_from_peer(
        &mut self,
        peer: &PeerCredentials,
        theirs: Self,
        now: Timestamp,
    ) -> Result<(), TrustRejection> {
        self.authorize_key_access(peer)?;
        self.merge(theirs);
        self.roster.prune_expired(now);
        Ok(())
    }

    fn merge(&mut self, mut theirs: Self) {
        self.mark_outdated_keys_compromised(&theirs);
        theirs.mark_outdated_keys_compromised(self);
        self.roster.merge(theirs.roster);
        // Both sides of a partition may have changed the keys. Prefer a primary key that no
        // expelled host has, even if the other one is newer.
        let is_clean = |document: &KeyDocument| !self.is_compromised(document.primary());
        let is_better = match (is_clean(&theirs.document), is_clean(&self.document)) {
            (true, false) => true,
            (false, true) => false,
            _ => theirs.document.supersedes(&self.document),
        };
        if is_better {
            self.document = theirs.document;
        }
    }

    /// If `other` has missed an expulsion, marks its keys as compromised, because `other` may have
    /// given them to the expelled host. Keys that are also valid in `self` are not marked: a new
    /// host gets those keys from its join line, before it can learn of any expulsion.
    fn mark_outdated_keys_compromised(&mut self, other: &Self) {
        let is_ours = |key: &&Key| self.document.keys().any(|own| own == *key);
        let foreign = other.document.keys().filter(|key| !is_ours(key));
        let foreign = Vec::from_iter(foreign.map(key_id));
        for (id, expulsion) in &mut self.roster.expulsions {
            if !other.roster.expulsions.contains_key(id) {
                expulsion.compromised.extend(&foreign);
            }
        }
    }

    /// Expels the hosts whose host keys have these `fingerprints`. Also cancels all invitations
    /// that have uses left, since an expelled host could use one to return.
    pub(crate) fn expel(
        &mut self,
        id: Id,
        made: AuditStamp,
        host: &str,
        fingerprints: BTreeSet<Fingerprint>,
    ) {
        let expulsion = Expulsion {
            made,
            host: host.to_owned(),
            fingerprints,
            compromised: self.document.keys().map(key_id).collect(),
        };
        self.roster.expulsions.insert(id, expulsion);
        for invitation in self.roster.invitations.values_mut() {
            invitation.is_cancelled |= invitation.has_uses_left();
        }
        self.roster.revoke_expelled_hosts();
    }

    /// Records this host's own expulsion, as reported by a member.
    pub(crate) fn record_own_expulsion(
        &mut self,
        own: Fingerprint,
        name: &str,
        expelled_by: AuditStamp,
    ) {
        let expulsion = Expulsion {
            made: expelled_by,
            host: name.to_owned(),
            fingerprints: [own].into(),
            // No keys are marked as compromised, because an expelled host does not rotate keys.
            compromised: BTreeSet::new(),
        };
        self.roster.expulsions.insert(own, expulsion);
        // Also remove this host's earlier key pairs, which would look like new hosts with its name.
        self.roster.hosts.retain(|_, host| host.name != name);
        self.roster.revoke_expelled_hosts();
    }

    /// Returns the keys for the next step of the rotation that follows an expulsion, or `None` once
    /// no valid key may be known to an expelled host. The caller must distribute the returned
    /// document only after all hosts have the current one. `new_key` is used if this step adds a
    /// key.
    pub(crate) fn next_expulsion_step(&self, new_key: Key) -> Option<KeyDocument> {
        let document = &self.document;
        if !self.is_compromised(document.primary()) {
            let retire = || document.with_keys_retired(|key| self.is_compromised(key));
            return self.has_compromised_key().then(retire);
        }
        if document
            .next_key()
            .is_some_and(|next| !self.is_compromised(next))
        {
            return Some(document.with_next_key_as_primary());
        }
        // If the keyring is full, retire the old keys first.
        let after_retiring_old_keys = || {
            document
                .without_former_primaries()
                .with_next_key(new_key.clone())
        };
        document
            .with_next_key(new_key.clone())
            .or_else(after_retiring_old_keys)
    }
}

#[cfg(test)]
mod tests;
