//! External commands, such as health checks: run directly, without a shell, each in a process group
//! of its own.
//!
//! On a timeout, or when the future is dropped, the whole group is killed, not only the program
//! that was started. Processes that a program leaves behind after it has exited by itself are not
//! killed.

use std::{io, os::fd::OwnedFd, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    net::unix::pipe,
    process::{Child, Command},
    time::timeout,
};

use crate::subprocess::{oom_score, reaper::ProcessReaper};

/// Environment variables of the agent with secret values, which are never shown and never passed to
/// commands.
pub const SECRET_ENV_VARS: &[&str] = &["SIDECAR_JOIN", "SIDECAR_GOSSIP_KEY", "SIDECAR_API_TOKEN"];

/// Maximum length of a program's output that is kept, in bytes; the rest is read and dropped.
pub const OUTPUT_BYTES_MAX: usize = 4 * 1024;

/// Reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The program is missing, or may not be run.
    #[error("cannot run {program:?}: {cause}")]
    Start {
        /// The first word of the command line.
        program: String,
        /// Error of the operating system.
        #[source]
        cause: io::Error,
    },
    /// The program exited with a status other than 0, or was ended by a signal.
    #[error("{program:?} failed with {status}")]
    Failed {
        /// The first word of the command line.
        program: String,
        /// Exit status.
        status: std::process::ExitStatus,
        /// Beginning of standard output and standard error.
        output: String,
    },
    /// The program did not exit in time and was killed with all its children.
    #[error("{program:?} did not finish within {limit:?} and was killed")]
    Timeout {
        /// The first word of the command line.
        program: String,
        /// The timeout that was exceeded.
        limit: Duration,
        /// Beginning of standard output and standard error.
        output: String,
    },
}

impl CommandError {
    /// Beginning of the output; empty if the program wrote nothing or did not run.
    pub fn output(&self) -> &str {
        match self {
            Self::Start { .. } => "",
            Self::Failed { output, .. } | Self::Timeout { output, .. } => output,
        }
    }
}

/// Runs a program until it exits or `limit` has passed. On exit status 0, returns the beginning of
/// its output.
///
/// The program's standard input is empty. It inherits this process's environment without the secret
/// variables, because its output is shown to users and could reveal them.
pub async fn run(
    words: &[String],
    limit: Duration,
    orphans: &ProcessReaper,
) -> Result<String, CommandError> {
    run_with_start_hook(words, limit, orphans, drop).await
}

/// Like [`run`], but the child does not inherit this process's protection from the OOM killer.
pub async fn run_without_oom_protection(
    words: &[String],
    limit: Duration,
    orphans: &ProcessReaper,
) -> Result<String, CommandError> {
    run_with_start_hook(words, limit, orphans, oom_score::remove_oom_protection).await
}

async fn run_with_start_hook(
    words: &[String],
    limit: Duration,
    orphans: &ProcessReaper,
    after_start: fn(u32),
) -> Result<String, CommandError> {
    let program = words.first().cloned().unwrap_or_default();
    let (mut group, mut output) = match spawn_with_piped_output(words, orphans) {
        Ok(started) => started,
        Err(cause) => return Err(CommandError::Start { program, cause }),
    };
    if let Some(pid) = group.child.id() {
        after_start(pid);
    }
    let ended = async {
        loop {
            tokio::select! {
                status = group.child.wait() => return status,
                () = output.read(), if output.is_open => {}
            }
        }
    };
    let status = timeout(limit, ended).await;
    // All output of the program is in the pipe by now. End of file may never come, as children can
    // hold the pipe open.
    output.read_available_output();
    let output = output.into_text();
    match status {
        Ok(Ok(status)) if status.success() => Ok(output),
        Ok(Ok(status)) => Err(CommandError::Failed {
            program,
            status,
            output,
        }),
        Ok(Err(cause)) => Err(CommandError::Start { program, cause }),
        Err(_) => Err(CommandError::Timeout {
            program,
            limit,
            output,
        }),
    }
}

/// A running program and its children; dropping it kills the whole group.
#[derive(Debug)]
pub struct ProcessGroup {
    pub child: Child,
    leader: Option<Pid>,
    orphans: ProcessReaper,
}

impl ProcessGroup {
    /// Starts a program in a group of its own, with an empty standard input and without the agent's
    /// secrets.
    pub fn start(command: &mut Command, orphans: &ProcessReaper) -> io::Result<Self> {
        command.process_group(0).stdin(Stdio::null());
        for secret in SECRET_ENV_VARS {
            command.env_remove(secret);
        }
        let child = command.spawn()?;
        let leader = child.id().and_then(|id| i32::try_from(id).ok());
        Ok(Self {
            child,
            leader: leader.and_then(Pid::from_raw),
            orphans: orphans.clone(),
        })
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let Some(leader) = self.leader else { return };
        // `id()` is `Some` only until the child is reaped, so its PID cannot have been reused yet.
        if self.child.id().is_some()
            && let Err(error) = kill_process_group(leader, Signal::KILL)
        {
            tracing::warn!(pid = %leader, %error, "cannot kill the process group of a command");
        }
        self.orphans.watch_group(leader);
    }
}

fn spawn_with_piped_output(
    words: &[String],
    orphans: &ProcessReaper,
) -> io::Result<(ProcessGroup, CommandOutput)> {
    let Some((program, arguments)) = words.split_first() else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the command line is empty",
        ));
    };
    // One pipe for both streams keeps their lines in order.
    let (reader, writer) = io::pipe()?;
    let output = CommandOutput::new(reader.into())?;
    // Dropping `command` at the end of this function closes this process's write ends of the pipe.
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdout(writer.try_clone()?)
        .stderr(writer);
    Ok((ProcessGroup::start(&mut command, orphans)?, output))
}

/// The bounded output of a program.
struct CommandOutput {
    pipe: pipe::Receiver,
    kept: Vec<u8>,
    is_open: bool,
}

impl CommandOutput {
    fn new(reader: OwnedFd) -> io::Result<Self> {
        let pipe = pipe::Receiver::from_owned_fd(reader)?;
        Ok(Self {
            pipe,
            kept: Vec::new(),
            is_open: true,
        })
    }

    /// Waits for output and reads it.
    async fn read(&mut self) {
        match self.pipe.readable().await {
            Ok(()) => self.read_available_output(),
            Err(_) => self.is_open = false,
        }
    }

    /// Reads available output, up to a limit: a program that never stops writing must not block the
    /// caller.
    fn read_available_output(&mut self) {
        let mut buffer = [0; 4096];
        for _ in 0..64 {
            match self.pipe.try_read(&mut buffer) {
                Ok(0) => self.is_open = false,
                Ok(count) => {
                    let capacity_left = OUTPUT_BYTES_MAX - self.kept.len();
                    self.kept
                        .extend_from_slice(&buffer[..count.min(capacity_left)]);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => self.is_open = false,
            }
            return;
        }
    }

    fn into_text(self) -> String {
        String::from_utf8_lossy(&self.kept).trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subprocess::{
        shell_words,
        test_observer::{SpawnedProcessExitProbe, wait_for_exit},
    };

    /// Generous timeout that only a failing test reaches.
    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    async fn run_line(line: String) -> Result<String, CommandError> {
        let words = shell_words::split(&line).unwrap();
        run(&words, TEST_TIMEOUT, &ProcessReaper::default()).await
    }

    async fn outcome(line: &str) -> Result<(), String> {
        let describe = |error: CommandError| format!("{error}: {:?}", error.output());
        run_line(line.to_owned()).await.map(drop).map_err(describe)
    }

    #[tokio::test]
    async fn nonzero_exit_status_is_a_failure() {
        assert_eq!(outcome("/bin/sh -c 'exit 0'").await, Ok(()));
        assert_eq!(outcome("true").await, Ok(()));
        let error = outcome("/bin/sh -c 'echo out; echo err >&2; echo out; exit 2'").await;
        let error = error.unwrap_err();
        assert!(error.contains("exit status: 2"), "{error}");
        assert!(error.contains("\"out\\nerr\\nout\""), "{error}");
        let error = outcome("/bin/sh -c 'kill -9 $$'").await.unwrap_err();
        assert!(error.contains("signal: 9"), "{error}");
    }

    #[tokio::test]
    async fn quoted_arguments_are_preserved() {
        let test = "/bin/sh -c 'test \"$1\" = \"a  b\" && test \"$2\" = \"\" && test $# = 2' sh";
        assert_eq!(outcome(&format!("{test} \"a  b\" ''")).await, Ok(()));
        assert!(outcome(&format!("{test} a  b ''")).await.is_err());
    }

    #[tokio::test]
    async fn missing_program_error_names_the_program() {
        let error = outcome("/no/such/check -v").await.unwrap_err();
        let expected = "cannot run \"/no/such/check\"";
        assert!(error.starts_with(expected), "{error}");
        assert!(
            run(&[], TEST_TIMEOUT, &ProcessReaper::default())
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn standard_input_is_empty() {
        assert_eq!(outcome("/bin/sh -c 'test -z \"$(cat)\"'").await, Ok(()));
    }

    #[tokio::test]
    async fn output_is_truncated_and_never_blocks_the_program() {
        let line = "/bin/sh -c 'head -c 1000000 /dev/zero | tr \"\\\\0\" x; exit 1'";
        let error = run_line(line.to_owned()).await.unwrap_err();
        assert!(matches!(error, CommandError::Failed { .. }), "{error}");
        assert_eq!(error.output(), "x".repeat(OUTPUT_BYTES_MAX));
    }

    #[tokio::test]
    #[ignore = "asserts a wall-clock time; tests/run runs it"]
    async fn child_that_keeps_the_output_open_causes_no_delay() {
        let witness = SpawnedProcessExitProbe::new();
        let fifo = witness.directory.path().join("fifo");
        // The grandchild inherits standard output and ends when the test closes the FIFO.
        let line = format!("/bin/sh -c 'cat {} & exit 3'", fifo.display());
        let started = std::time::Instant::now();
        let error = outcome(&line).await.unwrap_err();
        assert!(started.elapsed() < TEST_TIMEOUT);
        assert!(error.contains("exit status: 3"), "{error}");
        let release = tokio::task::spawn_blocking(move || std::fs::File::create(fifo).map(drop));
        release.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn timeout_kills_grandchildren() {
        let witness = SpawnedProcessExitProbe::new();
        let check = tokio::spawn(run_line(witness.sleeping_grandchild_command()));
        let (_, fifo, _witness) = witness.wait_for_process_start().await;
        tokio::time::pause();
        tokio::time::advance(TEST_TIMEOUT).await;
        let outcome = check.await.unwrap();
        let error = outcome.unwrap_err();
        assert!(matches!(error, CommandError::Timeout { .. }), "{error}");
        assert!(error.output().contains("before"), "{error}");
        wait_for_exit(fifo).await;
    }

    #[tokio::test]
    async fn dropped_check_kills_grandchildren() {
        let witness = SpawnedProcessExitProbe::new();
        let check = tokio::spawn(run_line(witness.sleeping_grandchild_command()));
        let (_, fifo, _witness) = witness.wait_for_process_start().await;
        check.abort();
        wait_for_exit(fifo).await;
    }
}
