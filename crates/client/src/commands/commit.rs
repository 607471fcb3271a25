//! The Git commit of a release, by which `status` tells whether all hosts have the same one.

use std::{
    env,
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

#[cfg(target_os = "linux")]
use problem::Code;

#[cfg(target_os = "linux")]
use crate::{api_client::agent::Agent, terminal::output::tell};

/// Git's own abbreviation depends on the clone.
const COMMIT_DIGITS: usize = 8;
/// The group `nogroup`.
const NO_GROUP: u32 = 65_534;

/// Returns the commit of the checkout that contains a directory, with `-dirty` if tracked files have changes. Blocks.
pub(super) fn of_directory(directory: &Path) -> Option<String> {
    // The parent of a bare file name is empty.
    let directory = &Path::new(".").join(directory);
    let head = git(directory, &["rev-parse", "--verify", "HEAD"])?;
    let changes = git(
        directory,
        &["status", "--porcelain", "--untracked-files=no"],
    )?;
    let mark = if changes.is_empty() { "" } else { "-dirty" };
    Some(format!("{}{mark}", head.get(..COMMIT_DIGITS)?))
}

/// Whether the repository around a directory tracks files below a path in it. Blocks.
#[cfg(target_os = "linux")]
pub(super) fn is_tracked(directory: &Path, path: &str) -> bool {
    // The host may have a clone, but no Git that reads it.
    git(directory, &["ls-files", "--", path]).map_or_else(
        || directory.join(".git").exists(),
        |files| !files.is_empty(),
    )
}

/// Tells the agent that its host has deployed a project. The release is complete without that.
#[cfg(target_os = "linux")]
pub(super) async fn note(agent: &Agent, project: &str, commit: Option<&str>) {
    match agent.note_deploy(project, commit).await {
        // An older agent lacks the path.
        Err(failure) if failure.problem.code != Some(Code::NotFound) => {
            tell(&format!(
                "`sidecar status` will not know the commit of this release: {failure}"
            ));
        }
        _ => {}
    }
}

/// A repository's settings can name programs, so root runs Git as the owner of the directory. Git itself refuses the repository
/// of another user, as long as it does not see `SUDO_UID` or the system's exceptions.
fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    if rustix::process::geteuid().is_root() {
        let owner = directory.metadata().ok()?;
        let group = if owner.gid() == 0 && owner.uid() != 0 {
            NO_GROUP
        } else {
            owner.gid()
        };
        command.uid(owner.uid()).gid(group).env_clear();
        command
            .env("PATH", env::var_os("PATH")?)
            .env("GIT_CONFIG_NOSYSTEM", "1");
    }
    command.args(["--no-optional-locks", "-c", "core.fsmonitor=false"]);
    let output = command
        .args(arguments)
        .current_dir(directory)
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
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
        assert_eq!(of_directory(path), None);
        fs::write(path.join("code"), "1").unwrap();
        for line in [
            "init",
            "add code",
            "-c user.name=a -c user.email=a@b commit -m first",
        ] {
            git(path, &line.split(' ').collect::<Vec<_>>()).expect(line);
        }
        git(path, &["config", "filter.spy.clean", "id -u > user; cat"]).unwrap();
        fs::write(path.join(".gitattributes"), "code filter=spy").unwrap();
        let commit = of_directory(path).unwrap();
        assert_eq!(commit.len(), COMMIT_DIGITS);
        fs::write(path.join("code"), "2").unwrap();
        assert_eq!(of_directory(path), Some(commit + "-dirty"));
        assert_ne!(fs::read_to_string(path.join("user")).unwrap(), "0\n");
    }
}
