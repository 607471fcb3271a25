//! Inspects the files that this host has for the mounts, secrets and configs of its services.

use std::{
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use catalog::Timestamp;
use compose::{
    daemon::volumes::volume_has_own_files,
    files::{
        self, ProjectDirectory,
        content::{FileVersion, HASHED_FILE_BYTES_MAX, blob_id_or_size},
        relative_path,
        scratch::MIRROR_SUBDIRECTORY,
        tree::{is_gitkeep_like_file, sample_data_entries},
    },
    plan::Plan,
    project::{
        MountFilesKind, MountRole, MountSource, ServiceMount, contents::resolve_symlinks,
        sections::unescape_dollars,
    },
};
use docker::DockerClient;

use crate::messages::{DataMount, MountAccess, MountFilesReport, NonCheckoutFiles};

/// Maximum number of files and directories that are read when inspecting one mount.
const SCANNED_ENTRIES_MAX: usize = 10_000;
/// A mount's contents are hashed only if it has at most this many files.
const HASHED_FILES_MAX: usize = 100;

/// Inspects mounts, using the project directory both before and after the deploy.
pub(super) struct MountInspector<'a> {
    docker: &'a DockerClient,
    plan: &'a Plan<'a>,
    installed: ProjectDirectory,
    view: &'a ProjectDirectory,
    /// The directory in the scratch directory that mirrors the host's `/`.
    view_prefix: PathBuf,
}

impl<'a> MountInspector<'a> {
    pub(super) fn new(
        docker: &'a DockerClient,
        plan: &'a Plan<'a>,
        scratch: &Path,
        view: &'a ProjectDirectory,
    ) -> io::Result<Self> {
        let view_prefix = scratch.join(MIRROR_SUBDIRECTORY);
        let installed = ProjectDirectory::open(&strip_mirror_prefix(&view_prefix, &view.root))?;
        Ok(Self {
            docker,
            plan,
            installed,
            view,
            view_prefix,
        })
    }

    /// Returns the time at which a container first mounted this path of the project.
    pub(super) fn first_mounted_at(
        &self,
        mount: &files::MountInProjectDirectory,
    ) -> Option<SystemTime> {
        let source = MountSource::Path(resolve_symlinks(&self.installed.root.join(&mount.path)));
        let records = self
            .plan
            .records
            .iter()
            .filter(|record| record.source == source);
        let age: Duration = records
            .map(|record| record.since.since(Timestamp::EPOCH))
            .min()?;
        Some(SystemTime::UNIX_EPOCH + age)
    }

    pub(super) async fn inspect_all(&self) -> Vec<MountFilesReport> {
        let (plan, mut inputs) = (self.plan, Vec::new());
        for (name, service) in &plan.project.services {
            let is_in_use =
                plan.last_container(name).is_some() || plan.previous.services.contains(name);
            if !is_in_use && !plan.local.contains(name.as_str()) {
                continue;
            }
            let new = |target: &str, access| MountFilesReport {
                mount: DataMount {
                    service: name.clone(),
                    target: target.trim_end_matches('/').to_owned(),
                    ..DataMount::default()
                },
                access,
                is_in_use,
                ..MountFilesReport::default()
            };
            for mount in service.volumes.iter().filter(|mount| {
                !service.mount_exposes_host(mount, &self.installed.root)
                    && !plan.project.has_volume_driver(mount)
            }) {
                let mut input = new(&mount.target, self.classify_mount_access(name, mount));
                match &mount.real_source {
                    Some(MountSource::Path(_)) => {
                        let contents = plan.project.mount_contents(mount);
                        input.is_written =
                            contents.files == MountFilesKind::Data && contents.shows_use;
                        input.is_written |= plan.project.has_changed_mount(name, mount);
                        self.inspect_host_path_mount(&mut input, &mount.source);
                    }
                    Some(source @ MountSource::Volume(volume))
                        if input.access == MountAccess::ReadOnly =>
                    {
                        input.mount.labels = plan.project.labels_of_volume(source);
                        self.inspect_volume(&mut input, volume).await;
                    }
                    _ => continue,
                }
                inputs.push(input);
            }
            for grant in plan.project.secrets_and_configs(service) {
                if let (Some(name), Some(file)) = (grant["name"].as_str(), grant["file"].as_str()) {
                    let mut input = new(name, MountAccess::ReadOnly);
                    self.inspect_host_path_mount(&mut input, file);
                    inputs.push(input);
                }
            }
        }
        inputs
    }

    fn classify_mount_access(&self, name: &str, mount: &ServiceMount) -> MountAccess {
        let project = self.plan.project;
        let active = project
            .services
            .iter()
            .filter(|(other, _)| self.plan.is_in_running_project(other));
        let mut writable = active.flat_map(|(_, other)| other.data_mounts());
        match mount.role {
            MountRole::Data | MountRole::Logs => MountAccess::Data,
            MountRole::Config
                if project.services[name].stores_data_label_value() != Some(false) =>
            {
                MountAccess::Config
            }
            MountRole::ReadOnly
                if writable.any(|other| {
                    !other.is_source && project.mounts_share_local_files(mount, other)
                }) =>
            {
                MountAccess::Data
            }
            MountRole::Config | MountRole::ReadOnly | MountRole::System => MountAccess::ReadOnly,
        }
    }

    async fn inspect_volume(&self, input: &mut MountFilesReport, volume: &str) {
        volume.clone_into(&mut input.mount.source);
        let container = self.plan.last_container(&input.mount.service);
        let image = container.map(|container| &*container.image_id);
        let has_files = !self.is_unfinished_copy(input)
            && volume_has_own_files(self.docker, volume, image, &input.mount.target).await;
        input.host_files = if has_files {
            NonCheckoutFiles::Some(None)
        } else {
            NonCheckoutFiles::None
        };
    }

    fn inspect_host_path_mount(&self, input: &mut MountFilesReport, declared: &str) {
        let path = strip_mirror_prefix(&self.view_prefix, Path::new(&unescape_dollars(declared)));
        input.mount.source = path.display().to_string();
        input.project_path = relative_path(&self.installed.root, &path);
        let next = input
            .project_path
            .as_ref()
            .map(|inner| self.view.root.join(inner));
        input.is_missing = matches!(next.as_ref().unwrap_or(&path).try_exists(), Ok(false));
        if let Some(inner) = &input.project_path {
            let manifest = &self.view.record.manifest;
            let real = manifest
                .resolve_link(inner)
                .unwrap_or_else(|| inner.clone());
            input.is_sent = !input.is_missing
                && manifest.entries_in(&real).any(|entry| {
                    entry.path == real || !is_gitkeep_like_file(Path::new(&entry.path))
                });
        }
        input.host_files = match input.access {
            _ if input.is_missing || self.is_unfinished_copy(input) => NonCheckoutFiles::None,
            MountAccess::Data => NonCheckoutFiles::Unknown,
            // This mount contains the whole project directory, and with it the files of all other
            // services.
            _ if self.installed.root.starts_with(&path) => NonCheckoutFiles::Unknown,
            MountAccess::ReadOnly | MountAccess::Config => {
                self.classify_host_files(&path, input.access)
            }
        };
        let container = self.plan.last_container(&input.mount.service);
        // A file that differs from the uploaded one has been written at some time.
        input.is_written |= input.is_in_use
            && input.is_sent
            && input.access == MountAccess::Config
            && matches!(input.host_files, NonCheckoutFiles::Some(_))
            && path.is_file();
        let previous = container
            .and_then(|container| container.binds.get(&input.mount.target))
            .filter(|previous| {
                resolve_symlinks(Path::new(previous)) != resolve_symlinks(&path)
                    && self.classify_host_files(Path::new(previous), MountAccess::ReadOnly)
                        != NonCheckoutFiles::None
            });
        input.previous_source = previous.cloned();
    }

    fn is_unfinished_copy(&self, input: &MountFilesReport) -> bool {
        let mut copies = self.installed.record.copies.iter();
        !input.is_in_use
            && copies.any(|copy| Path::new(&input.mount.source).starts_with(&copy.source))
    }

    fn classify_host_files(&self, path: &Path, access: MountAccess) -> NonCheckoutFiles {
        let (real, root) = (
            resolve_symlinks(path),
            resolve_symlinks(&self.installed.root),
        );
        let is_from_checkout = |file: &Path| {
            let through_link = path.join(file.strip_prefix(&real).unwrap_or(file));
            let names = relative_path(&root, file)
                .into_iter()
                .chain(relative_path(&self.installed.root, &through_link));
            names.into_iter().any(|name| {
                self.is_from_checkout(&name, access == MountAccess::Config && file == real)
            })
        };
        let mut own = Vec::new();
        for entry in sample_data_entries(&real, SCANNED_ENTRIES_MAX) {
            match entry {
                Ok((file, metadata))
                    if (metadata.is_file() || metadata.is_symlink())
                        && !is_from_checkout(&file) =>
                {
                    if metadata.len() > HASHED_FILE_BYTES_MAX {
                        return NonCheckoutFiles::Some(None);
                    }
                    own.push(file);
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return NonCheckoutFiles::Some(None);
                }
                _ => {}
            }
            if own.len() > HASHED_FILES_MAX {
                return NonCheckoutFiles::Some(None);
            }
        }
        if own.is_empty() {
            // A special file, such as a socket, is specific to its host and is not compared.
            return if real.is_dir() || real.is_file() || !real.exists() {
                NonCheckoutFiles::None
            } else {
                NonCheckoutFiles::Unknown
            };
        }
        own.sort();
        let lines = own
            .iter()
            .map(|file| Some(relative_path(&real, file)? + &blob_id_or_size(file)?));
        NonCheckoutFiles::Some(
            lines
                .collect::<Option<String>>()
                .map(|text| sys::fnv1a(text.bytes())),
        )
    }

    /// Whether a file on the host came from the checkout. If the service may have written to the
    /// file, it counts only if it still has the uploaded content.
    fn is_from_checkout(&self, name: &str, may_be_written: bool) -> bool {
        let (old, new) = (&self.installed.record, &self.view.record.manifest);
        // A file that the checkout lacks or excludes does not come from the checkout, even though
        // the host keeps it. It is not uploaded, so a new host would not get it.
        if new.absent.iter().any(|absent| absent == name) || new.excludes(name) {
            return false;
        }
        let was_sent = old.manifest.entry(name).is_some();
        if was_sent
            && may_be_written
            && let Ok(Some(found)) = FileVersion::from_path(&self.installed.root.join(name))
        {
            return old.was_content_uploaded(name, &found)
                || new
                    .entry(name)
                    .is_some_and(|entry| entry.content.id == found.id);
        }
        was_sent || new.entry(name).is_some()
    }
}

fn strip_mirror_prefix(prefix: &Path, path: &Path) -> PathBuf {
    Path::new("/")
        .join(path.strip_prefix(prefix).unwrap_or(path))
        .components()
        .collect()
}
