//! Puts the override file on disk.
//!
//! Its labels and build arguments are copies of the user's, with the variables resolved. A service
//! may mount and serve the project directory, so a file with a secret lies with the state of
//! `sidecar up`. Compose reads it through a link, which leads nowhere inside a container.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use problem::Error;
use sys::files::draft::{DEFAULT_FILE_MODE, DraftFile};

use super::files::{CUSTOM_OVERRIDE_PREFIX, ComposeFiles};
use crate::{
    files::{STATE_DIRECTORY, content::place_link},
    plan::Placement,
};

/// The override file that sidecar writes.
#[derive(derive_more::Debug)]
pub struct OverrideFile {
    pub path: PathBuf,
    /// The placement (the previous run's decisions) stored in the existing file; `None` if there is
    /// no file yet.
    pub previous: Option<Placement>,
    /// The secrets, as the file would spell them.
    #[debug(skip)]
    secrets: Vec<String>,
    /// The state of `sidecar up`, if that is outside the project directory.
    state: Option<PathBuf>,
}

/// The temporary name under which a process writes the new override file.
pub(crate) fn temporary_override_name(process: &str) -> String {
    format!(".{CUSTOM_OVERRIDE_PREFIX}-{process}.yaml")
}

/// Whether `file` lies directly in the state of `sidecar up`.
pub(super) fn is_in_state(file: &Path) -> bool {
    let directory = file.parent().and_then(Path::file_prefix);
    directory.is_some_and(|name| name == STATE_DIRECTORY)
}

impl OverrideFile {
    pub fn new(path: PathBuf, previous: Option<Placement>) -> Self {
        Self {
            path,
            previous,
            secrets: Vec::new(),
            state: None,
        }
    }

    /// Keeps these `values` out of the project directory `root`.
    pub(crate) fn keep_out(&mut self, values: &[String], root: &Path) {
        let spell = |value: &String| {
            let quoted = serde_json::json!(value.replace('$', "$$")).to_string();
            quoted[1..quoted.len() - 1].to_owned()
        };
        self.secrets = values.iter().map(spell).collect();
        // Compose ignores a broken link, so ours must not depend on the link to the state.
        let link = root.join(STATE_DIRECTORY);
        self.state = link.canonicalize().ok().filter(|_| link.is_symlink());
    }

    /// Returns the file's text, unless the file has to be written again because it is missing or
    /// [exposes a secret](Self::exposes_secret).
    pub fn installed_text(&self) -> Option<String> {
        let text = fs::read_to_string(&self.path).ok()?;
        (!self.is_exposed(&text)).then_some(text)
    }

    /// Returns whether the installed file has a secret, and lies where a container may serve it.
    pub fn exposes_secret(&self) -> bool {
        fs::read_to_string(&self.path).is_ok_and(|text| self.is_exposed(&text))
    }

    fn is_exposed(&self, text: &str) -> bool {
        self.has_secret(text) && self.file_in_state().is_none()
    }

    fn has_secret(&self, text: &str) -> bool {
        self.secrets.iter().any(|secret| text.contains(secret))
    }

    /// The file to which the path leads, if that lies with the state.
    fn file_in_state(&self) -> Option<PathBuf> {
        let file = self.path.canonicalize().ok();
        file.filter(|file| is_in_state(file))
    }

    /// Writes the override file's `text` to a temporary file. It may have values from the project's
    /// env file, so it gets the owner and mode of that. A label's checksum may cover a forwarded
    /// variable, and then only the owner may read it.
    pub fn write_temporary_copy(
        &self,
        text: &str,
        files: &ComposeFiles,
    ) -> Result<DraftFile, Error> {
        let write = || -> io::Result<DraftFile> {
            let model = fs::metadata(files.variables.as_ref().unwrap_or(&files.user_files[0]))?;
            let has_secret = self.has_secret(text);
            let path = self.temporary_path(self.state.as_deref().filter(|_| has_secret));
            let mode = match has_secret || files.has_forwarded_variables {
                true => 0o600,
                false => model.mode() & DEFAULT_FILE_MODE,
            };
            let mut draft = DraftFile::create(path, mode)?;
            // Ignore failure: only root can change the owner, and only root needs to.
            let _ = draft.copy_owner(&model);
            draft.write_and_sync(text.as_bytes())?;
            Ok(draft)
        };
        write().map_err(|error| self.error("write", &error))
    }

    pub fn replace_with(&self, draft: DraftFile) -> Result<(), Error> {
        self.install(draft)
            .map_err(|error| self.error("write", &error))
    }

    fn install(&self, draft: DraftFile) -> io::Result<()> {
        if draft.path().parent() != self.state.as_deref() {
            let outdated = self.file_in_state();
            draft.rename_to(&self.path)?;
            return outdated.map_or(Ok(()), fs::remove_file);
        }
        let name = self.path.file_name().unwrap_or_default();
        let (file, link) = (draft.path().with_file_name(name), self.temporary_path(None));
        draft.rename_to(&file)?;
        place_link(&file, &link, &self.path, &file)
    }

    pub fn remove(&self) -> Result<(), Error> {
        let mut paths = self.file_in_state().into_iter().chain([self.path.clone()]);
        let removed = paths.try_for_each(fs::remove_file);
        removed.map_err(|error| self.error("remove", &error))
    }

    /// A temporary path in `directory`, or else beside the file.
    fn temporary_path(&self, directory: Option<&Path>) -> PathBuf {
        let name = temporary_override_name(&std::process::id().to_string());
        let beside = || self.path.with_file_name(&name);
        directory.map_or_else(beside, |above| above.join(&name))
    }

    fn error(&self, verb: &str, error: &io::Error) -> Error {
        Error::msg(format!("cannot {verb} {}: {error}", self.path.display()))
    }
}
