//! The key pair of this host, in the state directory. The agent makes a new one
//!
//! - if the file is a copy: its writer had another name and another address, as for `members.json`;
//! - for a join line that the host has never known. So an expelled machine can be admitted again, as a new host.

use std::{io, net::IpAddr};

use catalog::TunnelKey;
use data_encoding::BASE64;
use host::state_file::{Kind, StateDirectory, StateFile};
use serde::{Deserialize, Serialize};
use tracing::info;
use zeroize::Zeroizing;

use crate::{random, roster::Id};

/// Name of the file in the state directory.
pub(crate) const FILE: &str = "host-key.json";
const HOST_KEY: StateFile = StateFile {
    name: FILE,
    bytes_max: 4 << 10,
    kind: Kind::Secret,
    loss: "the host has a new key pair",
};
const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HostKeyFile {
    version: u32,
    /// Seed of the Ed25519 pair, in base64.
    seed: String,
    /// Name and address of the writer.
    host: (String, IpAddr),
    /// The join line for which the pair was made.
    line: Option<Id>,
}

fn parse(content: &[u8]) -> io::Result<(HostKeyFile, TunnelKey)> {
    let decoded = || {
        let file: HostKeyFile = serde_json::from_slice(content).ok()?;
        let seed = Zeroizing::new(BASE64.decode(file.seed.as_bytes()).ok()?);
        let seed = TunnelKey(seed[..].try_into().ok()?);
        (file.version == VERSION).then_some((file, seed))
    };
    // The parser's message is dropped: it may quote the secret.
    decoded().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is not a host key"))
}

/// Returns the seed of this host's pair. `new_line` names the join line, unless the stored keys know it. Blocks.
///
/// # Errors
/// If a pair has to be made, and the system has no random numbers.
pub(crate) fn load_or_make(
    directory: &StateDirectory,
    name: &str,
    ip: IpAddr,
    new_line: Option<Id>,
) -> io::Result<TunnelKey> {
    let stored = directory.load(HOST_KEY, parse).filter(|(file, _)| {
        let is_copy = file.host.0 != name && file.host.1 != ip;
        if is_copy {
            let original = &file.host.0;
            info!("the state directory is a copy of that of {original:?}: this host gets a key pair of its own");
        }
        !is_copy && (new_line.is_none() || file.line == new_line)
    });
    let (seed, line) = match &stored {
        Some((file, seed)) => (seed.clone(), file.line),
        None => (TunnelKey(random()?), new_line),
    };
    let file = HostKeyFile {
        version: VERSION,
        seed: BASE64.encode(&seed.0),
        host: (name.to_owned(), ip),
        line,
    };
    if stored.is_none_or(|(stored, _)| stored != file) {
        // The directory reports a failure, and tries again.
        directory.save(HOST_KEY, serde_json::to_vec(&file)?);
    }
    Ok(seed)
}

#[cfg(test)]
mod tests {
    use catalog::Fingerprint;

    use super::*;

    #[test]
    fn pair_lasts_until_the_host_is_a_copy_or_gets_an_unknown_line() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let start = |name, last: u8, line: Option<u8>| {
            let line = line.map(|fill| Fingerprint([fill; 16]));
            load_or_make(&directory, name, [10, 0, 0, last].into(), line).unwrap()
        };
        let first = start("a", 1, Some(1));
        // The invitation was not used yet, it was used, the host was renamed, and then it has moved.
        assert_eq!(start("a", 1, Some(1)), first);
        assert_eq!(start("a", 1, None), first);
        assert_eq!(start("b", 1, None), first);
        assert_eq!(start("b", 2, None), first);
        let copy = start("c", 3, None);
        assert_ne!(copy, first);
        assert_ne!(start("c", 3, Some(2)), copy);
    }
}
