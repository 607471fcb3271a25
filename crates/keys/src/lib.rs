//! Gossip keys of an agent, and the hosts that may have them. No error and no log line contains any part of a key. `memberlist`
//! implements the encryption.
//!
//! A host gets its keys in one of two ways:
//!
//! - `key_file`: from variables or a file of its operator, who changes them on every host;
//! - `token`: from a join line, which has the key or an invitation. Then the agents keep and change the keys themselves.
//!
//! | module | job |
//! |---|---|
//! | `document`, `roster` | the keys; the hosts, invitations and expulsions |
//! | `trust` | the rules for both: which host gets the keys, and how two states merge |
//! | `start`, `store`, `files`, `host_key_file`, `line_file` | the state of this agent, in use and on disk |
//! | `call`, `exchange`, `released`, `round` | its exchange with other agents, in TLS or, for older versions, in gossip |
//! | `guest_line`, `visit` | the lines of guests; the beginning of their calls |
//! | `follow`, `seeds` | the exchanges that an agent begins by itself |
//! | `candidate`, `ping` | the test of a join line before this host takes it |
//! | `change`, `commands`, `proof` | the steps of a change; `invite` and `expel`; the right to give these commands |
//! | `problems` | faults that last, such as a change that was left half done |

pub mod call;
pub mod candidate;
pub mod change;
pub mod commands;
pub mod document;
pub mod exchange;
pub mod files;
pub mod follow;
pub mod guest_line;
mod host_key_file;
pub mod key_file;
pub mod line_file;
pub mod ping;
pub mod problems;
pub mod proof;
pub mod released;
pub mod roster;
mod round;
pub mod seeds;
pub mod start;
pub mod store;
pub mod token;
pub mod trust;
pub mod visit;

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
