//! Runs the command given after `--`, and handles the signals that stop `sidecar connect` or are
//! forwarded to that command.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, ErrorKind},
    os::unix::process::ExitStatusExt as _,
    process::ExitStatus,
};

use keys::token::TOKEN_ENV_VAR;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::Command,
    signal::unix::{self, SignalKind, signal},
};

use crate::terminal::output::print_to_stderr;

/// Exit codes that follow the shell's conventions: for a program that cannot be run, and for one
/// that is not found. If a signal kills the program, the code is the base plus the signal's number.
const EXIT_NOT_RUNNABLE: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
const EXIT_SIGNAL_BASE: i32 = 128;

/// Listens for SIGTERM and SIGINT. SIGHUP keeps its inherited action, so `sidecar connect` exits
/// when its terminal closes, except under `nohup`.
#[derive(Debug)]
pub(super) struct ShutdownSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl ShutdownSignals {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::INT,
        }
    }
}

/// Runs a program, and returns its exit code.
pub(super) async fn run_child_program(
    command_line: &[OsString],
    signals: &mut ShutdownSignals,
) -> i32 {
    match run_forwarding_signals(command_line, signals).await {
        Ok(status) => {
            let of_signal = status.signal().map(|signal| EXIT_SIGNAL_BASE + signal);
            status.code().or(of_signal).unwrap_or(1)
        }
        Err(error) => {
            print_to_stderr(&format!(
                "cannot run {}: {error}",
                command_line[0].display()
            ));
            match error.kind() {
                ErrorKind::NotFound => EXIT_NOT_FOUND,
                _ => EXIT_NOT_RUNNABLE,
            }
        }
    }
}

/// Runs the child command, and forwards signals to it instead of exiting: the child may still need
/// the forwarded ports while it shuts down.
async fn run_forwarding_signals(
    command_line: &[OsString],
    signals: &mut ShutdownSignals,
) -> io::Result<ExitStatus> {
    let mut command = Command::new(&command_line[0]);
    let mut child = command
        .args(&command_line[1..])
        .env_remove(TOKEN_ENV_VAR)
        .spawn()?;
    // Handle SIGHUP only after the spawn, so that under `nohup` the program inherits the ignored
    // signal.
    let mut hangup = signal(SignalKind::hangup())?;
    let has_terminal = File::open("/dev/tty").is_ok();
    loop {
        let signal = tokio::select! {
            status = child.wait() => return status,
            signal = signals.next() => signal,
            _ = hangup.recv() => Signal::HUP,
        };
        // Do not forward SIGINT if there is a terminal, which has already sent it to the program. A
        // second SIGINT would kill a program such as a database client that is cancelling a query.
        let is_from_terminal = has_terminal && signal == Signal::INT;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        if let Some(pid) = pid.filter(|_| !is_from_terminal) {
            kill_process(pid, signal)?;
        }
    }
}
