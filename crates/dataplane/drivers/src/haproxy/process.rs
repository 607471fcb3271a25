//! HAProxy's processes in classic and runtime mode: discovery by the pid file, verification, start
//! and hand-over.
//!
//! HAProxy is a daemon that outlives the agent. A pid file outlives its process, and process IDs
//! are reused. A process therefore counts as HAProxy, and may receive signals, only if its command
//! line names the files that the agent uses for HAProxy.

use std::{io, path::Path, sync::Arc};

use rustix::process::Pid;
use sys::{platform::Platform, subprocess::reaper::ProcessReaper};

use super::{
    HaproxyConfig, HaproxyMode,
    error::HaproxyError,
    process_table::{ListedProcess, ProcessTable},
    signals::UnsignallableWorkers,
};

/// Configuration file of runtime mode, in its directory.
pub(crate) const RUNTIME_CONFIG_FILE: &str = "current/haproxy.cfg";
/// Maximum length of a pid file, in bytes.
const PID_FILE_BYTES_MAX: u64 = 64 * 1024;

/// Finds, verifies and starts the HAProxy processes of one configuration.
#[derive(Debug, Clone)]
pub(crate) struct HaproxyProcess {
    pub(crate) config: Arc<HaproxyConfig>,
    pub(super) orphans: ProcessReaper,
    pub(super) table: ProcessTable,
}

impl HaproxyProcess {
    pub(crate) fn new(mut config: HaproxyConfig) -> Self {
        if config.mode == HaproxyMode::Runtime {
            // Make the path absolute, as HAProxy has a different working directory.
            config.dir = std::path::absolute(&config.dir).unwrap_or(config.dir);
            config.config_file = RUNTIME_CONFIG_FILE.into();
            config.pid_file = config.dir.join("haproxy.pid");
            (config.reload_command, config.verify_command) = (None, None);
        }
        Self {
            config: Arc::new(config),
            orphans: ProcessReaper::default(),
            table: ProcessTable::of(Platform::CURRENT),
        }
    }

    /// Returns those PIDs from the pid file that belong to running HAProxy processes. In runtime
    /// mode, that is only the master process.
    ///
    /// Also registers the PIDs with the reaper, which collects the processes when they exit. This
    /// cannot wait, because a reload overwrites the pid file and a later read could miss a process.
    pub(crate) fn pids(&self) -> Vec<Pid> {
        self.try_pids().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot identify HAProxy's processes");
            Vec::new()
        })
    }

    fn try_pids(&self) -> io::Result<Vec<Pid>> {
        let mut running = Vec::new();
        for pid in read_pids(&self.config.pid_file) {
            let process = self.table.read(pid, &self.command_line_paths())?;
            let is_ours = self.is_managed_haproxy(&process);
            if is_ours || process.arguments.is_empty() {
                // If the agent is PID 1 of a container, it inherits every HAProxy daemon and has to
                // reap it. The daemon's PID is also the ID of the process group that contains its
                // workers.
                self.orphans.watch_group(pid);
            }
            running.extend(is_ours.then_some(pid));
        }
        Ok(running)
    }

    /// Returns the paths that the command line of this HAProxy may contain.
    pub(crate) fn command_line_paths(&self) -> [&Path; 3] {
        let config = &self.config;
        [&config.dir, &config.config_file, &config.pid_file].map(AsRef::as_ref)
    }

    /// Returns whether HAProxy is running. `None` if that is unknown, for example because a custom
    /// reload command has not written a pid file.
    pub(super) fn is_running(&self) -> Option<bool> {
        let is_known = self.config.reload_command.is_none() || self.config.pid_file.exists();
        let pids = is_known.then(|| self.try_pids())?.ok()?;
        Some(!pids.is_empty())
    }

    fn is_managed_haproxy(&self, process: &ListedProcess) -> bool {
        let config = &self.config;
        if config.mode == HaproxyMode::Runtime {
            return path_after_option(&process.arguments, "-C") == Some(&config.dir);
        }
        let mut paths = process.arguments.iter().map(Path::new);
        paths.any(|path| path == config.config_file || path == config.pid_file)
            && self.table.has_name(process, &config.binary)
    }

    /// Checks that `file` is a valid HAProxy configuration. A custom verify command is run with
    /// `file` in place of the configured path, or unchanged if it does not contain that path.
    pub(super) async fn verify_config(&self, file: &Path) -> Result<(), HaproxyError> {
        match &self.config.verify_command {
            Some(command) => {
                let command = self
                    .command_with_config_path(command, file)
                    .unwrap_or_else(|| command.clone());
                self.run_in_shell(&command).await
            }
            None => self.run_command(&self.command_line("-c", file)).await,
        }
    }

    /// Starts a daemon with the configuration file and these options, and returns when it listens.
    /// Running processes hand over their ports and finish their connections.
    pub(super) async fn start_daemon(&self, options: &[&str]) -> Result<(), HaproxyError> {
        let config = &self.config;
        if let Some(command) = &config.reload_command {
            return self.run_in_shell(command).await;
        }
        let mut line = self.command_line("-D", &config.config_file);
        line.extend(["-p".to_owned(), config.pid_file.display().to_string()]);
        line.extend(options.iter().map(ToString::to_string));
        // A daemon that started without the PIDs would leave its predecessor running forever.
        let running = self.try_pids().map_err(|error| {
            HaproxyError::Command(format!("cannot identify the running HAProxy: {error}"))
        })?;
        if !running.is_empty() {
            line.push("-sf".to_owned());
            line.extend(running.iter().map(ToString::to_string));
        }
        let replaced = UnsignallableWorkers::find(&running);
        match config.mode {
            HaproxyMode::Classic => self.run_command(&line).await?,
            HaproxyMode::Runtime => self.run_with_log_file(&line).await?,
        }
        replaced.soft_stop();
        Ok(())
    }

    fn command_line(&self, action: &str, file: &Path) -> Vec<String> {
        let mut line = vec![self.config.binary.clone(), action.to_owned()];
        if self.config.mode == HaproxyMode::Runtime {
            line.extend(["-C".to_owned(), self.config.dir.display().to_string()]);
        }
        line.extend(["-f".to_owned(), file.display().to_string()]);
        line
    }
}

pub(crate) fn read_pids(pid_file: &Path) -> Vec<Pid> {
    let content = sys::files::user_file::read(pid_file, PID_FILE_BYTES_MAX).unwrap_or_default();
    let pid = |number: &str| Pid::from_raw(number.parse::<i32>().ok()?.max(0));
    content.split_whitespace().filter_map(pid).collect()
}

/// Returns the path that follows an option.
pub(crate) fn path_after_option<'a>(arguments: &'a [String], name: &str) -> Option<&'a Path> {
    let index = arguments.iter().position(|argument| argument == name)?;
    arguments.get(index + 1).map(Path::new)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {

    use std::{
        fs,
        io::{BufRead as _, BufReader},
        process::{Child, Command, Stdio},
    };

    use super::*;
    use crate::haproxy::test_script;

    /// Test fixture: a script named `haproxy`, and the child processes that the test has started.
    struct FakeHaproxyProcesses {
        dir: tempfile::TempDir,
        children: Vec<Child>,
    }

    impl FakeHaproxyProcesses {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            test_script::write_fake_haproxy(dir.path(), "#!/bin/sh\necho up\nread word\n");
            let children = Vec::new();
            Self { dir, children }
        }

        fn start_haproxy(&mut self, arguments: &[&str]) -> u32 {
            let program = self.dir.path().join("haproxy");
            self.start(program.to_str().unwrap(), arguments)
        }

        fn start(&mut self, program: &str, arguments: &[&str]) -> u32 {
            let mut child = Command::new(program)
                .args(arguments)
                .current_dir(&self.dir)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut line = String::new();
            let out = child.stdout.take().unwrap();
            BufReader::new(out).read_line(&mut line).unwrap();
            let id = child.id();
            self.children.push(child);
            id
        }

        fn process(&self) -> HaproxyProcess {
            HaproxyProcess::new(HaproxyConfig {
                config_file: "/etc/a.cfg".into(),
                ..test_script::classic_mode_test_config(self.dir.path())
            })
        }

        fn running_pids_given_pid_file(&self, pids_with_pid_file: &str) -> Vec<Pid> {
            let process = self.process();
            fs::write(&process.config.pid_file, pids_with_pid_file).unwrap();
            assert_eq!(process.is_running(), Some(!process.pids().is_empty()));
            process.pids()
        }
    }

    impl Drop for FakeHaproxyProcesses {
        fn drop(&mut self) {
            for child in &mut self.children {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }

    #[test]
    fn only_haproxy_with_the_configured_file_counts_as_running() {
        let mut processes = FakeHaproxyProcesses::new();

        let own = processes.start_haproxy(&["-f", "/etc/a.cfg"]);
        let other_file = processes.start_haproxy(&["-f", "/etc/b.cfg"]);
        let foreign = processes.start("sh", &["-c", "echo up; read word", "/etc/a.cfg"]);
        let all = format!("{foreign}\n{other_file} {own}\n0 -1 x 99999999999\n");
        let own = Pid::from_raw(i32::try_from(own).unwrap()).unwrap();
        assert_eq!(processes.running_pids_given_pid_file(&all), [own]);
        assert_eq!(
            processes.running_pids_given_pid_file(&format!("{foreign}")),
            []
        );
        assert_eq!(processes.running_pids_given_pid_file(""), []);
        assert_eq!(FakeHaproxyProcesses::new().process().is_running(), None);
    }

    #[test]
    fn zombie_does_not_count_as_running() {
        let mut processes = FakeHaproxyProcesses::new();

        let id = processes.start_haproxy(&["/etc/a.cfg"]);
        let child = processes.children.last_mut().unwrap();
        let options =
            rustix::process::WaitIdOptions::EXITED | rustix::process::WaitIdOptions::NOWAIT;
        child.kill().unwrap();
        let pid = Pid::from_child(child);
        rustix::process::waitid(rustix::process::WaitId::Pid(pid), options).unwrap();
        assert_eq!(processes.running_pids_given_pid_file(&id.to_string()), []);
    }
}
