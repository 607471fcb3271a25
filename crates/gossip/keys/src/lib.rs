//! An agent's gossip keys, and the rules for which hosts may have them. Errors and log lines never
//! contain any part of a key. `memberlist` implements the encryption.
//!
//! A host gets its keys in one of two ways:
//!
//! - `key_file`: from environment variables or a file, which the operator changes on every host;
//! - `token`: from a join line, which has the key or an invitation. Then the agents keep and change
//!   the keys themselves.
//!
//! | module | job |
//! |---|---|
//! | `key_document`, `roster` | the keys; the hosts, invitations and expulsions |
//! | `trust` | the rules for both: which host gets the keys, and how two states merge |
//! | `store` | the state of this agent, in use and on disk |
//! | `peer_connection`, `exchange` | TLS between agents; the exchange of that state |
//! | `guest_line`, `guest_connection` | the lines of guests; the beginning of their connections |
//! | `background_sync` | the exchanges that an agent begins by itself |
//! | `join` | the way of a host into a cluster |
//! | `rotation`, `commands` | the steps of a change; `invite` and `expel` |
//! | `problems` | faults that last, such as a change that was left half done |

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
fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(io::Error::other)?;
    Ok(bytes)
}

fn random_key() -> io::Result<Key> {
    let bytes = Zeroizing::new(random::<KEY_BYTES>()?);
    Key::new(&*bytes).map_err(io::Error::other)
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
