//! The program under test.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use crate::{Lab, tools};

/// The `sidecar` binary: `SIDECAR_BIN` if that is set. Otherwise builds the one of this workspace, in the profile of
/// the running test, so that it is never older than the sources.
///
/// # Panics
/// When it does not build.
pub fn sidecar() -> PathBuf {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY
        .get_or_init(|| named_by("SIDECAR_BIN").unwrap_or_else(|| build(Features::Default)))
        .clone()
}

/// The minimal build: `LAB_MINIMAL_BIN` if that is set, or else a build of this workspace.
///
/// # Panics
/// When it does not build.
pub fn minimal_sidecar() -> PathBuf {
    named_by("LAB_MINIMAL_BIN").unwrap_or_else(|| build(Features::Minimal))
}

/// The programs that a bench compares, each with its name: that under test, and the one in `SIDECAR_BIN_BEFORE`.
pub fn builds() -> Vec<(&'static str, PathBuf)> {
    let before = named_by("SIDECAR_BIN_BEFORE").map(|path| ("before", path));
    [("this build", sidecar())]
        .into_iter()
        .chain(before)
        .collect()
}

/// The absolute path of the program in a variable, since the lab starts programs in other directories.
fn named_by(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable)?);
    let absolute = path
        .canonicalize()
        .unwrap_or_else(|error| panic!("{variable}={} is not a program: {error}", path.display()));
    Some(absolute)
}

/// Copies a program into the lab's directory without its symbols, which are a large part of a debug build. Returns the
/// path of the copy; the next call replaces it.
pub fn stripped(lab: &Lab, program: &Path) -> String {
    let copy = lab.dir().join("sidecar").display().to_string();
    tools::run(&["strip", "-o", &copy, &program.display().to_string()]);
    copy
}

#[derive(Clone, Copy)]
enum Features {
    Default,
    Minimal,
}

/// Cargo puts the running test in `target/<target>/<profile>/build/<package>/<hash>/out`.
fn build(features: Features) -> PathBuf {
    let test = std::env::current_exe().expect("the running program has a path");
    let mut above = test.ancestors().skip(5);
    let (profile_dir, target_dir) = (above.next(), above.nth(1));
    let (Some(profile_dir), Some(target_dir)) = (profile_dir, target_dir) else {
        panic!("{} is no test that cargo has built", test.display());
    };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // Cargo builds the binary for the integration tests of its package. This command selects the same library features
    // as a build of all tests, so that no library is compiled again.
    command
        .args([
            "test",
            "--quiet",
            "--no-run",
            "--workspace",
            "--test",
            "layers",
        ])
        .env("CARGO_BUILD_BUILD_DIR", target_dir)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let output_dir = match features {
        Features::Default => target_dir.to_owned(),
        Features::Minimal => {
            // The flag applies to all packages, and `memberlist` is the only other one with default features.
            command.args(["--no-default-features", "--features=memberlist/default"]);
            target_dir.join("minimal")
        }
    };
    command.arg("--target-dir").arg(&output_dir);
    if profile_dir.ends_with("release") {
        command.arg("--release");
    }
    // Variables that cargo sets for a running test. A change of them would run build scripts of libraries again.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&*name);
        }
    }
    let output = command
        .output()
        .expect("cargo, which runs this test, can be started");
    assert!(
        output.status.success(),
        "the program under test does not build:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let profile = profile_dir.strip_prefix(target_dir).expect("an ancestor");
    output_dir.join(profile).join("sidecar")
}
