//! The programs that a session runs for short requests.

use std::{
    io::{self, Write as _},
    process::{Command, Stdio},
};

use compose::programs::Compose;
use fleet::transport::inbox::Inbox;
use host::programs::program_output::complaint;
use problem::Error;

use crate::terminal::output::tell;

/// Returns the output and the messages of a program that has succeeded.
pub(super) fn output(command: &mut Command, input: &str) -> io::Result<(String, String)> {
    let program = command.get_program().display().to_string();
    let child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child =
        child.map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that has stopped reading gives the better reason.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    match complaint(&program, &output) {
        Some(complaint) => Err(io::Error::other(complaint)),
        None => Ok((text(&output.stdout), text(&output.stderr))),
    }
}

pub(super) fn docker(arguments: &[&str]) -> io::Result<String> {
    Ok(output(Command::new("docker").args(arguments), "")?.0)
}

/// The line goes to the standard input, where no other user sees it.
pub(super) fn join(sidecar: &mut Command, line: &str) -> io::Result<()> {
    let (_, messages) = output(sidecar.arg("join"), line)?;
    messages.lines().for_each(tell);
    Ok(())
}

/// Compose finds the containers by the project's name alone.
pub(super) async fn logs(
    project: &str,
    flags: &[String],
    services: &[String],
    inbox: &Inbox,
) -> Result<(), Error> {
    if services.is_empty() {
        return Ok(());
    }
    std::env::set_current_dir("/")?;
    let (compose, _) = Compose::find(Some(project), &[]).await?;
    let words = compose.with(&[]);
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .args(["--ansi=never", "logs"])
        .args(flags)
        .arg("--")
        .args(services);
    let child = command.stdin(Stdio::null()).stdout(io::stderr()).spawn()?;
    inbox.supervise(&child);
    let status = inbox.wait(child)?;
    if !status.success() {
        return Err(Error::msg(format!(
            "`docker compose logs` has ended with {status}"
        )));
    }
    Ok(())
}
