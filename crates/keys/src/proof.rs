//! Proofs that a command may change the keys: files in a directory that only the agent's user and root can read.

use std::{
    fmt,
    fs::{self, DirBuilder, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown},
    path::{Path, PathBuf},
};

use data_encoding::HEXLOWER;
use zeroize::Zeroizing;

use crate::{files, random};

/// Directory of proofs in the state directory.
const PROOFS: &str = "key-changes";
/// Length of a proof.
const PROOF_BYTES: usize = 16;
/// Maximum length of its content.
const CONTENT_BYTES_MAX: u64 = 64 << 10;

/// Proof that a process may change the keys of the agent with this state directory. Valid once, and until it is dropped.
pub struct Proof {
    file: PathBuf,
    /// Text for the agent.
    pub text: String,
}

impl Proof {
    /// Creates a proof. The agent gets its `content` with it, which so never passes the API.
    ///
    /// # Errors
    /// If the caller must not write to the state directory, or the system has no random numbers. `NotFound` if the agent
    /// was started without a join token.
    pub fn create(directory: &Path, content: &[u8]) -> io::Result<Self> {
        let text = HEXLOWER.encode(&random::<PROOF_BYTES>()?);
        let proofs = directory.join(PROOFS);
        // The agent could not create the directory of proofs in a state directory that was repaired after its start. It
        // has to own that directory to remove the proof.
        if let Ok(keys) = fs::metadata(directory.join(files::KEYS_FILE))
            && create_directory(directory)
        {
            chown(&proofs, Some(keys.uid()), None)?;
        }
        let owner = fs::metadata(&proofs)?.uid();
        let file = proofs.join(&text);
        let mut created = File::create_new(&file)?;
        let proof = Self { file, text };
        // With a strict umask, an agent that is not root could not read the file of root.
        chown(&proof.file, Some(owner), None)?;
        created.write_all(content)?;
        Ok(proof)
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

/// Creates the directory of proofs. Returns whether it was missing.
pub(crate) fn create_directory(state: &Path) -> bool {
    DirBuilder::new()
        .mode(0o700)
        .create(state.join(PROOFS))
        .is_ok()
}

/// Removes the proofs that killed commands have left.
pub(crate) fn clear(state: &Path) {
    // Mostly there are none.
    let _ = fs::remove_dir_all(state.join(PROOFS));
}

/// Spends the proof with this text, and returns its content; `None` if there is no such proof. Blocks.
pub(crate) fn spend(state: &Path, text: &str) -> Option<Zeroizing<Vec<u8>>> {
    // The text becomes part of a path, so it must be nothing but a proof.
    let bytes = HEXLOWER.decode(text.as_bytes()).ok()?;
    (bytes.len() == PROOF_BYTES).then_some(())?;
    let path = state.join(PROOFS).join(text);
    let file = File::open(&path).ok()?;
    // Of two requests with one proof, only one can remove it.
    fs::remove_file(path).ok()?;
    let mut content = Zeroizing::new(Vec::new());
    file.take(CONTENT_BYTES_MAX)
        .read_to_end(&mut content)
        .ok()?;
    Some(content)
}
