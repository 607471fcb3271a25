//! Decides what an upload does with each file: no new file is written into a data directory, and no
//! content that only the host has is lost. Does no I/O.

use std::path::Path;

use problem::Problem;
use serde::{Deserialize, Serialize};

use super::{
    content::{FileVersion, OWNER_EXECUTE_BIT, SYMLINK_MODE},
    manifest::ManifestEntry,
    sqlite::SqliteJournalActivity,
    tree::is_gitkeep_like_file,
};

/// Everything that is needed to decide what an upload does with one path.
#[derive(Debug)]
pub(super) struct UploadPathFacts<'a> {
    pub(super) path: &'a str,
    /// The file's manifest entry in the current upload. The next field, `old`, is its entry in
    /// the previous upload to this host.
    pub(super) new: Option<&'a ManifestEntry>,
    pub(super) old: Option<&'a ManifestEntry>,
    pub(super) found: Option<&'a FileVersion>,
    /// Whether an earlier run uploaded the content that the host has now (`found`), or was allowed
    /// to replace that content.
    pub(super) was_sent: bool,
    /// Whether the file is missing on the host because an earlier upload has deleted it.
    pub(super) was_deleted: bool,
    pub(super) is_included: bool,
    pub(super) journal_activity: SqliteJournalActivity,
    /// Whether any container can write to the file, even through a mount of source code.
    pub(super) is_mounted_read_write: bool,
    /// A service that mounts exactly this file, rather than its directory, without `:ro`.
    pub(super) file_writer: Option<&'a str>,
    pub(super) writable: Option<WritableMount<'a>>,
}

/// A mount in which a service may store data.
#[derive(Debug, Clone, Copy)]
pub(super) struct WritableMount<'a> {
    pub(super) path: &'a str,
    pub(super) service: &'a str,
    pub(super) is_used_here: bool,
    /// Whether the file exists on the host, and no container has written to it.
    pub(super) is_untouched: bool,
    /// The path of a file in the mount that is not part of the project, if there is one. Such a
    /// file shows that the mount is a data directory.
    pub(super) data: Option<&'a str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileUploadAction {
    Keep,
    /// The file is neither uploaded nor recorded.
    Withhold,
    /// Writes this content, or deletes the file if `None`.
    Put(Option<FileVersion>),
    /// Backs up content that only the host has, and then replaces it.
    Displace(FileVersion),
}

/// A reason to reject the upload of a file, or to warn about it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UploadConflict {
    pub problem: Problem,
    /// The blob ID of the content that would be lost. There is no conflict if Git has that blob.
    pub id: String,
    /// Whether the file was uploaded from another checkout, so that `--replace-secrets` resolves
    /// the conflict.
    pub is_of_other_sender: bool,
}

impl UploadConflict {
    /// Whether this conflict reports the same problem as `other`. For example, two files in one
    /// data directory give duplicate conflicts.
    pub(super) fn is_same_problem_as(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.problem, &other.problem);
        own == theirs || (!own.subject.is_empty() && own.subject == theirs.subject)
    }
}

impl From<Problem> for UploadConflict {
    fn from(problem: Problem) -> Self {
        Self {
            problem,
            id: String::new(),
            is_of_other_sender: false,
        }
    }
}

const PROBLEM_CATEGORY: &str = "files";

impl UploadPathFacts<'_> {
    /// Decides what the upload does with the file. If a conflict is returned too, the action may
    /// only be carried out once the conflict is resolved.
    pub(super) fn decide_action(
        &self,
        is_in_git: &dyn Fn(&str) -> bool,
    ) -> (FileUploadAction, Option<UploadConflict>) {
        let wanted = self.content_to_write();
        if let Some(mount) = self.writable
            && let Some(judged) = self.decide_in_writable_mount(mount, wanted.as_ref())
        {
            return judged;
        }
        if wanted.as_ref() == self.found {
            return (FileUploadAction::Keep, None);
        }
        if let Some(problem) = self.live_data_problem() {
            return (FileUploadAction::Keep, Some(problem.into()));
        }
        let is_lost =
            |found: &&FileVersion| wanted.as_ref().is_none_or(|wanted| wanted.id != found.id);
        let Some(found) = self
            .found
            .filter(is_lost)
            .filter(|found| self.was_sent || !is_in_git(&found.id))
        else {
            return (FileUploadAction::Put(wanted), None);
        };
        if let Some(new) = self.new.filter(|_| !self.was_sent) {
            if let Some(service) = self.file_writer
                && self.old.is_some_and(|old| old.content == new.content)
            {
                return (
                    FileUploadAction::Keep,
                    Some(self.host_file_kept_warning(service).into()),
                );
            }
            if self.is_included
                && new.sender.is_none()
                && self.writable.is_none_or(|mount| mount.is_untouched)
                && let Some(wanted) = wanted
            {
                return (FileUploadAction::Displace(wanted), None);
            }
        }
        (
            FileUploadAction::Put(wanted),
            self.overwrite_conflict(found),
        )
    }

    /// Returns a problem if the upload would replace or delete a file that a service uses for data.
    /// This applies even if Git has a copy of the file.
    fn live_data_problem(&self) -> Option<Problem> {
        let path = self.path;
        if self.new.is_some() {
            return (self.journal_activity == SqliteJournalActivity::Written).then(|| {
                Problem::failed(PROBLEM_CATEGORY, format!("{path} would be replaced"))
                    .with_cause("it is a SQLite database with recent writes on the host")
                    .with_remedy(
                        "to keep the host's version, list it under `exclude` in sidecar.yaml",
                    )
            });
        }
        let cause = if self.journal_activity != SqliteJournalActivity::None {
            "it is a SQLite database in use"
        } else if self.is_mounted_read_write && !self.was_sent {
            "it was changed there"
        } else {
            return None;
        };
        let what = format!("{path} is no longer uploaded, but stays on the host");
        Some(Problem::warning(PROBLEM_CATEGORY, what).with_cause(cause).with_remedy(
            "if it is data, list it under `exclude` in sidecar.yaml; otherwise delete it on the host",
        ))
    }

    fn host_file_kept_warning(&self, service: &str) -> Problem {
        Problem::warning(
            PROBLEM_CATEGORY,
            format!(
                "{} on the host differs from your copy, and is kept because {service} may have \
                 written to it",
                self.path
            ),
        )
        .with_remedy(
            "if it is data, list it under `exclude` in sidecar.yaml; if it is configuration, \
             delete it on the host",
        )
    }

    /// Returns the content and mode that the file should have after the upload. If the upload
    /// changes the file's permissions, the new ones apply. Otherwise the file keeps those that it
    /// has on the host.
    fn content_to_write(&self) -> Option<FileVersion> {
        let mut wanted = self.new?.content.clone();
        let is_changed = self.old.is_some_and(|old| old.content.mode != wanted.mode);
        let is_alike = |found: &&FileVersion| {
            (found.mode ^ wanted.mode) & (SYMLINK_MODE | OWNER_EXECUTE_BIT) == 0
        };
        if let Some(found) = self.found.filter(is_alike).filter(|_| !is_changed) {
            wanted.mode = found.mode;
        }
        Some(wanted)
    }

    /// Decides what to do with a file in a writable mount. Returns `None` if the normal rules
    /// apply: the file is just configuration whose mount lacks `:ro`, or it returns to the place
    /// from which an upload has deleted it.
    fn decide_in_writable_mount(
        &self,
        mount: WritableMount<'_>,
        wanted: Option<&FileVersion>,
    ) -> Option<(FileUploadAction, Option<UploadConflict>)> {
        let (path, directory) = (self.path, mount.path);
        let Some(new) = self.new else {
            return (mount.data.is_some() || !self.was_sent)
                .then_some((FileUploadAction::Keep, None));
        };
        let is_missed =
            mount.is_used_here && wanted != self.found && !is_gitkeep_like_file(Path::new(path));
        let service = mount.service;
        if !new.is_declared {
            let problem = Problem::failed(PROBLEM_CATEGORY, format!("{directory} is not uploaded"))
                .with_cause(format!(
                    "{service} mounts it read-write, and without Git, sidecar cannot tell whether \
                     it holds code or data"
                ))
                .with_remedy(format!(
                    "if it is data, list it under `exclude` in sidecar.yaml; if it is code or \
                     configuration, list it under `include`, and mount it with :ro or set \
                     `{service}: {{data: false}}` under `services`"
                ));
            // In a data directory, files are expected to differ between machines, so only warn. But
            // if no container wrote to this file, the user must have edited it, and that is an
            // error.
            let is_edited =
                mount.is_untouched && self.found.is_some_and(|found| found.id != new.content.id);
            let problem = if mount.data.is_some() && !is_edited {
                problem.into_warning()
            } else {
                problem
            };
            return Some((
                FileUploadAction::Withhold,
                is_missed.then(|| problem.into()),
            ));
        }
        if self.was_deleted {
            return None;
        }
        let is_same_content = self.old.is_some_and(|old| old.content == new.content);
        let is_changed_by_service =
            !self.was_sent && (self.found.is_some() || mount.data.is_some());
        if wanted == self.found || (is_same_content && is_changed_by_service) {
            return Some((FileUploadAction::Keep, None));
        }
        let what = format!("{path} would be uploaded into a data directory");
        let problem = Problem::failed(PROBLEM_CATEGORY, what)
            .with_cause(format!(
                "{service} mounts ./{directory} read-write, and {} on the host did not come from \
                 your checkout",
                mount.data?
            ))
            .with_subject(directory)
            .with_remedy(format!(
                "if that directory holds data, list it under `exclude` in sidecar.yaml; if it \
                 holds code or templates, mount it with :ro or set `{service}: {{data: false}}` \
                 under `services`"
            ));
        Some((
            FileUploadAction::Withhold,
            is_missed.then(|| problem.into()),
        ))
    }

    fn overwrite_conflict(&self, found: &FileVersion) -> Option<UploadConflict> {
        let path = self.path;
        if !self.was_sent {
            let verb = if self.new.is_some() {
                "replaced"
            } else {
                "deleted"
            };
            let problem = Problem::failed(PROBLEM_CATEGORY, format!("{path} would be {verb}"))
                .with_cause(
                    "the host's version is not in Git and was not uploaded by sidecar, so it \
                     would be lost",
                )
                .with_remedy(
                    "to keep the host's version, copy it into your checkout or list it under \
                     `exclude` in sidecar.yaml; otherwise move it out of the project directory on \
                     the host",
                );
            let problem = match self.writable.filter(|_| self.is_included) {
                Some(WritableMount { service, path, .. }) => problem.with_remedy(format!(
                    "{service} may have written it; to keep the host's version, copy it into \
                     your checkout; if {path} holds no data and may be overwritten, mount it \
                     with :ro or set `{service}: {{data: false}}` under `services` in \
                     sidecar.yaml"
                )),
                None => problem,
            };
            return Some(UploadConflict {
                id: found.id.clone(),
                ..problem.into()
            });
        }
        let sender = self.old?.sender.as_ref()?;
        if self.new?.sender.as_ref() == Some(sender) {
            return None;
        }
        let problem = Problem::failed(
            PROBLEM_CATEGORY,
            format!("your {path} differs from the one that was uploaded from {sender}"),
        )
        .with_remedy(
            "to deploy yours, add --replace-secrets; to keep the host's, list it under `exclude` \
             in sidecar.yaml",
        );
        Some(UploadConflict {
            is_of_other_sender: true,
            ..problem.into()
        })
    }
}
