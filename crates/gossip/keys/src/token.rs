//! The join token: a single shell word with everything that a host needs to join a private cluster.
//! It contains the gossip key, or an invitation.
//!
//! ```text
//! sidecar1-  base64url of:  flags  length  key  length  cluster name  seeds, separated by commas  CRC-32 of all before
//! ```
//!
//! In an invitation, the key field holds a secret and the inviter's fingerprint, and the seeds
//! start with a comma. Versions 0.2.0 and 0.3.0 read an invitation as a token with a retired key,
//! and continue with their stored keys. So an invited host stays in its cluster after a downgrade.
//!
//! In the join line of a [guest](crate::guest_line), the key field holds the guest's secret, and a
//! flag is set.

use std::io;

use catalog::Fingerprint;
use data_encoding::BASE64URL_NOPAD;
use memberlist::Key;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Environment variable that holds the join token.
pub const TOKEN_ENV_VAR: &str = "SIDECAR_JOIN";
/// Default gossip port for seeds that do not specify a port.
pub const DEFAULT_SEED_PORT: u16 = 7946;
/// Beginning of every token.
pub const TOKEN_PREFIX: &str = "sidecar1-";
/// Token flag: gossip stays in plain text, because some hosts of the cluster have no key yet.
const FLAG_PLAINTEXT_GOSSIP: u8 = 1;
/// Token flag for `SIDECAR_PRIVATE`: all traffic uses tunnels. Older versions reject a token with
/// this flag, and so never send that traffic in plain text.
const FLAG_TUNNEL_ALL_TRAFFIC: u8 = 2;
/// Token flags that tell a host's join line from a guest's. Older versions reject a guest's line.
const FLAG_HOST_JOIN_LINE: u8 = 0;
pub(crate) const GUEST_LINE_FLAG: u8 = 4;
const CHECKSUM_BYTES: usize = 4;
/// Minimum length after the prefix for a word to count as a token. Complete tokens are longer.
const TOKEN_BODY_CHARS_MIN: usize = 24;
/// Maximum number of lines of a wrapped token.
const WRAPPED_TOKEN_LINES_MAX: usize = 64;

/// The decoded content of a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The gossip key. In an invitation, it holds the secret and the inviter's fingerprint instead.
    pub key: Key,
    /// Whether `key` is an invitation.
    pub is_invitation: bool,
    /// Whether some hosts of the cluster have no key yet, so that gossip stays in plain text for
    /// now.
    pub is_open: bool,
    /// Whether hosts send all traffic through tunnels, as with `SIDECAR_PRIVATE`.
    pub is_private: bool,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Hosts to join, in the format of `SIDECAR_SEEDS`. A seed without a port always means
    /// [`DEFAULT_SEED_PORT`].
    pub seeds: Vec<String>,
}

/// Secret of an invitation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("InvitationSecret(hidden)")]
pub struct InvitationSecret(pub [u8; 16]);

impl InvitationSecret {
    /// Returns a new secret.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn new() -> io::Result<Self> {
        crate::random_bytes().map(Self)
    }
}

/// An invitation, as the invited host reads it from its join line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationCredentials {
    /// The secret that admits the host.
    pub secret: InvitationSecret,
    /// Fingerprint of the inviter, the only host that may learn the secret.
    pub inviter: Fingerprint,
}

impl InvitationCredentials {
    /// Packs the secret and the inviter's fingerprint into a [`Key`], as stored in
    /// [`JoinToken::key`].
    pub fn pack_into_token_key(&self) -> Key {
        let bytes = Zeroizing::new([self.secret.0, self.inviter.0].concat());
        Key::new(&bytes).expect("invariant: a key may have 32 bytes")
    }
}

/// Reason why a token is invalid. It never contains the token's text, which is secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not begin like a token.
    #[error("it does not begin with {TOKEN_PREFIX}")]
    Prefix,
    /// The checksum is wrong: the token is truncated or mistyped.
    #[error("it is truncated or mistyped: its checksum is wrong")]
    Checksum,
    /// The checksum is correct, but the content has an unknown format.
    #[error("it was created by a newer version of sidecar")]
    Format,
    /// A host's join line was expected, but this one is for a guest.
    #[error("it is a guest invitation, for `sidecar connect`")]
    OfGuest,
    /// A guest's join line was expected, but this one is for a host.
    #[error("it is a join line for a host")]
    OfHost,
}

/// Returns whether `text` contains a token, even a damaged one.
pub fn contains_token(text: &str) -> bool {
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let mut rests = text.split(TOKEN_PREFIX).skip(1);
    rests.any(|rest| {
        let word = Vec::from_iter(rest.bytes().take_while(is_part));
        // Require an upper-case letter. A host or cluster name may begin with the token prefix too,
        // but such names are in lower case.
        word.len() >= TOKEN_BODY_CHARS_MIN && word.iter().any(u8::is_ascii_uppercase)
    })
}

/// Extracts the token from pasted text. An email client may have wrapped or quoted the token, so
/// its pieces are joined until the checksum matches.
///
/// # Errors
/// If the text has no token, or not a complete one.
pub fn extract_token(text: &str) -> Result<Zeroizing<String>, TokenError> {
    let (_, rest) = text.split_once(TOKEN_PREFIX).ok_or(TokenError::Prefix)?;
    let pieces = rest.split(|char: char| !char.is_ascii_alphanumeric() && !"-_".contains(char));
    // Allocate once: reallocation would leave copies of the secret in memory.
    let mut token = Zeroizing::new(String::with_capacity(text.len()));
    token.push_str(TOKEN_PREFIX);
    for piece in pieces
        .filter(|piece| !piece.is_empty())
        .take(WRAPPED_TOKEN_LINES_MAX)
    {
        token.push_str(piece);
        if JoinToken::parse(&token) != Err(TokenError::Checksum) {
            return Ok(token);
        }
    }
    Err(TokenError::Checksum)
}

impl JoinToken {
    /// Returns the invitation, if this token is one.
    pub fn invitation_credentials(&self) -> Option<InvitationCredentials> {
        let (secret, inviter) = self.key.secret_bytes().split_first_chunk()?;
        let credentials = InvitationCredentials {
            secret: InvitationSecret(*secret),
            inviter: Fingerprint(inviter.try_into().ok()?),
        };
        self.is_invitation.then_some(credentials)
    }

    /// Returns the token as one word, without characters that a shell interprets.
    pub fn encode(&self) -> Zeroizing<String> {
        self.encode_with_line_flag(FLAG_HOST_JOIN_LINE)
    }

    pub(crate) fn encode_with_line_flag(&self, kind: u8) -> Zeroizing<String> {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = kind
            | flag(self.is_open, FLAG_PLAINTEXT_GOSSIP)
            | flag(self.is_private, FLAG_TUNNEL_ALL_TRAFFIC);
        let mut bytes = Zeroizing::new(vec![flags]);
        for part in [self.key.secret_bytes(), self.cluster_name.as_bytes()] {
            // Keys and cluster names never exceed 255 bytes.
            bytes.push(u8::try_from(part.len()).unwrap_or(u8::MAX));
            bytes.extend_from_slice(part);
        }
        bytes.extend(self.is_invitation.then_some(b','));
        bytes.extend_from_slice(self.seeds.join(",").as_bytes());
        let checksum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&checksum.to_be_bytes());
        let mut text = Zeroizing::new(TOKEN_PREFIX.to_owned());
        BASE64URL_NOPAD.encode_append(&bytes, &mut text);
        text
    }

    /// Parses a token. It may be preceded by `SIDECAR_JOIN=`, as in a printed join line.
    ///
    /// # Errors
    /// If the text is not a token, or not a complete one.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        Self::parse_with_line_flag(FLAG_HOST_JOIN_LINE, text)
    }

    pub(crate) fn parse_with_line_flag(kind: u8, text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let text = text
            .strip_prefix(TOKEN_ENV_VAR)
            .and_then(|text| text.strip_prefix('='))
            .unwrap_or(text);
        let text = text.strip_prefix(TOKEN_PREFIX).ok_or(TokenError::Prefix)?;
        let bytes = BASE64URL_NOPAD.decode(text.as_bytes());
        let bytes = Zeroizing::new(bytes.map_err(|_| TokenError::Checksum)?);
        let content = match bytes.split_last_chunk::<CHECKSUM_BYTES>() {
            Some((content, checksum))
                if crc32fast::hash(content) == u32::from_be_bytes(*checksum) =>
            {
                content
            }
            _ => return Err(TokenError::Checksum),
        };
        let token = Self::decode(content).ok_or(TokenError::Format)?;
        match content.first().map(|flags| flags & GUEST_LINE_FLAG) {
            Some(found) if found == kind => Ok(token),
            Some(GUEST_LINE_FLAG) => Err(TokenError::OfGuest),
            _ => Err(TokenError::OfHost),
        }
    }

    fn decode(content: &[u8]) -> Option<Self> {
        let (flags, rest) = content.split_first()?;
        let (key, rest) = read_length_prefixed(rest)?;
        let (cluster_name, seeds) = read_length_prefixed(rest)?;
        let seeds = std::str::from_utf8(seeds).ok()?;
        let is_invitation = seeds.starts_with(',');
        let seeds = seeds.split(',').filter(|seed| !seed.is_empty());
        (flags & !(FLAG_PLAINTEXT_GOSSIP | FLAG_TUNNEL_ALL_TRAFFIC | GUEST_LINE_FLAG) == 0)
            .then_some(())?;
        Some(Self {
            key: Key::new(key).ok()?,
            is_invitation,
            is_open: flags & FLAG_PLAINTEXT_GOSSIP != 0,
            is_private: flags & FLAG_TUNNEL_ALL_TRAFFIC != 0,
            cluster_name: String::from_utf8(cluster_name.to_vec()).ok()?,
            seeds: seeds.map(str::to_owned).collect(),
        })
    }
}

/// Splits off a length-prefixed field. Returns the field and the remaining bytes.
fn read_length_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first()?;
    rest.split_at_checked(usize::from(*length))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(seeds: &[&str]) -> JoinToken {
        JoinToken {
            key: Key::new(&[7; 32]).unwrap(),
            is_invitation: false,
            is_open: false,
            is_private: false,
            cluster_name: "default".into(),
            seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        }
    }

    #[test]
    fn token_round_trips_as_one_shell_word() {
        for token in [
            token(&["10.0.0.1", "10.0.0.2:7000", "[fd00::1]:7946"]),
            JoinToken {
                is_open: true,
                cluster_name: String::new(),
                ..token(&[])
            },
            JoinToken {
                is_private: true,
                ..token(&[])
            },
        ] {
            let text = token.encode();
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
            assert!(text.chars().all(is_plain), "{}", *text);
            assert_eq!(JoinToken::parse(&text), Ok(token.clone()));
            let line = format!(" SIDECAR_JOIN={}\n", *text);
            assert_eq!(JoinToken::parse(&line), Ok(token));
        }
    }

    /// What a released version reads in a token: flags, key, name of the cluster, and seeds.
    type ReleasedToken = (u8, Vec<u8>, String, Vec<String>);

    /// The parser of 0.2.0, which knows the flag 1, and of 0.3.0, which knows 1 and 2. It must
    /// share no code with today's.
    fn parse_as_released(text: &str, known_flags: u8) -> Option<ReleasedToken> {
        fn part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (length, rest) = bytes.split_first()?;
            rest.split_at_checked(usize::from(*length))
        }
        let text = text.strip_prefix("sidecar1-")?;
        let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let (content, checksum) = bytes.split_last_chunk::<4>()?;
        (crc32fast::hash(content) == u32::from_be_bytes(*checksum)).then_some(())?;
        let (flags, rest) = content.split_first()?;
        let (key, rest) = part(rest)?;
        let (name, seeds) = part(rest)?;
        let seeds = std::str::from_utf8(seeds).ok()?;
        let seeds = seeds.split(',').filter(|seed| !seed.is_empty());
        (flags & !known_flags == 0 && [16, 24, 32].contains(&key.len())).then_some(())?;
        let name = String::from_utf8(name.to_vec()).ok()?;
        Some((
            *flags,
            key.to_vec(),
            name,
            seeds.map(str::to_owned).collect(),
        ))
    }

    fn invitation() -> (InvitationCredentials, JoinToken) {
        let credentials = InvitationCredentials {
            secret: InvitationSecret([1; 16]),
            inviter: Fingerprint([2; 16]),
        };
        let invitation = JoinToken {
            key: credentials.pack_into_token_key(),
            is_invitation: true,
            ..token(&["10.0.0.1"])
        };
        (credentials, invitation)
    }

    #[test]
    fn invitation_is_told_from_a_key_by_the_comma_before_its_seeds() {
        let (credentials, invitation) = invitation();
        let content = [&[0, 32][..], &[1; 16], &[2; 16], b"\x07default,10.0.0.1"].concat();
        assert_eq!(JoinToken::decode(&content).as_ref(), Some(&invitation));
        let parsed = JoinToken::parse(&invitation.encode()).unwrap();
        assert_eq!(parsed.invitation_credentials(), Some(credentials));
        assert_eq!(token(&["10.0.0.1"]).invitation_credentials(), None);
    }

    #[test]
    fn invitation_is_a_token_that_older_versions_can_read() {
        let (_, mut invitation) = invitation();
        let (flags_of_0_2, flags_of_0_3) = (1, 3);
        let expected = |flags: u8| {
            let (key, seeds) = ([[1_u8; 16], [2; 16]].concat(), vec!["10.0.0.1".to_owned()]);
            Some((flags, key, "default".to_owned(), seeds))
        };
        for known_flags in [flags_of_0_2, flags_of_0_3] {
            let parse = |text: &str| parse_as_released(text, known_flags);
            assert_eq!(parse(&invitation.encode()), expected(0));
            assert_eq!(
                parse(&invitation.encode_with_line_flag(GUEST_LINE_FLAG)),
                None
            );
        }
        // A version without tunnels must refuse it, or it would send in plain text.
        invitation.is_private = true;
        let text = invitation.encode();
        assert_eq!(parse_as_released(&text, flags_of_0_2), None);
        assert_eq!(parse_as_released(&text, flags_of_0_3), expected(2));
    }

    #[test]
    fn flags_keep_their_bits_and_unknown_ones_are_refused() {
        let content = |flags: u8| [&[flags, 32][..], &[7; 32], b"\x07default"].concat();
        for flags in 0..4 {
            let token = JoinToken::decode(&content(flags)).unwrap();
            assert_eq!(
                (token.is_open, token.is_private),
                (flags % 2 == 1, flags > 1)
            );
        }
        assert_eq!(JoinToken::decode(&content(8)), None);
    }

    #[test]
    fn truncated_and_mistyped_tokens_are_recognised() {
        let text = token(&["10.0.0.1"]).encode();
        for length in TOKEN_PREFIX.len()..text.len() {
            assert_eq!(JoinToken::parse(&text[..length]), Err(TokenError::Checksum));
        }
        let swapped = text.replace("BwcH", "BwcG");
        assert_ne!(swapped, *text);
        assert_eq!(JoinToken::parse(&swapped), Err(TokenError::Checksum));
        assert_eq!(JoinToken::parse("10.0.0.1"), Err(TokenError::Prefix));
        assert_eq!(JoinToken::parse(""), Err(TokenError::Prefix));
    }

    proptest! {
        #[test]
        fn token_parser_never_panics(text in "(sidecar1-)?[A-Za-z0-9_-]{0,200}") {
            let _ = JoinToken::parse(&text);
        }
    }
}
