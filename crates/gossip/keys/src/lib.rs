//! An agent's gossip keys, and the rules for which hosts may have them. Errors and log lines never
//! contain any part of a key. The `memberlist` crate implements the encryption.
//!
//! A host gets its keys in one of two ways:
//!
//! - Operator-managed (module `key_file`): from environment variables or a file, which the operator
//!   changes on every host.
//! - Agent-managed (module `token`): from a join line, which contains a key or an invitation. The
//!   agents then store and rotate the keys themselves.
//!
//! | module | responsibility |
//! |---|---|
//! | `key_document` | the gossip keys and the progress of a key change |
//! | `roster` | the known hosts, invitations, expulsions and guests |
//! | `trust` | which hosts may get the keys, and how two agents' keys and rosters merge |
//! | `store` | this agent's keys and roster, in memory and on disk |
//! | `peer_connection` | TLS connections between agents |
//! | `exchange` | the protocol that exchanges keys and rosters |
//! | `guest_line`, `guest_connection` | join lines and handshakes of guests (non-member clients) |
//! | `background_sync` | key exchanges that an agent starts by itself |
//! | `join` | joining a cluster |
//! | `rotation` | cluster-wide key changes |
//! | `commands` | the `invite` and `expel` commands |
//! | `problems` | reports of persistent problems, such as a half-finished key change |

pub mod background_sync;
pub mod commands;
pub mod exchange;
pub mod guest_connection;
pub mod guest_line;
pub mod join;
pub mod key_document;
pub mod key_file;
pub mod peer_connection;
pub mod problems;
pub mod roster;
pub mod rotation;
pub mod store;
pub mod token;
pub mod trust;

use std::{io, time::SystemTime};

use catalog::Timestamp;
use memberlist::Key;
use rand::{TryRng as _, rngs::SysRng};
use zeroize::Zeroizing;

/// Length of a new key, in bytes.
const KEY_BYTES: usize = 32;

/// Returns random bytes from the operating system.
fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(io::Error::other)?;
    Ok(bytes)
}

fn random_key() -> io::Result<Key> {
    let bytes = Zeroizing::new(random_bytes::<KEY_BYTES>()?);
    Key::new(&*bytes).map_err(io::Error::other)
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
