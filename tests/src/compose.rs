//! The directory of a Compose project on one host, and the commands that its operator runs there.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use crate::{
    DockerDaemon, Host, Lab,
    daemon::{fetched, newest_programs},
    gate::is_gate,
    sidecar, tools,
};

/// The directory with the `docker-compose` of all tests of projects.
pub fn plugin_directory() -> PathBuf {
    match std::env::var_os("LAB_COMPOSE") {
        Some(directory) => directory.into(),
        None if is_gate() => stable_plugins(),
        None => newest_programs().join("compose"),
    }
}

/// Fetches the Compose of `tests/scripts/stable-compose`, and returns its directory.
pub(crate) fn stable_plugins() -> PathBuf {
    fetched("stable-compose", "stable-compose")
}

/// The program of that Compose, for tests that run it by itself. The `docker-compose` of the system may be version 1, which
/// cannot recreate a container on Docker 28.
pub fn stable_compose() -> PathBuf {
    stable_plugins().join("docker-compose")
}

/// Fetches the Compose of `tests/scripts/newest-compose`, which has all kinds of hooks, and returns the program.
pub fn newest_compose() -> PathBuf {
    fetched("newest-compose", "newest-compose").join("docker-compose")
}

/// A project on one host.
#[derive(Debug)]
pub struct ProjectDirectory<'lab> {
    pub(crate) host: &'lab Host,
    pub(crate) path: PathBuf,
    pub(crate) variables: Vec<String>,
}

impl<'lab> ProjectDirectory<'lab> {
    /// Creates an empty directory with this name. Its commands have `sidecar`, and `docker` with
    /// the Compose of [`plugin_directory`].
    ///
    /// # Panics
    /// When the lab's directory is not writable.
    pub fn new(lab: &'lab Lab, host: usize, daemon: &DockerDaemon, name: &str) -> Self {
        let host = lab.host(host);
        let home = lab.dir().join(format!("home-{}-{name}", host.name));
        let path = home.join(name);
        fs::create_dir_all(&path)
            .and_then(|()| symlink(sidecar(), home.join("sidecar")))
            .and_then(|()| symlink(daemon.client(), home.join("docker")))
            .and_then(|()| symlink(plugin_directory(), home.join("cli-plugins")))
            .expect("the lab's directory is writable");
        let variables = vec![
            format!("PATH={}:{}", home.display(), tools::search_path()),
            format!("DOCKER_CONFIG={}", home.display()),
            format!("DOCKER_HOST={}", daemon.url()),
            "SIDECAR_ADDR=127.0.0.1".to_owned(),
        ];
        Self {
            host,
            path,
            variables,
        }
    }

    /// Replaces the plugins of its `docker` with these programs.
    pub(crate) fn use_plugins(&self, programs: &[&Path]) {
        let plugins = self.path.with_file_name("cli-plugins");
        // Of a link, this removes only the link.
        fs::remove_dir_all(&plugins).expect("the lab's directory is writable");
        fs::create_dir(&plugins).expect("the lab's directory is writable");
        for program in programs {
            let name = program.file_name().expect("a program has a name");
            symlink(program, plugins.join(name)).expect("the lab's directory is writable");
        }
    }

    /// Gives its `docker` the Compose of the distribution's stable release.
    pub fn use_stable_compose(&self) {
        self.use_plugins(&[&stable_compose()]);
    }

    /// Gives its `docker` the newest Compose.
    pub fn use_newest_compose(&self) {
        self.use_plugins(&[&newest_compose()]);
    }

    /// Replaces the `sidecar` of its commands.
    ///
    /// # Panics
    /// When the lab's directory is not writable.
    pub fn install(&self, program: &Path) {
        let link = self.path.with_file_name("sidecar");
        fs::remove_file(&link)
            .and_then(|()| symlink(program, link))
            .expect("the lab's directory is writable");
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file.
    ///
    /// # Panics
    /// When that fails.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path.join(name), text).expect("the directory is writable");
    }

    /// Runs a shell script, and returns all its output.
    ///
    /// # Errors
    /// The same, when it fails or takes more than five minutes.
    pub fn try_run(&self, script: &str) -> Result<String, String> {
        self.try_run_within(300, script)
    }

    /// The same with another limit.
    ///
    /// # Errors
    /// All its output, when it fails or takes longer.
    pub fn try_run_within(&self, seconds: u32, script: &str) -> Result<String, String> {
        let seconds = seconds.to_string();
        let script = format!("exec 2>&1; cd {}; {script}", self.path.display());
        let mut command = vec!["env"];
        command.extend(self.variables.iter().map(String::as_str));
        command.extend(["timeout", &seconds, "sh", "-ec", &script]);
        let output = self.host.run(&command);
        let text = String::from_utf8_lossy(&output.stdout)
            .trim_end()
            .to_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    /// The same for a script that has to succeed.
    ///
    /// # Panics
    /// When it does not.
    pub fn run(&self, script: &str) -> String {
        let outcome = self.try_run(script);
        outcome.unwrap_or_else(|output| panic!("{}: {script}\n{output}", self.host.name))
    }
}
