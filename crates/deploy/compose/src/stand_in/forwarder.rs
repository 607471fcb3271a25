//! The forwarder process: `sidecar stand-in-forwarder ADDRESS… PORT…`. It forwards each TCP
//! connection to the same port on one of the addresses, and exits once no client uses it.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore},
    task::JoinSet,
    time::{sleep, timeout},
};

/// How long the forwarder waits without any connection before it exits. The time is just above the
/// ten minutes for which Docker's DNS lets a client cache an address.
const IDLE_EXIT_TIMEOUT: Duration = Duration::from_secs(11 * 60);
const TARGET_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failed `accept`, as when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of open connections. Further clients wait in the listen backlog.
const CONNECTIONS_MAX: usize = 8192;

struct Forwarder {
    targets: Vec<IpAddr>,
    permits: Arc<Semaphore>,
    /// Notified for each connection that reaches a target, which resets the idle timeout.
    used: Notify,
}

pub(super) async fn run(arguments: &[String]) -> io::Result<()> {
    let mut targets = Vec::new();
    let mut listeners = Vec::new();
    for argument in arguments {
        match (argument.parse(), argument.parse()) {
            (Ok(address), _) => targets.push(address),
            (_, Ok(port)) => listeners.push((listen(port).await?, port)),
            _ => {
                return Err(io::Error::other(format!(
                    "expected an IP address or a port, got {argument:?}"
                )));
            }
        }
    }
    serve(listeners, targets, IDLE_EXIT_TIMEOUT).await;
    Ok(())
}

async fn listen(port: u16) -> io::Result<TcpListener> {
    // An IPv6 socket accepts IPv4 connections too. Fall back to IPv4 if the kernel lacks IPv6.
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
    }
}

/// Forwards each listener to its paired target port. Returns once no connection is open and none
/// has arrived for `idle_time`.
async fn serve(listeners: Vec<(TcpListener, u16)>, targets: Vec<IpAddr>, idle_time: Duration) {
    let forwarder = Arc::new(Forwarder {
        targets,
        permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        used: Notify::new(),
    });
    let mut tasks = JoinSet::new();
    for (listener, port) in listeners {
        tasks.spawn(forwarder.clone().accept_and_forward(listener, port));
    }
    while timeout(idle_time, forwarder.used.notified()).await.is_ok()
        || forwarder.permits.available_permits() < CONNECTIONS_MAX
    {}
}

impl Forwarder {
    async fn accept_and_forward(self: Arc<Self>, listener: TcpListener, port: u16) {
        for number in (0..self.targets.len()).cycle() {
            let Ok((client, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let permit = self.permits.clone().acquire_owned().await;
            let forwarder = self.clone();
            tokio::spawn(async move {
                // Ignore errors: the client just sees its connection close.
                let _ = forwarder.forward(client, port, number).await;
                drop(permit);
            });
        }
    }

    /// Forwards a client's connection to the first target that accepts it. The targets are tried in
    /// turn, beginning at index `first`.
    async fn forward(&self, mut client: TcpStream, port: u16, first: usize) -> io::Result<()> {
        let (earlier, later) = self.targets.split_at(first);
        for target in later.iter().chain(earlier) {
            let connected =
                timeout(TARGET_CONNECT_TIMEOUT, TcpStream::connect((*target, port))).await;
            if let Ok(Ok(mut server)) = connected {
                self.used.notify_one();
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                return copy_bidirectional(&mut client, &mut server).await.map(drop);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn connection_reaches_a_target_that_listens_and_delays_the_exit() {
        let idle_time = Duration::from_millis(50);
        let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let (listener, server) = (bind().await.unwrap(), bind().await.unwrap());
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let listeners = vec![(listener, server.local_addr().unwrap().port())];
        let targets = vec![Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()];
        let mut forwarder = tokio::spawn(serve(listeners, targets, idle_time));

        let (mut accepted, _) = server.accept().await.unwrap();
        assert!(timeout(idle_time * 4, &mut forwarder).await.is_err());
        client.write_u8(7).await.unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
        drop((client, accepted));
        forwarder.await.unwrap();
    }
}
