//! This host's key pair, stored in the state directory. The agent generates a new pair in two
//! cases:
//!
//! - The file was copied from another host: both the name and the address in it differ from this
//!   host's. `members.json` uses the same rule.
//! - The host starts with a join line that it has never seen. This lets an expelled machine be
//!   admitted again as a new host. The previous pair is kept until gossip keys are stored for the
//!   new line, so the operator can go back if the line does not work.

use std::{io, net::IpAddr};

use catalog::TunnelKey;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use sys::files::state_file::{
    RecoveryPolicy, StateDirectory, StateFile, was_written_by_other_host,
};
use tracing::info;
use zeroize::Zeroizing;

use crate::{random_bytes, roster::Id};

/// Name of the file in the state directory.
pub(crate) const HOST_KEY_FILE_NAME: &str = "host-key.json";
const HOST_KEY_STATE_FILE: StateFile = StateFile {
    name: HOST_KEY_FILE_NAME,
    version: 1,
    bytes_max: 4 << 10,
    recovery: RecoveryPolicy::Secret,
    consequence_if_lost: "the host has a new key pair",
};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HostKeyFile {
    /// Name and address of the host that wrote the file.
    host: (String, IpAddr),
    pair: StoredKeyPair,
    /// The key pair generated for a new join line, while that line's cluster has not admitted this
    /// host yet. It replaces `pair` once gossip keys are stored for the new line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pending: Option<StoredKeyPair>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredKeyPair {
    /// Seed of the Ed25519 pair, in base64.
    seed: String,
    /// Fingerprint of the join line for which the pair was generated.
    line: Option<Id>,
}

impl StoredKeyPair {
    fn new(line: Option<Id>) -> io::Result<Self> {
        let seed = BASE64.encode(&*Zeroizing::new(random_bytes::<32>()?));
        Ok(Self { seed, line })
    }

    fn decode_private_key(&self) -> io::Result<TunnelKey> {
        let bytes = Zeroizing::new(
            BASE64
                .decode(self.seed.as_bytes())
                .map_err(|_| invalid_key_error())?,
        );
        Ok(TunnelKey(
            bytes[..].try_into().map_err(|_| invalid_key_error())?,
        ))
    }
}

/// The previous and the new join line of a host, each identified by the fingerprint of its key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct JoinLineTransition {
    /// Fingerprint of the join line that was in use when the gossip keys were saved.
    pub(crate) stored: Option<Id>,
    /// Fingerprint of the currently configured join line; `None` if the saved gossip keys already
    /// belong to that line.
    pub(crate) new: Option<Id>,
}

/// Returns a generic error in place of the parser's message, which may quote the secret.
fn invalid_key_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is not a host key")
}

fn parse(content: &[u8]) -> io::Result<HostKeyFile> {
    let file: HostKeyFile = serde_json::from_slice(content).map_err(|_| invalid_key_error())?;
    file.pair.decode_private_key()?;
    file.pending
        .as_ref()
        .map(StoredKeyPair::decode_private_key)
        .transpose()?;
    Ok(file)
}

/// Returns the seed of this host's key pair, generating the pair if needed. Blocks.
///
/// # Errors
/// If a pair has to be made, and the system has no random numbers.
pub(crate) fn load_or_generate_key(
    directory: &StateDirectory,
    name: &str,
    ip: IpAddr,
    lines: JoinLineTransition,
) -> io::Result<TunnelKey> {
    let stored = directory.load(HOST_KEY_STATE_FILE, parse).filter(|file| {
        let is_clone = was_written_by_other_host(&file.host, name, ip);
        if is_clone {
            let original = &file.host.0;
            info!(
                "the state directory was copied from the host {original:?}; generating a new key \
             pair for this host"
            );
        }
        !is_clone
    });
    let (pair, pending) = match stored.clone() {
        Some(file) => match file.pending {
            Some(pending) if pending.line == lines.stored => (pending, None),
            pending => (file.pair, pending),
        },
        None => (StoredKeyPair::new(lines.new)?, None),
    };
    let pending = match pending {
        _ if lines.new.is_none() || lines.new == pair.line => None,
        Some(pending) if pending.line == lines.new => Some(pending),
        _ => Some(StoredKeyPair::new(lines.new)?),
    };
    let file = HostKeyFile {
        host: (name.to_owned(), ip),
        pair,
        pending,
    };
    if stored.as_ref() != Some(&file) {
        // `StateDirectory` reports a failed write and retries it.
        directory.save(HOST_KEY_STATE_FILE, HOST_KEY_STATE_FILE.encode(&file));
    }
    file.pending
        .as_ref()
        .unwrap_or(&file.pair)
        .decode_private_key()
}

#[cfg(test)]
mod tests {
    use catalog::Fingerprint;

    use super::*;

    #[test]
    fn pair_lasts_until_the_host_is_a_copy_or_has_keys_for_another_line() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let start = |name, last: u8, stored: Option<u8>, new: Option<u8>| {
            let [stored, new] = [stored, new].map(|line| line.map(|fill| Fingerprint([fill; 16])));
            let lines = JoinLineTransition { stored, new };
            load_or_generate_key(&directory, name, [10, 0, 0, last].into(), lines).unwrap()
        };
        let first = start("a", 1, None, Some(1));
        // The pair stays the same before and after the invitation is used, after a rename, and
        // after an address change.
        assert_eq!(start("a", 1, None, Some(1)), first);
        assert_eq!(start("a", 1, Some(1), None), first);
        assert_eq!(start("b", 1, Some(1), None), first);
        assert_eq!(start("b", 2, Some(1), None), first);
        // Try a join line that does not work, then return to the earlier line.
        let tried = start("b", 2, Some(1), Some(2));
        assert_ne!(tried, first);
        assert_eq!(start("b", 2, Some(1), Some(2)), tried);
        assert_eq!(start("b", 2, Some(1), None), first);
        // A join line that yields gossip keys replaces the pair.
        let second = start("b", 2, Some(1), Some(3));
        assert_ne!(second, first);
        assert_eq!(start("b", 2, Some(3), None), second);
        assert_eq!(start("b", 2, Some(4), None), second);
        assert_ne!(start("c", 3, Some(4), None), second);
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(HOST_KEY_STATE_FILE, |directory| {
            HOST_KEY_STATE_FILE.encode(&directory.load(HOST_KEY_STATE_FILE, parse).unwrap())
        });
    }
}
