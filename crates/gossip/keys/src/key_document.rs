//! The key document, which all agents of a private cluster share: the gossip keys and the progress
//! of a key change. No I/O.
//!
//! Every change increases the revision, and the highest revision wins. The same serialised form is
//! used in the state directory and in the encrypted messages between agents, so fields may be
//! added, but never changed.

use data_encoding::BASE64;
use memberlist::{Key, Keyring};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use super::{key_file::parse_key, token::JoinToken};

/// Maximum number of retired keys that are remembered.
const RETIRED_KEYS_MAX: usize = 16;

/// Encryption mode of gossip. A switch between `Open` and `Private` passes through `Mixed`, so that
/// hosts that have not switched yet can still communicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EncryptionMode {
    /// Plain text is sent, and accepted.
    Open,
    /// Gossip is sent encrypted, and plain text is accepted.
    Mixed,
    /// Gossip is sent encrypted, and nothing else is accepted.
    Private,
}

/// Content of the key file in the state directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredKeys {
    /// The gossip keys and the progress of a key change.
    pub document: KeyDocument,
    /// Key of the join token that the agent last started with. It identifies that token as
    /// belonging to this cluster even after many key rotations, when the key is no longer among the
    /// [`RETIRED_KEYS_MAX`] retired keys that the document remembers.
    pub token: Option<Key>,
}

impl StoredKeys {
    /// Returns the stored keys, unless `token` belongs to another cluster.
    pub(super) fn document_for_token(&self, token: &JoinToken) -> Option<&KeyDocument> {
        let document = &self.document;
        let is_known =
            document.is_valid_or_retired_key(&token.key) || self.token.as_ref() == Some(&token.key);
        is_known.then_some(document)
    }

    /// Returns the serialised form, which contains the keys.
    pub fn encode(&self) -> Zeroizing<String> {
        self.document.encode_with_token_key(self.token.as_ref())
    }

    /// Parses the serialised form; `None` if it is invalid or of a newer version.
    pub fn decode(text: &str) -> Option<Self> {
        let mut form: SerializedKeys = sys::json::decode(text).ok()?;
        let token = form.token.take().and_then(decode_key);
        Some(Self {
            document: form.into_document()?,
            token,
        })
    }
}

/// A cluster's gossip keys, its encryption mode and the progress of a key change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDocument {
    /// Number of changes to this document since the cluster was created.
    pub revision: u64,
    /// Whether gossip is encrypted, and whether plain text is accepted.
    pub encryption_mode: EncryptionMode,
    /// The primary key, which encrypts outgoing gossip.
    key: Key,
    /// New key that is being distributed, but is not used for encryption yet.
    next: Option<Key>,
    /// Former primary keys, which stay valid until the change is finished.
    old: Vec<Key>,
    /// Keys that are no longer valid. Kept to distinguish an outdated join token from another
    /// cluster's token.
    retired: Vec<Key>,
}

impl KeyDocument {
    /// Returns the initial keys of a cluster created with `token`.
    pub fn from_token(token: &JoinToken) -> Self {
        Self::new(token.key.clone(), token.is_open)
    }

    /// Returns the initial keys of a cluster created with `key`. With `is_open`, gossip stays in
    /// plain text for now.
    pub fn new(key: Key, is_open: bool) -> Self {
        Self {
            revision: 0,
            encryption_mode: if is_open {
                EncryptionMode::Open
            } else {
                EncryptionMode::Private
            },
            key,
            next: None,
            old: Vec::new(),
            retired: Vec::new(),
        }
    }

    /// Returns the keys for a host that starts with `token`: the stored keys if they belong to the
    /// token's cluster, otherwise the token's own key.
    pub fn stored_or_initial(stored: Option<&StoredKeys>, token: &JoinToken) -> Self {
        let stored = stored.and_then(|stored| stored.document_for_token(token));
        stored.cloned().unwrap_or_else(|| Self::from_token(token))
    }

    /// Returns the primary key, which encrypts outgoing gossip.
    pub fn primary(&self) -> &Key {
        &self.key
    }

    /// All valid keys, the primary key first.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        [&self.key].into_iter().chain(&self.next).chain(&self.old)
    }

    /// Whether a key is valid, or remembered as retired.
    pub(super) fn is_valid_or_retired_key(&self, key: &Key) -> bool {
        self.keys().chain(&self.retired).any(|own| own == key)
    }

    /// Keys that are no longer valid, the oldest first.
    pub(super) fn retired_keys(&self) -> &[Key] {
        &self.retired
    }

    /// Returns all valid keys as a memberlist keyring.
    pub fn keyring(&self) -> Keyring {
        Keyring::from_keys(self.keys().cloned())
            .expect("invariant: a document has one to sixteen keys")
    }

    /// Whether gossip in plain text is rejected.
    pub fn rejects_plaintext(&self) -> bool {
        self.encryption_mode == EncryptionMode::Private
    }

    /// Whether gossip is sent encrypted.
    pub fn encrypts_outgoing(&self) -> bool {
        self.encryption_mode != EncryptionMode::Open
    }

    /// Whether this document should replace `other`. All hosts pick the same winner among
    /// concurrent changes.
    pub fn supersedes(&self, other: &Self) -> bool {
        // The serialised form breaks a tie between equal revisions in the same way on all hosts.
        let (ours, theirs) = (self.encode(), other.encode());
        (self.revision, &**ours) > (other.revision, &**theirs)
    }

    /// Whether a key rotation is unfinished, or gossip in plain text is still accepted.
    pub fn has_unfinished_change(&self) -> bool {
        self.has_next_key()
            || self.has_former_primary_keys()
            || self.encryption_mode != EncryptionMode::Private
    }

    /// Whether a new key is being distributed, but is not used for encryption yet.
    pub fn has_next_key(&self) -> bool {
        self.next.is_some()
    }

    /// Whether a former primary key is still accepted.
    pub(super) fn has_former_primary_keys(&self) -> bool {
        !self.old.is_empty()
    }

    /// The key that is being distributed.
    pub(super) fn next_key(&self) -> Option<&Key> {
        self.next.as_ref()
    }

    /// Returns the next revision of the document, with the given encryption mode.
    #[must_use]
    pub fn with_encryption_mode(&self, mode: EncryptionMode) -> Self {
        Self {
            revision: self.revision + 1,
            encryption_mode: mode,
            ..self.clone()
        }
    }

    /// Returns the next revision, with `key` added as a key that is accepted but not yet used for
    /// encryption. Returns `None` if there would be too many valid keys.
    #[must_use]
    pub fn with_next_key(&self, key: Key) -> Option<Self> {
        let document = Self {
            next: Some(key),
            ..self.with_encryption_mode(self.encryption_mode)
        };
        document.is_valid().then_some(document)
    }

    fn is_valid(&self) -> bool {
        Keyring::from_keys(self.keys().cloned()).is_ok()
    }

    /// Returns the next revision, in which the distributed key is the primary key.
    #[must_use]
    pub fn with_next_key_as_primary(&self) -> Self {
        let mut document = self.with_encryption_mode(self.encryption_mode);
        if let Some(next) = document.next.take() {
            let previous = std::mem::replace(&mut document.key, next);
            document.old.push(previous);
        }
        document
    }

    /// Returns the next revision, with all former primary keys retired.
    #[must_use]
    pub fn without_former_primaries(&self) -> Self {
        self.with_keys_retired(|key| self.old.contains(key))
    }

    /// Returns the next revision, in which every non-primary key that matches `is_unwanted` is
    /// retired.
    pub(super) fn with_keys_retired(&self, is_unwanted: impl Fn(&Key) -> bool) -> Self {
        let mut document = self.with_encryption_mode(self.encryption_mode);
        let old = document.old.extract_if(.., |key| is_unwanted(key));
        document.retired.extend(old);
        let next = document.next.take_if(|key| is_unwanted(key));
        document.retired.extend(next);
        let surplus = document.retired.len().saturating_sub(RETIRED_KEYS_MAX);
        document.retired.drain(..surplus);
        document
    }

    /// Returns the serialised document, which contains the keys.
    pub fn encode(&self) -> Zeroizing<String> {
        self.encode_with_token_key(None)
    }

    fn encode_with_token_key(&self, token: Option<&Key>) -> Zeroizing<String> {
        let form = SerializedKeys {
            version: KEY_FORMAT_VERSION,
            revision: self.revision,
            encryption_mode: self.encryption_mode,
            key: encode_key(&self.key),
            next: self.next.as_ref().map(encode_key),
            old: self.old.iter().map(encode_key).collect(),
            retired: self.retired.iter().map(encode_key).collect(),
            token: token.map(encode_key),
        };
        let encoded = Zeroizing::new(sys::json::encode_to_string(&form));
        let texts = [form.key].into_iter().chain(form.next).chain(form.old);
        let texts = texts.chain(form.retired).chain(form.token);
        // The serialisable struct holds copies of the keys, which must not stay in freed memory.
        for mut text in texts {
            text.zeroize();
        }
        encoded
    }

    /// Parses a serialised document; `None` if it is invalid or of a newer version.
    pub fn decode(text: &str) -> Option<Self> {
        StoredKeys::decode(text).map(|stored| stored.document)
    }
}

/// Version of the serialised form.
pub(crate) const KEY_FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct SerializedKeys {
    version: u32,
    revision: u64,
    #[serde(rename = "protection")]
    encryption_mode: EncryptionMode,
    key: String,
    next: Option<String>,
    old: Vec<String>,
    retired: Vec<String>,
    /// Key of the last join token. Only stored on disk, never sent to other agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

impl SerializedKeys {
    fn into_document(self) -> Option<KeyDocument> {
        let key = decode_key(self.key);
        let next = match self.next {
            Some(text) => Some(decode_key(text)?),
            None => None,
        };
        let document = KeyDocument {
            revision: self.revision,
            encryption_mode: self.encryption_mode,
            key: key?,
            next,
            old: decode_keys(self.old)?,
            retired: decode_keys(self.retired)?,
        };
        (self.version == KEY_FORMAT_VERSION && document.is_valid()).then_some(document)
    }
}

fn encode_key(key: &Key) -> String {
    BASE64.encode(key.secret_bytes())
}

/// Parses a key, and zeroes its text.
fn decode_key(text: String) -> Option<Key> {
    parse_key(&Zeroizing::new(text)).ok()
}

fn decode_keys(texts: Vec<String>) -> Option<Vec<Key>> {
    texts.into_iter().map(decode_key).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn token(fill: u8) -> JoinToken {
        JoinToken {
            key: Key::new(&[fill; 32]).unwrap(),
            is_open: false,
            is_private: false,
            is_invitation: false,
            cluster_name: "lab".into(),
            seeds: Vec::new(),
        }
    }

    #[test]
    fn stored_keys_resume_only_with_token_of_same_cluster() {
        let first = KeyDocument::from_token(&token(1));
        let rotated = rotate(&first, 2);
        assert_eq!(*rotated.primary(), token(2).key);
        let finished = rotated.without_former_primaries();
        assert!(rotated.has_unfinished_change() && !finished.has_unfinished_change());
        assert!(finished.supersedes(&rotated) && rotated.supersedes(&first));
        let stored = StoredKeys {
            document: finished.clone(),
            token: None,
        };
        for fill in [1, 2] {
            let resumed = KeyDocument::stored_or_initial(Some(&stored), &token(fill));
            assert_eq!(resumed, finished);
        }
        let other = KeyDocument::stored_or_initial(Some(&stored), &token(3));
        assert_eq!(other, KeyDocument::from_token(&token(3)));
        assert_eq!(KeyDocument::stored_or_initial(None, &token(1)), first);
    }

    fn rotate(document: &KeyDocument, fill: u8) -> KeyDocument {
        let next = document.with_next_key(token(fill).key);
        next.unwrap().with_next_key_as_primary()
    }

    #[test]
    fn last_start_token_survives_any_number_of_rotations() {
        let mut document = KeyDocument::from_token(&token(0));
        for fill in 1..=100 {
            document = rotate(&document, fill).without_former_primaries();
        }
        let stored = StoredKeys {
            document: document.clone(),
            token: Some(token(0).key),
        };
        let stored = StoredKeys::decode(&stored.encode()).unwrap();
        assert_eq!(
            KeyDocument::stored_or_initial(Some(&stored), &token(0)),
            document
        );
        assert_ne!(
            KeyDocument::stored_or_initial(Some(&stored), &token(1)),
            document
        );
        // The token is not sent to other agents.
        assert!(!document.encode().contains("token"));
    }

    #[test]
    fn at_most_sixteen_keys_are_valid() {
        let mut document = KeyDocument::from_token(&token(0));
        for fill in 1..16 {
            document = rotate(&document, fill);
        }
        assert_eq!(document.keyring().keys().len(), 16);
        assert_eq!(document.with_next_key(token(16).key), None);
    }

    #[test]
    fn serialised_form_is_stable() {
        let document = KeyDocument::new(Key::new(&[0; 16]).unwrap(), false);
        let text = r#"{"version":1,"revision":0,"protection":"private","key":"AAAAAAAAAAAAAAAAAAAAAA==","next":null,"old":[],"retired":[]}"#;
        assert_eq!(*document.encode(), text);
        assert_eq!(KeyDocument::decode(text), Some(document));
        for wrong in [
            text.replace("\"version\":1", "\"version\":2"),
            text.replace("AA==", ""),
            text.replace("null", "\"AA\""),
            String::new(),
        ] {
            assert_eq!(KeyDocument::decode(&wrong), None, "{wrong}");
        }
    }

    #[test]
    fn concurrent_changes_have_one_winner() {
        let first = KeyDocument::from_token(&token(1));
        let [a, b] = [2, 3].map(|fill| first.with_next_key(token(fill).key).unwrap());
        assert_ne!(a.supersedes(&b), b.supersedes(&a));
        assert!(!a.supersedes(&a));
    }
}
