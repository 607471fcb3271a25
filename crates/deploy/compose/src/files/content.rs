//! Identifies a file or symbolic link by its Git blob ID and mode.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Read},
    os::unix::{
        ffi::OsStringExt as _,
        fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink},
    },
    path::Path,
};

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use sys::files::ignore_not_found;

use super::tree::prefix_error_with_path;

/// Git's mode of a symbolic link.
pub const SYMLINK_MODE: u32 = 0o120_000;
pub const OWNER_EXECUTE_BIT: u32 = 0o100;
/// Maximum size of a file that [`blob_id_or_size`] reads.
pub const HASHED_FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub id: String,
    /// The permissions, or [`SYMLINK_MODE`].
    pub mode: u32,
}

impl FileVersion {
    /// Hashes the file or symlink at `path`. Returns `None` if there is neither.
    pub fn from_path(path: &Path) -> io::Result<Option<Self>> {
        let metadata = match path.symlink_metadata() {
            Ok(metadata) if metadata.is_file() || metadata.is_symlink() => metadata,
            Err(error) if !is_not_found(&error) => return Err(prefix_error_with_path(path)(error)),
            _ => return Ok(None),
        };
        let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hash.update(format!("blob {}\0", metadata.len()).as_bytes());
        if metadata.is_symlink() {
            add_to_hash(&mut hash, open(path)?)
        } else {
            File::open(path).and_then(|file| add_to_hash(&mut hash, file))
        }
        .map_err(prefix_error_with_path(path))?;
        Ok(Some(Self {
            id: HEXLOWER.encode(hash.finish().as_ref()),
            mode: if metadata.is_symlink() {
                SYMLINK_MODE
            } else {
                metadata.mode() & 0o777
            },
        }))
    }
}

pub(super) fn is_not_found(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Opens a file for reading. For a symlink, the reader yields the link's target path.
pub fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(match fs::read_link(path) {
        Ok(target) => Box::new(io::Cursor::new(target.into_os_string().into_vec())),
        Err(_) => Box::new(File::open(path).map_err(prefix_error_with_path(path))?),
    })
}

pub fn add_to_hash(hash: &mut Context, mut source: impl Read) -> io::Result<()> {
    // Keep the buffer small: it is zeroed for every file, and most files are small.
    let mut buffer = [0; 16 << 10];
    loop {
        match source.read(&mut buffer)? {
            0 => return Ok(()),
            length => hash.update(&buffer[..length]),
        }
    }
}

/// Creates a directory and its parents with mode 0755, regardless of the umask, so that containers
/// of any user can read them.
pub fn create_readable_dir(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.is_dir()) else {
        return Ok(());
    };
    create_readable_dir(parent)?;
    fs::create_dir(path).map_err(prefix_error_with_path(path))?;
    copy_owner(parent, path);
    fs::set_permissions(path, Permissions::from_mode(0o755)).map_err(prefix_error_with_path(path))
}

pub fn make_private_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_readable_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o700)).map_err(prefix_error_with_path(path))
}

pub(crate) fn copy_owner(reference: &Path, path: &Path) {
    if let Ok(reference) = reference.metadata() {
        // Ignore failure: only root can change the owner, and only root needs to.
        let _ = lchown(path, Some(reference.uid()), Some(reference.gid()));
    }
}

/// Makes `path` a link to `target` in one step, by way of `draft`. It gets the owner of `owner`.
pub(crate) fn place_link(target: &Path, draft: &Path, path: &Path, owner: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(draft))?;
    symlink(target, draft)?;
    copy_owner(owner, draft);
    fs::rename(draft, path)
}

/// Returns an ID for comparing a file between machines: its blob ID, or just its size if it is
/// large. The ID is empty for a missing file, and `None` for an unreadable one.
pub fn blob_id_or_size(path: &Path) -> Option<String> {
    match path.metadata() {
        Ok(file) if file.len() > HASHED_FILE_BYTES_MAX => Some(file.len().to_string()),
        Ok(_) => Some(
            FileVersion::from_path(&path.canonicalize().ok()?)
                .ok()?
                .unwrap_or_default()
                .id,
        ),
        Err(error) => is_not_found(&error).then(String::new),
    }
}
