//! Command lines and names of running processes: from `/proc` on Linux, and from `ps` on macOS.
//!
//! `ps` joins the arguments with blanks, so a path with a blank is only recognised if the caller
//! expects it. The arguments used here mean the same to the `ps` of macOS and to that of Linux,
//! where the tests run it.

use std::{fs, io, path::Path, process::Command};

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};
use sys::platform::Platform;

/// Length to which Linux truncates process names, in bytes.
const PROCESS_NAME_BYTES_MAX: usize = 15;

/// A source of facts about processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessTable {
    Procfs,
    /// Each query blocks while `ps` runs.
    Ps,
}

/// A process with its command line, which is empty if the process has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListedProcess {
    pub(crate) pid: Pid,
    pub(crate) arguments: Vec<String>,
}

impl ProcessTable {
    pub(crate) const fn of(platform: Platform) -> Self {
        match platform {
            Platform::Linux => Self::Procfs,
            Platform::MacOs => Self::Ps,
        }
    }

    /// Reads the command line of a process. `expected` has the paths that it may contain.
    ///
    /// # Errors
    /// If `ps` fails. The process may then be running.
    pub(crate) fn read(self, pid: Pid, expected: &[&Path]) -> io::Result<ListedProcess> {
        let arguments = match self {
            Self::Procfs => {
                let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                line.split_terminator('\0').map(str::to_owned).collect()
            }
            // The `ps` of macOS rejects a large PID.
            Self::Ps if test_kill_process(pid) == Err(Errno::SRCH) => Vec::new(),
            Self::Ps => {
                let process = run_ps(&["-p", &pid.to_string()], expected)?.pop();
                process.map(|process| process.arguments).unwrap_or_default()
            }
        };
        Ok(ListedProcess { pid, arguments })
    }

    /// Whether a process's name matches the file name of `program`.
    pub(super) fn has_name(self, process: &ListedProcess, program: &str) -> bool {
        let program = file_name(program);
        match self {
            Self::Procfs => {
                let name = fs::read_to_string(format!("/proc/{}/comm", process.pid));
                let truncated = program.bytes().take(PROCESS_NAME_BYTES_MAX);
                name.unwrap_or_default().trim_end().bytes().eq(truncated)
            }
            Self::Ps => process.program_name() == program,
        }
    }
}

impl ListedProcess {
    /// Returns the file name of the first argument.
    pub(crate) fn program_name(&self) -> &str {
        self.arguments.first().map_or("", |path| file_name(path))
    }
}

/// Lists the processes that `selection` names, such as `-A` for all.
///
/// # Errors
/// If `ps` cannot be started, or reports an error.
pub(crate) fn run_ps(selection: &[&str], expected: &[&Path]) -> io::Result<Vec<ListedProcess>> {
    let output = Command::new("/bin/ps")
        .args(["-ww", "-o", "pid=", "-o", "command="])
        .args(selection)
        .env_clear()
        // In the default locale, `ps` escapes characters outside ASCII.
        .env("LC_ALL", "en_US.UTF-8")
        .output()?;
    let has_no_match = output.status.code() == Some(1) && output.stderr.is_empty();
    if !output.status.success() && !has_no_match {
        let message = String::from_utf8_lossy(&output.stderr);
        let status = output.status;
        return Err(io::Error::other(format!(
            "ps: {status}: {}",
            message.trim()
        )));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let lines = text.lines();
    Ok(lines
        .filter_map(|line| parse_ps_line(line, expected))
        .collect())
}

fn parse_ps_line(line: &str, expected: &[&Path]) -> Option<ListedProcess> {
    let (pid, command) = line.trim_start().split_once(' ')?;
    let pid = Pid::from_raw(pid.parse::<i32>().ok()?.max(0))?;
    let (mut rest, mut arguments) = (command.trim(), Vec::new());
    while !rest.is_empty() {
        let is_next_argument = |path: &&str| {
            let after = rest.strip_prefix(path);
            after.is_some_and(|after| after.is_empty() || after.starts_with(' '))
        };
        let paths = expected.iter().filter_map(|path| path.to_str());
        let path_length = paths.filter(is_next_argument).map(str::len).max();
        let length = path_length.or_else(|| rest.find(' '));
        let (argument, after) = rest.split_at(length.unwrap_or(rest.len()));
        arguments.push(argument.to_owned());
        rest = after.trim_start();
    }
    Some(ListedProcess { pid, arguments })
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_paths_stay_whole_in_a_line_of_ps() {
        let expected = ["/Users/ana/My Files", "/Users/ana/My Files/a -b.pid"].map(Path::new);
        let arguments = |line| parse_ps_line(line, &expected).unwrap().arguments.join("|");
        assert_eq!(
            arguments("  512 haproxy -C /Users/ana/My Files -p /Users/ana/My Files/a -b.pid"),
            "haproxy|-C|/Users/ana/My Files|-p|/Users/ana/My Files/a -b.pid"
        );
        assert_eq!(
            arguments("512 haproxy -C /Users/ana/My Files2"),
            "haproxy|-C|/Users/ana/My|Files2"
        );
        for line in ["", "0 kernel_task", "-1 haproxy", "PID COMMAND"] {
            assert_eq!(parse_ps_line(line, &expected), None, "{line}");
        }
    }

    #[test]
    fn failure_of_ps_differs_from_an_empty_list() {
        assert!(run_ps(&["-p", "no-number"], &[]).is_err());
    }
}
