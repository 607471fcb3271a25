//! Label, keys and nonces of a running member. The keys can change at run time; each datagram and
//! stream uses the keys that are current when it is processed.
//!
//! The state machine knows only the envelope's overhead per datagram, so simulations run
//! unencrypted, and a key is removed in one place. Nonces are 12 random bytes: rotate keys well
//! before 2³² messages.

use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::watch;

use crate::wire::{Envelope, Key, Keyring, KeyringError, NONCE_BYTES, Nonce};

/// The gossip label and encryption keys that apply to all traffic.
#[derive(Debug)]
pub(super) struct TransportSecurity {
    envelope: Mutex<Envelope>,
    /// Counts how often the keys have been replaced.
    pub(super) changed_tx: watch::Sender<u64>,
}

/// Gossip keys, the primary one first, and how they are used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysInUse {
    keys: Vec<Key>,
    /// Whether messages in plain text are rejected.
    pub verify_incoming: bool,
    /// Whether sent messages are encrypted.
    pub verify_outgoing: bool,
}

impl Deref for KeysInUse {
    type Target = [Key];

    fn deref(&self) -> &[Key] {
        &self.keys
    }
}

impl TransportSecurity {
    pub(super) fn new(envelope: Envelope) -> Self {
        Self {
            envelope: Mutex::new(envelope),
            changed_tx: watch::Sender::new(0),
        }
    }

    /// Returns a copy of the current label and encryption settings.
    pub(super) fn envelope(&self) -> Envelope {
        self.lock().clone()
    }

    pub(super) fn keys_in_use(&self) -> KeysInUse {
        let envelope = self.envelope();
        let keyring = envelope.keyring.as_ref();
        KeysInUse {
            keys: keyring.map_or_else(Vec::new, |keyring| keyring.keys().to_vec()),
            verify_incoming: envelope.verify_incoming,
            verify_outgoing: envelope.verify_outgoing,
        }
    }

    /// Whether sent messages are encrypted.
    pub(super) fn is_encrypting(&self) -> bool {
        let envelope = self.lock();
        envelope.keyring.is_some() && envelope.verify_outgoing
    }

    /// Replaces the keys, and the switches `verify_incoming` and `verify_outgoing` if given.
    pub(super) fn replace_keys(
        &self,
        new: Keyring,
        verify_flags: Option<(bool, bool)>,
    ) -> Result<(), KeyringError> {
        let mut envelope = self.lock();
        let keyring = envelope.keyring.as_mut();
        *keyring.ok_or(KeyringError::NotEncrypted)? = Arc::new(new);
        if let Some((verify_incoming, verify_outgoing)) = verify_flags {
            envelope.verify_incoming = verify_incoming;
            envelope.verify_outgoing = verify_outgoing;
        }
        self.changed_tx.send_modify(|changes| *changes += 1);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Envelope> {
        self.envelope.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns 12 random bytes from the operating system. With 2³² messages per key, the probability of
/// a repeated nonce is 2⁻³³.
pub(super) fn random_nonce() -> Option<Nonce> {
    let mut nonce = [0; NONCE_BYTES];
    SysRng.try_fill_bytes(&mut nonce).ok()?;
    Some(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonces_differ() {
        let drawn: std::collections::HashSet<_> =
            (0..1000).map(|_| random_nonce().unwrap()).collect();
        assert_eq!(drawn.len(), 1000);
    }
}
