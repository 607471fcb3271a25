//! The connection to a host, through the system's `ssh`.

use std::{
    env,
    io::{self, BufRead, BufReader, IsTerminal as _, Read as _, Write},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use problem::{Error, Problem};
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};
use sys::{
    lock,
    subprocess::lines::{LINE_BYTES_MAX, next_line},
};

use super::{
    frames::{Frame, HEARTBEAT_INTERVAL, HELLO_LINE_PREFIX, PROTOCOL_VERSION},
    login_error,
    session::{Connection, InputCloser, Session},
    ssh_config::SshConfig,
};
use crate::messages::SessionOptions;

const SHELL_PATH: &str = "/bin/sh";

/// Maximum number of lines that the login shell may print before the session's hello line.
const LINES_BEFORE_HELLO_MAX: usize = 1000;
/// How long to wait for the last stderr output after `ssh` has exited. The wait must be limited,
/// because a `ControlPersist` master or a `ProxyCommand` may keep the pipe open.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of parallel logins. A jump host starts dropping connections at ten.
const PARALLEL_LOGINS_MAX: usize = 8;

/// Prints a line of output from a host.
pub type LinePrinter = fn(host: &str, line: &str);

#[derive(Debug)]
struct SshConnection {
    destination: String,
    ssh: Child,
    /// The stdin of `ssh`; `None` once it is closed.
    input: Arc<Mutex<Option<ChildStdin>>>,
    output: BufReader<ChildStdout>,
    /// The stderr lines before the session's hello, used to explain a failed login. `None` after
    /// the hello.
    login_lines: Arc<Mutex<Option<Vec<String>>>>,
    stderr_printer: JoinHandle<()>,
}

/// Returns the `ssh` command that starts `sidecar session` on a host.
pub fn session_command(destination: &str, flags: &[&str], options: &SessionOptions) -> Command {
    session_command_with_config(&SshConfig::read(destination), flags, options)
}

fn session_command_with_config(
    config: &SshConfig<'_>,
    flags: &[&str],
    options: &SessionOptions,
) -> Command {
    let mut ssh = Command::new("ssh");
    ssh.args(config.option_overrides()).args(flags);
    ssh.args([
        "--",
        config.destination,
        "sidecar",
        "session",
        &options.encode(),
    ]);
    ssh
}

/// Runs a session that [marks its output](SessionOptions::marks_output), and drops what the login
/// shell prints before that. Returns the exit code of the remote command.
pub fn run_stripping_banner(mut ssh: Command) -> io::Result<i32> {
    let mut ssh = ssh.stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(ssh.stdout.take().expect("it is piped"));
    let copied = read_hello(&mut output).map(|_| io::copy(&mut output, &mut BlockingStdout));
    drop(output);
    let code = ssh.wait()?.code().unwrap_or(255);
    match copied {
        Some(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        None if code == 0 => Err(io::Error::other(
            "the host did not mark the start of the output",
        )),
        _ => Ok(code),
    }
}

/// Unbuffered stdout that blocks until it is writable. Plain writes can fail with `EAGAIN`: with
/// `2>&1`, stdout shares its open file with stderr, which `ssh` makes non-blocking.
struct BlockingStdout;

impl Write for BlockingStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let output = rustix::stdio::stdout();
        loop {
            match rustix::io::write(output, bytes) {
                Err(Errno::AGAIN) => poll(&mut [PollFd::new(&output, PollFlags::OUT)], None)?,
                written => return Ok(written?),
            };
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct SessionHelloLine {
    protocol: String,
    has_banner: bool,
}

fn read_hello(output: &mut dyn BufRead) -> Option<SessionHelloLine> {
    let mut has_banner = false;
    for number in 0..LINES_BEFORE_HELLO_MAX {
        let mut line = Vec::new();
        output
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .ok()
            .filter(|length| *length > 0)?;
        if let Some(protocol) = String::from_utf8_lossy(&line).strip_prefix(HELLO_LINE_PREFIX) {
            return Some(SessionHelloLine {
                protocol: protocol.trim_end().to_owned(),
                has_banner,
            });
        }
        // The session prints one newline before its hello line. Any other output is a banner from
        // the login shell.
        has_banner |= number > 0 || line != b"\n";
    }
    None
}

/// Logs in to several hosts in parallel. Logins that need a prompt, such as for a password, are
/// then retried one by one.
pub fn open_sessions(
    destinations: &[&str],
    options: &SessionOptions,
    print: LinePrinter,
) -> Vec<Result<Session, Error>> {
    let mut sessions = Vec::new();
    for batch in destinations.chunks(PARALLEL_LOGINS_MAX) {
        let started: Vec<_> = batch
            .iter()
            .map(|destination| {
                let config = SshConfig::read(destination);
                let ssh = session_command_with_config(&config, &["-T", "-oBatchMode=yes"], options);
                SshConnection::start(destination, shield_from_ctrl_c(ssh, &config), print)
            })
            .collect();
        sessions.extend(started.into_iter().map(|session| session?.await_hello()));
    }
    for (session, destination) in sessions.iter_mut().zip(destinations) {
        if session.is_err() && io::stdin().is_terminal() {
            *session = SshConnection::start(
                destination,
                session_command(destination, &["-T"], options),
                print,
            )
            .and_then(SshConnection::await_hello);
        }
    }
    sessions
}

/// Keeps the terminal's Ctrl-C from killing `ssh`, so that the user still sees the output of the
/// rollback that follows. `ssh` still exits when its stdin is closed.
fn shield_from_ctrl_c(mut ssh: Command, config: &SshConfig<'_>) -> Command {
    // An `ssh` that uses a `ControlMaster` handles SIGINT even if the signal was set to be ignored.
    // Put it in its own process group instead, which Ctrl-C does not reach.
    if config.can_multiplex_silently() {
        ssh.process_group(0);
        return ssh;
    }
    let path = env::var_os("PATH").unwrap_or_default();
    // Do not wrap the command in a shell if `ssh` is not installed. The shell's "command not found"
    // exit code would be mistaken for a remote host that lacks `sidecar`.
    if !Path::new(SHELL_PATH).exists()
        || !env::split_paths(&path).any(|directory| directory.join(ssh.get_program()).exists())
    {
        return ssh;
    }
    let mut shell = Command::new(SHELL_PATH);
    shell
        .args(["-c", r#"trap '' INT; exec "$0" "$@""#])
        .arg(ssh.get_program())
        .args(ssh.get_args());
    shell
}

impl SshConnection {
    fn start(destination: &str, mut ssh: Command, print: LinePrinter) -> Result<Self, Error> {
        ssh.stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut ssh = ssh.spawn().map_err(|error| {
            Problem::failed(destination, "cannot run ssh")
                .with_cause(error)
                .with_remedy("install the OpenSSH client on your machine")
        })?;
        let input = Arc::new(Mutex::new(ssh.stdin.take()));
        let output = BufReader::new(ssh.stdout.take().expect("it is piped"));
        let mut messages = BufReader::new(ssh.stderr.take().expect("it is piped"));
        let login_lines = Arc::new(Mutex::new(Some(Vec::new())));

        let (host, kept) = (destination.to_owned(), Arc::clone(&login_lines));
        let printing = thread::spawn(move || {
            while let Some(line) = next_line(&mut messages) {
                match &mut *lock(&kept) {
                    Some(kept) if kept.len() < LINES_BEFORE_HELLO_MAX => kept.push(line),
                    _ => print(&host, &line),
                }
            }
        });
        let shared = Arc::clone(&input);
        thread::spawn(move || {
            while write_frame(&shared, &Frame::Heartbeat).is_ok() {
                thread::sleep(HEARTBEAT_INTERVAL);
            }
        });
        Ok(Self {
            destination: destination.to_owned(),
            ssh,
            input,
            output,
            login_lines,
            stderr_printer: printing,
        })
    }

    fn await_hello(mut self) -> Result<Session, Error> {
        match read_hello(&mut self.output) {
            None => Err(self.wait_for_login_error().into()),
            Some(SessionHelloLine { protocol, .. }) if protocol != PROTOCOL_VERSION => {
                let problem = Problem::failed(
                    &self.destination,
                    format!(
                        "{} runs an incompatible version of sidecar",
                        self.destination
                    ),
                )
                .with_cause(format!(
                    "expected protocol version {PROTOCOL_VERSION}, got {protocol}"
                ));
                Err(problem
                    .with_remedy("install the same version on your machine and on all hosts")
                    .into())
            }
            Some(SessionHelloLine { has_banner, .. }) => {
                *lock(&self.login_lines) = None;
                Ok(Session {
                    destination: self.destination.clone(),

                    has_banner,
                    connection: Box::new(self),
                })
            }
        }
    }

    fn wait_for_login_error(&mut self) -> Problem {
        let code = self.close_and_wait_for_exit();
        let lines = lock(&self.login_lines).take().unwrap_or_default();
        login_error::explain_login_failure(&self.destination, code, &lines.join(" "))
    }

    /// Closes the input, waits for `ssh` to exit, and returns its exit code.
    fn close_and_wait_for_exit(&mut self) -> Option<i32> {
        self.input.close();
        // Drain the output, so that a host that is still sending does not block.
        let _ = io::copy(&mut self.output, &mut io::sink());
        let status = self.ssh.wait();
        let mut last_print = Instant::now();
        while !self.stderr_printer.is_finished() && last_print.elapsed() < STDERR_DRAIN_TIMEOUT {
            // Restart the timeout while the printing thread is busy, which is the case while it
            // holds the `login_lines` mutex. Printing can take arbitrarily long if the output goes
            // to a pager.
            if self.login_lines.try_lock().is_err() {
                last_print = Instant::now();
            }
            thread::sleep(Duration::from_millis(1));
        }
        status.ok()?.code()
    }
}

impl Connection for SshConnection {
    fn write(&self, frame: &Frame) -> io::Result<()> {
        write_frame(&self.input, frame)
    }

    fn read(&mut self) -> io::Result<Frame> {
        Frame::read(&mut self.output)
    }

    fn input_closer(&self) -> Arc<dyn InputCloser> {
        self.input.clone()
    }
}

impl InputCloser for Mutex<Option<ChildStdin>> {
    fn close(&self) {
        *lock(self) = None;
    }
}

impl Drop for SshConnection {
    fn drop(&mut self) {
        self.close_and_wait_for_exit();
    }
}

fn write_frame(input: &Mutex<Option<ChildStdin>>, frame: &Frame) -> io::Result<()> {
    frame.write(lock(input).as_mut().ok_or(io::ErrorKind::BrokenPipe)?)
}
