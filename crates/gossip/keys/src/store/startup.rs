//! Determines the key pair, gossip keys and roster (known hosts, invitations, expulsions and
//! guests) that a host starts with, from its state directory and its join line.
//!
//! If the join line is for another cluster, the stored keys stay on disk until that cluster has
//! admitted the host. An expelled host gossips with a key that no other host has.

use std::{io, net::IpAddr};

use catalog::TunnelKey;
use memberlist::Key;
use net::host_key::fingerprint_of;
use sys::files::state_file::StateDirectory;

use crate::{
    key_document::KeyDocument,
    now,
    peer_connection::HostIdentity,
    roster::Roster,
    store::{
        host_key_file::{self, JoinLineTransition},
        state_files,
    },
    token::JoinToken,
    trust::TrustState,
};

/// The settings by which other agents know a host.
#[derive(Debug, Clone, Copy)]
pub struct HostIdentitySettings<'a> {
    /// The host's name.
    pub name: &'a str,
    /// The host's advertised address.
    pub ip: IpAddr,
    /// Name of the host's cluster.
    pub cluster: &'a str,
    /// The cluster's gossip label.
    pub label: &'a str,
}

/// Loads the key pair of a host whose operator manages its gossip keys. Returns the host's identity
/// and the seed of its key pair. Blocks.
///
/// # Errors
/// If the system has no random numbers.
pub fn load_identity(
    directory: &StateDirectory,
    host: HostIdentitySettings<'_>,
) -> io::Result<(HostIdentity, TunnelKey)> {
    load_identity_for_join_lines(directory, host, JoinLineTransition::default())
}

fn load_identity_for_join_lines(
    directory: &StateDirectory,
    host: HostIdentitySettings<'_>,
    lines: JoinLineTransition,
) -> io::Result<(HostIdentity, TunnelKey)> {
    let seed = host_key_file::load_or_generate_key(directory, host.name, host.ip, lines)?;
    Ok((
        HostIdentity::new(host.name, &seed, host.cluster, host.label)?,
        seed,
    ))
}

/// Whether the stored keys belong to the cluster of a join line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredKeysClusterMatch {
    /// There are no stored keys.
    None,
    /// The stored keys belong to the join line's cluster, and the host keeps using them.
    Same,
    /// The stored keys belong to another cluster, or became useless when this host was expelled.
    Other,
}

/// What a host loads when it starts with a join line: its identity, its gossip keys, and the hosts,
/// invitations, expulsions and guests that it knows.
#[derive(Debug)]
pub(crate) struct StartupKeyState {
    pub(crate) own: HostIdentity,
    /// Seed of the host's key pair.
    pub(crate) seed: TunnelKey,
    pub(crate) trust: TrustState,
    pub(crate) cluster: StoredKeysClusterMatch,
    /// The roster on disk.
    pub(crate) stored_roster: Option<Roster>,
}

impl StartupKeyState {
    /// Loads the host's key pair, gossip keys and roster (known hosts, invitations, expulsions and
    /// guests) from the state directory. Blocks.
    ///
    /// The only file that this may write is the key pair file. For example, if the join line is
    /// new, a new key pair is generated and stored next to the current one.
    pub(crate) fn load(
        directory: &StateDirectory,
        token: &JoinToken,
        host: HostIdentitySettings<'_>,
    ) -> io::Result<Self> {
        let (stored, roster) = (
            state_files::load_keys(directory),
            state_files::load_roster(directory),
        );
        let is_known = stored
            .as_ref()
            .and_then(|keys| keys.document_for_token(token))
            .is_some();
        let id = |key: &Key| fingerprint_of(key.secret_bytes());
        let lines = JoinLineTransition {
            stored: stored.as_ref().and_then(|keys| keys.token.as_ref()).map(id),
            new: (!is_known).then(|| id(&token.key)),
        };
        let (own, seed) = load_identity_for_join_lines(directory, host, lines)?;
        // Provisioning scripts may invite an existing member again, and that invitation may expire
        // before the member restarts. Such a member keeps its stored keys.
        let is_invited_again = (token.invitation_credentials().zip(roster.as_ref())).is_some_and(
            |(invited, roster)| {
                roster.hosts.contains_key(&invited.inviter) && !roster.is_expelled_name(host.name)
            },
        );
        let mut trust = TrustState {
            document: KeyDocument::from_token(token),
            roster: Roster::default(),
        };
        let cluster = match stored {
            Some(stored) if is_known || is_invited_again => {
                trust.document = stored.document;
                trust.roster = roster.clone().unwrap_or_default();
                StoredKeysClusterMatch::Same
            }
            Some(_) => StoredKeysClusterMatch::Other,
            None => StoredKeysClusterMatch::None,
        };
        trust.roster.enrol(own.fingerprint, &own.name, now());
        Ok(Self {
            own,
            seed,
            trust,
            cluster,
            stored_roster: roster,
        })
    }
}
