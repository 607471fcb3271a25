//! Child processes, and the reasons for their failures.

use std::{
    ffi::OsStr,
    io,
    process::{Output, Stdio},
    time::Duration,
};

use host::programs::program_output::{output_within, piped};
use tokio::process::Command;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a program with this input. Returns its output, or the reason for its failure.
pub(crate) async fn run(words: &[impl AsRef<OsStr>], input: &[u8]) -> Result<String, String> {
    let output = within_timeout(piped(words), input).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a program, and returns its output followed by its messages.
pub(crate) async fn run_for_messages(words: &[impl AsRef<OsStr>]) -> Result<String, String> {
    let output = within_timeout(piped(words), &[]).await?;
    let both = [output.stdout, output.stderr].concat();
    Ok(String::from_utf8_lossy(&both).into_owned())
}

/// Runs a program that changes containers. It has no time limit, since those of the containers are the user's.
pub(crate) async fn run_to_end(words: &[impl AsRef<OsStr>]) -> Result<(), String> {
    let mut command = piped(words);
    // Ctrl-C in a terminal does not reach another process group.
    command.process_group(0);
    let outcome = command.stdin(Stdio::null()).output().await;
    judge(&command, outcome).map(drop)
}

async fn within_timeout(mut command: Command, input: &[u8]) -> Result<Output, String> {
    match output_within(&mut command, input, TIMEOUT).await {
        Ok(outcome) => judge(&command, outcome),
        Err(_) => Err(format!(
            "{} has not ended within {TIMEOUT:?}",
            program(&command)
        )),
    }
}

fn judge(command: &Command, outcome: io::Result<Output>) -> Result<Output, String> {
    let program = program(command);
    let output = outcome.map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.status.success() {
        return Ok(output);
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    // Compose indents the lines about its progress.
    let is_progress = |line: &str| {
        [" Container ", " Network ", " Volume ", " DRY-RUN"]
            .iter()
            .any(|start| line.starts_with(start))
    };
    let errors = errors
        .lines()
        .filter(|line| !line.contains("level=warning") && !is_progress(line));
    Err(format!(
        "{} ({program}, {})",
        Vec::from_iter(errors).join(" "),
        output.status
    ))
}

fn program(command: &Command) -> String {
    command.as_std().get_program().display().to_string()
}
