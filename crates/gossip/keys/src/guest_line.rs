//! The join line of a guest: a non-member machine that may use the cluster's services.
//!
//! A guest stores nothing. It derives two things from the secret in its join line: its key pair,
//! and the *pass key* with which members prove their identity to it. The roster holds only the key
//! pair's fingerprint and the pass key. So every member can admit the guest, but none can
//! impersonate it.

use std::io;

use catalog::{Fingerprint, TunnelKey};
use memberlist::Key;
use net::host_key::{KeyPair, derive_gossip_proof_key};
use zeroize::Zeroizing;

use crate::{
    random_bytes,
    token::{GUEST_LINE_FLAG, JoinToken, TokenError},
};

/// The parsed join line of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestJoinLine {
    secret: Key,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Members to contact first, as in [`JoinToken::seeds`].
    pub seeds: Vec<String>,
}

impl GuestJoinLine {
    /// Creates a guest join line with a new random secret.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn new(cluster_name: String, seeds: Vec<String>) -> io::Result<Self> {
        let secret = Zeroizing::new(random_bytes::<32>()?);
        Ok(Self {
            secret: Key::new(&*secret).map_err(io::Error::other)?,
            cluster_name,
            seeds,
        })
    }

    /// Parses a guest's join line, in the same way as [`JoinToken::parse`].
    ///
    /// # Errors
    /// If the line is damaged, or is meant for a host.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let token = JoinToken::parse_with_line_flag(GUEST_LINE_FLAG, text)?;
        Ok(Self {
            secret: token.key,
            cluster_name: token.cluster_name,
            seeds: token.seeds,
        })
    }

    /// Encodes the line as a single shell word.
    pub fn encode(&self) -> Zeroizing<String> {
        let token = JoinToken {
            key: self.secret.clone(),
            is_invitation: false,
            is_open: false,
            is_private: false,
            cluster_name: self.cluster_name.clone(),
            seeds: self.seeds.clone(),
        };
        token.encode_with_line_flag(GUEST_LINE_FLAG)
    }

    /// Returns the seed of the guest's key pair.
    pub fn key_pair_seed(&self) -> TunnelKey {
        self.derive_subkey(b"guest's pair")
    }

    /// Returns the fingerprint of the guest's key pair.
    pub fn fingerprint(&self) -> Fingerprint {
        KeyPair::new(&self.key_pair_seed()).fingerprint
    }

    /// Returns the key with which members authenticate to this guest; see
    /// [`catalog::GuestTunnelAuthorization::key`].
    pub fn member_auth_key(&self) -> TunnelKey {
        self.derive_subkey(b"members' passes")
    }

    fn derive_subkey(&self, purpose: &[u8]) -> TunnelKey {
        derive_gossip_proof_key(&Zeroizing::new(
            [self.secret.secret_bytes(), purpose].concat(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_document::tests::token;

    #[test]
    fn lines_of_guests_and_hosts_are_not_mistaken_for_each_other() {
        let line =
            GuestJoinLine::new("lab".to_owned(), vec!["gate.example:7000".to_owned()]).unwrap();
        assert_eq!(GuestJoinLine::parse(&line.encode()), Ok(line.clone()));
        assert_eq!(JoinToken::parse(&line.encode()), Err(TokenError::OfGuest));
        assert_eq!(
            GuestJoinLine::parse(&token(1).encode()),
            Err(TokenError::OfHost)
        );
    }

    #[test]
    fn keys_of_a_line_are_the_same_in_all_versions() {
        let line = GuestJoinLine {
            secret: token(1).key,
            cluster_name: String::new(),
            seeds: Vec::new(),
        };
        let pass_key = net::host_key::fingerprint_of(&line.member_auth_key().0);
        assert_eq!(
            [line.fingerprint(), pass_key].map(Fingerprint::to_short_hex),
            ["4e4aabd7416e", "5c994b548b43"]
        );
        assert_ne!(line.key_pair_seed(), line.member_auth_key());
    }
}
