//! Runs child processes, and turns their failures into error messages.

use std::{
    process::{Output, Stdio},
    time::Duration,
};

use sys::subprocess::program_output::{check_exit_status, output_with_timeout, piped_command};
use tokio::process::Command;

use crate::files::ForwardedVariables;

pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// A command with its arguments and environment. Variable values are never passed as arguments,
/// because any user on the host can read those.
#[derive(Debug, Clone, Default)]
pub struct CommandLine {
    pub args: Vec<String>,
    pub(crate) environment: ForwardedVariables,
}

impl CommandLine {
    pub(crate) fn new(args: &[&str]) -> Self {
        Self::default().with_args(args)
    }

    /// Adds arguments.
    pub(crate) fn with_args(mut self, args: impl IntoIterator<Item: ToString>) -> Self {
        self.args
            .extend(args.into_iter().map(|arg| arg.to_string()));
        self
    }

    pub(crate) fn to_command(&self) -> Command {
        let mut command = piped_command(&self.args);
        command.envs(self.environment.values());
        command
    }
}

/// Runs a command with `input` on stdin. Returns its stdout, or the reason for its failure.
pub(crate) async fn run_capturing_stdout(
    line: &CommandLine,
    input: &[u8],
) -> Result<String, String> {
    let output = run_with_timeout(line.to_command(), input).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command, and returns its stdout followed by its stderr.
pub(crate) async fn run_capturing_output(
    line: &CommandLine,
    input: &[u8],
) -> Result<String, String> {
    let output = run_with_timeout(line.to_command(), input).await?;
    let both = [output.stdout, output.stderr].concat();
    Ok(String::from_utf8_lossy(&both).into_owned())
}

/// Runs a command that changes containers. No timeout applies, since the command's duration depends
/// on the container timeouts that the user has configured.
pub(crate) async fn run_without_timeout(line: &CommandLine) -> Result<(), String> {
    let mut command = line.to_command();
    // Use a separate process group, so that Ctrl-C in a terminal does not reach the command.
    command.process_group(0);
    let outcome = command.stdin(Stdio::null()).output().await;
    check_exit_status(command.as_std(), outcome).map(drop)
}

pub(super) async fn run_with_timeout(mut command: Command, input: &[u8]) -> Result<Output, String> {
    match output_with_timeout(&mut command, input, COMMAND_TIMEOUT).await {
        Ok(outcome) => check_exit_status(command.as_std(), outcome),
        Err(_) => Err(format!(
            "{} timed out after {COMMAND_TIMEOUT:?}",
            command.as_std().get_program().display()
        )),
    }
}
