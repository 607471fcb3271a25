//! Questions to Git.

use std::{
    io,
    path::Path,
    process::{Command, Stdio},
};

const SUBMODULE_MODE: &str = " 160000 ";
const LFS_POINTER: &[u8] = b"version https://git-lfs.";
const LFS_POINTER_BYTES: std::ops::Range<u64> = 120..150;

fn ask(directory: &Path, arguments: &[&str]) -> io::Result<Vec<u8>> {
    let mut git = Command::new("git");
    git.current_dir(directory)
        .args(arguments)
        .stdin(Stdio::null());
    // A partial clone would ask its server for each unknown object.
    git.env("GIT_NO_LAZY_FETCH", "1");
    let output = git
        .output()
        .map_err(|error| io::Error::other(format!("cannot run git: {error}")))?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "git has failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    Ok(output.stdout)
}

fn list(directory: &Path, flags: &[&str]) -> io::Result<Vec<String>> {
    let listed = ask(directory, &[&["ls-files", "-z"], flags].concat())?;
    let listed = String::from_utf8(listed)
        .map_err(|_| io::Error::other("the name of a file in the repository is not UTF-8"))?;
    Ok(listed.split_terminator('\0').map(str::to_owned).collect())
}

/// Empty outside a repository. Inside one, a failure of Git is an error, or its ignored files would be sent.
pub(crate) fn tracked(directory: &Path) -> io::Result<Vec<String>> {
    if !is_in_repository(directory) {
        return Ok(Vec::new());
    }
    list(directory, &["--recurse-submodules"])
}

/// The tracked paths that a clone has left out: submodules, files outside a sparse checkout, and files of Git LFS.
pub(crate) fn left_out(directory: &Path) -> io::Result<Vec<String>> {
    let left_out = |line: &String| {
        let (head, name) = line.split_once('\t')?;
        let path = directory.join(name);
        let is_left_out = match path.symlink_metadata() {
            _ if head.contains(SUBMODULE_MODE) => !path.join(".git").exists(),
            Ok(file) => {
                LFS_POINTER_BYTES.contains(&file.len())
                    && std::fs::read(&path).is_ok_and(|bytes| bytes.starts_with(LFS_POINTER))
            }
            Err(_) => head.starts_with('S'),
        };
        is_left_out.then(|| name.to_owned())
    };
    Ok(list(directory, &["--stage", "-t"])?
        .iter()
        .filter_map(left_out)
        .collect())
}

/// The files that are neither tracked nor ignored.
pub(crate) fn untracked(directory: &Path) -> io::Result<Vec<String>> {
    list(directory, &["--others", "--exclude-standard"])
}

/// Whether Git tracks this very path, and not just files below it.
pub(super) fn tracks(directory: &Path, path: &str) -> bool {
    is_in_repository(directory) && list(directory, &["--", path]).is_ok_and(|files| files == [path])
}

/// Whether the repository around a directory has this content.
pub fn has(directory: &Path, id: &str) -> bool {
    let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id && is_in_repository(directory) && ask(directory, &["cat-file", "-e", id]).is_ok()
}

fn is_in_repository(directory: &Path) -> bool {
    directory
        .ancestors()
        .any(|above| above.join(".git").exists())
}
