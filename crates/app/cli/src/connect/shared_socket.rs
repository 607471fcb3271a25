//! Lets `sidecar connect` on a cluster member reach a port of a Compose project. This process opens
//! a listening socket and hands it to the host's proxy, in the same way as a stand-in container.
//! Access is therefore enforced by the proxy, which accepts sockets only from root and from the
//! agent's user.

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener, UdpSocket},
    os::fd::{AsFd as _, OwnedFd},
    path::PathBuf,
    time::Duration,
};

use api::schema::StandInMountDirectory;
use catalog::Protocol;
use compose::daemon;
use guest::GuestPublisher;
use net::linux::stand_in::{Message, PORT_NOT_REQUESTED_REASON, PROTOCOL_VERSION, StandInChannel};
use problem::{CommandExitCode, Error, Problem, shell_quote};
use routes::PortKey;
use tokio::time::{Instant, sleep, timeout};

/// Timeout for the agent's proxy to accept the socket. It includes time for the proxy to start,
/// because the proxy may not run until a project has its first service.
const SOCKET_HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to hand the socket to a proxy process. Meanwhile, clients wait in the
/// socket's listen backlog.
const HANDOVER_RETRY_DELAY: Duration = Duration::from_millis(200);

struct ProxyServedSocket {
    /// Directory of the proxy's socket.
    directory: PathBuf,
    service: String,
    port: PortKey,
    socket: OwnedFd,
}

/// Opens a local socket for a port of a Compose service, and hands it to the agent's proxy. Returns
/// the socket's address. The proxy serves the port there for as long as this process runs.
pub(super) async fn open_shared_socket(
    directory: &StandInMountDirectory,
    service: &str,
    port: PortKey,
) -> Result<SocketAddr, Error> {
    let failure = |error| socket_handover_error(service, port.1, &error);
    let directory = match directory.container == sys::process::container::own_container_id() {
        true => directory.path.clone(),
        false => {
            match daemon::stand_in_dir_on_host(&daemon::docker_client(), directory).await {
                Ok(path) => path,
                Err(failure) if rustix::process::geteuid().is_root() => return Err(failure),
                // This user has no access to the Docker daemon.
                Err(_) => return Err(failure(ErrorKind::PermissionDenied.into())),
            }
        }
    };
    let (socket, address) = bind_local_socket(port.0).map_err(failure)?;
    let shared = ProxyServedSocket {
        directory: directory.into(),
        service: service.to_owned(),
        port,
        socket,
    };
    let deadline = Instant::now() + SOCKET_HANDOVER_TIMEOUT;
    let channel = loop {
        match shared.send_socket_to_proxy().await {
            Ok(channel) => break channel,
            Err(error)
                if error.kind() == ErrorKind::PermissionDenied || deadline <= Instant::now() =>
            {
                return Err(failure(error));
            }
            Err(_) => sleep(HANDOVER_RETRY_DELAY).await,
        }
    };
    sys::task::spawn(shared.resend_after_proxy_restarts(channel));
    Ok(address)
}

fn bind_local_socket(protocol: Protocol) -> io::Result<(OwnedFd, SocketAddr)> {
    let any = SocketAddr::new(GuestPublisher::BIND_ADDRESS, 0);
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

fn socket_handover_error(service: &str, port: u16, error: &io::Error) -> Error {
    let problem = Problem::failed("connect", format!("{service}:{port} is not served"));
    if error.kind() != ErrorKind::PermissionDenied {
        let problem = problem.with_cause(format!("this host's proxy rejected the port: {error}"));
        return Error::new(CommandExitCode::No, problem.with_command("sidecar doctor"));
    }
    let service = shell_quote(service);
    let problem = problem
        .with_cause("only root and the agent's user may expose a project's port on a cluster member")
        .with_remedy(format!(
            "use sudo, or set SIDECAR_JOIN to the join line from `sudo sidecar invite --guest --only {service}`"
        ));
    Error::new(CommandExitCode::Refused, problem)
}

impl ProxyServedSocket {
    /// Hands the socket to the current proxy process.
    async fn send_socket_to_proxy(&self) -> io::Result<StandInChannel> {
        let channel = StandInChannel::connect(&self.directory)?;
        let hello = Message::Hello {
            version: PROTOCOL_VERSION,
            service: self.service.clone(),
            ports: vec![self.port],
            can_close: false,
            partners: Vec::new(),
        };
        channel.send(&hello, None).await?;
        // The proxy responds to the hello message by requesting a socket for each port that the
        // message lists. Wait for its request for this port.
        match timeout(SOCKET_HANDOVER_TIMEOUT, channel.receive()).await?? {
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

    /// Hands the socket over again each time the proxy process is replaced. Never returns.
    async fn resend_after_proxy_restarts(self, mut channel: StandInChannel) {
        loop {
            while let Ok((message, _)) = channel.receive().await {
                if matches!(message, Message::Open(_)) {
                    let rejection = Message::Refused(PORT_NOT_REQUESTED_REASON.to_owned());
                    // Ignore errors: the next read reports them.
                    let _ = channel.send(&rejection, None).await;
                }
            }
            drop(channel);
            channel = loop {
                match self.send_socket_to_proxy().await {
                    Ok(channel) => break channel,
                    Err(_) => sleep(HANDOVER_RETRY_DELAY).await,
                }
            };
        }
    }
}
