//! Files of users and of the state directory: reading, watching and replacing them.

pub mod draft;
pub mod file_fingerprint;
pub mod file_watcher;
pub mod private_directory;
pub mod secret_file;
pub mod state_file;
pub mod user_file;

use std::io::{self, ErrorKind};

/// Turns the error for a missing file into `None`.
pub fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
