//! Runs HAProxy commands, and extracts failure reasons from their output.
//!
//! Built-in commands run the HAProxy binary directly. Configured ones run in a shell, as in Go
//! Sidecar. Each command has its own process group, so that a HAProxy that signals its group hits
//! no other process. After a timeout, the command is killed with all its children.

use std::{fs, path::Path, time::Duration};

use sys::subprocess::command::{self, CommandError, ProcessGroup};

use super::{HaproxyMode, error::HaproxyError, process::HaproxyProcess};

/// Timeout for a command. A configuration of ten thousand servers loads in a few seconds.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Shells for configured commands, in order of preference: bash, as in Go Sidecar, and then `sh`,
/// which every system has.
const SHELL_PATHS: [&str; 2] = ["/bin/bash", "/bin/sh"];
/// Timeout for `haproxy -v`. The configured binary may be a wrapper script that does not support
/// that option, and so does not exit.
const VERSION_COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of characters of HAProxy's output that an error message quotes.
const FAILURE_REASON_CHARS_MAX: usize = 400;
/// File that receives the daemon's output in runtime mode.
const LOG_FILE: &str = "haproxy.log";

impl HaproxyProcess {
    /// Returns HAProxy's version, as (major, minor) and as text; `None` if the binary prints none.
    pub(super) async fn version(&self) -> Option<((u32, u32), String)> {
        let line = [self.config.binary.clone(), "-v".to_owned()];
        let output = command::run(&line, VERSION_COMMAND_TIMEOUT, &self.orphans)
            .await
            .ok()?;
        // `HAProxy version 2.6.12-1 2023/12/16 - …`, or `HA-Proxy version …` before 2.3.
        let (_, rest) = output.split_once("Proxy version ")?;
        let version = rest.split_whitespace().next()?;
        let mut numbers = version.split(|c: char| !c.is_ascii_digit());
        let mut next = || numbers.next()?.parse().ok();
        Some(((next()?, next()?), version.to_owned()))
    }

    pub(super) async fn run_command(&self, line: &[String]) -> Result<(), HaproxyError> {
        tracing::debug!(command = line.join(" "), "running");
        match command::run(line, COMMAND_TIMEOUT, &self.orphans).await {
            Ok(_) => Ok(()),
            Err(CommandError::Start { program, cause }) => Err(HaproxyError::Spawn(program, cause)),
            Err(error) => Err(HaproxyError::Command(format!(
                "{error}: {}",
                self.extract_failure_reason(error.output())
            ))),
        }
    }

    pub(super) async fn run_in_shell(&self, command: &str) -> Result<(), HaproxyError> {
        let shell = SHELL_PATHS
            .into_iter()
            .find(|shell| Path::new(shell).exists());
        let line = [shell.unwrap_or(SHELL_PATHS[0]), "-c", command];
        self.run_command(&line.map(str::to_owned)).await
    }

    /// Runs a command with its output redirected to a log file. A pipe would not do, because
    /// HAProxy's master process keeps writing after the agent has exited.
    pub(super) async fn run_with_log_file(&self, line: &[String]) -> Result<(), HaproxyError> {
        let exit = async {
            let path = self.config.dir.join(LOG_FILE);
            let log = fs::File::create(&path).map_err(|error| {
                let text = format!("cannot create {}: {error}", path.display());
                std::io::Error::new(error.kind(), text)
            })?;
            let mut command = tokio::process::Command::new(&line[0]);
            command
                .args(&line[1..])
                .stdout(log.try_clone()?)
                .stderr(log);
            ProcessGroup::start(&mut command, &self.orphans)?
                .child
                .wait()
                .await
        };
        let failure = match tokio::time::timeout(COMMAND_TIMEOUT, exit).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => format!(
                "startup failed with {status}: {}",
                self.failure_reason_from_log()
            ),
            Ok(Err(error)) => return Err(HaproxyError::Spawn(line[0].clone(), error)),
            Err(_) => format!("startup did not finish within {COMMAND_TIMEOUT:?}"),
        };
        Err(HaproxyError::Command(failure))
    }

    /// Reads HAProxy's log file, and extracts the reason for a failure from it.
    pub(super) fn failure_reason_from_log(&self) -> String {
        let log = fs::read(self.config.dir.join(LOG_FILE)).unwrap_or_default();
        self.extract_failure_reason(&String::from_utf8_lossy(&log))
    }

    /// Extracts the failure reason from HAProxy's output: only the alerts, if there are any, plus a
    /// remedy for descriptor limits. Timestamps and PIDs are removed, so that a repeated failure
    /// has the same text.
    pub(super) fn extract_failure_reason(&self, output: &str) -> String {
        let has_alerts = output.contains("[ALERT]");
        let messages: Vec<_> = output
            .lines()
            .filter(|line| !has_alerts || line.contains("[ALERT]"))
            .map(|line| line.split_once(") : ").map_or(line, |(_, message)| message))
            // Skip the master's report of its worker's exit, which follows the worker's own
            // message.
            .filter(|line| !(line.starts_with("Process ") && line.contains(" exited with code ")))
            .collect();
        let reason: String = messages
            .join("; ")
            .chars()
            .take(FAILURE_REASON_CHARS_MAX)
            .collect();
        let (restart, setting) = match self.config.mode {
            _ if reason.is_empty() => return "no output".to_owned(),
            _ if !reason.contains("FD limit") => return reason,
            HaproxyMode::Classic => ("start sidecar", "a lower maxconn in the template"),
            HaproxyMode::Runtime => ("restart HAProxy", "fewer ports in SIDECAR_HAPROXY_PORTS"),
        };
        format!(
            "{reason}; {restart} with a higher limit of open files (LimitNOFILE, ulimit -n), or set {setting}"
        )
    }

    /// Returns a configured command with `file` in place of the configuration file's path; `None`
    /// if the command does not contain that path.
    pub(super) fn command_with_config_path(&self, command: &str, file: &Path) -> Option<String> {
        let configured = self.config.config_file.to_string_lossy();
        replace_path_in_command(command, &configured, &file.to_string_lossy())
    }
}

/// Replaces `path` in the command wherever it is a complete path. Returns `None` if it does not
/// occur.
fn replace_path_in_command(command: &str, path: &str, other: &str) -> Option<String> {
    let is_part = |c: char| c.is_alphanumeric() || "/._-".contains(c);
    let mut text = String::with_capacity(command.len());
    let mut rest = command;
    let mut is_replaced = false;
    while let Some(at) = rest.find(path) {
        let (before, after) = (&rest[..at], &rest[at + path.len()..]);
        let is_whole = !before.ends_with(is_part) && !after.starts_with(is_part);
        text.push_str(before);
        text.push_str(if is_whole { other } else { path });
        is_replaced |= is_whole;
        rest = after;
    }
    text.push_str(rest);
    is_replaced.then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_reason_omits_process_ids_and_has_a_remedy() {
        let output = |pid| {
            format!(
                "[NOTICE]   ({pid}) : haproxy version is 3.4.7\n[ALERT]    ({pid}) : \
                 [haproxy.main()] Cannot raise FD limit to 8223, limit is 4096.\n[ALERT]    (1) : \
                 Process {pid} exited with code 1 (Exit)\n"
            )
        };
        let wanted = "[haproxy.main()] Cannot raise FD limit to 8223, limit is 4096.; start sidecar \
                      with a higher limit of open files (LimitNOFILE, ulimit -n), or set a lower \
                      maxconn in the template";
        let process = HaproxyProcess::new(crate::haproxy::test_script::classic_mode_test_config(
            Path::new(""),
        ));
        let reason = |output: &str| process.extract_failure_reason(output);
        assert_eq!(reason(&output(17)), wanted);
        assert_eq!(reason(&output(18)), wanted);
        assert_eq!(reason("no such container\n"), "no such container");
    }

    #[test]
    fn only_whole_paths_are_replaced() {
        let exchanged = |command| replace_path_in_command(command, "/etc/haproxy.cfg", "/etc/new");
        assert_eq!(
            exchanged("haproxy -c -f '/etc/haproxy.cfg' && true").as_deref(),
            Some("haproxy -c -f '/etc/new' && true")
        );
        assert_eq!(
            exchanged("x /etc/haproxy.cfg.d /etc/haproxy.cfg /chroot/etc/haproxy.cfg").as_deref(),
            Some("x /etc/haproxy.cfg.d /etc/new /chroot/etc/haproxy.cfg")
        );
        assert_eq!(exchanged("docker exec lb haproxy -c -f /usr/etc/x"), None);
        assert_eq!(exchanged("check /etc/haproxy.cfg.old"), None);
    }
}
