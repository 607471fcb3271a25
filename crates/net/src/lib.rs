//! Names, addresses and outgoing connections. No code here calls libc's resolver.

pub mod advertise;
pub mod api_entrance;
pub mod backoff;
pub mod bind_address;
mod certificate;
pub mod command;
pub mod connections;
pub mod connector;
pub mod descriptors;
pub mod file_stamp;
pub mod file_watcher;
pub mod half_open;
pub mod http_client;
pub mod http_connection;
pub mod interfaces;
pub mod invisible;
pub mod journal;
pub mod log_limiter;
pub mod namespace;
#[cfg(target_os = "linux")]
pub mod netlink;
pub mod pem;
pub mod port_owner;
pub mod port_trouble;
pub mod process_stats;
pub mod reaper;
pub mod repeated_failure;
pub mod residence;
#[cfg(target_os = "linux")]
pub mod resolved_link;
pub mod resolver;
pub mod secret_file;
pub mod shell_words;
pub mod state_file;
pub mod suggest;
pub mod task;
#[cfg(test)]
mod test_tls;
#[cfg(test)]
mod test_witness;
pub mod trusted_certs;
pub mod user_file;

// The sources of `test_tls` and `test_witness` are also part of the tests of `sidecar`, where this crate has its name.
#[cfg(test)]
extern crate self as net;

use std::sync::{Mutex, MutexGuard, PoisonError};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// All ASCII characters but RFC 3986's unreserved ones.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A text as a segment of a path or a value of a query: everything but RFC 3986's unreserved characters as `%XX`.
pub fn percent_encoded(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Locks a mutex for a value that is valid after each change: a panic elsewhere does no harm.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// FNV-1a with 64 bits: a hash that is the same in every build of this program.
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

    #[test]
    fn path_segments_and_query_values_are_encoded() {
        assert_eq!(percent_encoded("a/b c%ü-1.x"), "a%2Fb%20c%25%C3%BC-1.x");
        assert_eq!(
            percent_encoded(r#"{"id":["a-1"]}"#),
            "%7B%22id%22%3A%5B%22a-1%22%5D%7D"
        );
    }
}
