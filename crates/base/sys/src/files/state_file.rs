//! Files in the state directory, which persist across restarts of the agent.
//!
//! A file is replaced atomically, so it is always complete. An unreadable file counts as missing.
//! Content that cannot be saved stays in memory, and the write is retried with backoff. Meanwhile,
//! one [`Problem`] is reported for the whole directory.
//!
//! # Versions
//!
//! A file begins with a JSON value. Its key `version` names the format; without that key the format
//! is version 1.
//!
//! - Adding a key that older agents can safely ignore keeps the version. Any other change raises
//!   it, and the agent must still read all earlier versions.
//! - A file of a later version is never parsed or overwritten. The agent renames it to
//!   `NAME.version-N`, starts without it, and reports that as a [`Problem`].

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use problem::{Problem, ProblemReporter, shell_quote};
use serde::{
    Deserializer as _, Serialize,
    de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor},
};
use tokio::{sync::Notify, time::sleep_until};
use tracing::{info, warn};
use zeroize::Zeroizing;

use super::ignore_not_found;
use crate::{
    backoff::Backoff,
    files::draft::{DEFAULT_FILE_MODE, DraftFile, sync_parent_directory},
    json, lock,
    task::run_blocking_work,
};

/// Name of a temporary file that is created to test whether the directory is writable.
const WRITE_TEST_FILE_NAME: &str = "write-test";
/// Backoff for retrying failed writes.
const WRITE_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

/// Definition of one file in the state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateFile {
    /// The file's name in the state directory.
    pub name: &'static str,
    /// Version of the format that this agent writes, and the latest that it reads.
    pub version: u32,
    /// Maximum number of bytes that are read.
    pub bytes_max: u64,
    /// How an outdated or corrupt copy of the file is treated.
    pub recovery: RecoveryPolicy,
    /// Describes what is lost if the agent starts without the file. Used in warnings.
    pub consequence_if_lost: &'static str,
}

/// How an outdated or corrupt copy of a state file is treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecoveryPolicy {
    /// If a write fails, the outdated copy of the file stays on disk until it can be replaced.
    Plain,
    /// An outdated copy of the file is worse than no file. If a write fails, the old copy is
    /// deleted.
    MustBeFresh,
    /// The file holds a secret, so only its owner can read it. A damaged file is renamed instead of
    /// overwritten, because it may be the only copy of the secret.
    Secret,
}

/// Error for a file written in a newer format than this agent supports.
#[derive(Debug, thiserror::Error)]
#[error("a later version of sidecar wrote it in format {found}, expected at most {known}")]
struct NewerFormatError {
    found: u64,
    known: u32,
}

impl StateFile {
    /// Reads and parses the file; `None` if there is none. Blocks.
    ///
    /// # Errors
    /// If it cannot be read, is of a later version, or `parse` rejects its content.
    pub fn read<T>(
        self,
        directory: &Path,
        parse: impl FnOnce(&[u8]) -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        let Some(file) = ignore_not_found(File::open(directory.join(self.name)))? else {
            return Ok(None);
        };
        let mut content = Zeroizing::new(Vec::new());
        file.take(self.bytes_max).read_to_end(&mut content)?;
        let (found, known) = (format_version_of(&content), self.version);
        if found > known.into() {
            let later = NewerFormatError { found, known };
            return Err(io::Error::new(ErrorKind::InvalidData, later));
        }
        parse(&content).map(Some)
    }

    /// Serialises `document` as the file's JSON content, with the `version` key first.
    ///
    /// # Panics
    /// If `document` is not a struct, or has a map whose keys JSON cannot represent.
    pub fn encode(self, document: &impl Serialize) -> Vec<u8> {
        #[derive(Serialize)]
        struct Versioned<T> {
            version: u32,
            #[serde(flatten)]
            document: T,
        }
        let version = self.version;
        json::encode(&Versioned { version, document })
    }

    /// Replaces the file. If `backup` is set, the old file is kept with that suffix. Blocks.
    ///
    /// # Errors
    /// If the new file cannot be written or renamed.
    pub fn write(self, directory: &Path, content: &[u8], backup: Option<&str>) -> io::Result<()> {
        let path = directory.join(self.name);
        let beside = |suffix| directory.join(format!("{}.{suffix}", self.name));
        let mode = if self.recovery == RecoveryPolicy::Secret {
            0o600
        } else {
            DEFAULT_FILE_MODE
        };
        let replace = || {
            let mut draft = DraftFile::create(beside("new"), mode)?;
            draft.write_and_sync(content)?;
            if let Some(suffix) = backup {
                ignore_not_found(fs::rename(&path, beside(suffix)))?;
            }
            draft.rename_to(&path)?;
            sync_parent_directory(&path)
        };
        match replace() {
            // The disk may be full. Delete the outdated file and try again, as the freed space may
            // be enough for the new one.
            Err(_)
                if self.recovery == RecoveryPolicy::MustBeFresh
                    && backup.is_none()
                    && fs::remove_file(&path).is_ok() =>
            {
                replace()
            }
            result => result,
        }
    }
}

/// Returns the format version in a state file's `content`. Parsing stops at the version, because in
/// a newer format the rest may have any syntax, or may have been cut off by the size limit for
/// reading.
fn format_version_of(content: &[u8]) -> u64 {
    struct VersionVisitor<'a>(&'a mut u64);

    impl<'de> Visitor<'de> for VersionVisitor<'_> {
        type Value = ();

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
            while let Some(key) = object.next_key::<String>()? {
                if key == "version" {
                    *self.0 = object.next_value()?;
                    break;
                }
                object.next_value::<IgnoredAny>()?;
            }
            Ok(())
        }
    }

    let mut version = 1;
    // The visitor stops in the middle of the JSON object, which serde reports as an error. Ignore
    // that error. If the file really is corrupt, the caller's parser reports it later.
    let _ =
        serde_json::Deserializer::from_slice(content).deserialize_map(VersionVisitor(&mut version));
    version
}

/// Whether a file was copied from another host, as on a cloned machine. `writer` is the host name
/// and IP address stored in the file. The file counts as copied only if both differ from this
/// host's `name` and `ip`.
pub fn was_written_by_other_host(writer: &(String, IpAddr), name: &str, ip: IpAddr) -> bool {
    writer.0 != name && writer.1 != ip
}

/// The state directory of a running agent. Cheap to clone. The default has no directory, and stores
/// nothing.
#[derive(Clone, Default, derive_more::Debug)]
// Omits the contents of the files from debug output, because they may be secrets.
#[debug("StateDirectory({:?})", self.path())]
pub struct StateDirectory(Option<Arc<StateDirectoryInner>>);

struct StateDirectoryInner {
    path: PathBuf,
    /// Whether the directory was writable at the start.
    was_writable: bool,
    /// Contents that are not on disk yet. The mutex is held while files are written.
    pending: Mutex<UnwrittenStateFiles>,
    failed: Notify,
}

#[derive(Default)]
struct UnwrittenStateFiles {
    /// Newest content of each file that is not on disk yet.
    contents: BTreeMap<StateFile, Zeroizing<Vec<u8>>>,
    /// Backup suffix for each file whose old copy must be kept on the next write.
    backups: BTreeMap<StateFile, String>,
    reporter: ProblemReporter,
    /// A problem reporter for each file that was written in a newer format.
    newer_format_reporters: BTreeMap<StateFile, ProblemReporter>,
}

impl StateDirectory {
    /// Opens the directory, creating it if it is missing. Blocks.
    ///
    /// An unwritable directory is reported as a problem if `is_required` is set. If it is not set,
    /// the agent runs without a state directory instead.
    pub fn open(path: &Path, is_required: bool) -> Self {
        let failure = fs::create_dir_all(path)
            .and_then(|()| probe_writable(path, b""))
            .err();
        if let Some(error) = failure.as_ref().filter(|_| !is_required) {
            info!(
                directory = %path.display(), %error,
                "no directory for persistent state: drains end when this agent stops, unless the \
                 cluster remembers them; set another directory in SIDECAR_STATE_DIR"
            );
            return Self::default();
        }
        let shared = StateDirectoryInner {
            path: path.to_owned(),
            was_writable: failure.is_none(),
            pending: Mutex::default(),
            failed: Notify::new(),
        };
        shared.report_write_failure(&mut lock(&shared.pending), failure);
        Self(Some(Arc::new(shared)))
    }

    /// Returns the path, if there is a directory.
    pub fn path(&self) -> Option<&Path> {
        self.0.as_ref().map(|shared| &*shared.path)
    }

    /// Loads a file saved by the previous agent. If the file exists but is unusable, logs why.
    /// Blocks.
    pub fn load<T>(
        &self,
        file: StateFile,
        parse: impl FnOnce(&[u8]) -> io::Result<T>,
    ) -> Option<T> {
        let shared = self.0.as_ref()?;
        let error = match file.read(&shared.path, parse) {
            // The directory is not writable, so the previous agent probably could not update the
            // file either. Treat the file as out of date.
            Ok(_) if !shared.was_writable && file.recovery == RecoveryPolicy::MustBeFresh => {
                return None;
            }
            Ok(stored) => return stored,
            Err(error) => error,
        };
        match error.downcast::<NewerFormatError>() {
            Ok(later) => shared.rename_newer_format_file(file, &later),
            Err(error) => {
                let path = shared.path.join(file.name);
                warn!(file = %path.display(), %error, "cannot read the saved state: {}", file.consequence_if_lost);
                if file.recovery == RecoveryPolicy::Secret {
                    self.keep_backup_on_next_write(file, "unreadable");
                }
            }
        }
        None
    }

    /// Like [`StateDirectory::load`], for a file that contains a single JSON value.
    pub fn load_json<T: DeserializeOwned>(&self, file: StateFile) -> Option<T> {
        self.load(file, |content| {
            serde_json::from_slice(content).map_err(|error| match file.recovery {
                // The parser's message may quote a secret.
                RecoveryPolicy::Secret => io::Error::new(ErrorKind::InvalidData, "it is damaged"),
                RecoveryPolicy::Plain | RecoveryPolicy::MustBeFresh => error.into(),
            })
        })
    }

    /// Makes the next write of `file` keep the current copy, renamed with `suffix`.
    pub fn keep_backup_on_next_write(&self, file: StateFile, suffix: &str) {
        if let Some(shared) = &self.0 {
            lock(&shared.pending)
                .backups
                .insert(file, suffix.to_owned());
        }
    }

    /// Tries to write all pending files. Returns whether that succeeded and the disk has space for
    /// another file. Blocks.
    pub fn flush_and_check_writable(&self) -> bool {
        let Some(shared) = &self.0 else { return false };
        let mut pending = lock(&shared.pending);
        shared.write_pending_files(&mut pending);
        // Write some bytes, because creating an empty file can succeed on a full disk.
        pending.contents.is_empty() && probe_writable(&shared.path, b"test").is_ok()
    }

    /// Replaces a file. Returns whether the content is on disk now. Blocks.
    pub fn save(&self, file: StateFile, content: Vec<u8>) -> bool {
        let content = Zeroizing::new(content);
        let Some(shared) = &self.0 else { return false };
        let mut pending = lock(&shared.pending);
        pending.contents.insert(file, content);
        shared.write_pending_files(&mut pending);
        !pending.contents.contains_key(&file)
    }

    /// Async version of [`StateDirectory::save`].
    pub async fn save_async(&self, file: StateFile, content: Vec<u8>) -> bool {
        let directory = self.clone();
        run_blocking_work(move || directory.save(file, content)).await
    }

    /// Replaces a file with a document, see [`StateFile::encode`]. Returns whether it is on disk
    /// now.
    pub async fn save_json(&self, file: StateFile, document: &impl Serialize) -> bool {
        self.save_async(file, file.encode(document)).await
    }

    /// Retries failed writes with backoff, for as long as the agent runs.
    pub async fn retry_failed_writes(self) {
        let mut backoff = WRITE_RETRY_BACKOFF;
        while let Some(shared) = self.0.clone() {
            shared.failed.notified().await;
            sleep_until(backoff.schedule_next_attempt()).await;
            run_blocking_work(move || shared.write_pending_files(&mut lock(&shared.pending))).await;
        }
    }
}

impl StateDirectoryInner {
    /// Renames a file that a newer agent wrote in a format that this one cannot read. Reports that
    /// as a problem until the agent exits.
    fn rename_newer_format_file(&self, file: StateFile, later: &NewerFormatError) {
        let path = self.path.join(file.name);
        let beside = |suffix: &str| self.path.join(format!("{}.{suffix}", file.name));
        let mut suffix = format!("version-{}", later.found);
        // Pick an unused name, so that a file set aside by an earlier downgrade is kept.
        for number in 2_u32.. {
            if !beside(&suffix).exists() {
                break;
            }
            suffix = format!("version-{}.{number}", later.found);
        }
        let kept = beside(&suffix);
        let mut pending = lock(&self.pending);
        if fs::rename(&path, &kept).is_err() {
            // The rename failed. Retry it as part of the next write, so that the newer agent's file
            // is never overwritten.
            pending.backups.insert(file, suffix);
        }
        let (path, kept) = (path.display(), kept.display());
        let problem = Problem::warning("state", format!("this agent has started without {path}"))
            .with_subject(&path)
            .with_cause(format!("{later}; {}", file.consequence_if_lost))
            .with_remedy(format!(
                "to use it, stop the agent, rename {kept} to {path} and start the newer \
                 version; to continue without it, restart the agent"
            ));
        pending
            .newer_format_reporters
            .entry(file)
            .or_default()
            .replace_problems([problem]);
    }

    /// Writes all pending files. If there are none, tests whether the directory is writable.
    fn write_pending_files(&self, pending: &mut UnwrittenStateFiles) {
        let mut failure = None;
        if pending.contents.is_empty() {
            failure = probe_writable(&self.path, b"").err();
        }
        pending.contents.retain(|file, content| {
            let backup = pending.backups.get(file).map(String::as_str);
            let Err(error) = file.write(&self.path, content, backup) else {
                pending.backups.remove(file);
                return false;
            };
            failure = Some(error);
            true
        });
        self.report_write_failure(pending, failure);
    }

    fn report_write_failure(&self, pending: &mut UnwrittenStateFiles, failure: Option<io::Error>) {
        let problem = failure.map(|error| {
            self.failed.notify_one();
            let losses = pending.contents.keys();
            let losses =
                losses.map(|file| format!("; after a restart, {}", file.consequence_if_lost));
            let cause = format!("{error}{}", losses.collect::<String>());
            unwritable_problem(&self.path, error.kind()).with_cause(cause)
        });
        pending.reporter.replace_problems(problem);
    }
}

/// Tests whether the directory is writable, by writing `content` to a temporary file and removing
/// it.
fn probe_writable(directory: &Path, content: &[u8]) -> io::Result<()> {
    let probe = directory.join(WRITE_TEST_FILE_NAME);
    let written = fs::write(&probe, content);
    let removed = fs::remove_file(&probe);
    written.and(removed)
}

fn unwritable_problem(directory: &Path, kind: ErrorKind) -> Problem {
    let path = directory.to_string_lossy();
    let what = format!("cannot write to SIDECAR_STATE_DIR {path}");
    let problem = Problem::warning("state", what).with_subject(&path);
    let (user, path) = (rustix::process::geteuid().as_raw(), shell_quote(&path));
    match kind {
        ErrorKind::NotFound | ErrorKind::PermissionDenied => problem
            .with_remedy("create the directory, owned by the agent's user")
            .with_command(format!("sudo install -d -m 700 -o {user} {path}")),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            problem.with_remedy("free space on its disk")
        }
        _ => problem.with_remedy(
            "mount a writable disk at that path, or set SIDECAR_STATE_DIR to another directory",
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn file(kind: RecoveryPolicy) -> StateFile {
        StateFile {
            name: "file",
            version: 1,
            bytes_max: 100,
            recovery: kind,
            consequence_if_lost: "it is lost",
        }
    }

    fn text(content: &[u8]) -> io::Result<String> {
        String::from_utf8(content.to_vec()).map_err(io::Error::other)
    }

    fn problems(directory: &StateDirectory) -> Vec<Problem> {
        let shared = directory.0.as_ref().unwrap();
        let pending = lock(&shared.pending);
        let reporters = pending
            .newer_format_reporters
            .values()
            .chain([&pending.reporter]);
        reporters.flat_map(ProblemReporter::problems).collect()
    }

    #[test]
    fn saved_content_is_loaded_and_nothing_else_is_left() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("state");
        let (directory, secret) = (
            StateDirectory::open(&path, true),
            file(RecoveryPolicy::Secret),
        );
        assert_eq!(directory.load(secret, text), None);
        assert!(directory.save(secret, "one".into()) && directory.save(secret, "two".into()));
        assert_eq!(directory.load(secret, text).unwrap(), "two");
        let mode = fs::metadata(path.join("file")).unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(fs::read_dir(&path).unwrap().count(), 1);
    }

    #[test]
    fn outdated_file_is_removed_if_it_cannot_be_replaced() {
        for (kind, left) in [
            (RecoveryPolicy::MustBeFresh, None),
            (RecoveryPolicy::Plain, Some("old")),
        ] {
            let path = tempfile::tempdir().unwrap();
            let directory = StateDirectory::open(path.path(), true);
            assert!(directory.save(file(kind), "old".into()));
            // The file cannot be written, as on a full disk.
            fs::create_dir(path.path().join("file.new")).unwrap();
            assert!(!directory.save(file(kind), "new".into()));
            assert_eq!(directory.load(file(kind), text).as_deref(), left);
        }
    }

    #[test]
    fn directory_can_save_only_while_no_write_fails() {
        assert!(!StateDirectory::default().flush_and_check_writable());
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        assert!(directory.flush_and_check_writable());
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
        let obstacle = path.path().join("file.new");
        fs::create_dir(&obstacle).unwrap();
        directory.save(file(RecoveryPolicy::Plain), "one".into());
        assert!(!directory.flush_and_check_writable());
        fs::remove_dir(obstacle).unwrap();
        assert!(directory.flush_and_check_writable());
        fs::remove_dir_all(&path).unwrap();
        assert!(!directory.flush_and_check_writable());
    }

    #[test]
    fn damaged_secret_is_kept_even_if_the_first_write_fails() {
        let path = tempfile::tempdir().unwrap();
        let (directory, secret) = (
            StateDirectory::open(path.path(), true),
            file(RecoveryPolicy::Secret),
        );
        let path = |name| path.path().join(name);
        fs::write(path("file"), b"\xff").unwrap();
        assert_eq!(directory.load(secret, text), None);
        fs::create_dir(path("file.new")).unwrap();
        assert!(!directory.save(secret, "one".into()));
        fs::remove_dir(path("file.new")).unwrap();
        assert!(directory.save(secret, "two".into()) && directory.save(secret, "three".into()));
        assert_eq!(fs::read(path("file.unreadable")).unwrap(), b"\xff");
    }

    #[test]
    fn version_is_1_unless_the_first_value_names_another() {
        for (content, version) in [
            (r#"{"drains":[{"version":7}]}"#, 1),
            (r#"[{"version":7}]"#, 1),
            ("", 1),
            (r#"{"drains":[],"version":2}"#, 2),
            ("{\"version\":3}\n{\"version\":7}", 3),
            (r#"{"version":4,"longer than the bytes that are re"#, 4),
        ] {
            assert_eq!(format_version_of(content.as_bytes()), version, "{content}");
        }
    }

    #[tokio::test]
    async fn document_is_saved_with_its_version_and_loaded_with_or_without() {
        #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
        struct Document {
            port: u16,
        }
        let path = tempfile::tempdir().unwrap();
        let (directory, plain) = (
            StateDirectory::open(path.path(), true),
            file(RecoveryPolicy::Plain),
        );
        assert!(directory.save_json(plain, &Document { port: 80 }).await);
        let saved = directory.load(plain, text).unwrap();
        assert_eq!(saved, r#"{"version":1,"port":80}"#);
        for content in [&saved, r#"{"port":80}"#, r#"{"port":80,"added":true}"#] {
            directory.save(plain, content.into());
            assert_eq!(directory.load_json(plain), Some(Document { port: 80 }));
        }
    }

    #[test]
    fn files_of_a_later_version_are_kept_and_reported() {
        for kind in [
            RecoveryPolicy::Plain,
            RecoveryPolicy::MustBeFresh,
            RecoveryPolicy::Secret,
        ] {
            let path = tempfile::tempdir().unwrap();
            let downgrades = [
                ("file.version-2", r#"{"version":2,"downgrade":1}"#),
                ("file.version-2.2", r#"{"version":2,"downgrade":2}"#),
            ];
            for (kept, content) in downgrades {
                fs::write(path.path().join("file"), content).unwrap();
                let directory = StateDirectory::open(path.path(), true);
                assert_eq!(directory.load(file(kind), text), None);
                assert!(directory.save(file(kind), "own".into()));
                let [problem] = &problems(&directory)[..] else {
                    panic!("one problem");
                };
                let cause = "format 2, expected at most 1; it is lost";
                assert!(problem.cause.ends_with(cause), "{problem}");
                assert!(
                    problem.remedy_with_command().contains(&format!("/{kept} ")),
                    "{problem}"
                );
            }
            for (kept, content) in downgrades {
                assert_eq!(fs::read_to_string(path.path().join(kept)).unwrap(), content);
            }
        }
    }

    #[test]
    fn file_that_awaits_its_backup_is_not_removed_to_make_room() {
        let path = tempfile::tempdir().unwrap();
        let (directory, current) = (
            StateDirectory::open(path.path(), true),
            file(RecoveryPolicy::MustBeFresh),
        );
        assert!(directory.save(current, "old".into()));
        directory.keep_backup_on_next_write(current, "version-2");
        fs::create_dir(path.path().join("file.new")).unwrap();
        assert!(!directory.save(current, "new".into()));
        assert_eq!(directory.load(current, text).unwrap(), "old");
    }

    #[test]
    fn unusable_directory_is_a_problem_only_if_it_is_required() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(StateDirectory::open(file.path(), false).path(), None);
        assert_eq!(problems(&StateDirectory::open(file.path(), true)).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_write_is_a_problem_until_a_retry_succeeds() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("state");
        let (directory, plain) = (
            StateDirectory::open(&path, true),
            file(RecoveryPolicy::Plain),
        );
        tokio::spawn(directory.clone().retry_failed_writes());
        fs::remove_dir(&path).unwrap();
        assert!(!directory.save(plain, "old".into()) && !directory.save(plain, "new".into()));
        // Time is paused: it advances only while no write runs.
        tokio::time::sleep(Duration::from_secs(100)).await;
        let [problem] = &problems(&directory)[..] else {
            panic!("one problem");
        };
        assert!(problem.cause.ends_with("it is lost"), "{problem}");
        assert!(problem.command.starts_with("sudo install -d"), "{problem}");
        fs::create_dir(&path).unwrap();
        tokio::time::sleep(Duration::from_secs(16)).await;
        assert_eq!(problems(&directory), []);
        assert_eq!(directory.load(plain, text).unwrap(), "new");
    }
}
