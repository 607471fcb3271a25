//! Uploads one version into the project's directory. Only [`Upload::write_to_project`]
//! modifies that directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use problem::Problem;
use sys::text::format_list;

use super::{
    content::{self, FileVersion},
    directory::{BACKUPS_DIRECTORY, FileChange, ProjectDirectory, UploadRecord},
    git,
    manifest::{EntryBehindSymlink, Manifest, ManifestEntry},
    mount::MountInProjectDirectory,
    privileged::{can_sudo, has_unassignable_owner},
    root::{self, ConfinedDirectory, TEMPORARY_FILE_NAME, content_of},
    rule::{FileUploadAction, UploadConflict, UploadPathFacts, WritableMount},
    scratch::{FILES_SUBDIRECTORY, ScratchDirectory},
    tree::{
        STATE_DIRECTORY, is_gitkeep_like_file, name_may_be_service_data, parent_directories,
        relative_path, walk_files,
    },
};

#[derive(Debug)]
pub struct Upload {
    /// The project's directory, with its record as of the start of the upload.
    pub directory: ProjectDirectory,
    pub scratch: ScratchDirectory,
    /// The commit of the checkout.
    pub commit: Option<String>,
    /// The project directory, where the files are installed. The next field, `received`, is the
    /// scratch directory in which they arrive.
    installed: ConfinedDirectory,
    received: ConfinedDirectory,
    manifest: Manifest,
    linked: Vec<EntryBehindSymlink>,
    /// The host's content at each path of this upload and the previous one. An unreadable file has
    /// no ID.
    found: Vec<(String, Option<FileVersion>)>,
    /// The planned changes, each with whether it is deferred until its services are deployed.
    changes: Vec<(FileChange, bool)>,
    /// The host's own files that will be replaced by files listed under `include` in
    /// `sidecar.yaml`.
    displaced: Vec<String>,
    is_installed: bool,
}

impl Upload {
    pub fn begin(
        root: &Path,
        scratch: ScratchDirectory,
        mut manifest: Manifest,
    ) -> io::Result<Self> {
        let mut directory = ProjectDirectory::open(root)?;
        // Version 0.6.0 recorded paths without resolving symlinks.
        directory.record.manifest.resolve_links();
        let linked = manifest.resolve_links();
        let old = &directory.record.manifest;
        if !old.project.is_empty() && old.project != manifest.project {
            return Err(io::Error::other(format!(
                "{} already holds the files of the project {}; give each project its own directory",
                root.display(),
                old.project
            )));
        }
        manifest
            .entries
            .retain(|entry| !Path::new(&entry.path).starts_with(STATE_DIRECTORY));
        manifest
            .environment
            .fill_unset_from(&directory.record.all_stored_variables());
        let mut paths = directory.record.uploaded_and_pending_paths();
        paths.extend(manifest.paths());
        if old.project.is_empty() {
            paths.extend(replaced_symlinks(root, &manifest));
        }
        let installed = ConfinedDirectory::new(root.to_owned(), paths.clone());
        let mut found = Vec::new();
        for path in paths {
            let file = installed.resolve(&path)?;
            let earlier = old.entry(&path);
            // Keep excluded files, and env files and secrets that Git does not track: the host may
            // have the only copy.
            let stays = manifest.excludes(&path)
                || manifest.absent.contains(&path)
                || earlier.is_some_and(|entry| entry.sender.is_some());
            match (manifest.entry_index(&path), earlier) {
                (Err(position), Some(earlier)) if stays => {
                    manifest.entries.insert(position, earlier.clone());
                }
                (Err(_), None) if stays => {}
                // A deploy of an older commit may have a `sidecar.yaml` whose `include` no longer
                // lists this file. Keep the file on the host, because Git could not restore it.
                (Err(_), _)
                    if old.is_under_include_path(&path)
                        && !manifest.is_under_include_path(&path) => {}
                (Err(_), _)
                    if parent_became_symlink(root, &path, directory.last_saved())
                        && file.is_some() => {}
                _ => {
                    let content = file.and_then(|file| {
                        identify_host_file(&file, manifest.entry(&path), &directory.record)
                    });
                    found.push((path, content));
                }
            }
        }
        Ok(Self {
            directory,
            installed,
            received: ConfinedDirectory::new(
                scratch.path.join(FILES_SUBDIRECTORY),
                manifest.paths().collect(),
            ),
            scratch,
            manifest,
            linked,
            found,
            changes: Vec::new(),
            displaced: Vec::new(),
            is_installed: false,
            commit: None,
        })
    }

    /// The upload's files, each with the content that the host currently has.
    fn entries_with_host_content(
        &self,
    ) -> impl Iterator<Item = (&ManifestEntry, Option<&FileVersion>)> {
        self.found
            .iter()
            .filter_map(|(path, found)| Some((self.manifest.entry(path)?, found.as_ref())))
    }

    /// The files whose content the host lacks.
    pub fn files_missing_on_host(&self) -> Vec<&ManifestEntry> {
        let lacking = self
            .entries_with_host_content()
            .filter(|(entry, found)| found.is_none_or(|found| found.id != entry.content.id));
        lacking.map(|(entry, _)| entry).collect()
    }

    /// Returns the path of a file in the sender's checkout, before symlinks were resolved.
    pub fn path_in_checkout<'a>(&'a self, entry: &'a ManifestEntry) -> &'a str {
        let mut linked = self.linked.iter();
        let linked = linked.find(|linked| linked.real_path.as_ref() == Some(&entry.path));
        &linked
            .filter(|linked| linked.offered.content.id == entry.content.id)
            .map_or(entry, |linked| &linked.offered)
            .path
    }

    /// Stores a received file in the scratch directory, and verifies its blob ID.
    pub fn receive_file(&self, entry: &ManifestEntry, bytes: &mut dyn Read) -> io::Result<()> {
        self.received
            .write_file(&entry.path, bytes, entry.content.mode)?;
        if self
            .received
            .content_id_and_mode(&entry.path)?
            .is_none_or(|content| content.id != entry.content.id)
        {
            return Err(io::Error::other(format!(
                "{} changed during the upload; run the command again",
                entry.path
            )));
        }
        Ok(())
    }

    /// Builds a view of the project's directory as it will be after the upload, and returns its
    /// path.
    pub fn build_preview(&self) -> io::Result<PathBuf> {
        let root = &self.directory.root;
        let deleted = self
            .found
            .iter()
            .filter(|(path, found)| found.is_some() && self.manifest.entry(path).is_none());
        self.scratch
            .redirect_paths(deleted.map(|(path, _)| (root.join(path), None)))?;
        let received = self
            .files_missing_on_host()
            .into_iter()
            .filter(|entry| entry.content.mode != content::SYMLINK_MODE);
        let files = received.map(|entry| (entry, self.scratch.file_path(&entry.path)));
        // Recreate every symlink in the preview, since an unchanged link may lead to a changed
        // file.
        let links = self
            .entries_with_host_content()
            .filter(|(entry, _)| entry.content.mode == content::SYMLINK_MODE)
            .map(|(entry, _)| {
                let link = self.new_content_path(&entry.path);
                (entry, fs::read_link(&link).unwrap_or(link))
            });
        self.scratch.redirect_paths(
            links
                .chain(files)
                .map(|(entry, target)| (root.join(&entry.path), Some(target))),
        )?;
        self.scratch
            .redirect_paths([(root.join(STATE_DIRECTORY), None)])?;
        let record = UploadRecord {
            manifest: self.manifest.clone(),
            changes: Vec::new(),
            ..self.directory.record.clone()
        };
        let view = ProjectDirectory {
            root: self.scratch.mirror_directory(root)?,
            record,
        };
        view.save()?;
        Ok(view.root)
    }

    /// The env files and secrets that only the host has.
    pub fn host_only_files(&self) -> impl Iterator<Item = (&String, FileVersion)> {
        self.manifest.absent.iter().filter_map(|path| {
            Some((
                path,
                content_following_links(&self.directory.root.join(path))?,
            ))
        })
    }

    /// Copies the files that the host already had into the scratch directory, so that a build has
    /// all of them.
    pub fn copy_to_scratch(&self) -> io::Result<()> {
        let of_upload = self
            .entries_with_host_content()
            .map(|(entry, _)| (&entry.path, entry.content.mode));
        let of_host = self
            .host_only_files()
            .map(|(path, content)| (path, content.mode));
        for (path, mode) in of_upload.chain(of_host) {
            let source = self.new_content_path(path);
            if self
                .received
                .resolve(path)?
                .is_some_and(|copy| source != copy)
            {
                let source = if mode == content::SYMLINK_MODE {
                    source
                } else {
                    source.canonicalize().unwrap_or(source)
                };
                self.received
                    .write_file(path, &mut root::open(&source)?, mode)?;
            }
        }
        Ok(())
    }

    /// Returns the location of a path's new content: the scratch directory if it was received, else
    /// the project directory.
    fn new_content_path(&self, path: &str) -> PathBuf {
        let received = self.scratch.file_path(path);
        if received.symlink_metadata().is_ok() {
            received
        } else {
            self.directory.root.join(path)
        }
    }

    /// Decides what to do with each file, and returns the conflicts. `chosen` are the services that
    /// the host runs after the deploy, and `running` those that run there now.
    pub fn plan_file_changes(
        &mut self,
        mounts: &[MountInProjectDirectory],
        chosen: &[&str],
        running: &[&str],
    ) -> Vec<UploadConflict> {
        let with_files = mounts.iter().filter(|mount| {
            mount.is_writable && self.found.iter().any(|(path, _)| mount.contains(path))
        });
        let data: Vec<_> = with_files
            .filter_map(|mount| Some((&mount.path, self.find_non_project_file(&mount.path)?)))
            .collect();
        let (mut conflicts, mut manifest) = (Vec::<UploadConflict>::new(), self.manifest.clone());
        for (path, found) in &self.found {
            let mounts_of_file = || mounts.iter().filter(|mount| mount.contains(path));
            let facts = UploadPathFacts {
                path,
                new: self.manifest.entry(path),
                old: self.directory.record.manifest.entry(path),
                found: found.as_ref(),
                was_sent: found
                    .as_ref()
                    .is_some_and(|found| self.directory.record.was_content_uploaded(path, found)),
                was_deleted: found.is_none() && self.directory.record.deleted.contains(path),
                is_included: self.manifest.is_under_include_path(path),
                journal_activity: self.directory.detect_sqlite_use(path, &self.manifest),
                is_mounted_read_write: mounts_of_file().any(|mount| mount.may_be_empty),
                file_writer: mounts_of_file()
                    .find(|mount| mount.may_be_empty && mount.path == *path)
                    .map(|mount| &*mount.service),
                writable: MountInProjectDirectory::find_writable(mounts, path).map(|mount| {
                    WritableMount {
                        service: &mount.service,
                        path: &mount.path,
                        is_untouched: self.predates_first_mount(path, mount),
                        is_used_here: mounts_of_file()
                            .any(|mount| chosen.contains(&&*mount.service)),
                        data: data
                            .iter()
                            .find(|(path, _)| **path == mount.path)
                            .map(|(_, file)| &**file),
                    }
                }),
            };
            let (action, conflict) =
                facts.decide_action(&|id| git::repository_has_object(&self.directory.root, id));
            conflicts.extend(conflict);
            update_manifest(&mut manifest, &facts, &action);
            let after = match action {
                FileUploadAction::Put(after) => after,
                FileUploadAction::Displace(after) => {
                    self.displaced.push(path.clone());
                    Some(after)
                }
                FileUploadAction::Keep
                    if self.directory.record.unfinished_change(path).is_some()
                        && (facts.was_sent || found.is_none()) =>
                {
                    found.clone()
                }
                FileUploadAction::Keep | FileUploadAction::Withhold => continue,
            };
            if found.is_none() && after.is_some() {
                conflicts.extend(self.file_type_conflict(path));
            }
            conflicts.extend(self.privilege_problem(&facts).map(UploadConflict::from));
            let mounts_of_file: Vec<_> = mounts_of_file().collect();
            let change = self.build_file_change(&facts, after, &mounts_of_file, chosen, running);
            let waits =
                !change.services.is_empty() && !self.must_write_early(&facts, &mounts_of_file);
            self.changes.push((change, waits));
        }
        self.manifest = manifest;
        couple_nested_changes(&mut self.changes);
        if !self.displaced.is_empty() {
            let what = format!(
                "`include` in sidecar.yaml replaces the host's own {}; a backup is saved in \
                 {STATE_DIRECTORY}/{BACKUPS_DIRECTORY}",
                format_list(&self.displaced)
            );
            conflicts.push(Problem::warning("files", what).into());
        }
        conflicts.extend(
            self.linked
                .iter()
                .filter_map(|linked| self.outside_symlink_conflict(linked)),
        );
        conflicts.dedup_by(|one, other| one.is_same_problem_as(other));
        conflicts
    }

    /// Reports a problem if changing this file needs root, and the login user cannot use sudo.
    fn privilege_problem(&self, facts: &UploadPathFacts<'_>) -> Option<Problem> {
        let (path, file) = (facts.path, self.directory.root.join(facts.path));
        let is_private = facts.found.is_some_and(|found| found.mode & 0o004 == 0);
        let problem = if root::is_parent_read_only(&file) {
            Problem::failed(
                "files",
                format!(
                    "the SSH user has no permission to write to {}",
                    file.parent()?.display()
                ),
            )
        } else if is_private && facts.new.is_some() && has_unassignable_owner(&file) {
            Problem::warning(
                "files",
                format!(
                    "{path} will be owned by the SSH user, so a container may be unable to read it"
                ),
            )
        } else {
            return None;
        };
        (!can_sudo()).then(|| {
            problem.with_remedy("log in as root, or allow `sudo sidecar` without a password")
        })
    }

    /// Returns a conflict if a file's path goes through a symlink that points outside the project,
    /// and the host's version of the file differs from the uploader's.
    fn outside_symlink_conflict(
        &self,
        EntryBehindSymlink { offered, real_path }: &EntryBehindSymlink,
    ) -> Option<UploadConflict> {
        let path = &offered.path;
        let view = self.scratch.mirror_directory(&self.directory.root).ok();
        let on_host = view.and_then(|view| content_following_links(&view.join(path)));
        let differs = on_host.is_none_or(|content| content.id != offered.content.id);
        (real_path.is_none() && differs).then(|| {
            Problem::failed(
                "files",
                format!("{path} differs on the host, and cannot be uploaded"),
            )
            .with_cause("a symbolic link in its path points outside the project directory")
            .with_remedy(
                "copy it to the host yourself; to use the host's version, list it under `exclude` \
                 in sidecar.yaml",
            )
            .into()
        })
    }

    /// Builds the [`FileChange`] for one file. The change is set up for a rollback only if a
    /// running service mounts the file.
    fn build_file_change(
        &self,
        facts: &UploadPathFacts<'_>,
        after: Option<FileVersion>,
        mounts_of_file: &[&MountInProjectDirectory],
        chosen: &[&str],
        running: &[&str],
    ) -> FileChange {
        let found = facts.found.cloned();
        let before = self
            .directory
            .record
            .unfinished_change(facts.path)
            .map_or(&found, |change| &change.before)
            .clone();
        let mut services: Vec<_> = mounts_of_file
            .iter()
            .map(|mount| mount.service.clone())
            .collect();
        services.retain(|name| running.contains(&&**name) || chosen.contains(&&**name));
        if before == after || !services.iter().any(|name| running.contains(&&**name)) {
            services.clear();
        }
        let innermost = mounts_of_file
            .iter()
            .map(|mount| &mount.path)
            .max_by_key(|path| path.len());
        // A placeholder file such as `.gitkeep` shows that its directory is needed even when empty.
        let kept_directory = (!is_gitkeep_like_file(Path::new(facts.path)))
            .then(|| innermost.cloned().unwrap_or_default());
        FileChange {
            path: facts.path.to_owned(),
            kept_directory,
            before,
            found,
            after,
            services,
            is_applied: false,
        }
    }

    /// Whether a file must be written before the deploy reaches its service. This is the case if
    /// Compose itself reads the file, or if the file's mount source does not exist yet and would be
    /// mistaken for a data directory.
    fn must_write_early(
        &self,
        facts: &UploadPathFacts<'_>,
        mounts_of_file: &[&MountInProjectDirectory],
    ) -> bool {
        facts.new.is_some_and(|new| new.is_setting)
            || mounts_of_file
                .iter()
                .any(|mount| !self.directory.root.join(&mount.path).exists())
    }

    /// Whether a file is older than the service's first use of the mount. Such a file was written
    /// by a user rather than by a container.
    fn predates_first_mount(&self, path: &str, mount: &MountInProjectDirectory) -> bool {
        let root = &self.directory.root;
        let (Ok(file), Ok(project)) = (root.join(path).metadata(), root.metadata()) else {
            return false;
        };
        file.uid() == project.uid() && file.modified().ok() < mount.in_use_since
    }

    /// The files that the upload deletes from the host.
    pub fn paths_to_delete(&self) -> impl Iterator<Item = String> {
        let changes = self.changes.iter().map(|(change, _)| change);
        changes
            .filter(|change| change.found.is_some() && change.after.is_none())
            .map(|change| change.path.clone())
    }

    /// Whether uploads control the file at `path`, as opposed to it being one of the host's own
    /// files.
    pub fn controls_path(&self, path: &str) -> bool {
        let is_hosts_own = self.manifest.excludes(path)
            || self.manifest.absent.iter().any(|absent| absent == path);
        !is_hosts_own && (self.manifest.entry(path).is_some() || self.is_declared_or_uploaded(path))
    }

    fn is_declared_or_uploaded(&self, path: &str) -> bool {
        self.manifest
            .entry(path)
            .is_some_and(|entry| entry.is_declared)
            || self.directory.record.manifest.entry(path).is_some()
            || self.directory.record.unfinished_change(path).is_some()
    }

    /// Finds a file that is not part of the project, which marks the mount as a data directory.
    fn find_non_project_file(&self, mount: &str) -> Option<String> {
        self.first_file_not_matching(mount, name_may_be_service_data, |file| {
            self.is_declared_or_uploaded(file)
        })
    }

    /// Finds the first file at or below `path` that `is_known` rejects. If a directory is
    /// unreadable, it is assumed to hold a database's files, and `path` itself is returned.
    fn first_file_not_matching(
        &self,
        path: &str,
        should_visit: fn(&Path) -> bool,
        is_known: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let real = self.directory.root.join(path).canonicalize().ok()?;
        walk_files(&real, |entry| {
            should_visit(entry) && !entry.ends_with(TEMPORARY_FILE_NAME)
        })
        .find_map(|file| {
            let Ok((file, _)) = file else {
                return Some(path.to_owned());
            };
            let name = format!("{path}/{}", relative_path(&real, &file).unwrap_or_default());
            Some(name.trim_matches('/').to_owned()).filter(|name| !is_known(name))
        })
    }

    /// Reports a conflict if the host has a file where the upload has a directory, or the reverse.
    fn file_type_conflict(&self, path: &str) -> Option<UploadConflict> {
        // A project symlink in the path will be replaced, so its target does not matter.
        self.installed.resolve(path).ok()??;
        let file =
            parent_directories(path).find(|parent| self.directory.root.join(parent).is_file());
        if file.is_none() && !self.directory.root.join(path).exists() {
            return None;
        }
        let is_deleted =
            |file: &str| self.is_declared_or_uploaded(file) && self.manifest.entry(file).is_none();
        let foreign = self.first_file_not_matching(file.unwrap_or(path), |_| true, is_deleted)?;
        Some(
            Problem::failed(
                "files",
                format!("cannot upload {path}: it conflicts with {foreign} on the host"),
            )
            .with_remedy(format!(
                "on the host, move {foreign} out of the project directory"
            ))
            .into(),
        )
    }

    /// Whether `path` contains only project files, in their previous or new version.
    pub fn has_only_project_files(&self, path: &str) -> bool {
        let is_unwritten = |file: &str| self.directory.matches_checkout(file, &self.manifest);
        self.first_file_not_matching(path, |_| true, is_unwritten)
            .is_none()
    }

    /// Returns the paths that an earlier deploy uploaded through `include` in `sidecar.yaml`, and
    /// that this upload lacks.
    pub fn no_longer_included_paths(&self) -> Vec<String> {
        let mut paths = self.directory.record.manifest.included.clone();
        paths.retain(|path| self.manifest.entries_in(path).next().is_none());
        paths
    }

    /// Stores this run's variable values in `record`, without changing its files or its list of
    /// variables.
    pub fn store_env_values(&self, record: &mut UploadRecord) {
        record.history.store_variables(
            &mut record.manifest.environment,
            &self.manifest.environment,
            self.commit.as_ref(),
        );
    }

    /// Whether the upload has changes to files or to the manifest that
    /// [`Upload::write_to_project`] has not yet written to the project directory.
    pub fn has_unwritten_changes(&self) -> bool {
        !self.is_installed
            && (!self.changes.is_empty() || self.manifest != self.directory.record.manifest)
    }

    pub fn write_to_project(&mut self) -> io::Result<()> {
        if !self.has_unwritten_changes() {
            return Ok(());
        }
        let mut directory = self.directory.clone();
        for (change, _) in &self.changes {
            let path = directory.root.join(&change.path);
            if self.installed.content_id_and_mode(&change.path)? != change.found {
                return Err(io::Error::other(format!(
                    "{} changed after the preflight checks; run the command again",
                    path.display()
                )));
            }
            for (content, source) in [
                (&change.found, path),
                (&change.after, self.new_content_path(&change.path)),
            ] {
                if let Some(content) = content.as_ref().filter(|_| !change.services.is_empty()) {
                    directory.store_content_by_blob_id(content, &source)?;
                }
            }
        }
        self.displaced
            .iter()
            .try_for_each(|path| directory.back_up_host_file(path))?;
        self.store_env_values(&mut directory.record);
        let UploadRecord {
            history, manifest, ..
        } = &mut directory.record;
        history.keep_dropped_values(&manifest.environment, &self.manifest.environment);
        manifest.clone_from(&self.manifest);
        directory.record.changes = self
            .changes
            .iter()
            .map(|(change, _)| change.clone())
            .collect();
        directory.save()?;
        let due = self.changes.iter().filter(|(_, waits)| !waits);
        let due: Vec<_> = due
            .map(|(change, _)| (change, change.after.as_ref()))
            .collect();
        directory.apply_file_changes(&due, &|path, _| self.new_content_path(path))?;
        self.is_installed = true;
        directory.forget_applied_changes()
    }
}

/// Makes the changes consistent when a directory becomes a file or symlink, or the reverse: the
/// path must change at the same time as the files below it. `changes` must be sorted by path.
fn couple_nested_changes(changes: &mut [(FileChange, bool)]) {
    let mut groups = BTreeMap::<usize, Vec<usize>>::new();
    for (index, (change, _)) in changes.iter().enumerate() {
        let position = |path: &str| {
            changes
                .binary_search_by(|(other, _)| other.path.as_str().cmp(path))
                .ok()
        };
        if let Some(outermost) = parent_directories(&change.path).find_map(position) {
            groups
                .entry(outermost)
                .or_insert_with(|| vec![outermost])
                .push(index);
        }
    }
    for group in groups.values() {
        let members = || group.iter().map(|index| &changes[*index]);
        let services: BTreeSet<_> = members()
            .flat_map(|(change, _)| change.services.clone())
            .collect();
        let all_wait = members().all(|(_, waits)| *waits);
        for index in group {
            let (change, waits) = &mut changes[*index];
            change.services = services.iter().cloned().collect();
            *waits = all_wait;
        }
    }
}

/// Lists the paths at which the upload has a directory, but the host's own Git checkout has a
/// tracked symlink. Such a link is left over from an earlier commit rather than made by the host's
/// owner.
fn replaced_symlinks(root: &Path, manifest: &Manifest) -> Vec<String> {
    let directories: BTreeSet<_> = manifest
        .entries
        .iter()
        .flat_map(|entry| parent_directories(&entry.path))
        .collect();
    let links = directories.into_iter().filter(|path| {
        root.join(path).is_symlink()
            && git::tracked_files_at(root, path).is_some_and(|files| files == [*path])
    });
    links.map(str::to_owned).collect()
}

/// Whether a parent directory of `path` was replaced by a symlink since the last deploy. `sidecar
/// up` never uploaded a file to the link's target, so it must not delete any there.
fn parent_became_symlink(root: &Path, path: &str, last_deploy: Option<SystemTime>) -> bool {
    let mut parents =
        parent_directories(path).filter_map(|parent| root.join(parent).symlink_metadata().ok());
    parents.any(|parent| parent.is_symlink() && parent.modified().ok() > last_deploy)
}

/// Updates the manifest according to what the upload does with a file. A file that is not written
/// to the host is dropped from the manifest. An unchanged secret stays attributed to the checkout
/// that first uploaded it.
fn update_manifest(
    manifest: &mut Manifest,
    facts: &UploadPathFacts<'_>,
    action: &FileUploadAction,
) {
    let Ok(position) = manifest.entry_index(facts.path) else {
        return;
    };
    let entry = &mut manifest.entries[position];
    if *action == FileUploadAction::Withhold {
        manifest.entries.remove(position);
    } else if let Some(old) = facts.old.filter(|old| {
        old.content.id == entry.content.id && old.sender.is_some() && entry.sender.is_some()
    }) {
        entry.sender.clone_from(&old.sender);
    }
}

/// Returns the [`FileVersion`] of a file on the host. If the path is a symlink that was
/// made on the host, such as one to a shared `.env`, and its target matches the upload's file, the
/// target's content is returned.
fn identify_host_file(
    file: &Path,
    new: Option<&ManifestEntry>,
    record: &UploadRecord,
) -> Option<FileVersion> {
    // Without Git, the upload may include all the files of a database. Read such undeclared files
    // without `sudo`, which would cost one process per file.
    let may_be_data =
        new.is_some_and(|new| !new.is_declared && record.manifest.entry(&new.path).is_none());
    let read = if may_be_data {
        FileVersion::from_path
    } else {
        content_of
    };
    let found = read(file).unwrap_or_else(|_| Some(FileVersion::default()))?;
    let linked = new
        .filter(|new| {
            found.mode == content::SYMLINK_MODE && !record.was_content_uploaded(&new.path, &found)
        })
        .and_then(|new| content_following_links(file).filter(|linked| linked.id == new.content.id));
    linked.or(Some(found))
}

fn content_following_links(path: &Path) -> Option<FileVersion> {
    content_of(&path.canonicalize().ok()?).ok()?
}
