//! Queries to a Git repository.

use std::{
    env, io,
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use deploy_state::DIRTY_SUFFIX;
use sys::subprocess::program_output::run_blocking_with_input;

const SUBMODULE_MODE: &str = " 160000 ";
const LFS_POINTER_PREFIX: &[u8] = b"version https://git-lfs.";
const LFS_POINTER_SIZE_RANGE: std::ops::Range<u64> = 120..150;

/// Fixed length of an abbreviated commit hash. Git's own abbreviation differs between clones.
const SHORT_COMMIT_LENGTH: usize = 8;

/// Environment variables that Git sets for its hooks. If inherited, they would make Git list the
/// files of another directory or repository.
const GIT_REPOSITORY_ENV_VARS: [&str; 5] = [
    "GIT_COMMON_DIR",
    "GIT_DIR",
    "GIT_INDEX_FILE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_WORK_TREE",
];
/// The group ID of `nogroup`, the conventional group without privileges.
const NOGROUP_GID: u32 = 65_534;

fn git_command(directory: &Path) -> Command {
    let mut git = Command::new("git");
    // Disable lazy fetching, or a partial clone would ask its remote for each unknown object.
    git.current_dir(directory).env("GIT_NO_LAZY_FETCH", "1");
    if has_own_repository(directory) {
        for variable in GIT_REPOSITORY_ENV_VARS {
            git.env_remove(variable);
        }
    } else {
        // Make the paths absolute, because Git runs in a different working directory.
        for variable in GIT_REPOSITORY_ENV_VARS {
            if let Some(Ok(path)) = env::var_os(variable).map(std::path::absolute) {
                git.env(variable, path);
            }
        }
    }
    git
}

/// Whether `directory` or one of its ancestors contains a `.git`. The search stops below an
/// explicit `GIT_WORK_TREE`, so inside that tree only submodules count.
fn has_own_repository(directory: &Path) -> bool {
    let work_tree =
        env::var_os("GIT_WORK_TREE").and_then(|tree| Path::new(&tree).canonicalize().ok());
    let mut candidates = directory
        .ancestors()
        .take_while(|above| Some(*above) != work_tree.as_deref());
    candidates.any(|above| above.join(".git").exists())
}

/// Runs Git, and returns its output on success.
///
/// A repository's config can run commands, so root runs Git as the directory's owner. Git then
/// rejects a repository of any other user. For that check to work, Git must not see `SUDO_UID` or
/// the exceptions in the system config.
fn run_git_as_owner(directory: &Path, args: &[&str]) -> Option<String> {
    let mut git = git_command(directory);
    if rustix::process::geteuid().is_root() {
        let owner = directory.metadata().ok()?;
        let is_root_group = owner.gid() == 0 && owner.uid() != 0;
        git.gid(if is_root_group {
            NOGROUP_GID
        } else {
            owner.gid()
        });
        git.uid(owner.uid()).env_clear();
        git.env("PATH", env::var_os("PATH")?)
            .env("GIT_CONFIG_NOSYSTEM", "1");
    }
    git.args(["--no-optional-locks", "-c", "core.fsmonitor=false"]);
    let output = run_blocking_with_input(git.args(args), "").ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the current commit of the checkout that contains `directory`, followed by `-dirty` if
/// tracked files have changes. Does blocking I/O.
pub fn current_commit(directory: &Path) -> Option<String> {
    // `directory` may be empty if it is the parent of a bare file name, so prefix it with `.`.
    let directory = &Path::new(".").join(directory);
    let head = run_git_as_owner(directory, &["rev-parse", "--verify", "HEAD"])?;
    let changes = run_git_as_owner(
        directory,
        &["status", "--porcelain", "--untracked-files=no"],
    )?;
    let mark = if changes.is_empty() { "" } else { DIRTY_SUFFIX };
    Some(format!("{}{mark}", head.get(..SHORT_COMMIT_LENGTH)?))
}

/// Whether the checked-out commit is a proper ancestor of `commit`, which a host has reported.
pub fn is_head_behind(directory: &Path, commit: &str) -> bool {
    let is_ancestor = |pair: [&str; 2]| {
        run_blocking_with_input(
            git_command(directory)
                .args(["merge-base", "--is-ancestor", "--"])
                .args(pair),
            "",
        )
        .is_ok()
    };
    is_ancestor(["HEAD", commit]) && !is_ancestor([commit, "HEAD"])
}

fn ls_files(directory: &Path, flags: &[&str]) -> io::Result<Vec<String>> {
    let listed = run_blocking_with_input(
        git_command(directory).args(["ls-files", "-z"]).args(flags),
        "",
    )?
    .stdout;
    let listed = String::from_utf8(listed)
        .map_err(|_| io::Error::other("the name of a file in the repository is not UTF-8"))?;
    Ok(listed.split_terminator('\0').map(str::to_owned).collect())
}

/// Lists the tracked files; none outside a repository. Inside one, a Git failure is an error, since
/// ignored files would otherwise be uploaded.
pub fn tracked_files(directory: &Path) -> io::Result<Vec<String>> {
    if !is_in_repository(directory) {
        return Ok(Vec::new());
    }
    ls_files(directory, &["--recurse-submodules"])
}

/// The tracked paths that a clone has left out: submodules, files outside a sparse checkout, and
/// files of Git LFS.
pub fn paths_missing_from_clone(directory: &Path) -> io::Result<Vec<String>> {
    let left_out = |line: &String| {
        let (head, name) = line.split_once('\t')?;
        let path = directory.join(name);
        let is_left_out = match path.symlink_metadata() {
            _ if head.contains(SUBMODULE_MODE) => !path.join(".git").exists(),
            Ok(file) => {
                LFS_POINTER_SIZE_RANGE.contains(&file.len())
                    && std::fs::read(&path).is_ok_and(|bytes| bytes.starts_with(LFS_POINTER_PREFIX))
            }
            Err(_) => head.starts_with('S'),
        };
        is_left_out.then(|| name.to_owned())
    };
    Ok(ls_files(directory, &["--stage", "-t"])?
        .iter()
        .filter_map(left_out)
        .collect())
}

/// Lists the checked-out submodules and embedded repositories in Git's index. Repositories nested
/// inside those are not listed.
pub fn nested_repositories(directory: &Path) -> io::Result<Vec<String>> {
    let repository = |line: &String| {
        let (head, name) = line.split_once('\t')?;
        (head.contains(SUBMODULE_MODE) && directory.join(name).join(".git").exists())
            .then(|| name.to_owned())
    };
    Ok(ls_files(directory, &["--stage", "-t"])?
        .iter()
        .filter_map(repository)
        .collect())
}

/// The files that are neither tracked nor ignored.
pub fn untracked_files(directory: &Path) -> io::Result<Vec<String>> {
    ls_files(directory, &["--others", "--exclude-standard"])
}

/// Lists the ignored files. A fully ignored directory is listed instead of its contents.
pub fn ignored_files(directory: &Path) -> io::Result<Vec<String>> {
    list_untracked(directory, &["--ignored", "--exclude-standard"])
}

/// Like [`ignored_files`], but lists the untracked files that `ignore_file` in `directory` does not
/// match.
pub fn untracked_not_ignored_by(directory: &Path, ignore_file: &Path) -> io::Result<Vec<String>> {
    // Pass the ignore file to Git by name. Patterns passed as arguments would be relative to the
    // repository root instead of `directory`.
    let name = ignore_file.file_name().unwrap_or_default().display();
    list_untracked(
        directory,
        &[
            "--no-empty-directory",
            &format!("--exclude-per-directory={name}"),
        ],
    )
}

fn list_untracked(directory: &Path, flags: &[&str]) -> io::Result<Vec<String>> {
    let listed = ls_files(directory, &[&["--others", "--directory"], flags].concat())?;
    Ok(listed
        .iter()
        .map(|path| path.trim_end_matches('/').to_owned())
        .collect())
}

/// Lists the tracked files at or below `path` in a clone on the host. Returns `None` if there is no
/// repository that Git can read.
pub fn tracked_files_at(directory: &Path, path: &str) -> Option<Vec<String>> {
    let listed = run_git_as_owner(directory, &["ls-files", "-z", "--", path])?;
    Some(listed.split_terminator('\0').map(str::to_owned).collect())
}

/// Whether the repository that contains `directory` has an object with this ID.
pub fn repository_has_object(directory: &Path, id: &str) -> bool {
    let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id
        && is_in_repository(directory)
        && run_blocking_with_input(git_command(directory).args(["cat-file", "-e", id]), "").is_ok()
}

pub fn is_in_repository(directory: &Path) -> bool {
    directory
        .ancestors()
        .any(|above| above.join(".git").exists())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn commit_is_marked_by_tracked_changes_and_no_filter_runs_as_root() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(path, Some(1234), None).unwrap();
        }
        assert_eq!(current_commit(path), None);
        fs::write(path.join("code"), "1").unwrap();
        for line in [
            "init",
            "add code",
            "-c user.name=a -c user.email=a@b commit -m first",
        ] {
            run_git_as_owner(path, &line.split(' ').collect::<Vec<_>>()).expect(line);
        }
        run_git_as_owner(path, &["config", "filter.spy.clean", "id -u > user; cat"]).unwrap();
        fs::write(path.join(".gitattributes"), "code filter=spy").unwrap();
        let head = current_commit(path).unwrap();
        assert_eq!(head.len(), SHORT_COMMIT_LENGTH);
        fs::write(path.join("code"), "2").unwrap();
        assert_eq!(current_commit(path), Some(head + "-dirty"));
        assert_ne!(fs::read_to_string(path.join("user")).unwrap(), "0\n");
    }
}
