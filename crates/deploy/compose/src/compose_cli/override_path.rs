//! Puts the override file on disk.
//!
//! Its labels and build arguments are copies of the user's, with the variables resolved. A service
//! may mount and serve the project directory, so a file with a secret lies with the state of
//! `sidecar up`. Compose reads it through a link, which leads nowhere inside a container.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
};

use problem::Error;
use sys::files::draft::{DEFAULT_FILE_MODE, DraftFile};

use super::files::{CUSTOM_OVERRIDE_PREFIX, ComposeFiles};
use crate::{
    files::{STATE_DIRECTORY, content::copy_owner},
    plan::Placement,
};

/// The override file that sidecar writes.
#[derive(Debug)]
pub struct OverrideFile {
    pub path: PathBuf,
    /// The placement (the previous run's decisions) stored in the existing file; `None` if there is
    /// no file yet.
    pub previous: Option<Placement>,
    /// The secrets, as the file would spell them.
    secrets: Vec<String>,
    /// The way from the file's directory to the state of `sidecar up`, if there are secrets.
    state: PathBuf,
}

/// The temporary name under which a process writes the new override file.
pub(crate) fn temporary_override_name(process: &str) -> String {
    format!(".{CUSTOM_OVERRIDE_PREFIX}-{process}.yaml")
}

/// Whether `path` is a link to an override file in the state of `sidecar up`.
pub(super) fn leads_to_state(path: &Path) -> bool {
    fs::read_link(path).is_ok_and(|target| is_in_state(&target))
}

fn is_in_state(path: &Path) -> bool {
    path.parent()
        .is_some_and(|directory| directory.ends_with(STATE_DIRECTORY))
}

impl OverrideFile {
    pub fn new(path: PathBuf, previous: Option<Placement>) -> Self {
        Self {
            path,
            previous,
            secrets: Vec::new(),
            state: PathBuf::new(),
        }
    }

    /// Keeps these `values` out of the project directory `root`.
    pub(crate) fn keep_out(&mut self, values: &[String], root: &Path) -> io::Result<()> {
        let spell = |value: &String| {
            let quoted = serde_json::json!(value.replace('$', "$$")).to_string();
            quoted[1..quoted.len() - 1].to_owned()
        };
        self.secrets = values.iter().map(spell).collect();
        // A relative link still works after the project directory is renamed or copied.
        let mut above = self.path.with_file_name(".").canonicalize()?;
        let root = root.canonicalize()?;
        self.state = loop {
            match root.strip_prefix(&above) {
                Ok(below) => break self.state.join(below).join(STATE_DIRECTORY),
                Err(_) => self.state.push(".."),
            }
            above.pop();
        };
        Ok(())
    }

    /// Writes the override file's `text` to a temporary file. It may have values from the project's
    /// env file, so it gets the owner and mode of that.
    pub fn write_temporary_copy(
        &self,
        text: &str,
        files: &ComposeFiles,
    ) -> Result<DraftFile, Error> {
        let write = || -> io::Result<DraftFile> {
            let model = fs::metadata(files.variables.as_ref().unwrap_or(&files.user_files[0]))?;
            let (directory, mode) = match self.secrets.iter().any(|secret| text.contains(secret)) {
                true => (&*self.state, 0o600),
                false => (Path::new(""), model.mode() & DEFAULT_FILE_MODE),
            };
            let path = self.temporary_path_in(directory);
            let mut draft = DraftFile::create(path, mode)?;
            // Ignore failure: only root can change the owner, and only root needs to.
            let _ = draft.copy_owner(&model);
            draft.write_and_sync(text.as_bytes())?;
            Ok(draft)
        };
        write().map_err(|error| self.error("write", &error))
    }

    pub fn replace_with(&self, draft: DraftFile) -> Result<(), Error> {
        let replace = || {
            if !is_in_state(draft.path()) {
                return self.drop_linked_file_after(|| draft.rename_to(&self.path));
            }
            let target = self.state.join(self.path.file_name().unwrap_or_default());
            let file = self.path.with_file_name(&target);
            draft.rename_to(&file)?;
            let link = self.temporary_path_in(Path::new(""));
            symlink(target, &link)?;
            copy_owner(&file, &link);
            fs::rename(link, &self.path)
        };
        replace().map_err(|error| self.error("write", &error))
    }

    pub fn remove(&self) -> Result<(), Error> {
        self.drop_linked_file_after(|| fs::remove_file(&self.path))
            .map_err(|error| self.error("remove", &error))
    }

    /// Runs `unlink`, and then deletes the file in the state to which the path has led.
    fn drop_linked_file_after(&self, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let linked = self.path.canonicalize().ok();
        let linked = linked.filter(|_| leads_to_state(&self.path));
        unlink()?;
        linked.map_or(Ok(()), fs::remove_file)
    }

    /// `directory` is relative to that of the file.
    fn temporary_path_in(&self, directory: &Path) -> PathBuf {
        let name = temporary_override_name(&std::process::id().to_string());
        self.path.with_file_name(directory.join(name))
    }

    fn error(&self, verb: &str, error: &io::Error) -> Error {
        Error::msg(format!("cannot {verb} {}: {error}", self.path.display()))
    }
}
