//! Chooses the source ports of connections to one instance, to avoid running out of ports.
//!
//! The side that closes a connection first keeps its address pair in TIME_WAIT for a minute. That
//! side is often the proxy, since it forwards the client's close. The kernel does not pick such a
//! port again, which limits one instance to 470 connections a second.
//!
//! However, Linux lets a socket that is explicitly *bound* to the port reuse it at once, if the old
//! connection had TCP timestamps (`tcp_twsk_unique`, RFC 6191). This module uses that, so every
//! connection can still close gracefully. Closing with a reset would also avoid TIME_WAIT, but it
//! can discard data, and servers log it as an error.
//!
//! A bound port is unavailable to other processes. So the proxy lets the kernel pick ports while it
//! has plenty, and binds only a few ports, which all instances share. With the default port range,
//! binding begins at about 120 connections a second to one instance.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use tokio::net::{TcpSocket, TcpStream};

use crate::{builtin::limits::ephemeral_ports::EphemeralPortRange, lock};

/// Duration of TIME_WAIT on Linux.
const TIME_WAIT_PERIOD: Duration = Duration::from_secs(60);
/// In each TIME_WAIT period, the kernel picks the source ports until one in this many ephemeral
/// ports has been used. After that, the proxy binds ports explicitly.
///
/// The share is small because the kernel's search for a free port gets slow once half of the range
/// is used. Up to four such shares can be in TIME_WAIT at once: those of two periods, for both
/// local clients and tunnels.
const KERNEL_PORTS_DIVISOR: usize = 8;
/// Number of source ports that a connection tries to bind before it lets the kernel pick one.
const BIND_ATTEMPTS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(in crate::builtin) struct SourcePortAllocator(Mutex<SourcePortState>);

#[derive(Debug, Default)]
struct SourcePortState {
    window: Option<TimeWaitWindow>,
    /// Index in [`EphemeralPortRange::explicit_source_ports`] of the source port that was tried
    /// last.
    next: usize,
}

/// Counts the connections in one period whose source port the kernel picked.
#[derive(Debug)]
struct TimeWaitWindow {
    start: Instant,
    count: usize,
    /// Source address of the latest connection. Explicit source ports are bound on this IP, since
    /// binding them on all addresses would conflict with the clients on this host.
    source: SocketAddr,
}

impl SourcePortAllocator {
    /// Connects to an instance, binding a source port explicitly if ports are scarce. `create`
    /// returns a new socket and the address to connect it to.
    pub(in crate::builtin) async fn connect(
        &self,
        range: &EphemeralPortRange,
        create: impl Fn() -> io::Result<(TcpSocket, SocketAddr)>,
    ) -> io::Result<TcpStream> {
        for _ in 0..BIND_ATTEMPTS_MAX {
            let Some(source) = lock(&self.0).next_address_to_bind(range, Instant::now()) else {
                break;
            };
            let (socket, destination) = create()?;
            socket.set_reuseaddr(true)?;
            // Skip a source address that equals the destination, since the socket would connect to
            // itself.
            if source == destination || socket.bind(source).is_err() {
                continue;
            }
            match socket.connect(destination).await {
                // An earlier connection from this port is still open, so try the next port.
                Err(error) if is_port_unavailable(&error) => {}
                connected => return connected,
            }
        }
        let (socket, destination) = create()?;
        let stream = socket.connect(destination).await?;
        let source = stream.local_addr()?;
        lock(&self.0).count_kernel_port(source, Instant::now());
        Ok(stream)
    }
}

/// Returns whether a socket could not get its port.
pub(in crate::builtin) fn is_port_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AddrNotAvailable | ErrorKind::AddrInUse
    )
}

impl SourcePortState {
    /// Returns the address to bind; `None` if the system is to choose.
    fn next_address_to_bind(
        &mut self,
        range: &EphemeralPortRange,
        now: Instant,
    ) -> Option<SocketAddr> {
        let window = self.current_window(now)?;
        if window.count < range.count / KERNEL_PORTS_DIVISOR {
            return None;
        }
        let mut source = window.source;
        self.next = (self.next + 1).checked_rem(range.explicit_source_ports.len())?;
        source.set_port(range.explicit_source_ports[self.next]);
        Some(source)
    }

    /// Counts a connection whose source port the kernel has chosen.
    fn count_kernel_port(&mut self, source: SocketAddr, now: Instant) {
        let (start, count) = self
            .current_window(now)
            .map_or((now, 0), |window| (window.start, window.count));
        self.window = Some(TimeWaitWindow {
            start,
            count: count + 1,
            source,
        });
    }

    fn current_window(&self, now: Instant) -> Option<&TimeWaitWindow> {
        let is_current = |window: &&TimeWaitWindow| {
            now.saturating_duration_since(window.start) < TIME_WAIT_PERIOD
        };
        self.window.as_ref().filter(is_current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_chooses_a_share_of_the_range_in_each_period() {
        let range = EphemeralPortRange {
            count: 2 * KERNEL_PORTS_DIVISOR,
            explicit_source_ports: vec![7, 5],
        };
        let (mut state, start) = (SourcePortState::default(), Instant::now());
        let at = |port| SocketAddr::from(([10, 0, 0, 1], port));
        for now in [start, start + TIME_WAIT_PERIOD] {
            for port in [2, 4] {
                assert_eq!(state.next_address_to_bind(&range, now), None);
                state.count_kernel_port(at(port), now);
            }
            let sources =
                [(); 4].map(|()| state.next_address_to_bind(&range, now + TIME_WAIT_PERIOD / 2));
            assert_eq!(sources, [5, 7, 5, 7].map(|port| Some(at(port))));
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn port_serves_again_after_an_orderly_close_but_not_before() {
        use tokio::{
            io::{AsyncReadExt as _, AsyncWriteExt as _},
            net::TcpListener,
        };

        // Outside the range of the system, so that no other test gets it.
        const OWN: u16 = 61_357;
        let range = EphemeralPortRange {
            count: 0,
            explicit_source_ports: vec![OWN],
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (ports, address) = (
            SourcePortAllocator::default(),
            listener.local_addr().unwrap(),
        );
        let connect = async || {
            let create = || Ok((TcpSocket::new_v4()?, address));
            let client = ports.connect(&range, create).await.unwrap();
            let (server, source) = listener.accept().await.unwrap();
            (client, server, source.port())
        };
        assert_ne!(connect().await.2, OWN);
        for _ in 0..3 {
            let (mut client, mut server, port) = connect().await;
            assert_eq!(port, OWN);
            client.shutdown().await.unwrap();
            assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
            assert_ne!(connect().await.2, OWN, "an answer is pending");
            server.write_all(b"answer").await.unwrap();
            drop(server);
            assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), 6);
        }
    }
}
