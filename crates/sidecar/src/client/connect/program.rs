//! The program after `--`.

use std::{ffi::OsString, io, os::unix::process::ExitStatusExt as _, process::ExitStatus};

use keys::token::VARIABLE;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

use crate::{client::Failure, logging};

/// Shells add it to the number of the signal that has ended a program.
const SIGNALLED: i32 = 128;

/// Runs a program, and ends this process with its exit code. Returns only if it cannot be run.
pub(super) async fn run(words: &[OsString]) -> Failure {
    match wait_for(words).await {
        Ok(status) => {
            logging::flush();
            let of_signal = status.signal().map(|signal| SIGNALLED + signal);
            std::process::exit(status.code().or(of_signal).unwrap_or(1))
        }
        Err(error) => Failure::no(format!("cannot run {}: {error}", words[0].display())),
    }
}

/// Passes SIGTERM on. Ctrl-C reaches the program through its terminal, and may only mean to cancel a query.
async fn wait_for(words: &[OsString]) -> io::Result<ExitStatus> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut command = Command::new(&words[0]);
    let mut child = command.args(&words[1..]).env_remove(VARIABLE).spawn()?;
    loop {
        tokio::select! {
            status = child.wait() => return status,
            Some(()) = terminate.recv() => {
                if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    kill_process(pid, Signal::TERM)?;
                }
            }
        }
    }
}
