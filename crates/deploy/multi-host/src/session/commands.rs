//! The external commands that a session runs for simple requests.

use std::{
    io,
    process::{Command, Stdio},
    rc::Rc,
};

use compose::{compose_cli::ComposeCli, console::Console, files::ForwardedVariables};
use problem::Error;
use sys::subprocess::program_output::run_blocking_with_input;

use crate::transport::SessionInput;

/// Runs `sidecar join`. The secret invitation `line` is passed on stdin, where no other user can
/// see it.
pub(super) fn run_join(sidecar: &mut Command, line: &str, console: Console) -> io::Result<()> {
    let messages = run_blocking_with_input(sidecar.arg("join"), line)?.stderr;
    String::from_utf8_lossy(&messages)
        .trim()
        .lines()
        .for_each(console.line);
    Ok(())
}

/// Runs `sidecar invite`, and returns the join line.
pub(super) fn run_invite(sidecar: &mut Command) -> io::Result<String> {
    let line = run_blocking_with_input(sidecar.arg("invite"), "")?.stdout;
    Ok(String::from_utf8_lossy(&line).trim().to_owned())
}

/// Runs `docker compose logs`, which finds the containers by the project name alone.
pub(super) async fn run_compose_logs(
    project: &str,
    flags: &[String],
    services: &[String],
    input: &SessionInput,
) -> Result<(), Error> {
    if services.is_empty() {
        return Ok(());
    }
    std::env::set_current_dir("/")?;
    let compose = ComposeCli::find_installed(
        Some(project),
        &[],
        &ForwardedVariables::default(),
        Rc::default(),
    )
    .await?;
    let args = compose.command_with_files(&[]).args;
    let mut command = Command::new(&args[0]);
    command
        .args(&args[1..])
        .args(["--ansi=never", "logs"])
        .args(flags)
        .arg("--")
        .args(services);
    let child = command.stdin(Stdio::null()).stdout(io::stderr()).spawn()?;
    input.terminate_child_on_close(&child);
    let status = input.wait_for_child(child)?;
    if !status.success() {
        return Err(Error::msg(format!(
            "`docker compose logs` failed ({status})"
        )));
    }
    Ok(())
}
