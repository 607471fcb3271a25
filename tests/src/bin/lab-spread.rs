//! The program in the containers of `blackbox::spread`.
//!
//! | arguments | effect |
//! |---|---|
//! | `serve NAME PORT…` | prints `ready`, and answers each connection with its identity: `NAME/$BUILD#$IMAGE_RELEASE.$FILE_RELEASE` |
//! | `hook KIND NAME` | writes its kind and its identity to the journal |
//! | `check PORT…` | fails unless these ports of its container answer |
//! | `ask NAME HOST:PORT…` | prints its identity, and `HOST:PORT ANSWER at ADDRESS` for each address that answers |
//!
//! | variable | effect on `serve` |
//! |---|---|
//! | `SIDE_PORT` | opens this port some time before the others |
//! | `PID_FILE` | does not start if this file exists, and removes it at SIGTERM |
//! | `LEDGER` | keeps rewriting this file from memory, each time with a further record, which it then acknowledges in the journal |
//! | `JOURNAL` | the journal: a log that also has each start |
//! | `FAULT=NAME:KIND` | breaks the server of that name: `Crash`, `OnlySidePort` or `WrongPort` |

use std::{
    env,
    fs::{self, File},
    io::{
        self,
        ErrorKind::{TimedOut, WouldBlock},
        Write as _,
    },
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use tokio::signal::unix::{SignalKind, signal};

const TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which only the side port is open.
const WARM_UP: Duration = Duration::from_millis(500);
/// The side port of a broken release whose predecessor had none.
const NEW_SIDE_PORT: &str = "9101";
const WRONG_PORT: &str = "3000";
const RECORD_INTERVAL: Duration = Duration::from_millis(100);

fn main() -> io::Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    match &arguments[..] {
        [command, name, ports @ ..] if command == "serve" => serve(name, ports),
        [command, kind, name] if command == "hook" => note(kind, &identity(name)),
        [command, ports @ ..] if command == "check" => ports.iter().try_for_each(|port| {
            let port = port.parse().map_err(io::Error::other)?;
            answer_of((Ipv4Addr::LOCALHOST, port).into()).map(drop)
        }),
        [command, name, targets @ ..] if command == "ask" => {
            thread::scope(|scope| {
                for target in targets {
                    scope.spawn(|| ask(target));
                }
            });
            writeln!(io::stdout(), "program {} at home", identity(name))
        }
        _ => Err(io::Error::other(format!("unknown arguments {arguments:?}"))),
    }
}

fn identity(name: &str) -> String {
    let [build, image, file] = ["BUILD", "IMAGE_RELEASE", "FILE_RELEASE"]
        .map(|variable| env::var(variable).unwrap_or_else(|_| "0".to_owned()));
    format!("{name}/{build}#{image}.{file}")
}

#[tokio::main(flavor = "current_thread")]
async fn serve(name: &str, ports: &[String]) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let pid_file = env::var_os("PID_FILE");
    if let Some(path) = &pid_file {
        let mut file = File::create_new(path)
            .map_err(|error| io::Error::other(format!("pid file {path:?}: {error}")))?;
        writeln!(file, "{}", std::process::id())?;
    }
    writeln!(io::stdout(), "starting")?;
    note("start", &identity(name))?;
    open_ports(name, ports)?;
    if let Ok(path) = env::var("LEDGER") {
        let records = fs::read_to_string(&path)?;
        thread::spawn(move || keep_writing(&path, records));
    }
    writeln!(io::stdout(), "ready")?;
    terminate.recv().await;
    pid_file.map_or(Ok(()), fs::remove_file)
}

fn note(event: &str, subject: &str) -> io::Result<()> {
    let Some(path) = env::var_os("JOURNAL") else {
        return Ok(());
    };
    let mut journal = File::options().create(true).append(true).open(path)?;
    journal.write_all(format!("{event} {subject}\n").as_bytes())
}

fn keep_writing(path: &str, mut records: String) -> io::Result<()> {
    loop {
        let record = UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos()
            .to_string();
        records += &format!("{record}\n");
        // The file is not truncated, so a kill loses nothing.
        let mut file = File::options().write(true).open(path)?;
        file.write_all(records.as_bytes())?;
        note("saved", &record)?;
        thread::sleep(RECORD_INTERVAL);
    }
}

fn open_ports(name: &str, ports: &[String]) -> io::Result<()> {
    let fault = env::var("FAULT").unwrap_or_default();
    let side_port = env::var("SIDE_PORT").ok();
    if let Some(port) = &side_port {
        listen(name, port)?;
        thread::sleep(WARM_UP);
    }
    match fault.strip_prefix(&format!("{name}:")) {
        None => ports.iter().try_for_each(|port| listen(name, port)),
        Some("OnlySidePort") if side_port.is_some() => Ok(()),
        Some("OnlySidePort") => listen(name, NEW_SIDE_PORT),
        Some("WrongPort") => listen(name, WRONG_PORT),
        Some(kind) => Err(io::Error::other(kind)),
    }
}

fn listen(name: &str, port: &str) -> io::Result<()> {
    let port: u16 = port.parse().map_err(io::Error::other)?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
    let identity = identity(name);
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            // A health check hangs up at once.
            let _ = client.write_all(identity.as_bytes());
        }
    });
    Ok(())
}

#[allow(
    clippy::disallowed_methods,
    reason = "it resolves names as applications do"
)]
fn ask(target: &str) -> io::Result<()> {
    for address in target.to_socket_addrs()? {
        let answer = match answer_of(address) {
            Err(error) if matches!(error.kind(), WouldBlock | TimedOut) => "hangs".to_owned(),
            outcome => outcome.unwrap_or_default(),
        };
        if !answer.is_empty() {
            writeln!(io::stdout(), "{target} {answer} at {address}")?;
        }
    }
    Ok(())
}

fn answer_of(address: SocketAddr) -> io::Result<String> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    io::read_to_string(stream)
}
