//! Authorisation of CLI commands that change the keys. A command proves its permission by creating
//! a *proof*: a randomly named file in a directory that only root and the agent's user can read.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown, lchown},
    path::{Path, PathBuf},
};

use data_encoding::HEXLOWER;
use zeroize::Zeroizing;

use crate::{random_bytes, store::state_files};

/// Name of the state directory's subdirectory in which CLI commands create their proof files.
const COMMAND_PROOF_DIR_NAME: &str = "key-changes";
/// Number of random bytes in the name of a proof file.
const NAME_RANDOM_BYTES: usize = 16;
/// Maximum length of a proof file's content.
const PROOF_BYTES_MAX: u64 = 64 << 10;

/// Proof that a process may change an agent's keys. It is a randomly named file in the agent's
/// state directory. It can be used once, and only until this value is dropped.
#[derive(derive_more::Debug)]
// Omits `text` and the file name, because either reveals the secret token.
#[debug("CommandProof(hidden)")]
pub struct KeyCommandProof {
    file: PathBuf,
    /// The proof file's random name, which the command presents to the agent as a token.
    pub text: String,
}

impl KeyCommandProof {
    /// Creates a proof. The agent reads `content` from the proof file, so it never passes through
    /// the API.
    ///
    /// # Errors
    /// If the caller cannot write to the state directory, or the system has no random numbers.
    /// `NotFound` if the agent does not accept proofs.
    pub fn create(directory: &Path, content: &[u8]) -> io::Result<Self> {
        let text = HEXLOWER.encode(&random_bytes::<NAME_RANDOM_BYTES>()?);
        let proofs = directory.join(COMMAND_PROOF_DIR_NAME);
        // If the state directory was repaired after the agent started, the proof directory is
        // missing. Create it with the agent as its owner, so that the agent can remove the proof.
        if let Ok(keys) = fs::metadata(directory.join(state_files::GOSSIP_KEYS_FILE_NAME))
            && create_proof_dir(directory)
        {
            lchown(&proofs, Some(keys.uid()), None)?;
        }
        let owner = fs::metadata(&proofs)?.uid();
        let file = proofs.join(&text);
        let mut created = File::create_new(&file)?;
        let proof = Self { file, text };
        // Give the file to the agent's user: with a strict umask, a non-root agent could not read a
        // file owned by root. Use the descriptor rather than the path, which that user could
        // redirect to another file.
        fchown(&created, Some(owner), None)?;
        created.write_all(content)?;
        Ok(proof)
    }
}

impl Drop for KeyCommandProof {
    fn drop(&mut self) {
        // Ignore the error: if the agent has accepted the proof, it has already removed the file.
        let _ = fs::remove_file(&self.file);
    }
}

/// Creates the directory for proof files. Returns `false` if it exists or cannot be created.
pub(crate) fn create_proof_dir(state: &Path) -> bool {
    DirBuilder::new()
        .mode(0o700)
        .create(state.join(COMMAND_PROOF_DIR_NAME))
        .is_ok()
}

/// Prepares the directory for [`KeyCommandProof`] files at agent startup, and removes the files
/// that killed commands have left there. Blocks.
pub fn prepare_proof_dir(state: &Path) {
    create_proof_dir(state);
    let proofs = fs::read_dir(state.join(COMMAND_PROOF_DIR_NAME));
    for proof in proofs.into_iter().flatten().flatten() {
        // Ignore the error: the command that created the proof may have just removed it.
        let _ = fs::remove_file(proof.path());
    }
}

/// Takes the lock that lets only one key-changing CLI command run at a time. The lock is held until
/// the returned file is dropped. Blocks.
///
/// # Errors
/// As [`KeyCommandProof::create`].
pub fn lock_key_commands(state: &Path) -> io::Result<File> {
    let proofs = File::open(state.join(COMMAND_PROOF_DIR_NAME))?;
    proofs.lock()?;
    Ok(proofs)
}

/// Deletes the proof file whose name is the token `text`, and returns its content; `None` if there
/// is no such file. Blocks.
pub fn take_command_proof(state: &Path, text: &str) -> Option<Zeroizing<Vec<u8>>> {
    // The text becomes part of a path, so accept only hexadecimal digits of the expected length.
    let bytes = HEXLOWER.decode(text.as_bytes()).ok()?;
    (bytes.len() == NAME_RANDOM_BYTES).then_some(())?;
    let path = state.join(COMMAND_PROOF_DIR_NAME).join(text);
    let file = File::open(&path).ok()?;
    // Removing the file makes the proof single-use: of two concurrent requests, only one succeeds.
    fs::remove_file(path).ok()?;
    let mut content = Zeroizing::new(Vec::new());
    file.take(PROOF_BYTES_MAX).read_to_end(&mut content).ok()?;
    Some(content)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn proof_is_secret_and_valid_once() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path();
        let missing = KeyCommandProof::create(state, b"order").unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        prepare_proof_dir(state);
        let mode = fs::metadata(state.join(COMMAND_PROOF_DIR_NAME))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700);

        let proof = KeyCommandProof::create(state, b"order").unwrap();
        assert_eq!(*take_command_proof(state, &proof.text).unwrap(), b"order");
        assert!(take_command_proof(state, &proof.text).is_none());
        let unused = KeyCommandProof::create(state, b"order")
            .unwrap()
            .text
            .clone();
        assert!(
            take_command_proof(state, &unused).is_none(),
            "expires with its command"
        );
        for wrong in ["", "..", "../gossip-keys.json"] {
            assert!(take_command_proof(state, wrong).is_none(), "{wrong}");
        }
        let killed = KeyCommandProof::create(state, b"order").unwrap();
        prepare_proof_dir(state);
        assert!(
            take_command_proof(state, &killed.text).is_none(),
            "expires with its agent"
        );
    }
}
