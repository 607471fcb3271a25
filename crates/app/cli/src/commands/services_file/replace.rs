//! Replaces a file's content, keeping its owner and mode.
//!
//! Normally a new file is renamed over the old one, so readers see either the old or the new
//! content. That is impossible if the file itself is a mount point. The content is then overwritten
//! in place, in such a way that the file holds only whole lines at any time.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use sys::files::draft::{DEFAULT_FILE_MODE, DraftFile};

/// Outcome of an attempt to replace a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplaceOutcome {
    Done,
    /// Another program has written to the file since it was read.
    ConcurrentWrite,
}

/// Replaces the file's content `old` with `new`. With `in_place`, the file keeps its inode, so that
/// containers which have it mounted see the change.
pub(super) fn replace_file_content(
    path: &Path,
    old: &[u8],
    new: &[u8],
    in_place: bool,
) -> io::Result<ReplaceOutcome> {
    // Replace the target of a symbolic link, not the link.
    let path = fs::canonicalize(path)?;
    if !in_place {
        match replace_by_rename(&path, old, new) {
            Err(error) if requires_in_place_write(&error) => {}
            done => return done,
        }
    }
    let file = File::options().read(true).write(true).open(&path)?;
    if fs::read(&path)? != old {
        return Ok(ReplaceOutcome::ConcurrentWrite);
    }
    overwrite_in_place(&file, old, new)?;
    file.sync_all()?;
    Ok(ReplaceOutcome::Done)
}

/// Returns whether, after this error, the file should be overwritten in place instead of replaced
/// by a rename. A rename fails for a file that is a mount point, and for a writable file in a
/// read-only directory.
fn requires_in_place_write(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ResourceBusy
            | io::ErrorKind::CrossesDevices
            | io::ErrorKind::PermissionDenied
            | io::ErrorKind::ReadOnlyFilesystem
    )
}

fn replace_by_rename(path: &Path, old: &[u8], new: &[u8]) -> io::Result<ReplaceOutcome> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let fresh = path.with_file_name(format!(".{name}.sidecar-{}", std::process::id()));
    let before = fs::metadata(path)?;
    let mut draft = DraftFile::create(fresh, DEFAULT_FILE_MODE)?;
    draft.set_permissions(before.permissions())?;
    draft.copy_owner(&before)?;
    draft.write_and_sync(new)?;
    if fs::read(path)? != old {
        return Ok(ReplaceOutcome::ConcurrentWrite);
    }
    draft.rename_to(path)?;
    Ok(ReplaceOutcome::Done)
}

/// Overwrites the file in place. The changed part is written in one call, padded with empty lines
/// up to the old length. The file is then truncated to its new length.
fn overwrite_in_place(file: &File, old: &[u8], new: &[u8]) -> io::Result<()> {
    let same = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let mut rest = new[same..].to_vec();
    if new.len() < old.len() {
        rest.resize(old.len() - same, b'\n');
    }
    let offset = |length: usize| u64::try_from(length).unwrap_or(u64::MAX);
    file.write_all_at(&rest, offset(same))?;
    file.set_len(offset(new.len()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use super::*;

    #[test]
    fn replaced_file_keeps_permissions_and_links() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("services"), dir.path().join("link"));
        fs::write(&file, "old\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink("services", &link).unwrap();
        let before = fs::metadata(&file).unwrap().ino();
        let done = replace_file_content(&link, b"old\n", b"new\n", false).unwrap();
        assert_eq!(done, ReplaceOutcome::Done);
        assert_eq!(fs::read(&file).unwrap(), b"new\n");
        let after = fs::metadata(&file).unwrap();
        assert_eq!(after.permissions().mode() & 0o777, 0o640);
        assert_ne!(after.ino(), before);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn in_place_write_keeps_the_inode() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("services");
        fs::write(&file, "a\nbb\n").unwrap();
        let before = fs::metadata(&file).unwrap().ino();
        let contents = ["a\nbb\n", "a\nccc\nd\n", "a\n", "", "x\n"];
        for pair in contents.windows(2) {
            let (old, new) = (pair[0].as_bytes(), pair[1].as_bytes());
            assert_eq!(
                replace_file_content(&file, old, new, true).unwrap(),
                ReplaceOutcome::Done
            );
            assert_eq!(fs::read(&file).unwrap(), new);
        }
        assert_eq!(fs::metadata(&file).unwrap().ino(), before);
    }

    #[test]
    fn concurrent_writes_are_not_lost() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("services");
        fs::write(&file, "theirs\n").unwrap();
        for in_place in [false, true] {
            let done = replace_file_content(&file, b"old\n", b"new\n", in_place).unwrap();
            assert_eq!(done, ReplaceOutcome::ConcurrentWrite);
        }
        assert_eq!(fs::read(&file).unwrap(), b"theirs\n");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
