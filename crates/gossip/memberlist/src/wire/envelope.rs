//! Outermost layers of datagrams and streams: label and encryption.
//!
//! ```text
//! datagram  [ f4 length label ]            version nonce ciphertext tag
//! stream    [ f4 length label ] 0a length  version nonce ciphertext tag
//! ```
//!
//! Only the dialling side writes a stream's label, but both sides include it in the authenticated
//! data. The version byte is not authenticated: if an attacker changes it from 1 to 0 (padded), a
//! message whose end looks like padding is truncated.
//!
//! This module does not interpret the content and draws no random numbers: the caller passes
//! nonces. Both layers follow `security.go`, `label.go` and `net.go` of HashiCorp's memberlist.

use std::borrow::Cow;
use std::sync::Arc;

use super::error::{EncryptionProblem, LabelProblem, WireError, quote_for_log};
use super::keyring::{Key, Keyring, NONCE_BYTES, Nonce, TAG_BYTES};
use super::limits::{ENCRYPTED_STREAM_BYTES_MAX, LABEL_BYTES_MAX};
use super::type_id;

/// Number of bytes that encryption adds to a message: the version byte, the nonce and the
/// authentication tag.
pub const ENVELOPE_OVERHEAD_BYTES: usize = 1 + NONCE_BYTES + TAG_BYTES;

/// Size of the header that precedes the encrypted content of a stream: one type byte and a
/// four-byte length.
pub(super) const STREAM_HEADER_BYTES: usize = 5;

/// Block size, in bytes, to which the plaintext is padded in version 0 of the encryption format.
const PADDING_BLOCK_BYTES: usize = 16;

/// The label and encryption that are added to sent messages and expected on received ones.
#[derive(Debug, Clone)]
pub struct Envelope {
    /// Gossip label, which keeps clusters on one network from mixing by accident. It is no defence
    /// against attacks. At most [`LABEL_BYTES_MAX`] bytes. An empty string means no label, which Go
    /// Sidecar and HashiCorp's memberlist before 0.3 require.
    pub label: Arc<str>,
    /// The gossip keys. With `None`, only plaintext is sent and accepted.
    pub keyring: Option<Arc<Keyring>>,
    /// Whether to reject plaintext, if there are keys.
    pub verify_incoming: bool,
    /// Whether to encrypt sent messages, if there are keys.
    pub verify_outgoing: bool,
}

/// The default envelope has neither a label nor encryption.
impl Default for Envelope {
    fn default() -> Self {
        Self {
            label: "".into(),
            keyring: None,
            verify_incoming: true,
            verify_outgoing: true,
        }
    }
}

/// Whether a received stream was encrypted, and with which key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamEncryption {
    /// The stream was not encrypted.
    None,
    /// The stream was encrypted with this key.
    Key(Key),
}

/// Side of a connection that wrote the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamSide {
    /// The dialling side: it writes the label first.
    Dialling,
    /// The accepting side: it answers without a label.
    Accepting,
}

/// Error from adding the label and encryption to a message. The message must not be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// No nonce is available.
    #[error("the system gives no random numbers")]
    NoNonce,
    /// The encrypted message is larger than peers accept.
    #[error(
        "encrypted message of {bytes} bytes: peers accept at most {ENCRYPTED_STREAM_BYTES_MAX}"
    )]
    TooLarge {
        /// Size of the encrypted message, in bytes.
        bytes: usize,
    },
}

/// Version of the encryption format, given by the first byte of an encrypted message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EnvelopeVersion {
    /// Plaintext padded to whole blocks. Accepted, but never written.
    Padded = 0,
    /// Plaintext without padding.
    Bare = 1,
}

impl Envelope {
    /// Returns the bytes that label and encryption add to a datagram.
    pub fn packet_overhead_bytes(&self) -> usize {
        let sealed = if self.keyring.is_some() {
            ENVELOPE_OVERHEAD_BYTES
        } else {
            0
        };
        sealed + self.label_header().map_or(0, |header| header.len())
    }

    // === Datagrams ===

    /// Returns the content of a datagram, decrypted if necessary.
    ///
    /// Unless `verify_incoming` is set, input that cannot be decrypted is taken as plaintext.
    ///
    /// # Errors
    ///
    /// If the label differs or decryption fails. The datagram is dropped.
    pub fn open_packet<'a>(&self, datagram: &'a [u8]) -> Result<Cow<'a, [u8]>, WireError> {
        if datagram.is_empty() {
            return Ok(Cow::Borrowed(datagram));
        }
        let sealed = self.strip_label(datagram)?;
        let Some(keyring) = &self.keyring else {
            if is_certainly_encrypted(sealed) {
                return Err(EncryptionProblem::NotConfigured.into());
            }
            return Ok(Cow::Borrowed(sealed));
        };
        match decrypt_envelope(sealed, keyring, self.label.as_bytes()) {
            Ok((message, _)) => Ok(Cow::Owned(message)),
            // These errors occur only after successful decryption, so the input is not plaintext.
            Err(problem @ (EncryptionProblem::Padding | EncryptionProblem::Empty)) => {
                Err(problem.into())
            }
            Err(_) if !self.verify_incoming => Ok(Cow::Borrowed(sealed)),
            Err(_) if looks_like_plaintext(sealed) => Err(EncryptionProblem::Plaintext.into()),
            Err(problem) => Err(problem.into()),
        }
    }

    /// Adds the label and encryption to `message`, which must not be empty.
    ///
    /// # Errors
    ///
    /// [`SealError::NoNonce`] when a nonce is needed and `nonce` returns none.
    pub fn seal_packet<'a>(
        &self,
        message: &'a [u8],
        nonce: impl FnOnce() -> Option<Nonce>,
    ) -> Result<Cow<'a, [u8]>, SealError> {
        let label = self.label_header();
        if label.is_none() && self.encryption_key().is_none() {
            return Ok(Cow::Borrowed(message));
        }
        let mut out = Vec::with_capacity(message.len() + self.packet_overhead_bytes());
        out.extend_from_slice(&label.unwrap_or_default());
        match self.encryption_key() {
            None => out.extend_from_slice(message),
            Some(key) => {
                let nonce = nonce().ok_or(SealError::NoNonce)?;
                let aad = self.label.as_bytes();
                encrypt_envelope(&mut out, key, &nonce, aad, message);
            }
        }
        Ok(Cow::Owned(out))
    }

    // === Streams ===

    /// Returns all bytes of a stream that carries `message`, which must not be empty.
    ///
    /// # Errors
    ///
    /// The message is too long to be encrypted, or a nonce is needed and `nonce` returns none.
    pub fn seal_stream(
        &self,
        message: Vec<u8>,
        side: StreamSide,
        nonce: impl FnOnce() -> Option<Nonce>,
    ) -> Result<Vec<u8>, SealError> {
        let label = match side {
            StreamSide::Dialling => self.label_header(),
            StreamSide::Accepting => None,
        };
        let Some(key) = self.encryption_key() else {
            return Ok(match label {
                None => message,
                Some(label) => [label, message].concat(),
            });
        };
        let bytes = ENVELOPE_OVERHEAD_BYTES + message.len();
        let length = u32::try_from(bytes)
            .ok()
            .filter(|_| bytes <= ENCRYPTED_STREAM_BYTES_MAX)
            .ok_or(SealError::TooLarge { bytes })?;
        let nonce = nonce().ok_or(SealError::NoNonce)?;
        let mut out = label.unwrap_or_default();
        let header = stream_header(length);
        out.reserve(header.len() + bytes);
        out.extend_from_slice(&header);
        let aad = self.stream_associated_data(length);
        encrypt_envelope(&mut out, key, &nonce, &aad, &message);
        Ok(out)
    }

    /// Returns the envelope for replying to a stream. It uses the request's key, so that a peer
    /// that has missed a key change can still read the reply.
    #[must_use]
    pub fn for_reply(self, request: &StreamEncryption) -> Self {
        match request {
            StreamEncryption::Key(key) if self.verify_outgoing => self.with_only_key(key.clone()),
            StreamEncryption::Key(_) | StreamEncryption::None => self,
        }
    }

    /// Returns an envelope that always encrypts with this key, and accepts nothing else.
    #[must_use]
    pub fn with_only_key(self, key: Key) -> Self {
        Self {
            keyring: Some(Arc::new(Keyring::new(key))),
            verify_incoming: true,
            verify_outgoing: true,
            ..self
        }
    }

    /// Decrypts the encrypted content of a stream, and returns the plaintext with the key that
    /// decrypted it. `sealed` must have exactly the length declared in the stream's header.
    pub(super) fn open_stream(&self, sealed: &[u8]) -> Result<(Vec<u8>, Key), WireError> {
        let Some(keyring) = &self.keyring else {
            return Err(EncryptionProblem::NotConfigured.into());
        };
        let length = u32::try_from(sealed.len()).unwrap_or(u32::MAX);
        Ok(decrypt_envelope(
            sealed,
            keyring,
            &self.stream_associated_data(length),
        )?)
    }

    /// Reads the length of a stream's encrypted content from `head`, the first bytes after the
    /// label. Returns `None` if the stream is in plaintext and plaintext is accepted. One byte of
    /// `head` is enough to recognise plaintext; reading the length needs [`STREAM_HEADER_BYTES`].
    pub(super) fn encrypted_stream_length(
        &self,
        head: &[u8],
    ) -> Result<Option<EnvelopeLength>, WireError> {
        match (head, &self.keyring) {
            ([type_id::ENCRYPT, ..], None) => Err(EncryptionProblem::NotConfigured.into()),
            ([type_id::ENCRYPT, a, b, c, d, ..], Some(_)) => {
                let declared = u32::from_be_bytes([*a, *b, *c, *d]);
                let bytes = usize::try_from(declared).unwrap_or(usize::MAX);
                if bytes > ENCRYPTED_STREAM_BYTES_MAX {
                    return Err(EncryptionProblem::TooLarge { bytes }.into());
                }
                if bytes < ENVELOPE_OVERHEAD_BYTES {
                    return Err(too_short_error(bytes, EnvelopeVersion::Bare).into());
                }
                Ok(Some(EnvelopeLength::Bytes(bytes)))
            }
            ([type_id::ENCRYPT, ..], Some(_)) => Ok(Some(EnvelopeLength::NeedMore)),
            (_, Some(_)) if self.verify_incoming => Err(EncryptionProblem::Plaintext.into()),
            _ => Ok(None),
        }
    }

    // === Helpers ===

    /// Returns the key to encrypt with, if sent messages are encrypted.
    fn encryption_key(&self) -> Option<&Key> {
        let keyring = self.keyring.as_ref().filter(|_| self.verify_outgoing)?;
        Some(keyring.primary())
    }

    fn label_header(&self) -> Option<Vec<u8>> {
        debug_assert!(self.label.len() <= LABEL_BYTES_MAX, "labels are validated");
        let length = u8::try_from(self.label.len())
            .ok()
            .filter(|length| *length > 0)?;
        Some([&[type_id::LABEL, length], self.label.as_bytes()].concat())
    }

    fn strip_label<'a>(&self, bytes: &'a [u8]) -> Result<&'a [u8], LabelProblem> {
        let (label, rest) = match bytes {
            [type_id::LABEL, 0, ..] | [type_id::LABEL] => return Err(LabelProblem::Malformed),
            [type_id::LABEL, length, rest @ ..] => rest
                .split_at_checked(usize::from(*length))
                .ok_or(LabelProblem::Malformed)?,
            rest => (&[][..], rest),
        };
        self.verify_label(label)?;
        Ok(rest)
    }

    /// Checks that a received label equals the configured one. `label` is empty if the input had
    /// none.
    pub(super) fn verify_label(&self, label: &[u8]) -> Result<(), LabelProblem> {
        if label == self.label.as_bytes() {
            Ok(())
        } else if label.is_empty() {
            Err(LabelProblem::Missing)
        } else {
            let found = quote_for_log(label);
            Err(LabelProblem::Other { found })
        }
    }

    fn stream_associated_data(&self, length: u32) -> Vec<u8> {
        [&stream_header(length), self.label.as_bytes()].concat()
    }
}

/// Result of reading the length of a stream's encrypted content from its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EnvelopeLength {
    NeedMore,
    /// Length of the envelope after the header.
    Bytes(usize),
}

fn stream_header(length: u32) -> [u8; STREAM_HEADER_BYTES] {
    let [a, b, c, d] = length.to_be_bytes();
    [type_id::ENCRYPT, a, b, c, d]
}

fn encrypt_envelope(out: &mut Vec<u8>, key: &Key, nonce: &Nonce, aad: &[u8], message: &[u8]) {
    debug_assert!(!message.is_empty(), "Go peers crash on an empty plaintext");
    out.push(EnvelopeVersion::Bare as u8);
    out.extend_from_slice(nonce);
    let begin = out.len();
    out.extend_from_slice(message);
    let tag = key.encrypt_in_place(nonce, aad, &mut out[begin..]);
    out.extend_from_slice(&tag);
}

/// Decrypts an encrypted message. Returns the plaintext and the key that decrypted it.
fn decrypt_envelope(
    sealed: &[u8],
    keyring: &Keyring,
    aad: &[u8],
) -> Result<(Vec<u8>, Key), EncryptionProblem> {
    let version = match sealed.first() {
        None => return Err(too_short_error(0, EnvelopeVersion::Bare)),
        Some(0) => EnvelopeVersion::Padded,
        Some(1) => EnvelopeVersion::Bare,
        Some(&other) => return Err(EncryptionProblem::Version(other)),
    };
    let parts = sealed[1..]
        .split_first_chunk::<NONCE_BYTES>()
        .and_then(|(nonce, rest)| Some((nonce, rest.split_last_chunk::<TAG_BYTES>()?)));
    let Some((nonce, (ciphertext, tag))) = parts else {
        return Err(too_short_error(sealed.len(), version));
    };
    if version == EnvelopeVersion::Padded && ciphertext.len() < PADDING_BLOCK_BYTES {
        return Err(too_short_error(sealed.len(), version));
    }
    let mut message = ciphertext.to_vec();
    let keys = keyring.keys();
    let key = keys
        .iter()
        .find(|key| key.decrypt_in_place(nonce, aad, &mut message, tag));
    let Some(key) = key else {
        return Err(EncryptionProblem::NoKey { keys: keys.len() });
    };
    if version == EnvelopeVersion::Padded {
        strip_padding(&mut message)?;
    }
    if message.is_empty() {
        return Err(EncryptionProblem::Empty);
    }
    Ok((message, key.clone()))
}

/// Validates and removes the padding. Go trusts the padding length in the last byte. This function
/// checks it, so that even a peer with a valid key cannot cause a panic.
fn strip_padding(message: &mut Vec<u8>) -> Result<(), EncryptionProblem> {
    let padding = usize::from(*message.last().ok_or(EncryptionProblem::Padding)?);
    let kept = message
        .len()
        .checked_sub(padding)
        .filter(|_| (1..=PADDING_BLOCK_BYTES).contains(&padding))
        .ok_or(EncryptionProblem::Padding)?;
    if message[kept..]
        .iter()
        .any(|byte| usize::from(*byte) != padding)
    {
        return Err(EncryptionProblem::Padding);
    }
    message.truncate(kept);
    Ok(())
}

fn too_short_error(actual: usize, version: EnvelopeVersion) -> EncryptionProblem {
    let expected = match version {
        EnvelopeVersion::Bare => ENVELOPE_OVERHEAD_BYTES,
        EnvelopeVersion::Padded => ENVELOPE_OVERHEAD_BYTES + PADDING_BLOCK_BYTES,
    };
    EncryptionProblem::TooShort { actual, expected }
}

/// Whether a datagram is certainly encrypted. Its first byte is not enough to tell, because the
/// encryption versions 0 and 1 are also the type bytes of pings and indirect pings. In those, the
/// second byte starts a msgpack map.
fn is_certainly_encrypted(datagram: &[u8]) -> bool {
    let is_map = |marker| matches!(marker, 0x80..=0x8f | 0xde | 0xdf);
    datagram.len() >= ENVELOPE_OVERHEAD_BYTES
        && matches!(datagram, [0 | 1, marker, ..] if !is_map(*marker))
}

/// Whether input that failed to decrypt looks like a plaintext message. This affects only counters
/// and log messages.
fn looks_like_plaintext(datagram: &[u8]) -> bool {
    match datagram {
        // A plaintext ping or indirect ping: its type byte, then a msgpack map whose first key is a
        // capitalised Go field name.
        [0 | 1, 0x80..=0x8f, 0xa1..=0xbf, b'A'..=b'Z', ..] => true,
        [type_id, ..] => (type_id::ACK..=type_id::CRC).contains(type_id),
        [] => false,
    }
}

#[cfg(test)]
mod tests;
