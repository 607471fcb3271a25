//! The way from a member to a port of a project: this process lends a socket to the proxy of the host, as a stand-in does. So the
//! proxy decides, and it accepts only root and the agent's user.

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener, UdpSocket},
    os::fd::{AsFd as _, OwnedFd},
    path::PathBuf,
    time::Duration,
};

use api::schema::StandInDirectory;
use catalog::Protocol;
use compose::engine;
use guest::Serving;
use net::linux::stand_in::{Message, StandInChannel, UNWANTED, VERSION};
use problem::{Error, Exit, Problem, shell_word};
use routes::PortKey;
use tokio::time::{Instant, sleep, timeout};

/// Time for the proxy to take the socket. It may start only with the first service of a project.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause between two attempts to reach a proxy. Clients wait in the socket meanwhile.
const RETRY: Duration = Duration::from_millis(200);

struct Loan {
    /// Directory of the proxy's socket.
    directory: PathBuf,
    service: String,
    port: PortKey,
    socket: OwnedFd,
}

/// Returns an address at which the proxy serves a port of a project, for as long as this process runs.
pub(super) async fn lend(
    directory: &StandInDirectory,
    service: &str,
    port: PortKey,
) -> Result<SocketAddr, Error> {
    let failure = |error| failure(service, port.1, &error);
    let directory = match directory.container == sys::process::container::own_id() {
        true => directory.path.clone(),
        false => match engine::host_path(&engine::docker(), directory).await {
            Ok(path) => path,
            Err(failure) if rustix::process::geteuid().is_root() => return Err(failure),
            // This user may not ask the engine.
            Err(_) => return Err(failure(ErrorKind::PermissionDenied.into())),
        },
    };
    let (socket, address) = open(port.0).map_err(failure)?;
    let loan = Loan {
        directory: directory.into(),
        service: service.to_owned(),
        port,
        socket,
    };
    let deadline = Instant::now() + PATIENCE;
    let channel = loop {
        match loan.offer().await {
            Ok(channel) => break channel,
            Err(error)
                if error.kind() == ErrorKind::PermissionDenied || deadline <= Instant::now() =>
            {
                return Err(failure(error));
            }
            Err(_) => sleep(RETRY).await,
        }
    };
    sys::task::spawn(loan.renew(channel));
    Ok(address)
}

fn open(protocol: Protocol) -> io::Result<(OwnedFd, SocketAddr)> {
    let any = SocketAddr::new(Serving::BIND, 0);
    Ok(match protocol {
        Protocol::Tcp => {
            let socket = TcpListener::bind(any)?;
            let address = socket.local_addr()?;
            (socket.into(), address)
        }
        Protocol::Udp => {
            let socket = UdpSocket::bind(any)?;
            let address = socket.local_addr()?;
            (socket.into(), address)
        }
    })
}

fn failure(service: &str, port: u16, error: &io::Error) -> Error {
    let problem = Problem::failed("connect", format!("{service}:{port} is not served"));
    if error.kind() != ErrorKind::PermissionDenied {
        let problem = problem.because(format!("this host's proxy rejected the port: {error}"));
        return Error::new(Exit::No, problem.run("sidecar doctor"));
    }
    let service = shell_word(service);
    let problem = problem
        .because("only root and the agent's user may expose a project's port on a cluster member")
        .fix(format!(
            "use sudo, or set SIDECAR_JOIN to the join line from `sudo sidecar invite --guest --only {service}`"
        ));
    Error::new(Exit::Refused, problem)
}

impl Loan {
    /// Gives the socket to the current proxy.
    async fn offer(&self) -> io::Result<StandInChannel> {
        let channel = StandInChannel::connect(&self.directory)?;
        let hello = Message::Hello {
            version: VERSION,
            service: self.service.clone(),
            ports: vec![self.port],
            can_close: false,
            partners: Vec::new(),
        };
        channel.send(&hello, None).await?;
        // The proxy first asks for the ports of the hello.
        match timeout(PATIENCE, channel.receive()).await?? {
            (Message::Open(port), _) if port == self.port => {}
            (Message::Refused(reason), _) => {
                return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
            }
            _ => return Err(ErrorKind::InvalidData.into()),
        }
        let socket = Some(self.socket.as_fd());
        channel.send(&Message::Socket, socket).await?;
        Ok(channel)
    }

    /// Gives the socket to each later proxy, without end.
    async fn renew(self, mut channel: StandInChannel) {
        loop {
            while let Ok((message, _)) = channel.receive().await {
                if matches!(message, Message::Open(_)) {
                    let refusal = Message::Refused(UNWANTED.to_owned());
                    // An error appears in the next read.
                    let _ = channel.send(&refusal, None).await;
                }
            }
            drop(channel);
            channel = loop {
                match self.offer().await {
                    Ok(channel) => break channel,
                    Err(_) => sleep(RETRY).await,
                }
            };
        }
    }
}
