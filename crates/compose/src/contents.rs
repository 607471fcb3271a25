//! Whether a tree of files holds data. Directories alone are none: a mistyped `docker run -v` leaves an empty volume, and an
//! image may fill it with its own empty directories.

use std::{
    io,
    path::{Path, PathBuf},
};

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Files by which version control keeps an empty directory.
const PLACEHOLDERS: [&str; 3] = [".gitignore", ".gitkeep", ".keep"];
/// Maximum number of entries that are read. A larger tree counts as data.
const ENTRIES_MAX: usize = 1000;
const TAR_BLOCK_BYTES: usize = 512;

/// Reads a tar archive up to its first file. One that breaks off is an error.
pub(crate) async fn archive_has_data(mut archive: impl AsyncRead + Unpin) -> io::Result<bool> {
    let mut header = [0; TAR_BLOCK_BYTES];
    for _ in 0..ENTRIES_MAX {
        archive.read_exact(&mut header).await?;
        if header == [0; TAR_BLOCK_BYTES] {
            return Ok(false);
        }
        let field = |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            text.trim_matches(['\0', ' ']).to_owned()
        };
        let (name, size, kind) = (field(&header[..100]), field(&header[124..136]), header[156]);
        // A directory, or more fields of the next entry.
        if !b"5xgLK".contains(&kind) && !is_placeholder(Path::new(&name)) {
            return Ok(true);
        }
        let size = u64::from_str_radix(&size, 8).map_err(io::Error::other)?;
        let mut content = (&mut archive).take(size.next_multiple_of(TAR_BLOCK_BYTES as u64));
        tokio::io::copy(&mut content, &mut tokio::io::sink()).await?;
    }
    Ok(true)
}

/// A directory that this user cannot read, such as that of a database, counts as filled.
pub(crate) fn path_has_data(path: &Path) -> bool {
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => tree_has_data(path.to_owned()).unwrap_or(true),
        Ok(metadata) => !metadata.is_file() || metadata.len() > 0,
        Err(_) => false,
    }
}

fn tree_has_data(root: PathBuf) -> io::Result<bool> {
    let (mut open, mut entries) = (vec![root], 0);
    while let Some(directory) = open.pop() {
        for entry in directory.read_dir()? {
            let entry = entry?;
            entries += 1;
            if entries > ENTRIES_MAX {
                return Ok(true);
            } else if !entry.file_type()?.is_dir() {
                if !is_placeholder(&entry.path()) {
                    return Ok(true);
                }
            } else if entry.file_name() != "lost+found" {
                open.push(entry.path());
            }
        }
    }
    Ok(false)
}

fn is_placeholder(path: &Path) -> bool {
    PLACEHOLDERS.iter().any(|name| path.ends_with(name))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn only_files_are_data_in_a_directory_and_in_its_archive() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let archive = || {
            let mut tar = std::process::Command::new("tar");
            let output = tar.args(["--format=pax", "-c", "."]).current_dir(root);
            output.output().unwrap().stdout
        };
        let deep = root.join("long".repeat(40));
        fs::create_dir(&deep).unwrap();
        fs::write(root.join(".gitignore"), "*").unwrap();
        assert!(!path_has_data(root) && !path_has_data(&root.join("missing")));
        assert!(!archive_has_data(&archive()[..]).await.unwrap());
        assert!(archive_has_data(&archive()[..1536]).await.is_err());

        fs::write(deep.join("rows"), "").unwrap();
        assert!(path_has_data(root) && !path_has_data(&deep.join("rows")));
        assert!(archive_has_data(&archive()[..]).await.unwrap());
    }
}
