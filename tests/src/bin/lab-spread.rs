//! The program in the containers of `blackbox::spread`.
//!
//! | arguments | effect |
//! |---|---|
//! | `serve NAME PORT…` | answers each connection with its identity: the name, and the variable `BUILD` of its image |
//! | `ask NAME HOST:PORT…` | prints its identity, and `HOST:PORT ANSWER at ADDRESS` for each address that answers |

use std::{
    env,
    io::{
        self,
        ErrorKind::{TimedOut, WouldBlock},
        Write as _,
    },
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _},
    thread,
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(2);

fn main() -> io::Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let identity = |name| format!("{name}/{}", env::var("BUILD").unwrap_or_default());
    match &arguments[..] {
        [command, name, ports @ ..] if command == "serve" => serve(&identity(name), ports),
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

fn serve(identity: &str, ports: &[String]) -> io::Result<()> {
    for port in ports {
        let port: u16 = port.parse().map_err(io::Error::other)?;
        let (listener, identity) = (
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?,
            identity.to_owned(),
        );
        thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                // A health check hangs up at once.
                let _ = client.write_all(identity.as_bytes());
            }
        });
    }
    loop {
        thread::park();
    }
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
