//! The file in which `sidecar join` and `sidecar invite` store the join line. An agent uses this
//! line at startup if its settings contain no key.
//!
//! `packaging/prerm` reads the file too.

use std::{io, path::Path};

use serde::{Deserialize, Serialize};
use sys::files::state_file::{RecoveryPolicy, StateFile};

use crate::token::JoinToken;

/// Name of the file in the state directory.
pub const JOIN_LINE_FILE_NAME: &str = "join-line.json";
const JOIN_LINE_STATE_FILE: StateFile = StateFile {
    name: JOIN_LINE_FILE_NAME,
    version: 1,
    bytes_max: 64 << 10,
    recovery: RecoveryPolicy::Secret,
    consequence_if_lost: "the host is outside its cluster",
};

#[derive(Serialize, Deserialize)]
struct JoinLineFile {
    line: String,
}

/// Reads the line; `None` if there is none. Blocks.
///
/// # Errors
/// If the file exists but cannot be read, or is invalid.
pub fn read(directory: &Path) -> io::Result<Option<JoinToken>> {
    JOIN_LINE_STATE_FILE.read(directory, |content| {
        // Replace the parser's error message, because it may quote the secret.
        let damaged = |_| io::Error::other("it is damaged");
        let file: JoinLineFile = serde_json::from_slice(content).map_err(damaged)?;
        JoinToken::parse(&file.line).map_err(io::Error::other)
    })
}

/// Replaces the stored join line. A failed write is not retried later, so the command can report
/// that nothing has changed. Blocks.
///
/// # Errors
/// If the file cannot be written.
pub fn write(directory: &Path, token: &JoinToken) -> io::Result<()> {
    let line = token.encode().to_string();
    JOIN_LINE_STATE_FILE.write(
        directory,
        &JOIN_LINE_STATE_FILE.encode(&JoinLineFile { line }),
        None,
    )
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;
    use crate::key_document::tests::token;

    #[test]
    fn line_is_secret_and_no_error_quotes_it() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, file) = (directory.path(), directory.path().join(JOIN_LINE_FILE_NAME));
        assert_eq!(read(directory).unwrap(), None);
        write(directory, &token(1)).unwrap();
        assert_eq!(read(directory).unwrap(), Some(token(1)));
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let content = format!(r#"{{"version":1,"line":"{}"}}"#, *token(1).encode());
        assert_eq!(fs::read_to_string(&file).unwrap(), content);

        fs::write(&file, format!("{:?}", *token(1).encode())).unwrap();
        assert_eq!(read(directory).unwrap_err().to_string(), "it is damaged");
    }

    #[test]
    fn files_of_released_versions_are_read_and_written() {
        sys::release_fixtures::assert_state_round_trips(JOIN_LINE_STATE_FILE, |directory| {
            let directory = directory.path().unwrap();
            write(directory, &read(directory).unwrap().unwrap()).unwrap();
            fs::read(directory.join(JOIN_LINE_FILE_NAME)).unwrap()
        });
    }
}
