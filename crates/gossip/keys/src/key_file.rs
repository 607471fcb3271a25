//! Text format of gossip keys, and the key file, which can change while the agent runs.
//!
//! The file is applied as a whole or not at all: while it is missing or invalid, the previous keys
//! stay in use. No error and no log line contains any part of a key. `memberlist` implements the
//! encryption.

use std::{
    io,
    path::{Path, PathBuf},
};

use data_encoding::BASE64;
use memberlist::{Handle, Key, Keyring};
use problem::{Problem, shell_quote};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use zeroize::Zeroizing;

use sys::files::secret_file;

use super::token::JoinToken;

/// Component name under which problems are reported.
const PROBLEM_CATEGORY: &str = "keys";
/// Suggested fix for an unusable key file. It comes without a command to run, because a newly
/// generated key would cut the host off from its cluster.
const COPY_KEY_FILE_HINT: &str = "copy the file from another host of the cluster; for a new cluster, `sidecar keygen` makes a key";

/// Source of gossip keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipKeySource {
    /// No keys: gossip is not encrypted.
    None,
    /// Keys from the configuration, which never change.
    Given(Keyring),
    /// A key file, which is watched for changes.
    File(PathBuf),
    /// A join token. The agents store and rotate the keys themselves.
    Token(JoinToken),
}

/// Error for an invalid key. It never contains the key's text, which is secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyTextError {
    /// The text is not padded base64.
    #[error("not base64 with padding")]
    NotBase64,
    /// The key has this unsupported length, in bytes.
    #[error("of {0} bytes")]
    Length(usize),
}

/// Parses a key in standard base64, as `sidecar keygen` and `serf keygen` print it.
///
/// # Errors
/// If the text is not base64, or the key has an unsupported length.
pub fn parse_key(text: &str) -> Result<Key, KeyTextError> {
    let bytes = BASE64.decode(text.as_bytes());
    let bytes = Zeroizing::new(bytes.map_err(|_| KeyTextError::NotBase64)?);
    Key::new(&bytes).map_err(|_| KeyTextError::Length(bytes.len()))
}

/// Parses a key file: one key per line, the encryption key first. Blank lines and lines that start
/// with `#` are ignored.
///
/// # Errors
/// If a line is not a valid key, or there is no key or too many.
pub fn parse_file(path: &Path, text: &str) -> Result<Keyring, Problem> {
    let mut keys = Vec::new();
    for (number, line) in secret_file::non_comment_lines(text) {
        let key = parse_key(line).map_err(|error| {
            let what = format!("gossip key file {path:?}, line {number} is not a key");
            let cause = format!("it is {error}, expected 16, 24 or 32 bytes in base64");
            let problem = unusable_file_problem(path, what, cause);
            // Do not suggest commenting out the first key: this host would then encrypt with a key
            // that others may lack.
            if keys.is_empty() {
                return problem;
            }
            let file = shell_quote(&problem.subject);
            let problem = problem.with_remedy("correct the line, or comment it out");
            problem.with_command(format!("sudo sed -i '{number}s/^/#/' {file}"))
        });
        keys.push(key?);
    }
    let what = format!("gossip key file {path:?} is not valid");
    Keyring::from_keys(keys).map_err(|error| unusable_file_problem(path, what, error))
}

fn unusable_file_problem(path: &Path, what: String, cause: impl ToString) -> Problem {
    let problem = Problem::failed(PROBLEM_CATEGORY, what).with_subject(path.display());
    problem.with_cause(cause).with_remedy(COPY_KEY_FILE_HINT)
}

/// Loads the initial keys.
///
/// # Errors
/// If the file has no valid keys. Then the agent does not start, rather than run without the
/// configured encryption.
pub async fn load_keyring(keys: &GossipKeySource) -> Result<Option<Keyring>, Problem> {
    match keys {
        GossipKeySource::None => Ok(None),
        GossipKeySource::Given(keyring) => Ok(Some(keyring.clone())),
        GossipKeySource::File(path) => load_file(path).await.map(Some),
        GossipKeySource::Token(token) => Ok(Some(Keyring::new(token.key.clone()))),
    }
}

/// Loads a key file.
///
/// # Errors
/// If the file has no valid keys.
pub async fn load_file(path: &Path) -> Result<Keyring, Problem> {
    keyring_from_read_result(path, secret_file::read(path).await)
}

fn keyring_from_read_result(
    path: &Path,
    read: io::Result<Zeroizing<String>>,
) -> Result<Keyring, Problem> {
    let text = read.map_err(|error| {
        let problem = unusable_file_problem(
            path,
            format!("cannot read gossip key file {path:?}"),
            &error,
        );
        if error.kind() != io::ErrorKind::PermissionDenied {
            return problem;
        }
        let (user, file) = (
            rustix::process::geteuid().as_raw(),
            shell_quote(&problem.subject),
        );
        let problem = problem.with_remedy("make the agent's user the owner of the file");
        problem.with_command(format!("sudo chown {user} {file} && sudo chmod u+r {file}"))
    })?;
    parse_file(path, &text)
}

/// Updates the keys of a running member when the file changes, until `shutdown`.
pub async fn watch_key_file(path: PathBuf, gossip: Handle, shutdown: CancellationToken) {
    secret_file::watch_and_reload(path.clone(), shutdown, |text| {
        install_keys_from_file(&path, &gossip, text)
    })
    .await;
}

/// Applies the keys in the file. On failure, returns a problem that says the previous keys stay in
/// use.
fn install_keys_from_file(
    path: &Path,
    gossip: &Handle,
    text: io::Result<Zeroizing<String>>,
) -> Result<(), Problem> {
    let keyring = keyring_from_read_result(path, text).map_err(|mut problem| {
        problem
            .cause
            .push_str("; the previous gossip keys stay in use");
        problem
    })?;
    install_keyring(gossip, keyring);
    Ok(())
}

/// Installs the keys if they differ from the current ones.
fn install_keyring(gossip: &Handle, keyring: Keyring) {
    let old = gossip.keys_in_use();
    if *old == *keyring.keys() {
        return;
    }
    let missing =
        |keys: &[Key], from: &[Key]| keys.iter().filter(|key| !from.contains(key)).count();
    let (installed, removed) = (missing(keyring.keys(), &old), missing(&old, keyring.keys()));
    let other_primary = old.first() != Some(keyring.primary());
    let unknown_primary = !old.contains(keyring.primary());
    let keys = keyring.keys().len();
    if let Err(error) = gossip.replace_keyring(keyring) {
        warn!(%error, "gossip keys cannot be changed");
        return;
    }
    let encrypting = if other_primary {
        "with another key"
    } else {
        "as before"
    };
    info!(keys, installed, removed, encrypting, "gossip keys changed");
    if unknown_primary {
        warn!(
            "the new primary gossip key was not installed on this host before: hosts without it \
             lose contact with this one; first add a new key as the last line on all hosts"
        );
    }
}

#[cfg(test)]
mod tests;
