//! Operating system utilities shared by all crates: files, child processes, tasks, and parsing of
//! user input. Networking is in the `net` crate.

pub mod backoff;
pub mod files;
pub mod journal;
pub mod json;
pub mod log;
pub mod platform;
pub mod process;
#[cfg(any(test, feature = "testing"))]
pub mod release_fixtures;
pub mod subprocess;
pub mod task;
#[cfg(feature = "testing")]
pub mod test_effort;
pub mod text;
pub mod version;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, ignoring poisoning. Only for values that a panic cannot leave inconsistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the hostname of the system.
pub fn hostname() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

/// 64-bit FNV-1a hash. The result is stable across builds.
pub fn fnv1a(bytes: impl IntoIterator<Item = u8>) -> u64 {
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_equals_the_published_vector() {
        assert_eq!(fnv1a(*b"foobar"), 0x8594_4171_f739_67e8);
    }
}
