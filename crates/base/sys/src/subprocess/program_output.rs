//! Runs external tools such as `docker` or `systemctl` for CLI commands, and captures their output.
//!
//! The child shares the caller's environment and process group. The agent instead uses
//! [`command`](crate::subprocess::command), which shares neither.

use std::{
    ffi::OsStr,
    io::{self, Write as _},
    process::{Output, Stdio},
    time::Duration,
};

use tokio::{
    io::AsyncWriteExt as _,
    process::Command,
    time::{error::Elapsed, timeout},
};

/// Builds a command with all three standard streams piped, whose process is killed on drop.
///
/// # Panics
/// If `words` is empty.
pub fn piped_command(words: &[impl AsRef<OsStr>]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).kill_on_drop(true);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a [`piped_command`] command with this input, and collects its output.
///
/// # Errors
/// The outer error if the process times out and is killed; the inner error if it cannot be run.
pub async fn output_with_timeout(
    command: &mut Command,
    input: &[u8],
    limit: Duration,
) -> Result<io::Result<Output>, Elapsed> {
    let ended = async {
        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore write errors: if the child stopped reading, its own output explains why.
            let _ = stdin.write_all(input).await;
        }
        child.wait_with_output().await
    };
    timeout(limit, ended).await
}

/// Runs a command with this input, and blocks until it exits. On failure, the error contains its
/// stderr.
pub fn run_blocking_with_input(
    command: &mut std::process::Command,
    input: &str,
) -> io::Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let outcome = command
        .stderr(Stdio::piped())
        .spawn()
        .and_then(|mut child| {
            if let Some(mut stdin) = child.stdin.take() {
                // Ignore write errors: if the child stopped reading, its own output explains why.
                let _ = stdin.write_all(input.as_bytes());
            }
            child.wait_with_output()
        });
    check_exit_status(command, outcome).map_err(io::Error::other)
}

/// Turns a command that could not run, or has failed, into the reason for that.
pub fn check_exit_status(
    command: &std::process::Command,
    outcome: io::Result<Output>,
) -> Result<Output, String> {
    let program = command.get_program().display().to_string();
    let output = outcome.map_err(|error| format!("cannot run {program}: {error}"))?;
    summarize_failure_stderr(&program, &output).map_or(Ok(output), Err)
}

/// Summarises the stderr of a failed `docker` or Compose call in one line; `None` on success.
pub fn summarize_failure_stderr(program: &str, output: &Output) -> Option<String> {
    // Prefixes of Compose's progress lines, which are not errors.
    const COMPOSE_PROGRESS_PREFIXES: [&str; 4] =
        [" Container ", " Network ", " Volume ", " DRY-RUN"];
    if output.status.success() {
        return None;
    }
    let is_error = |line: &&str| {
        !line.contains("level=warning")
            && !COMPOSE_PROGRESS_PREFIXES
                .iter()
                .any(|start| line.starts_with(start))
    };
    let messages = String::from_utf8_lossy(&output.stderr);
    let errors: Vec<_> = messages.lines().filter(is_error).collect();
    Some(format!(
        "{} ({program}, {})",
        errors.join(" "),
        output.status
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn input_ends_and_the_streams_stay_apart() {
        let mut command = piped_command(&["sh", "-c", "cat; echo message >&2; exit 3"]);
        let outcome = output_with_timeout(&mut command, b"input", Duration::from_secs(30)).await;
        let output = outcome.unwrap().unwrap();
        assert_eq!(output.stdout, b"input");
        assert_eq!(output.stderr, b"message\n");
        assert_eq!(output.status.code(), Some(3));
    }

    #[tokio::test]
    async fn slow_program_differs_from_a_missing_one() {
        let limit = Duration::from_millis(10);
        let slow = output_with_timeout(&mut piped_command(&["sleep", "30"]), &[], limit).await;
        assert!(slow.is_err());
        let missing =
            output_with_timeout(&mut piped_command(&["/no/such/program"]), &[], limit).await;
        assert_eq!(
            missing.unwrap().unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
