//! Detects whether a file tree holds data. Directories alone do not count: a mistyped
//! `docker run -v` leaves an empty volume, and an image may fill it with its own empty directories.

use std::{
    fs::{File, Metadata},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use catalog::Timestamp;
use tar::Header;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::{
    files::tree::{is_gitkeep_like_file, sample_data_entries},
    project::storage::{MountFilesKind, MountSource, ScannedMountSummary},
};

/// Maximum number of files and directories that one scan reads. A volume with more entries is
/// assumed to hold data.
pub(super) const SCANNED_ENTRIES_MAX: usize = 10_000;
const TAR_BLOCK_BYTES: usize = 512;
/// Extensions of the files that log rotation compresses.
const ROTATED_LOG_EXTENSIONS: [&str; 5] = ["bz2", "gz", "xz", "zip", "zst"];

/// Whether a volume's tar archive contains a file. A truncated archive is an error. Only containers
/// write to a volume, so unlike in a project directory, a `.git` or `.env` counts as data.
pub(crate) async fn archive_has_data(mut archive: impl AsyncRead + Unpin) -> io::Result<bool> {
    for _ in 0..SCANNED_ENTRIES_MAX {
        let Some(entry) = read_header(&mut archive).await? else {
            return Ok(false);
        };
        if !entry.entry_type().is_dir() && !is_gitkeep_like_file(&entry.path()?) {
            return Ok(true);
        }
        skip_content(&entry, &mut archive).await?;
    }
    Ok(true)
}

/// Whether the path of which Docker has made this archive is a directory.
pub(crate) async fn archive_is_directory(mut archive: impl AsyncRead + Unpin) -> io::Result<bool> {
    let first = read_header(&mut archive).await?;
    Ok(first.is_some_and(|entry| entry.entry_type().is_dir()))
}

/// Reads the header of the next entry; `None` at the end of the archive.
async fn read_header(archive: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Header>> {
    let mut header = Header::new_old();
    loop {
        archive.read_exact(header.as_mut_bytes()).await?;
        if header.as_bytes() == &[0; TAR_BLOCK_BYTES] {
            return Ok(None);
        }
        // These types are extended headers for the next entry.
        if !b"xgLK".contains(&header.entry_type().as_byte()) {
            return Ok(Some(header));
        }
        skip_content(&header, archive).await?;
    }
}

async fn skip_content(header: &Header, archive: &mut (impl AsyncRead + Unpin)) -> io::Result<u64> {
    let size = header.entry_size()?;
    let mut content = archive.take(size.next_multiple_of(TAR_BLOCK_BYTES as u64));
    tokio::io::copy(&mut content, &mut tokio::io::sink()).await
}

/// Scans the host path `root` for data. `since` is the time at which a container first mounted the
/// path.
///
/// Also returns the relative path of one file that a container wrote, if there is one. A file
/// counts as written by a container if it is newer than `since`, or if its owner differs from that
/// of the parent directory of `root`.
pub(crate) fn scan_host_path(
    root: &Path,
    since: Option<Timestamp>,
) -> (ScannedMountSummary, Option<PathBuf>) {
    let mut contents = ScannedMountSummary::default();
    if !root.try_exists().unwrap_or(true) {
        return (contents, None);
    }
    let owner = root
        .parent()
        .and_then(|parent| Some(parent.metadata().ok()?.uid()));
    let modified = |file: &Metadata| file.modified().ok().map(Timestamp::from);
    let is_written = |file: &Metadata| {
        Some(file.uid()) != owner || since.is_some_and(|since| modified(file) >= Some(since))
    };
    contents.files = MountFilesKind::None;
    let mut written = None;
    let outcome = visit_files(root, |path, file| {
        // A copy may preserve the mtime, and `chown` updates the ctime, so prefer the birth time.
        let changed = Timestamp::EPOCH.plus(Duration::from_secs(file.ctime().unsigned_abs()));
        let born = file.created().map_or(changed, Timestamp::from);
        contents.filled_at = contents.filled_at.max(Some(born)).max(modified(file));
        contents.files = MountFilesKind::Unwritten;
        if written.is_none() && is_written(file) {
            contents.shows_use =
                (file.ctime(), file.ctime_nsec()) == (file.mtime(), file.mtime_nsec());
            written = path.strip_prefix(root).ok().map(Path::to_owned);
        }
    });
    // Assume that an unreadable directory belongs to a database.
    if written.is_some() || outcome.is_err() {
        contents.files = MountFilesKind::Data;
    }
    (contents, written)
}

/// Whether a source is a path of the host that is missing or holds no data.
pub fn is_empty_bind(source: &MountSource) -> bool {
    matches!(source, MountSource::Path(path) if !scan_host_path(path, None).0.has_files())
}

/// Whether a directory has a name such as `log`, `logs` or `nginx-logs`.
pub fn has_log_directory_name(path: &Path) -> bool {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    matches!(name.rsplit(['-', '_', '.']).next(), Some("log" | "logs"))
}

/// Whether the names in a path mark it as a log, or as a file that only a running process needs.
pub(crate) fn is_log_or_runtime_file(path: &Path) -> bool {
    const EXTENSIONS: [&str; 5] = ["lock", "pid", "pyc", "sock", "tmp"];
    let extension = path.extension().unwrap_or_default();
    // A rotated log has a further extension, as in `app.log.1`.
    has_log_directory_name(&path.with_extension(""))
        || path.ancestors().any(has_log_directory_name)
        || EXTENSIONS.iter().any(|other| extension == *other)
}

/// Whether all files in a directory are text files or rotated logs. The directory's name is not
/// enough, because Kafka and some databases keep binary data in directories named `logs`.
pub(crate) fn has_only_logs(root: &Path) -> bool {
    let is_log = |path: &Path| {
        let extension = path.extension().unwrap_or_default();
        if ROTATED_LOG_EXTENSIONS
            .iter()
            .any(|rotated| extension == *rotated)
        {
            return true;
        }
        if let Ok(file) = File::open(path) {
            let start = read_first_bytes(path);
            // After logrotate's `copytruncate`, a text log may be a sparse file that begins with
            // zero bytes.
            let has_hole = start.iter().all(|byte| *byte == 0);
            return !start.contains(&0) || (has_hole && ends_with_newline(file));
        }
        // If the file is unreadable, judge it by its name. This is common, since often only the
        // container's user may read it.
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().contains(".log"))
    };
    let mut are_logs = true;
    let scanned = visit_files(root, |path, file| {
        are_logs = are_logs && (!file.is_file() || is_log(path));
    });
    scanned.is_ok() && are_logs
}

fn ends_with_newline(mut file: File) -> bool {
    let mut last = [0];
    file.seek(SeekFrom::End(-1)).is_ok() && file.read_exact(&mut last).is_ok() && last == *b"\n"
}

fn visit_files(root: &Path, mut visit: impl FnMut(&Path, &Metadata)) -> io::Result<()> {
    for entry in sample_data_entries(root, SCANNED_ENTRIES_MAX) {
        let (path, metadata) = entry?;
        if !metadata.is_dir() && (path != root || metadata.len() > 0) {
            visit(&path, &metadata);
        }
    }
    Ok(())
}

/// Resolves the symlinks in a path, such as a `current` link to a project directory. The end of the
/// path need not exist.
pub fn resolve_symlinks(path: &Path) -> PathBuf {
    let real = path.ancestors().find_map(|known| {
        let mut real = known.canonicalize().ok()?;
        real.extend(path.strip_prefix(known).ok()?);
        Some(real)
    });
    real.unwrap_or_else(|| path.to_owned())
}

/// Whether a mount source may hold data. A text file, a socket and a directory of scripts do not.
pub(super) fn may_hold_data(path: &Path) -> bool {
    match path.metadata() {
        Ok(metadata) if metadata.is_file() => {
            // A text file is configuration or a script. A database file is empty at first, and
            // binary later.
            let start = read_first_bytes(path);
            start.is_empty() || start.contains(&0)
        }
        Ok(metadata) => metadata.is_dir() && !has_only_scripts(path),
        // A missing path may come to hold data, because Docker creates a directory there.
        Err(_) => true,
    }
}

fn has_only_scripts(directory: &Path) -> bool {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut paths = entries.map(|entry| entry.path()).peekable();
    paths.peek().is_some()
        && paths.all(|path| path.is_file() && read_first_bytes(&path).starts_with(b"#!"))
}

/// The first bytes of a file; none if it cannot be read.
fn read_first_bytes(path: &Path) -> Vec<u8> {
    let mut start = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(512).read_to_end(&mut start));
    start
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn path_has_data(path: &Path) -> bool {
        scan_host_path(path, None).0.has_files()
    }

    #[test]
    fn file_from_the_time_of_a_container_is_written_unlike_one_of_the_checkout() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path().join("data");
        fs::create_dir_all(root.join("__pycache__")).unwrap();
        fs::write(root.join("__pycache__/code"), "").unwrap();
        File::create(root.join("settings"))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        let look = || {
            let (contents, written) =
                scan_host_path(&root, Some(Timestamp::EPOCH.next_nanosecond()));
            (contents.files, written)
        };
        assert_eq!(look(), (MountFilesKind::Unwritten, None));
        fs::write(root.join("rows"), "").unwrap();
        assert_eq!(look(), (MountFilesKind::Data, Some("rows".into())));

        std::os::unix::fs::symlink(&root, project.path().join("current")).unwrap();
        assert_eq!(
            resolve_symlinks(&project.path().join("current/new")),
            resolve_symlinks(&root).join("new")
        );
    }

    #[test]
    fn log_directory_has_a_telling_name_and_no_binary_files() {
        let names = ["/app/log", "/app/Logs/", "/nginx-logs", "/blog", "/logs/db"];
        assert_eq!(
            names.map(|name| has_log_directory_name(name.as_ref())),
            [true, true, true, false, false]
        );

        let root = tempfile::tempdir().unwrap();
        for (name, content, expected) in [
            ("access_log", "GET /", true),
            ("app.log.1.gz", "\0", true),
            ("truncated.log", &("\0".repeat(512) + "GET /\n"), true),
            ("00000000.log", "\0", false),
        ] {
            fs::write(root.path().join(name), content).unwrap();
            assert_eq!(has_only_logs(root.path()), expected, "{name}");
        }
    }

    #[tokio::test]
    async fn only_files_are_data_in_a_directory_and_in_its_archive() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let archive = || {
            let mut tar = std::process::Command::new("tar");
            let output = tar.args(["--format=pax", "-c", "."]).current_dir(root);
            output.output().unwrap().stdout
        };
        let deep = root.join("long".repeat(40));
        fs::create_dir(&deep).unwrap();
        fs::write(root.join(".gitignore"), "*").unwrap();
        assert!(!path_has_data(root) && !path_has_data(&root.join("missing")));
        assert!(!archive_has_data(&archive()[..]).await.unwrap());
        assert!(archive_has_data(&archive()[..1536]).await.is_err());

        fs::write(deep.join("rows"), "").unwrap();
        assert!(path_has_data(root) && !path_has_data(&deep.join("rows")));
        assert!(archive_has_data(&archive()[..]).await.unwrap());
    }
}
