//! Tells the program the commit that it is built from. Only this crate knows it, so a new commit compiles no other again.

use std::{path::Path, process::Command};

/// Git's own abbreviation depends on the clone, and equal sources have to give equal programs.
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
    // A packed branch has no file until its next commit, which the log of HEAD shows.
    for name in ["HEAD", "logs/HEAD", "reftable", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo takes a missing file for a changed one.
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
