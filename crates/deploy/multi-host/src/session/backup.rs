//! Moves an old copy of data to a backup directory. sidecar runs the same shell command that it
//! shows to the user.

use std::{
    env, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use problem::shell_quote;

use super::storage::free_bytes;
use crate::messages::{DataMount, PlannedBackup};

pub(super) struct DataBackup<'a> {
    original: &'a Path,
    pub(super) path: PathBuf,
}

impl<'a> DataBackup<'a> {
    /// Chooses a path that does not exist yet. A volume's backup goes to the user's `home`, where
    /// `docker volume prune` does not reach it.
    pub(super) fn new(mount: &DataMount, original: &'a Path, home: &Path, last_write: i64) -> Self {
        let base = if mount.is_volume() {
            home.join(&mount.source)
        } else {
            original.to_owned()
        };
        let name = format!("{}.backup-{last_write}", base.display());
        let mut path = PathBuf::from(&name);
        // Add a number if the name is taken. Copies preserve file times, so several backups may
        // have the same last write time.
        let mut number = 1;
        while path.symlink_metadata().is_ok() {
            number += 1;
            path = format!("{name}-{number}").into();
        }
        Self { original, path }
    }

    pub(super) fn plan(&self) -> io::Result<PlannedBackup> {
        let is_on_same_disk = device_id(self.original) == self.path.parent().and_then(device_id);
        Ok(PlannedBackup {
            path: self.path.display().to_string(),
            free_bytes: if is_on_same_disk {
                None
            } else {
                Some(free_bytes(&self.path)?)
            },
        })
    }

    /// Returns the shell command to show to the login user.
    pub(super) fn display_command(&self) -> String {
        self.shell_script(if env::var_os("SUDO_USER").is_some() {
            "sudo "
        } else {
            ""
        })
    }

    pub(super) fn run(&self) -> io::Result<()> {
        let output = Command::new("sh")
            .args(["-c", &self.shell_script("")])
            .output()?;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "cannot move {} to {}: {}",
            self.original.display(),
            self.path.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        )))
    }

    fn shell_script(&self, sudo: &str) -> String {
        let original = shell_quote(&self.original.to_string_lossy());
        let backup = shell_quote(&self.path.to_string_lossy());
        if !self.original.is_dir() {
            format!("{sudo}mv -n {original} {backup}")
        } else if device_id(self.original) == self.original.parent().and_then(device_id) {
            format!("{sudo}mv -T {original} {backup} && {sudo}mkdir {original}")
        } else {
            // The directory is a mount point, which cannot be renamed, so move its entries instead.
            format!(
                "{sudo}mkdir {backup} && {sudo}find {original} -mindepth 1 -maxdepth 1 -exec mv -t \
                 {backup} {{}} +"
            )
        }
    }
}

fn device_id(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn copies_with_the_same_last_write_get_separate_backups() {
        let home = tempfile::tempdir().unwrap();
        let original = home.path().join("it's data");
        fs::create_dir(&original).unwrap();
        let volume = DataMount {
            source: "rows".into(),
            ..DataMount::default()
        };
        for text in ["first", "second"] {
            fs::write(original.join("row"), text).unwrap();
            DataBackup::new(&volume, &original, home.path(), 7)
                .run()
                .unwrap();
        }
        let read = |name| fs::read_to_string(home.path().join(name).join("row")).unwrap();
        assert_eq!(
            ["rows.backup-7", "rows.backup-7-2"].map(read),
            ["first", "second"]
        );
        assert_eq!(original.read_dir().unwrap().count(), 0);
    }
}
