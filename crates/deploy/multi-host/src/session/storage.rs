//! Copies a volume, directory or file with the system's `tar`, and verifies the copy with a
//! separate checksum.

use std::{
    fs::{self, File},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileTypeExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::UNIX_EPOCH,
};

use aws_lc_rs::digest::{Context, SHA256};
use compose::files::{
    content::{self, add_to_hash, create_readable_dir},
    prefix_error_with_path,
    tree::{walk, walk_files},
};
use data_encoding::HEXLOWER;
use problem::Error;

use crate::{
    messages::DiskUsage,
    transport::{
        Frame, SessionInput,
        frames::{forward_stream, next_chunk},
    },
};

const TAR_FLAGS: [&str; 5] = [
    "--file=-",
    "--numeric-owner",
    "--xattrs",
    "--xattrs-include=*",
    "--xattrs-exclude=security.selinux",
];
/// The fixed name of the mount source inside an archive, since its real name may differ between
/// hosts.
const ARCHIVE_ROOT_NAME: &str = "data";

/// Measures the used and free space at a path, which need not exist.
pub(super) fn measure_disk_usage(path: &Path) -> io::Result<DiskUsage> {
    let tar = Command::new("tar").arg("--version").output();
    if !tar.is_ok_and(|tar| tar.stdout.starts_with(b"tar (GNU")) {
        return Err(io::Error::other(
            "--move-data needs GNU tar; install it on the host",
        ));
    }
    let mut usage = DiskUsage {
        free_bytes: free_bytes(path)?,
        ..DiskUsage::default()
    };
    if path.try_exists().map_err(prefix_error_with_path(path))? {
        // Count every file, even placeholders such as `.gitkeep`, since a move replaces them all.
        for entry in walk(path, |_| true) {
            let (_, metadata) = entry?;
            if !metadata.is_dir() {
                usage.has_data = true;
                usage.last_write = usage.last_write.max(Some(metadata.mtime()));
            }
            usage.used_bytes += metadata.blocks() * 512;
        }
    }
    Ok(usage)
}

/// The free space on the disk of a path, which need not exist.
pub(super) fn free_bytes(path: &Path) -> io::Result<u64> {
    let existing = path
        .ancestors()
        .find(|above| above.exists())
        .unwrap_or(path);
    let disk = rustix::fs::statvfs(existing)
        .map_err(|error| prefix_error_with_path(path)(error.into()))?;
    Ok(disk.f_bavail * disk.f_frsize)
}

/// Returns a hash that changes whenever a file at or below a path is written, added or deleted. It
/// reads no contents.
pub(super) fn metadata_fingerprint(root: &Path) -> io::Result<String> {
    let mut hash = Context::new(&SHA256);
    for file in walk_files(root, |_| true) {
        let (path, metadata) = file?;
        let state = format!(
            "{path:?} {} {}.{}\n",
            metadata.len(),
            metadata.ctime(),
            metadata.ctime_nsec()
        );
        hash.update(state.as_bytes());
    }
    Ok(HEXLOWER.encode(hash.finish().as_ref()))
}

/// An empty file that one host creates and another looks for, to find out whether both mount the
/// same storage. Comparing inode numbers would give a false match for cloned machines. The file is
/// deleted on drop.
#[derive(Debug)]
pub(super) struct SharedStorageProbe {
    pub name: String,
    file: PathBuf,
}

impl SharedStorageProbe {
    pub(super) fn create(mount: &Path) -> io::Result<Self> {
        let name = format!(
            ".sidecar-probe-{:x}",
            UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()
        );
        let file = Self::path(mount, &name);
        File::create_new(&file).map_err(prefix_error_with_path(&file))?;
        Ok(Self { name, file })
    }

    pub(super) fn exists(mount: &Path, name: &str) -> io::Result<bool> {
        Self::path(mount, name)
            .try_exists()
            .map_err(prefix_error_with_path(mount))
    }

    fn path(mount: &Path, name: &str) -> PathBuf {
        if mount.is_file() {
            mount.with_file_name(name)
        } else {
            mount.join(name)
        }
    }
}

impl Drop for SharedStorageProbe {
    fn drop(&mut self) {
        // Ignore failure, since a leftover empty file is harmless.
        let _ = fs::remove_file(&self.file);
    }
}

/// Streams a tar archive of `path` to stdout, and returns the checksum of the files. The checksum
/// is computed after sending, so that a write during the copy causes a mismatch with the receiver's
/// checksum.
pub(super) fn send_archive(path: &Path, input: &SessionInput) -> Result<String, Error> {
    let mut tar = tar_command(path, ARCHIVE_ROOT_NAME);
    tar.args(["--create", "--sparse", "--warning=no-file-ignored", "--"])
        .arg(path.file_name().unwrap_or_default());
    let mut tar = tar
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(prefix_error_with_path(path))?;
    input.terminate_child_on_close(&tar);
    let mut archive = tar.stdout.take().expect("it is piped");
    let outcome = forward_stream(
        &mut || Ok(next_chunk(&mut archive)?),
        &mut |frame: &Frame| Ok(frame.write(&mut io::stdout())?),
    );
    drop(archive);
    wait_for_tar(tar, input, path)?;
    outcome?;
    Ok(checksum_file_tree(path)?)
}

/// Replaces everything at `path` with an archive stream, and syncs it to disk. Returns the
/// checksum.
pub(super) fn receive_archive(path: &Path, input: &SessionInput) -> Result<String, Error> {
    create_readable_dir(path.parent().unwrap_or(path))?;
    // Delete only the entries, since the directory itself may be a mount point.
    for entry in path.read_dir().into_iter().flatten() {
        let entry = entry.map_err(prefix_error_with_path(path))?;
        let remove = if entry
            .file_type()
            .map_err(prefix_error_with_path(path))?
            .is_dir()
        {
            fs::remove_dir_all
        } else {
            fs::remove_file
        };
        remove(entry.path()).map_err(prefix_error_with_path(path))?;
    }
    let mut tar = tar_command(
        path,
        &path.file_name().unwrap_or_default().to_string_lossy(),
    );
    tar.args([
        "--extract",
        "--preserve-permissions",
        "--warning=no-timestamp",
    ]);
    let mut tar = tar
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .map_err(prefix_error_with_path(path))?;
    input.terminate_child_on_close(&tar);
    let outcome = input.copy_stream_to(tar.stdin.as_mut().expect("it is piped"), path);
    wait_for_tar(tar, input, path)?;
    outcome?;
    File::open(path)
        .and_then(|file| Ok(rustix::fs::syncfs(file)?))
        .map_err(prefix_error_with_path(path))?;
    Ok(checksum_file_tree(path)?)
}

/// Returns a `tar` command that runs in the parent of `path`, and renames the first component of
/// each entry to `new_name`.
fn tar_command(path: &Path, new_name: &str) -> Command {
    let escaped = new_name
        .replace('\\', r"\\")
        .replace('&', r"\&")
        .replace(',', r"\,");
    let mut tar = Command::new("tar");
    tar.current_dir(path.parent().unwrap_or(path))
        .args(TAR_FLAGS);
    // The `S` flag keeps the transformation from changing the targets of symlinks.
    tar.arg(format!("--transform=s,^[^/]*,{escaped},S"));
    tar
}

fn wait_for_tar(tar: Child, input: &SessionInput, path: &Path) -> io::Result<()> {
    let status = input.wait_for_child(tar)?;
    if !status.success() {
        return Err(io::Error::other(format!(
            "cannot copy {}: tar failed ({status}); see its output above",
            path.display()
        )));
    }
    Ok(())
}

/// Checksums a tree's names, file types, owners, modes and contents. Sockets are skipped, since
/// archives omit them.
fn checksum_file_tree(root: &Path) -> io::Result<String> {
    let mut hash = Context::new(&SHA256);
    for entry in walk(root, |_| true) {
        let (path, metadata) = &entry?;
        if !metadata.file_type().is_socket() {
            hash.update(
                path.strip_prefix(root)
                    .unwrap_or(path)
                    .as_os_str()
                    .as_bytes(),
            );
            hash.update(
                format!(
                    "\0{} {} {}\0",
                    metadata.mode(),
                    metadata.uid(),
                    metadata.gid()
                )
                .as_bytes(),
            );
        }
        if metadata.is_file() || metadata.is_symlink() {
            hash.update(&metadata.len().to_be_bytes());
            add_to_hash(&mut hash, content::open(path)?).map_err(prefix_error_with_path(path))?;
        }
    }
    Ok(HEXLOWER.encode(hash.finish().as_ref()))
}
