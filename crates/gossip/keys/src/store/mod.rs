//! Holds the gossip keys of an agent that was started with a join token, and its *roster*: the
//! hosts, invitations, expulsions and guests that it knows. Saves both to the state directory.

pub mod command_proof;
pub(crate) mod host_key_file;
pub mod join_line_file;
pub mod startup;
pub mod state_files;

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use catalog::{Fingerprint, TunnelKey};
use cluster_state::{attachment_state::GossipAttachmentState, member_meta};
use memberlist::{Handle, Key, Member};
use net::host_key::fingerprint_of;
use sys::{files::state_file::StateDirectory, lock, task::run_blocking_work};
use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use self::{
    startup::{HostIdentitySettings, StartupKeyState, StoredKeysClusterMatch},
    state_files::{BACKUP_SUFFIX, GOSSIP_KEYS_FILE_NAME, KEYS_STATE_FILE},
};
use crate::{
    key_document::{EncryptionMode, KeyDocument, StoredKeys},
    now,
    peer_connection::HostIdentity,
    random_key,
    roster::{AuditStamp, Roster},
    token::{InvitationCredentials, JoinToken},
    trust::TrustState,
};

/// Hosts that members cannot connect to must fetch the current key themselves. At most this many
/// are recorded as having done so; any further ones count as offline.
const KEY_FETCHING_HOSTS_MAX: usize = 1024;

/// This agent's gossip keys and its roster (the known hosts, invitations, expulsions and guests).
/// Changes are applied to gossip and saved to disk.
#[derive(Debug)]
pub struct KeyStore {
    directory: StateDirectory,
    token: JoinToken,
    own: HostIdentity,
    trust_tx: watch::Sender<Arc<TrustState>>,
    /// Lock that is held while the [`TrustState`] is being modified.
    changing: Mutex<()>,
    /// The keys and the roster (known hosts, invitations, expulsions and guests) as last written to
    /// disk. Locked while the files are written.
    saved: Mutex<SavedTrust>,
    /// Names of the members with which the last exchange of gossip keys failed.
    failed_exchange_peers: Mutex<BTreeSet<String>>,
    /// Notified when a member is added to `failed_exchange_peers`.
    pub(crate) missed_exchange: Notify,
    /// Hosts that members cannot connect to must fetch the keys themselves. This holds the names of
    /// those that have fetched them from this host, and the primary key that they received.
    synced_followers: Mutex<(BTreeSet<String>, Option<Key>)>,
    /// A key that no other host has. Gossip uses it once this host is expelled.
    isolation_key: Key,
    /// Whether this host is asking another cluster for admission. Meanwhile it admits no other
    /// host, because two hosts that admitted each other at the same time would both be left without
    /// keys.
    pub(crate) is_switching_cluster: AtomicBool,
    /// Gossip handle and address of the running agent. Set only in the temporary store that tests a
    /// join line; see [`crate::join::trial_join`].
    pub(crate) trial_join: Option<TrialJoinGossipEndpoint>,
    /// Handle of the gossip member; set once gossip has started.
    gossip: OnceLock<Handle>,
    /// Channel that tells whether this host is a full member, or is detached (has left gossip
    /// because others cannot reach it). The channel is set once peers start testing whether they
    /// can reach this host.
    attachment_rx: OnceLock<watch::Receiver<GossipAttachmentState>>,
}

/// The state last written to disk.
#[derive(Debug)]
struct SavedTrust {
    document: Option<KeyDocument>,
    roster: Option<Roster>,
    /// Whether the files still belong to the previous cluster. They are kept until the new join
    /// line's cluster has admitted this host.
    is_of_other_cluster: bool,
}

/// The parts of the running agent that a trial join uses.
#[derive(Debug)]
pub(crate) struct TrialJoinGossipEndpoint {
    /// The agent's gossip handle, used only to open connections.
    pub(crate) gossip: Handle,
    /// The agent's advertised gossip address.
    pub(crate) address: SocketAddr,
}

/// Reason why this host does not have the keys of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotMemberError {
    /// The host's invitation has not been accepted yet.
    #[error(
        "this host is not a cluster member, because its invitation has not been accepted: run the command on a member"
    )]
    NotAdmitted,
    /// The host was expelled, and the keys have changed without it.
    #[error(
        "this host is not a cluster member, because it was expelled: run the command on a member"
    )]
    Expelled,
}

impl KeyStore {
    /// Loads the keys for an agent that starts with `token`. Returns the store and the seed of the
    /// host's key pair. Blocks.
    ///
    /// If the state directory is unusable, nothing is saved, so the agent falls back to the token's
    /// key after each restart.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn open(
        directory: StateDirectory,
        token: &JoinToken,
        host: HostIdentitySettings<'_>,
    ) -> io::Result<(Self, TunnelKey)> {
        let start = StartupKeyState::load(&directory, token, host)?;
        if start.cluster == StoredKeysClusterMatch::Other {
            info!(
                "the join line is new to this host: once its cluster has admitted the host, the previous gossip keys are in \
                 {GOSSIP_KEYS_FILE_NAME}.{BACKUP_SUFFIX}"
            );
            directory.keep_backup_on_next_write(KEYS_STATE_FILE, BACKUP_SUFFIX);
        }
        let seed = start.seed.clone();
        let store = Self::new(directory, token, start)?;
        store.save_including_host_list();
        Ok((store, seed))
    }

    pub(crate) fn new(
        directory: StateDirectory,
        token: &JoinToken,
        startup: StartupKeyState,
    ) -> io::Result<Self> {
        Ok(Self {
            directory,
            token: token.clone(),
            own: startup.own,
            trust_tx: watch::Sender::new(Arc::new(startup.trust)),
            changing: Mutex::default(),
            saved: Mutex::new(SavedTrust {
                document: None,
                roster: startup.stored_roster,
                is_of_other_cluster: startup.cluster == StoredKeysClusterMatch::Other,
            }),
            failed_exchange_peers: Mutex::default(),
            missed_exchange: Notify::new(),
            synced_followers: Mutex::default(),
            isolation_key: random_key()?,
            is_switching_cluster: AtomicBool::new(false),
            trial_join: None,
            gossip: OnceLock::new(),
            attachment_rx: OnceLock::new(),
        })
    }

    /// Returns the current keys and roster.
    pub fn trust_state(&self) -> Arc<TrustState> {
        self.trust_tx.borrow().clone()
    }

    /// Returns a receiver for changes of [`Self::trust_state`].
    pub fn subscribe(&self) -> watch::Receiver<Arc<TrustState>> {
        self.trust_tx.subscribe()
    }

    /// Returns the current key document.
    pub fn key_document(&self) -> KeyDocument {
        self.trust_tx.borrow().document.clone()
    }

    /// Returns the keys that gossip and tunnels should use. These are the cluster's keys, or a key
    /// that no other host has if this host was expelled.
    pub fn gossip_keys_unless_expelled(&self) -> KeyDocument {
        self.effective_gossip_keys_of(&self.trust_state())
    }

    /// Returns the keys that gossip should use, given `trust`. If this host was expelled, the
    /// result is a key that no other host has. The old keys would let an expelled host keep
    /// gossiping with any member that has lost its state and fallen back to the key in its original
    /// join line.
    fn effective_gossip_keys_of(&self, trust: &TrustState) -> KeyDocument {
        match trust.roster.expulsion_of(self.own.fingerprint) {
            Some(_) => KeyDocument::new(self.isolation_key.clone(), false),
            None => trust.document.clone(),
        }
    }

    /// Connects the store to gossip once that has started, so that key changes are applied to it.
    pub fn attach_gossip(&self, gossip: Handle) {
        self.ban_expelled(&gossip, &self.trust_state().roster);
        // Cannot fail: gossip starts only once.
        let _ = self.gossip.set(gossip);
    }

    /// This host's identity.
    pub fn identity(&self) -> &HostIdentity {
        &self.own
    }

    /// Returns an audit record with this host's name and fingerprint and the current time.
    pub(crate) fn audit_stamp(&self) -> AuditStamp {
        AuditStamp {
            at: now(),
            host: self.own.name.clone(),
            fingerprint: self.own.fingerprint,
        }
    }

    pub(crate) fn gossip(&self) -> Option<&Handle> {
        self.gossip.get()
    }

    /// Returns the invitation in the join token. Returns `None` if the token is not an invitation,
    /// if this host has already redeemed it, or if the inviter was expelled.
    pub(crate) fn unredeemed_invitation(&self) -> Option<InvitationCredentials> {
        let (roster, credentials) = (
            &self.trust_state().roster,
            self.token.invitation_credentials()?,
        );
        let known = roster
            .invitations
            .get(&fingerprint_of(&credentials.secret.0));
        let mut admitted = known
            .into_iter()
            .flat_map(|invitation| &invitation.admitted);
        let is_spent = admitted.any(|act| act.fingerprint == self.own.fingerprint);
        (!is_spent && roster.expulsion_of(credentials.inviter).is_none()).then_some(credentials)
    }

    /// Whether this host has yet to redeem its invitation. Until then, gossip uses the invitation
    /// as a placeholder key.
    pub(crate) fn has_unredeemed_invitation(&self) -> bool {
        self.token.is_invitation && *self.trust_state().document.primary() == self.token.key
    }

    /// Checks that this host is a cluster member. Only a member may run the commands that change
    /// the cluster's keys, or its record of hosts, invitations, expulsions and guests.
    ///
    /// # Errors
    /// If this host has not been admitted yet, or knows that it was expelled.
    pub fn require_membership(&self) -> Result<(), NotMemberError> {
        if self.has_unredeemed_invitation() {
            return Err(NotMemberError::NotAdmitted);
        }
        match self.own_expulsion() {
            Some(_) => Err(NotMemberError::Expelled),
            None => Ok(()),
        }
    }

    /// Returns who expelled this host and when, if this host knows that it was expelled.
    pub(crate) fn own_expulsion(&self) -> Option<AuditStamp> {
        let trust = self.trust_state();
        let expulsion = trust.roster.expulsion_of(self.own.fingerprint)?;
        Some(expulsion.made.clone())
    }

    /// Sets whether this host is asking another cluster for admission. While it is asking, it
    /// admits no other host to its current cluster.
    pub fn set_joining_other_cluster(&self, is_moving: bool) {
        self.is_switching_cluster.store(is_moving, Ordering::SeqCst);
    }

    /// Whether the key in this host's join line has been retired, so that other hosts can no longer
    /// join with that line.
    pub(crate) fn is_join_line_key_retired(&self) -> bool {
        let document = self.key_document();
        !self.token.is_invitation && document.keys().all(|key| *key != self.token.key)
    }

    /// Whether this host now belongs to the cluster in its join line. That is the case once it has
    /// gossip peers, or once a peer or an operator's command has changed its [`TrustState`].
    fn has_joined_new_cluster(&self, trust: &TrustState) -> bool {
        let has_peers = self
            .gossip()
            .is_some_and(|gossip| gossip.members().len() > 1);
        has_peers
            || trust.document != KeyDocument::from_token(&self.token)
            || !trust.roster.eq_ignoring_hosts(&Roster::default())
    }

    /// Returns the other gossip members. Expelled members that gossip has not removed yet are left
    /// out.
    pub(crate) fn peers(&self) -> Vec<Member> {
        let expelled = self.trust_state().roster.expelled_fingerprints();
        let mut members = self.gossip().map(Handle::members).unwrap_or_default();
        members.retain(|member| {
            let fingerprint = member_meta::host_key(&member.meta);
            member.name != self.own.name && fingerprint.is_none_or(|key| !expelled.contains(&key))
        });
        members
    }

    /// Whether the member called `name` announces the host key with this `fingerprint`.
    pub(crate) fn member_has_host_key(&self, name: &str, fingerprint: Fingerprint) -> bool {
        let member = self.gossip().and_then(|gossip| gossip.member(name));
        member.is_some_and(|member| member_meta::host_key(&member.meta) == Some(fingerprint))
    }

    /// Sets the channel that tells whether this host is a full member, or is detached (has left
    /// gossip because others cannot reach it).
    pub fn set_attachment_receiver(&self, attachment_rx: watch::Receiver<GossipAttachmentState>) {
        // Cannot fail: each component of the agent starts only once.
        let _ = self.attachment_rx.set(attachment_rx);
    }

    /// Whether some or all members cannot connect to this host. Such a host fetches the keys itself
    /// after each change.
    pub(crate) fn is_unreachable_for_some(&self) -> bool {
        let attachment_rx = self.attachment_rx.get();
        attachment_rx
            .is_some_and(|attachment_rx| *attachment_rx.borrow() != GossipAttachmentState::Member)
    }

    /// Returns the names of the members that have failed or left within the last days, and may
    /// return.
    pub(crate) async fn lost_member_names(&self) -> BTreeSet<String> {
        let Some(gossip) = self.gossip() else {
            return BTreeSet::new();
        };
        let names = gossip
            .lost_members()
            .await
            .into_iter()
            .map(|lost| lost.name);
        let trust = self.trust_state();
        names
            .filter(|name| !trust.roster.is_expelled_name(name))
            .collect()
    }

    /// Returns the names of the hosts that have fetched the current key from this host. They fetch
    /// it themselves because members cannot connect to them. Such hosts may seem offline, but no
    /// longer need an old key.
    pub(crate) fn current_key_fetchers(&self) -> BTreeSet<String> {
        let (names, key) = &*lock(&self.synced_followers);
        match key.as_ref() == Some(self.key_document().primary()) {
            true => names.clone(),
            false => BTreeSet::new(),
        }
    }

    /// Records that the host `name`, to which some members cannot connect, has fetched the keys in
    /// `document`.
    pub(crate) fn record_host_fetched_keys(&self, name: String, document: &KeyDocument) {
        let (names, key) = &mut *lock(&self.synced_followers);
        if key.replace(document.primary().clone()).as_ref() != Some(document.primary()) {
            names.clear();
        }
        if names.len() < KEY_FETCHING_HOSTS_MAX {
            names.insert(name);
        }
    }

    /// Records whether an exchange of gossip keys with the named member succeeded.
    pub(crate) fn record_key_exchange(&self, name: &str, has_succeeded: bool) {
        let mut missed = lock(&self.failed_exchange_peers);
        if has_succeeded {
            missed.remove(name);
            return;
        }
        let is_new = missed.insert(name.to_owned());
        if is_new {
            self.missed_exchange.notify_one();
        }
    }

    /// Returns the names of those `members` with which the last key exchange failed. Also forgets
    /// the failures of hosts that are not in `members`.
    pub(crate) fn members_with_failed_exchanges(&self, members: &[Member]) -> BTreeSet<String> {
        let mut missed = lock(&self.failed_exchange_peers);
        missed.retain(|name| members.iter().any(|member| member.name == *name));
        missed.clone()
    }

    /// Whether this agent would still have the current keys after a restart. Blocks, because it
    /// waits for a running save and retries a failed one.
    pub(crate) fn keys_survive_restart(&self) -> bool {
        let document = self.key_document();
        let is_saved = self.save_keys_and_roster(Roster::eq_ignoring_hosts);
        // Unsaved keys also survive if they match the join token, because an agent without a key
        // file starts with the token's key.
        is_saved || (self.token.key == *document.primary() && !document.has_next_key())
    }

    /// Whether the state directory is writable. Blocks.
    pub(crate) fn is_state_dir_writable(&self) -> bool {
        self.directory.flush_and_check_writable()
    }

    /// Saves the keys and the roster (known hosts, invitations, expulsions and guests) if they have
    /// changed. Unlike [`Self::modify_and_save`], this also saves a change that affects
    /// only the list of hosts. Blocks.
    pub(crate) fn save_including_host_list(&self) {
        self.save_keys_and_roster(Roster::eq);
    }

    /// Saves the keys if they have changed, and the roster (known hosts, invitations, expulsions
    /// and guests) if its file is out of date. `is_current` decides the latter by comparing the
    /// stored roster with the current one. Returns whether the keys are on disk now.
    fn save_keys_and_roster(&self, is_current: fn(&Roster, &Roster) -> bool) -> bool {
        let mut saved = lock(&self.saved);
        if let Some(path) = self.directory.path() {
            // Try to create the directory for command proofs (files by which CLI commands prove
            // their permission) on every save, as the state directory may have been repaired since
            // startup. A failure is ignored here: CLI commands report it.
            command_proof::create_proof_dir(path);
        }
        if self.has_unredeemed_invitation() {
            return false;
        }
        // Read while holding the `saved` lock, so that a slow save cannot overwrite newer content.
        let trust = self.trust_state();
        if saved.is_of_other_cluster {
            if !self.has_joined_new_cluster(&trust) {
                return false;
            }
            saved.is_of_other_cluster = false;
            saved.roster = None;
        }
        let TrustState { document, roster } = &*trust;
        // Write the roster, which records expulsions, before the keys. Otherwise a crash in between
        // could leave the agent with a new key, but without the record of the expulsion that caused
        // the key change.
        if !saved
            .roster
            .as_ref()
            .is_some_and(|saved| is_current(saved, roster))
        {
            saved.roster =
                state_files::save_roster(&self.directory, roster).then(|| roster.clone());
        }
        if saved.document.as_ref() != Some(document) {
            let (document, token) = (document.clone(), Some(self.token.key.clone()));
            let keys = StoredKeys { document, token };
            let is_saved = self
                .directory
                .save(KEYS_STATE_FILE, keys.encode().as_bytes().into());
            saved.document = is_saved.then_some(keys.document);
        }
        saved.document.is_some()
    }

    /// Modifies the keys and the roster (known hosts, invitations, expulsions and guests), applies
    /// the result to gossip, and saves it. A change that only affects the list of hosts is not
    /// saved. Blocks.
    pub(crate) fn modify_and_save<T>(&self, change: impl FnOnce(&mut TrustState) -> T) -> T {
        let changing = lock(&self.changing);
        let before = self.trust_state();
        let mut after = TrustState::clone(&before);
        let result = change(&mut after);
        if after != *before {
            self.apply_to_gossip(&before, &after);
            self.trust_tx.send_replace(Arc::new(after));
            drop(changing);
            self.save_keys_and_roster(Roster::eq_ignoring_hosts);
        }
        result
    }

    /// Like [`Self::modify_and_save`], but runs on a blocking thread.
    pub(crate) async fn modify_and_save_async<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut TrustState) -> T + Send + 'static,
    ) -> T {
        let store = self.clone();
        run_blocking_work(move || store.modify_and_save(change)).await
    }

    /// Applies changed keys and new expulsions to gossip, and logs them.
    fn apply_to_gossip(&self, before: &TrustState, after: &TrustState) {
        let Some(gossip) = self.gossip() else { return };
        let expulsions = after.roster.expulsions.iter();
        let mut new = expulsions
            .filter(|(id, _)| !before.roster.expulsions.contains_key(id))
            .peekable();
        if new.peek().is_some() {
            // Ban the expelled hosts before installing the new keys. Otherwise this host would use
            // the new keys to gossip about an expelled member that the others have already removed.
            self.ban_expelled(gossip, &after.roster);
        }
        for (_, expulsion) in new {
            info!(
                host = expulsion.host,
                by = expulsion.made.host,
                "a host is expelled"
            );
        }
        let document = self.effective_gossip_keys_of(after);
        if document == self.effective_gossip_keys_of(before) {
            return;
        }
        let (incoming, outgoing) = (document.rejects_plaintext(), document.encrypts_outgoing());
        if let Err(error) = gossip.replace_encryption(document.keyring(), incoming, outgoing) {
            return warn!(%error, "gossip keys cannot be changed");
        }
        let mode = match document.encryption_mode {
            EncryptionMode::Open => "gossip is in plain text",
            EncryptionMode::Mixed => "gossip is encrypted, and plain text is accepted",
            EncryptionMode::Private => "gossip is encrypted",
        };
        let (revision, keys) = (document.revision, document.keys().count());
        info!(revision, keys, "gossip keys changed: {mode}");
    }

    fn ban_expelled(&self, gossip: &Handle, roster: &Roster) {
        let mut expelled = roster.expelled_fingerprints();
        expelled.remove(&self.own.fingerprint);
        let marks = expelled.into_iter().map(member_meta::encode_host_key_field);
        // The gossip task drops the ban if its queue is full. That is tolerable: the expelled host
        // is still declared dead once the cluster has retired the old gossip key.
        gossip.set_banned_meta_patterns(marks.map(Into::into).collect());
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{fs, path::Path};

    use super::*;
    use crate::{
        key_document::tests::token,
        store::state_files::{read_stored_keys, store_new_cluster_keys},
    };

    const FILE: &str = GOSSIP_KEYS_FILE_NAME;

    pub(crate) fn settings(name: &str) -> HostIdentitySettings<'_> {
        HostIdentitySettings {
            name,
            ip: [127, 0, 0, 1].into(),
            cluster: "lab",
            label: "",
        }
    }

    fn open(directory: &Path, fill: u8) -> KeyStore {
        let directory = StateDirectory::open(directory, true);
        KeyStore::open(directory, &token(fill), settings("h1"))
            .unwrap()
            .0
    }

    #[test]
    fn unreadable_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        fs::write(path(FILE), "of a later version").unwrap();
        let store = open(directory.path(), 1);
        assert_eq!(*store.key_document().primary(), token(1).key);
        let stored = read_stored_keys(directory.path()).unwrap().unwrap();
        assert_eq!(stored.document, store.key_document());
        let kept = fs::read_to_string(path("gossip-keys.json.unreadable")).unwrap();
        assert_eq!(kept, "of a later version");
    }

    #[test]
    fn keys_of_another_cluster_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let open = |fill| open(directory.path(), fill);
        let text = |name| fs::read_to_string(directory.path().join(name)).unwrap();
        open(1);
        let before = text(FILE);
        let store = open(2);
        assert_eq!(*store.key_document().primary(), token(2).key);
        assert_eq!(text(FILE), before, "until that cluster takes the host in");
        store.modify_and_save(|trust| {
            trust.document = trust.document.with_encryption_mode(EncryptionMode::Private);
        });
        assert_eq!(text("gossip-keys.json.replaced"), before);
        store_new_cluster_keys(directory.path(), KeyDocument::from_token(&token(3))).unwrap();
        assert_ne!(text("gossip-keys.json.replaced"), before);
    }

    #[test]
    fn expelled_host_gives_up_its_keys_for_good() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), 1);
        let (own, command) = (store.identity().fingerprint, store.audit_stamp());
        store.modify_and_save(|trust| trust.record_own_expulsion(own, "h1", command));
        for store in [store, open(directory.path(), 1)] {
            assert_eq!(store.require_membership(), Err(NotMemberError::Expelled));
            assert_ne!(*store.gossip_keys_unless_expelled().primary(), token(1).key);
        }
        let state = StateDirectory::open(directory.path(), true);
        assert_ne!(
            state_files::load_or_create_cluster_key(&state, "h1").unwrap(),
            token(1).key
        );
    }
}
