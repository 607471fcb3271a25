//! Files that contain secrets. They are read completely or not at all, into memory that is zeroed
//! on drop, and can be watched for changes.

use std::{
    io,
    path::{Path, PathBuf},
};

use problem::{Problem, ProblemReporter};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::{
    files::{file_watcher::FileWatcher, user_file},
    text::invisible,
};

/// Maximum size of a secret file, in bytes. It allows a few comment lines per secret.
pub const SECRET_FILE_BYTES_MAX: u64 = 64 << 10;

/// Reads the text of a secret file.
///
/// # Errors
/// As [`user_file::read`].
pub async fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    user_file::read_async(path, SECRET_FILE_BYTES_MAX).await
}

/// Lines with content, numbered from 1. Skips blank lines and those that begin with `#`.
pub fn non_comment_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().enumerate();
    let lines = lines.map(|(index, line)| (index + 1, invisible::trim(line)));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Calls `on_change` with the file's text, immediately and after each change, until `shutdown`. An
/// error from `on_change` is reported as a problem until a later call succeeds.
pub async fn watch_and_reload(
    path: PathBuf,
    shutdown: CancellationToken,
    mut on_change: impl FnMut(io::Result<Zeroizing<String>>) -> Result<(), Problem>,
) {
    let mut watcher = FileWatcher::new(&[&path]);
    let mut reporter = ProblemReporter::default();
    while shutdown
        .run_until_cancelled(watcher.changed())
        .await
        .is_some()
    {
        let text = read(&path).await;
        if text.is_err() {
            watcher.force_change();
        }
        reporter.replace_problems(on_change(text).err());
    }
}
