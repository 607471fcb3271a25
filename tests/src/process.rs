//! A child process on a host that ends with the test.

use std::{
    fs::{self, File},
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    host::{ENTER_GROUP, Host},
    tools,
    wait::eventually,
};

/// Sets the host name and then executes the program.
const SET_HOSTNAME: &str = r#"echo "$1" > /proc/sys/kernel/hostname && shift && exec "$@""#;

/// Exit status of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Exit code.
    Code(i32),
    /// Signal that ended it.
    Signal(i32),
}

/// A running program. It is killed on drop, and by the kernel when the test dies.
///
/// The kernel ties it to the thread that started it, so that thread must live as long as the program.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
    title: String,
}

impl Process {
    /// Starts `command` on `host` in the directory `dir`. Its environment has nothing but `env` and a search path. Its
    /// output is appended to `dir/<title>.log`.
    ///
    /// # Panics
    /// When it cannot be started.
    pub(crate) fn start(
        host: &Host,
        dir: &Path,
        title: &str,
        wrap: &[&str],
        command: &[&str],
        env: &[(String, String)],
    ) -> Self {
        for tool in ["unshare", "setpriv"] {
            tools::require(tool);
        }
        let log = dir.join(format!("{title}.log"));
        let file = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .unwrap_or_else(|error| panic!("{}: {error}", log.display()));
        let also = file
            .try_clone()
            .expect("a file descriptor can be duplicated");
        let entrance = format!("--net=/run/netns/{}", host.namespace);
        tools::require("nsenter");
        let group = host.group_file();
        let child = Command::new(tools::require("sh"))
            .args([
                "-c",
                ENTER_GROUP,
                "sh",
                &group,
                "nsenter",
                &entrance,
                "setpriv",
                "--pdeathsig",
                "KILL",
                "unshare",
                "--uts",
            ])
            .args(wrap)
            .args(["sh", "-c", SET_HOSTNAME, "sh", &host.name])
            .args(command)
            .env_clear()
            .env("PATH", tools::search_path())
            .env("HOME", dir)
            .envs(env.iter().map(|(name, value)| (name, value)))
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(also)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {title}: {error}"));
        Self {
            child,
            log,
            title: title.to_owned(),
        }
    }

    /// Process ID. All wrappers of the program replace themselves by `exec`, so that the PID stays.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its complete log, including earlier programs with this title.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Number of log lines with `word`.
    pub fn count_log_lines(&self, word: &str) -> usize {
        self.log()
            .lines()
            .filter(|line| line.contains(word))
            .count()
    }

    /// Exit status, if it has ended.
    pub fn exit_status(&mut self) -> Option<Exit> {
        let status = self
            .child
            .try_wait()
            .expect("a child can be asked for its state")?;
        Some(match status.code() {
            Some(code) => Exit::Code(code),
            None => Exit::Signal(status.signal().unwrap_or_default()),
        })
    }

    /// Waits for its end. Returns its exit status and the time that it took.
    ///
    /// # Panics
    /// When it still runs after that time.
    pub fn wait_for_exit(&mut self, within: Duration) -> (Exit, Duration) {
        let start = Instant::now();
        let what = format!("{} ends", self.title);
        let exit = eventually(&what, within, || {
            self.exit_status().ok_or_else(|| "it runs".to_owned())
        });
        (exit, start.elapsed())
    }

    /// Sends a signal.
    ///
    /// # Panics
    /// When it has ended.
    pub fn signal(&mut self, signal: Signal) {
        assert_eq!(
            self.exit_status(),
            None,
            "{} ended before it was sent {signal:?}",
            self.title
        );
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap_or_else(|error| panic!("kill {}: {error}", self.title));
    }

    /// Sends SIGKILL, as a model of a power failure.
    pub fn kill(&mut self) {
        // An error means that it has ended already. Only its status is left to collect.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
