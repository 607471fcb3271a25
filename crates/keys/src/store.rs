//! The keys of an agent that was started with a join token: in use, on disk, and exchanged with other agents.
//!
//! Agents send each other their documents, encrypted with a common key, and the newer one wins. An agent asks a random member
//! from time to time and after each join, so a host that was away during a change follows it when it returns.
//!
//! A file that cannot be read counts as lost, and is kept with the suffix `.unreadable`.

use std::{
    collections::BTreeSet,
    fmt,
    fs::{self, DirBuilder, File},
    io,
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use cluster::{
    metadata,
    query::{self, Question, Topic},
};
use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use host::{
    lock,
    state_file::{Kind, StateDirectory, StateFile},
    task::blocking,
};
use memberlist::{Handle, JoinError, Key, KeysInUse, Member};
use rand::{TryRng as _, rngs::SysRng, seq::IndexedRandom as _};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::timeout};
use tracing::{info, warn};

use super::{
    document::{KeyDocument, Protection, StoredKeys},
    token::JoinToken,
};

/// Name of the file in the state directory.
pub const FILE: &str = "gossip-keys.json";
const KEYS: StateFile = StateFile {
    name: FILE,
    // Sixteen valid keys and as many retired ones.
    bytes_max: 64 << 10,
    kind: Kind::Secret,
    loss: "the agent uses the key in SIDECAR_JOIN",
};
/// Suffix that the file gets when the keys of another cluster replace it.
const REPLACED: &str = "replaced";
/// Directory of proofs in the state directory. Only the agent's user and root can read their names.
const PROOFS: &str = "key-changes";
/// Length of a proof.
const PROOF_BYTES: usize = 16;
/// Time between two exchanges with random members.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(20);
/// Time after a change of the members until the next exchange, to collect changes.
const EXCHANGE_DELAY: Duration = Duration::from_millis(200);
/// Timeout for an answer. Before it answers, an agent saves the keys, and its disk may be busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The keys of this agent.
#[derive(Debug)]
pub struct KeyStore {
    directory: StateDirectory,
    /// Key of the join token.
    token: Key,
    document: Mutex<KeyDocument>,
    /// Notified after each change of the document.
    pub(super) changed: Notify,
    /// The document on disk. Locked while the file is written.
    saved: Mutex<Option<KeyDocument>>,
    /// Name of this host.
    host: String,
    /// Set once gossip has started.
    gossip: OnceLock<Handle>,
}

/// Question of one agent to another.
#[derive(Serialize, Deserialize)]
struct KeyQuestion {
    /// Serialised document.
    gossip_keys: String,
}

/// Answer of an agent.
#[derive(Serialize, Deserialize)]
pub(super) struct KeyAnswer {
    /// Its serialised document, after adopting a newer one; `None` if its operator manages its keys.
    gossip_keys: Option<String>,
    /// The use of its keys, if its operator manages them.
    pub(super) own_keys: Option<OwnKeys>,
    /// Whether it has the keys after a restart.
    pub(super) survives_restart: bool,
    /// Names of members that it misses, see [`absent`].
    pub(super) absent: BTreeSet<String>,
}

/// Use of the keys that an operator manages, compared with the document of the question.
#[derive(Serialize, Deserialize)]
pub(super) struct OwnKeys {
    /// Whether the next key is valid, if there is one.
    pub(super) has_next: bool,
    /// Whether the key that encrypts is the same.
    pub(super) encrypts_with_key: bool,
    /// Whether plain text is rejected.
    pub(super) verify_incoming: bool,
    /// Whether gossip is sent encrypted.
    pub(super) verify_outgoing: bool,
}

/// Returns the names of the members that have failed or left within the last days, and may return.
pub(super) async fn absent(gossip: &Handle) -> BTreeSet<String> {
    let lost = gossip.lost().await.into_iter();
    lost.map(|lost| lost.name).collect()
}

/// Reads the stored keys; `None` if there are none.
///
/// # Errors
/// If the file exists but cannot be read, or is invalid.
pub fn read(directory: &Path) -> io::Result<Option<StoredKeys>> {
    KEYS.read(directory, parse)
}

fn parse(content: &[u8]) -> io::Result<StoredKeys> {
    let keys = str::from_utf8(content).ok().and_then(StoredKeys::decode);
    keys.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is not a key document"))
}

/// Proof that a process may change the keys of the agent with this state directory. Valid once, and until it is dropped.
pub struct Proof {
    file: PathBuf,
    /// Text for the agent.
    pub text: String,
}

impl Proof {
    /// Creates a proof.
    ///
    /// # Errors
    /// If the caller must not write to the state directory, or the system has no random numbers. `NotFound` if the agent
    /// was started without a join token.
    pub fn create(directory: &Path) -> io::Result<Self> {
        let mut bytes = [0; PROOF_BYTES];
        let drawn = SysRng.try_fill_bytes(&mut bytes);
        drawn.map_err(io::Error::other)?;
        let text = HEXLOWER.encode(&bytes);
        let proofs = directory.join(PROOFS);
        // The agent could not create the directory of proofs in a state directory that was repaired after its start. It
        // has to own that directory to remove the proof.
        if let Ok(keys) = fs::metadata(directory.join(FILE)) {
            let created = DirBuilder::new().mode(0o700).create(&proofs);
            if created.is_ok() {
                chown(&proofs, Some(keys.uid()), None)?;
            }
        }
        let file = proofs.join(&text);
        File::create_new(&file)?;
        Ok(Self { file, text })
    }
}

/// Hides the text, which is also the name of the file.
impl fmt::Debug for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proof(hidden)")
    }
}

impl Drop for Proof {
    fn drop(&mut self) {
        // The agent has removed the file if it has accepted the proof.
        let _ = fs::remove_file(&self.file);
    }
}

/// Stores the keys of a new cluster. Keeps a copy of those of an earlier one.
///
/// # Errors
/// If the file cannot be written.
pub fn begin(directory: &Path, document: KeyDocument) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let token = None;
    let content = StoredKeys { document, token }.encode();
    KEYS.write(directory, content.as_bytes(), Some(REPLACED))
}

impl KeyStore {
    /// Loads the keys for an agent that starts with `token`. Blocks. Without a usable directory, the keys of the token
    /// apply again after each restart.
    pub fn open(directory: StateDirectory, token: &JoinToken, host: &str) -> Self {
        let stored = directory.load(KEYS, parse);
        let document = KeyDocument::resumed(stored.as_ref(), token);
        if stored.is_some_and(|stored| stored.document != document) {
            info!(
                "SIDECAR_JOIN belongs to another cluster: the previous gossip keys are now in {FILE}.{REPLACED}"
            );
            directory.back_up(KEYS, REPLACED);
        }
        if let Some(path) = directory.path() {
            // Commands that were killed have left their proofs.
            let _ = fs::remove_dir_all(path.join(PROOFS));
        }
        let store = Self {
            directory,
            token: token.key.clone(),
            document: Mutex::new(document),
            changed: Notify::new(),
            saved: Mutex::default(),
            host: host.to_owned(),
            gossip: OnceLock::new(),
        };
        store.save();
        store
    }

    /// Checks a [`Proof`] that the caller may change the keys. Blocks.
    pub fn accepts(&self, proof: &str) -> bool {
        // The text becomes part of a path, so it must be nothing but a proof.
        let bytes = HEXLOWER.decode(proof.as_bytes());
        if !bytes.is_ok_and(|bytes| bytes.len() == PROOF_BYTES) {
            return false;
        }
        let Some(directory) = self.directory.path() else {
            return false;
        };
        // The removal both finds the proof and spends it.
        fs::remove_file(directory.join(PROOFS).join(proof)).is_ok()
    }

    /// Returns the current document.
    pub fn document(&self) -> KeyDocument {
        lock(&self.document).clone()
    }

    /// Uses these keys for gossip, now that it has started.
    pub fn attach(&self, gossip: Handle) {
        // Gossip starts once.
        let _ = self.gossip.set(gossip);
    }

    /// Name of this host.
    pub(super) fn host(&self) -> &str {
        &self.host
    }

    /// Whether this agent has the current keys after a restart. Blocks: it waits for a running save, and repeats a failed one.
    pub(super) fn survives_restart(&self) -> bool {
        let document = self.document();
        let is_saved = self.save();
        // Without the file, the agent starts with the key of its token alone.
        is_saved || (self.token == *document.primary() && !document.has_next())
    }

    pub(super) fn gossip(&self) -> Option<&Handle> {
        self.gossip.get()
    }

    /// Writes the newest document, unless it is on disk. Returns whether it is on disk now.
    fn save(&self) -> bool {
        let mut saved = lock(&self.saved);
        // Read under the lock of the file, so that a slow save cannot overwrite a newer document.
        let document = self.document();
        if saved.as_ref() != Some(&document) {
            let token = Some(self.token.clone());
            let keys = StoredKeys { document, token };
            let is_saved = self.directory.save(KEYS, keys.encode().as_bytes().into());
            *saved = is_saved.then_some(keys.document);
        }
        if let Some(path) = self.directory.path() {
            // Repeated, as the state directory may have been repaired. Without proofs, a command reports this directory.
            let _ = DirBuilder::new().mode(0o700).create(path.join(PROOFS));
        }
        saved.is_some()
    }

    /// Applies a document if it is newer. Blocks.
    pub(super) fn adopt(&self, new: KeyDocument) -> bool {
        let current = lock(&self.document);
        if !new.supersedes(&current) {
            return false;
        }
        self.apply(current, new)
    }

    /// Applies a document if the current one is still `before`. Blocks.
    pub(super) fn replace(&self, before: &KeyDocument, new: KeyDocument) -> bool {
        let current = lock(&self.document);
        if *current != *before {
            return false;
        }
        self.apply(current, new)
    }

    /// Gives the keys to gossip, and saves them. Returns `false` if gossip refuses them; nothing has changed then.
    fn apply(&self, mut current: MutexGuard<'_, KeyDocument>, new: KeyDocument) -> bool {
        if let Some(gossip) = self.gossip.get() {
            let (incoming, outgoing) = (new.verifies_incoming(), new.verifies_outgoing());
            if let Err(error) = gossip.replace_encryption(new.keyring(), incoming, outgoing) {
                warn!(%error, "gossip keys cannot be changed");
                return false;
            }
        }
        let protection = match new.protection {
            Protection::Open => "gossip is in plain text",
            Protection::Mixed => "gossip is encrypted, and plain text is accepted",
            Protection::Private => "gossip is encrypted",
        };
        let keys = new.keyring().keys().len();
        info!(
            revision = new.revision,
            keys, "gossip keys changed: {protection}"
        );
        *current = new;
        // `save` takes this lock again.
        drop(current);
        self.changed.notify_one();
        self.save();
        true
    }

    /// Returns the answer to a question of another agent; `None` if it is not about keys. Blocks.
    pub fn answer(&self, question: &Bytes) -> Option<Bytes> {
        let theirs = parse_question(question)?;
        // Adopt first: the driver of a change takes the answer as confirmation that this host has its document.
        self.adopt(theirs);
        let survives_restart = self.survives_restart();
        let absent = self.gossip.get().map(|gossip| {
            let runtime = tokio::runtime::Handle::current();
            runtime.block_on(absent(gossip))
        });
        let answer = KeyAnswer {
            gossip_keys: Some(self.document().encode().to_string()),
            own_keys: None,
            survives_restart,
            absent: absent.unwrap_or_default(),
        };
        serde_json::to_vec(&answer).ok().map(Bytes::from)
    }

    /// Returns the content of a question with the current document.
    fn question(&self) -> Vec<u8> {
        let gossip_keys = self.document().encode().to_string();
        serde_json::to_vec(&KeyQuestion { gossip_keys }).unwrap_or_default()
    }

    /// Applies the newest document in these answers, if it is newer than the current one.
    async fn adopt_newest(self: &Arc<Self>, answers: Vec<&KeyAnswer>) {
        let texts = answers
            .iter()
            .filter_map(|answer| answer.gossip_keys.as_deref());
        let documents = texts.filter_map(KeyDocument::decode);
        let newest = documents.reduce(|newest, other| {
            if other.supersedes(&newest) {
                other
            } else {
                newest
            }
        });
        if let Some(newest) = newest {
            let store = self.clone();
            blocking(move || store.adopt(newest)).await;
        }
    }

    /// Exchanges documents with these members. Both sides of an exchange have the newer one afterwards.
    pub(super) async fn exchange(
        self: &Arc<Self>,
        gossip: &Handle,
        members: Vec<Member>,
    ) -> Vec<(Member, Result<KeyAnswer, JoinError>)> {
        let body = self.question();
        let question = Question {
            from: &self.host,
            topic: Topic::Keys,
            body: &body,
        };
        let answers = query::ask(gossip, members, question, ANSWER_TIMEOUT).await;
        let valid = answers.iter().flat_map(|(_, answer)| answer).collect();
        self.adopt_newest(valid).await;
        answers
    }

    /// Asks agents that refuse this one for newer keys. Returns whether there are any: then they may accept it.
    pub async fn renew(self: Arc<Self>, seeds: Vec<SocketAddr>) -> bool {
        let Some(gossip) = self.gossip() else {
            return false;
        };
        let before = self.document().revision;
        let body = self.question();
        let question = Question {
            from: &self.host,
            topic: Topic::Keys,
            body: &body,
        };
        let requests = seeds
            .into_iter()
            .map(|seed| query::ask_at(gossip, seed, question, ANSWER_TIMEOUT));
        let answers = join_all(requests).await;
        self.adopt_newest(answers.iter().flatten().collect()).await;
        self.document().revision != before
    }

    /// Exchanges documents with random members.
    pub async fn follow(self: Arc<Self>, gossip: Handle) {
        let mut members_rx = gossip.members_changed();
        loop {
            // Both a change of the members and the timeout start an exchange.
            let _ = timeout(EXCHANGE_INTERVAL, members_rx.changed()).await;
            tokio::time::sleep(EXCHANGE_DELAY).await;
            members_rx.mark_unchanged();
            let mut members = gossip.members();
            members.retain(|member| {
                member.name != self.host && metadata::supports_queries(&member.meta)
            });
            let chosen = Vec::from_iter(members.choose(&mut rand::rng()).cloned());
            self.exchange(&gossip, chosen).await;
        }
    }
}

/// Returns the answer of an agent whose operator manages its keys; `None` if the question is not about keys.
pub fn answer_with_own_keys(keys: &KeysInUse, question: &Bytes) -> Option<Bytes> {
    let theirs = parse_question(question)?;
    let own_keys = OwnKeys {
        has_next: theirs.next().is_none_or(|next| keys.contains(next)),
        encrypts_with_key: keys.first() == Some(theirs.primary()),
        verify_incoming: keys.verify_incoming,
        verify_outgoing: keys.verify_outgoing,
    };
    let answer = KeyAnswer {
        gossip_keys: None,
        own_keys: Some(own_keys),
        survives_restart: true,
        absent: BTreeSet::new(),
    };
    serde_json::to_vec(&answer).ok().map(Bytes::from)
}

fn parse_question(question: &Bytes) -> Option<KeyDocument> {
    // Other messages are binary.
    if !question.starts_with(b"{") {
        return None;
    }
    let question: KeyQuestion = serde_json::from_slice(question).ok()?;
    KeyDocument::decode(&question.gossip_keys)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::document::tests::token;

    fn open(directory: &Path, fill: u8) -> KeyStore {
        KeyStore::open(StateDirectory::open(directory, true), &token(fill), "h1")
    }

    #[test]
    fn unreadable_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        fs::write(path(FILE), "of a later version").unwrap();
        let store = open(directory.path(), 1);
        assert_eq!(*store.document().primary(), token(1).key);
        let stored = read(directory.path()).unwrap().unwrap();
        assert_eq!(stored.document, store.document());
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
        assert_eq!(*open(2).document().primary(), token(2).key);
        assert_eq!(text("gossip-keys.json.replaced"), before);
        begin(directory.path(), KeyDocument::of(&token(3))).unwrap();
        assert_ne!(text("gossip-keys.json.replaced"), before);
    }

    #[test]
    fn proof_is_secret_and_valid_once() {
        let directory = tempfile::tempdir().unwrap();
        let missing = Proof::create(directory.path()).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        let open = || open(directory.path(), 1);
        let store = open();
        let proofs = directory.path().join(PROOFS);
        let mode = fs::metadata(&proofs).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);

        let proof = Proof::create(directory.path()).unwrap();
        assert!(store.accepts(&proof.text) && !store.accepts(&proof.text));
        let unused = Proof::create(directory.path()).unwrap().text.clone();
        assert!(!store.accepts(&unused), "expires with its command");
        for wrong in ["", "..", "../gossip-keys.json"] {
            assert!(!store.accepts(wrong), "{wrong}");
        }
        let killed = Proof::create(directory.path()).unwrap();
        assert!(!open().accepts(&killed.text), "expires with its agent");
    }
}
