//! Finds the mounts that look like configuration, but that their service has changed. They hold
//! data: two containers must not write to them at once, and they follow their service.
//!
//! The evidence is a file's modification time, so an edit by hand can look the same.

use std::{fs::Metadata, path::Path, time::Duration};

use catalog::Timestamp;
use discovery::docker::project::is_system_path;
use docker::is_temporary_files_path;

use super::{
    LocalContainer, MountRole, MountSource, Project, ServiceMount,
    contents::{SCANNED_ENTRIES_MAX, is_log_or_runtime_file, resolve_symlinks},
};
use crate::{
    files::{ProjectDirectory, content::FileVersion, relative_path, tree::sample_data_entries},
    options::ChangedMount,
};

/// Time in which the program that creates a file also fills it.
const FIRST_WRITE_DELAY_MAX: Duration = Duration::from_secs(1);

impl ChangedMount {
    pub(super) fn is(&self, service: &str, mount: &ServiceMount) -> bool {
        self.service == service && mount.has_target(&self.target)
    }
}

/// Returns the changed mounts. Those that are `known`, from the last deploy or from the host that a
/// service leaves, need no new evidence: their current container may not have written yet.
pub(crate) fn find_changed_mounts(
    project: &Project,
    known: &[ChangedMount],
    containers: &[&LocalContainer],
) -> Vec<ChangedMount> {
    let mut changed = Vec::new();
    for (name, service) in &project.services {
        for mount in &service.volumes {
            let Some(MountSource::Path(path)) = &mount.real_source else {
                continue;
            };
            // Any other directory with this role has only scripts.
            let may_be_data = mount.role == MountRole::Config
                && (path.is_file() || is_system_path(mount.source.as_ref()))
                && service.stores_data_label_value() != Some(false)
                && !is_temporary_files_path(&mount.target);
            let mounts_path = |container: &&&LocalContainer| {
                let mut binds = container.binds.values();
                container.service == *name
                    && binds.any(|bind| resolve_symlinks(bind.as_ref()) == *path)
            };
            let users = containers.iter().filter(mounts_path);
            let since = users
                .filter_map(|container| container.created.parse().ok())
                .min();
            let is_known = known.iter().any(|known| known.is(name, mount));
            let is_evidence = |file: &Metadata| {
                is_known || since.is_some_and(|since| was_written(file, since, path.is_file()))
            };
            if may_be_data && has_own_file(path, is_evidence) {
                changed.push(ChangedMount {
                    service: name.clone(),
                    target: mount.target.clone(),
                });
            }
        }
    }
    changed
}

/// Whether `root` has such a file that is neither a log nor sent by `sidecar up`.
fn has_own_file(root: &Path, matches: impl Fn(&Metadata) -> bool) -> bool {
    let Ok(project) = ProjectDirectory::find_enclosing(root, None) else {
        return true;
    };
    let is_uploaded = |path: &Path| {
        let project = project.as_ref()?;
        let found = FileVersion::from_path(path).ok()??;
        let name = relative_path(&project.root, path)?;
        Some(project.record.was_content_uploaded(&name, &found))
    };
    sample_data_entries(root, SCANNED_ENTRIES_MAX).any(|entry| {
        // Assume that an unreadable directory has changed.
        let Ok((path, file)) = entry else { return true };
        let below = path.strip_prefix(root.parent().unwrap_or(root));
        file.is_file()
            && matches(&file)
            && !is_log_or_runtime_file(below.unwrap_or(&path))
            && is_uploaded(&path) != Some(true)
    })
}

/// Whether a container may have written a file since then. It can only write to its mount point in
/// place, while Git, Ansible and most editors replace a file.
fn was_written(file: &Metadata, since: Timestamp, is_mount_point: bool) -> bool {
    let Ok(modified) = file.modified() else {
        return true;
    };
    let is_first_write = |born| modified <= born + FIRST_WRITE_DELAY_MAX;
    Timestamp::from(modified) > since
        && !(is_mount_point && file.created().is_ok_and(is_first_write))
}

#[cfg(test)]
mod tests {
    use std::{fs, time::SystemTime};

    use super::*;

    /// Writes a file, as if that had happened this many seconds from now.
    fn write(path: &Path, seconds: u64) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "text").unwrap();
        let file = fs::File::options().write(true).open(path).unwrap();
        let time = SystemTime::now() + Duration::from_secs(seconds);
        file.set_modified(time).unwrap();
    }

    fn was_changed(root: &Path, since: Timestamp) -> bool {
        has_own_file(root, |file| was_written(file, since, root.is_file()))
    }

    fn in_seconds(seconds: u64) -> Timestamp {
        (SystemTime::now() + Duration::from_secs(seconds)).into()
    }

    #[test]
    fn file_has_changed_if_it_was_written_in_place_since() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db.json");
        write(&path, 0);
        let has_birth_time = path.metadata().unwrap().created().is_ok();
        assert_eq!(was_changed(&path, Timestamp::EPOCH), !has_birth_time);
        write(&path, 600);
        assert!(was_changed(&path, in_seconds(60)));
        assert!(!was_changed(&path, in_seconds(6000)));
    }

    #[test]
    fn logs_and_pid_files_do_not_change_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("vpn");
        write(&root.join("server.conf"), 0);
        for name in ["status.log", "logs/today", "server.pid"] {
            write(&root.join(name), 600);
        }
        assert!(!was_changed(&root, in_seconds(60)));
        write(&root.join("accounts/anna"), 600);
        assert!(was_changed(&root, in_seconds(60)));
    }
}
