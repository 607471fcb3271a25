//! Reads the ACK state of TCP connections through sock_diag(7). This distinguishes a host that is
//! gone from an instance that has merely stopped reading, whose kernel still sends ACKs.
//! `TCP_USER_TIMEOUT` cannot be used for this, since it would close the connection in both cases.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use net::linux::{
    netlink::NetlinkError,
    sock_diag::{self, SocketQueryFilter},
};
use tokio::net::TcpStream;

use crate::lost_host_signs::TcpAckState;

/// Interval at which a connection's ACK state is checked for a lost peer.
const PEER_LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A peer may count as lost after this time without an ACK. Most interruptions of a network are
/// over by then.
const TIME_WITHOUT_ACK_MAX: Duration = Duration::from_secs(10);
/// Minimum number of unacknowledged retransmissions before a peer counts as lost.
/// `TIME_WITHOUT_ACK_MAX` alone is not enough, since an idle connection gets no ACKs either. Six
/// retransmissions take at least 12 s: the first follows after 0.2 s, and the backoff doubles each
/// time.
const LOSS_RETRANSMITS_MIN: u8 = 6;

/// Interval between checks of data in flight. The kernel retransmits after 0.2 s at the earliest.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `INET_DIAG_INFO`, an attribute with a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// Selects TCP sockets in `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`, with the `INET_DIAG_INFO`
/// attribute.
const OPEN_TCP_SOCKETS_FILTER: SocketQueryFilter = (6, 1 << (INET_DIAG_INFO - 1), 1 << 1 | 1 << 8);

/// Completes when the peer of `stream` stops acknowledging data. The socket must be in this
/// process's network namespace.
pub(crate) async fn wait_for_peer_loss(stream: &TcpStream) {
    while !TcpAckState::read(stream).is_some_and(TcpAckState::is_peer_lost) {
        tokio::time::sleep(PEER_LOSS_CHECK_INTERVAL).await;
    }
}

/// Waits until the peer has acknowledged all data or the kernel starts to retransmit. Returns
/// `true` in the second case.
pub(crate) async fn wait_for_ack_or_retransmission(stream: &TcpStream) -> bool {
    loop {
        match TcpAckState::read(stream) {
            Some(seen) if seen.retransmissions > 0 => return true,
            Some(seen) if seen.in_flight > 0 => {
                tokio::time::sleep(ACK_POLL_INTERVAL).await;
            }
            _ => return false,
        }
    }
}

/// Returns the peers that have stopped acknowledging data, over all TCP connections in this network
/// namespace.
///
/// # Errors
/// When the sock_diag query fails.
pub fn peers_that_stopped_acking() -> Result<BTreeSet<SocketAddr>, NetlinkError> {
    let mut lost = BTreeSet::new();
    sock_diag::list_sockets(OPEN_TCP_SOCKETS_FILTER, &[], |message| {
        if TcpAckState::parse(message).is_some_and(TcpAckState::is_peer_lost) {
            lost.extend(sock_diag::read_peer_address(message));
        }
    })?;
    Ok(lost)
}

impl TcpAckState {
    /// Returns the state of an open connection in this process's network namespace.
    pub(crate) fn read(stream: &TcpStream) -> Option<Self> {
        let mut seen = None;
        let take = |message: &[u8]| seen = Self::parse(message);
        if let Err(error) = sock_diag::query_socket_of_stream(OPEN_TCP_SOCKETS_FILTER, stream, take)
        {
            tracing::debug!(%error, "cannot read the state of a connection");
        }
        seen
    }

    /// Reads `tcpi_retransmits`, `tcpi_probes`, `tcpi_unacked`, `tcpi_last_data_recv`,
    /// `tcpi_last_ack_recv` and `tcpi_rtt`.
    fn parse(message: &[u8]) -> Option<Self> {
        let info = sock_diag::read_attributes(message)?.get_bytes(INET_DIAG_INFO)?;
        let field = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        let silence = field(52)?.min(field(56)?);
        Some(Self {
            retransmissions: info[2].max(info[3]),
            in_flight: field(24)?,
            since_last_ack: Duration::from_millis(silence.into()),
            round_trip: Duration::from_micros(field(68)?.into()),
        })
    }

    fn is_peer_lost(self) -> bool {
        self.retransmissions >= LOSS_RETRANSMITS_MIN && self.since_last_ack >= TIME_WITHOUT_ACK_MAX
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::AsyncWriteExt as _,
        net::{TcpListener, TcpSocket},
    };

    use super::*;

    /// Connections to containers are bound to their bridge.
    #[tokio::test]
    async fn peer_acknowledges_without_reading_also_through_a_bound_interface() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = listener.local_addr().unwrap();
        for interface in [None, Some(&b"lo"[..])] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind_device(interface).unwrap();
            let mut client = socket.connect(peer).await.unwrap();
            client.write_all(b"x").await.unwrap();
            let seen = TcpAckState::read(&client).expect("the connection is open");
            assert!(seen.since_last_ack < TIME_WITHOUT_ACK_MAX, "{seen:?}");
            client.shutdown().await.unwrap();
            assert!(TcpAckState::read(&client).is_some(), "half of it is open");
            assert!(!peers_that_stopped_acking().unwrap().contains(&peer));
        }
    }

    #[test]
    fn idle_connection_is_not_lost() {
        for (retransmissions, secs, is_lost) in [
            (0, 3600, false),
            (1, 3600, false),
            (6, 9, false),
            (6, 10, true),
        ] {
            let seen = TcpAckState {
                retransmissions,
                in_flight: 1,
                since_last_ack: Duration::from_secs(secs),
                round_trip: Duration::ZERO,
            };
            assert_eq!(seen.is_peer_lost(), is_lost, "{seen:?}");
        }
    }
}
