//! Gossip keys, which a cluster shares to encrypt and authenticate its traffic.
//!
//! This module knows neither envelopes (see [`envelope`](super::envelope)) nor a text form of keys,
//! which the application defines. HashiCorp's memberlist uses AES-GCM with keys of 16, 24 or 32
//! bytes, too; the rules of the keyring are those of its `keyring.go`.

use std::sync::Arc;

use aes_gcm::aead::consts::U12;
use aes_gcm::aes::Aes192;
use aes_gcm::{AeadInOut, Aes128Gcm, Aes256Gcm, AesGcm, KeyInit};
use zeroize::Zeroizing;

use super::limits::KEYRING_KEYS_MAX;

/// Length of a nonce, in bytes.
pub const NONCE_BYTES: usize = 12;

/// Length of an AES-GCM authentication tag, in bytes.
pub(super) const TAG_BYTES: usize = 16;

/// A number that must never be used twice with the same key. Draw it at random.
pub type Nonce = [u8; NONCE_BYTES];

/// Reason for rejecting a key or a change of the keyring. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The key has this invalid length. The error omits the key's bytes, which are secret.
    #[error("gossip key of {0} bytes: expected 16, 24 or 32")]
    KeyLength(usize),
    /// A keyring without keys.
    #[error("no gossip key: expected 1 to {KEYRING_KEYS_MAX}")]
    NoKeys,
    /// There are more keys than a keyring holds.
    #[error("more than {KEYRING_KEYS_MAX} gossip keys")]
    TooManyKeys,
    /// The member was started without keys, so its datagrams reserve no space for encryption.
    #[error("gossip is not encrypted here: the member was started without a keyring")]
    NotEncrypted,
}

/// A secret key of 16, 24 or 32 bytes. Wiped from memory with its last copy, never printed.
#[derive(Clone, derive_more::Debug)]
#[debug("Key({} bytes, hidden)", self.0.bytes.len())]
pub struct Key(Arc<KeyMaterial>);

struct KeyMaterial {
    bytes: Zeroizing<Vec<u8>>,
    cipher: AesGcmCipher,
}

/// Precomputed key schedule, wiped when dropped.
enum AesGcmCipher {
    Aes128(Aes128Gcm),
    Aes192(AesGcm<Aes192, U12>),
    Aes256(Aes256Gcm),
}

impl Key {
    /// Creates a key from these bytes. The caller must wipe its own copy.
    ///
    /// # Errors
    ///
    /// [`KeyringError::KeyLength`] unless there are 16, 24 or 32 bytes.
    pub fn new(bytes: &[u8]) -> Result<Self, KeyringError> {
        let length = |_| KeyringError::KeyLength(bytes.len());
        let cipher = match bytes.len() {
            16 => AesGcmCipher::Aes128(Aes128Gcm::new_from_slice(bytes).map_err(length)?),
            24 => AesGcmCipher::Aes192(AesGcm::new_from_slice(bytes).map_err(length)?),
            32 => AesGcmCipher::Aes256(Aes256Gcm::new_from_slice(bytes).map_err(length)?),
            other => return Err(KeyringError::KeyLength(other)),
        };
        let bytes = Zeroizing::new(bytes.to_vec());
        Ok(Self(Arc::new(KeyMaterial { bytes, cipher })))
    }

    /// Returns the key's secret bytes, so that it can be stored or sent over an encrypted channel.
    /// The caller must wipe every copy that it makes.
    pub fn secret_bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Encrypts `buffer` in place and returns the tag to append to it.
    pub(super) fn encrypt_in_place(
        &self,
        nonce: &Nonce,
        aad: &[u8],
        buffer: &mut [u8],
    ) -> [u8; TAG_BYTES] {
        let nonce = &(*nonce).into();
        let buffer = buffer.into();
        let tag = match &self.0.cipher {
            AesGcmCipher::Aes128(cipher) => cipher.encrypt_inout_detached(nonce, aad, buffer),
            AesGcmCipher::Aes192(cipher) => cipher.encrypt_inout_detached(nonce, aad, buffer),
            AesGcmCipher::Aes256(cipher) => cipher.encrypt_inout_detached(nonce, aad, buffer),
        };
        tag.expect("invariant: messages are shorter than 64 GiB")
            .into()
    }

    /// Decrypts `buffer` in place if the tag is valid; otherwise the buffer is unchanged.
    pub(super) fn decrypt_in_place(
        &self,
        nonce: &Nonce,
        aad: &[u8],
        buffer: &mut [u8],
        tag: &[u8; TAG_BYTES],
    ) -> bool {
        let (nonce, tag) = (&(*nonce).into(), &(*tag).into());
        let buffer = buffer.into();
        let opened = match &self.0.cipher {
            AesGcmCipher::Aes128(cipher) => cipher.decrypt_inout_detached(nonce, aad, buffer, tag),
            AesGcmCipher::Aes192(cipher) => cipher.decrypt_inout_detached(nonce, aad, buffer, tag),
            AesGcmCipher::Aes256(cipher) => cipher.decrypt_inout_detached(nonce, aad, buffer, tag),
        };
        opened.is_ok()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.0.bytes == other.0.bytes
    }
}

impl Eq for Key {}

/// One to [`KEYRING_KEYS_MAX`] distinct keys. The first key is the primary one, and is used to
/// encrypt. To decrypt, all keys are tried in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<Key>,
}

impl Keyring {
    /// Creates a keyring with one key.
    pub fn new(primary: Key) -> Self {
        Self {
            keys: vec![primary],
        }
    }

    /// Creates a keyring from these keys, the primary one first. Duplicates are ignored.
    ///
    /// # Errors
    ///
    /// No key at all, or more than [`KEYRING_KEYS_MAX`].
    pub fn from_keys(keys: impl IntoIterator<Item = Key>) -> Result<Self, KeyringError> {
        let mut distinct = Vec::new();
        for key in keys {
            if !distinct.contains(&key) {
                distinct.push(key);
            }
        }
        match distinct.len() {
            0 => Err(KeyringError::NoKeys),
            1..=KEYRING_KEYS_MAX => Ok(Self { keys: distinct }),
            _ => Err(KeyringError::TooManyKeys),
        }
    }

    /// Returns all keys, the primary one first.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Returns the key that encrypts.
    pub fn primary(&self) -> &Key {
        self.keys
            .first()
            .expect("invariant: a keyring is never empty")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(fill: u8) -> Key {
        Key::new(&[fill; 16]).unwrap()
    }

    fn fills(ring: &Keyring) -> Vec<u8> {
        ring.keys().iter().map(|key| key.0.bytes[0]).collect()
    }

    #[test]
    fn keys_have_one_of_three_lengths() {
        for length in 0..70 {
            let made = Key::new(&vec![7; length]);
            match length {
                16 | 24 | 32 => assert_eq!(made.unwrap().0.bytes.len(), length),
                _ => assert_eq!(made.unwrap_err(), KeyringError::KeyLength(length)),
            }
        }
    }

    #[test]
    fn ring_is_bounded_and_never_empty() {
        assert_eq!(Keyring::from_keys([]), Err(KeyringError::NoKeys));
        let sixteen = Keyring::from_keys((0..16).map(key)).unwrap();
        assert_eq!(sixteen.keys().len(), KEYRING_KEYS_MAX);
        assert_eq!(
            Keyring::from_keys((0..17).map(key)),
            Err(KeyringError::TooManyKeys)
        );
        let twice = Keyring::from_keys([key(2), key(1), key(2)]).unwrap();
        assert_eq!(fills(&twice), [2, 1]);
    }

    #[test]
    fn keys_are_never_printed() {
        let ring = Keyring::new(Key::new(b"sixteen letters!").unwrap());
        let printed = format!("{ring:?} {ring:#?}");
        assert!(printed.contains("hidden"), "{printed}");
        for trace in ["sixteen", "115", "0x73", "73"] {
            assert!(!printed.contains(trace), "{printed}");
        }
    }
}
