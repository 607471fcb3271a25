//! Embeds the Git commit in the binary. Only this crate uses it, so a new commit does not recompile
//! the others.

use std::{path::Path, process::Command};

/// Fixed length of the abbreviated commit. Git's own abbreviation differs between clones, and
/// builds must be reproducible.
const COMMIT_DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let commit = commit().unwrap_or_default();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
}

fn commit() -> Option<String> {
    // Unpacked sources may lie inside the repository of another project.
    if git(&["rev-parse", "--show-prefix"])? != "crates/sidecar/" {
        return None;
    }
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    // A packed branch has no ref file until its next commit, so also watch the reflog of HEAD.
    for name in ["HEAD", "logs/HEAD", "reftable", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo treats a missing file as changed.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let mut commit = git(&["rev-parse", "HEAD"])?;
    commit.truncate(COMMIT_DIGITS);
    Some(commit)
}

/// Returns the line that git prints, or `None` without git or a repository.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
