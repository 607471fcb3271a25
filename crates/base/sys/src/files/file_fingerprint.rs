//! File metadata for detecting changes. Comparing it works where notifications do not: bind mounts,
//! symlink swaps, overlays.

use std::{fs::Metadata, os::unix::fs::MetadataExt, path::Path};

/// File metadata for detecting changes. It differs after the file is written to, replaced by a
/// rename, or overwritten by a copy that preserves the modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileFingerprint {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileFingerprint {
    /// Current metadata of the file; `None` if there is no file.
    pub fn from_path(path: &Path) -> Option<Self> {
        std::fs::metadata(path).ok().as_ref().map(Self::from)
    }
}

impl From<&Metadata> for FileFingerprint {
    fn from(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}
