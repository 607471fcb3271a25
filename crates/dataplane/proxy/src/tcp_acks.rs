//! Reads the ACK state of TCP connections through sock_diag(7). This distinguishes a host that is
//! gone from an instance that merely does not read, whose kernel still sends ACKs.
//! `TCP_USER_TIMEOUT` would close connections to both.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use net::linux::{
    netlink::NetlinkError,
    sock_diag::{self, SocketSelection},
};
use tokio::net::TcpStream;

/// Interval between checks of one connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time without an acknowledgement. Most interruptions of a network are over by then.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Minimum number of unacknowledged retransmissions before a peer counts as lost. `SILENCE_MAX`
/// alone is not enough, since an idle connection gets no ACKs either. Six retransmissions take at
/// least 12 s: the first follows after 0.2 s, and the backoff doubles each time.
const RETRANSMISSIONS_MIN: u8 = 6;

/// Interval between checks of data in flight. The kernel retransmits after 0.2 s at the earliest.
const FLIGHT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// `INET_DIAG_INFO`, an attribute with a `struct tcp_info`.
const INFO: u16 = 2;
/// Selects TCP sockets in `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`, with the `INET_DIAG_INFO`
/// attribute.
const OPEN_SOCKETS: SocketSelection = (6, 1 << (INFO - 1), 1 << 1 | 1 << 8);

/// Completes when the peer of a connection of this network namespace does not acknowledge data.
pub(crate) async fn wait_for_loss(stream: &TcpStream) {
    loop {
        match read_acks(stream) {
            Ok(Some(seen)) if seen.are_missing() => return,
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot read the state of a connection"),
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until the peer has acknowledged all data or the kernel starts to retransmit. Returns
/// `true` in the second case.
pub(crate) async fn are_overdue(stream: &TcpStream) -> bool {
    loop {
        match read_acks(stream) {
            Ok(Some(seen)) if seen.retransmissions > 0 => return true,
            Ok(Some(seen)) if seen.in_flight > 0 => tokio::time::sleep(FLIGHT_CHECK_INTERVAL).await,
            _ => return false,
        }
    }
}

/// Returns the peers of this network namespace that do not acknowledge data.
///
/// # Errors
/// When the sock_diag query fails.
pub fn lost_peers() -> Result<BTreeSet<SocketAddr>, NetlinkError> {
    let mut lost = BTreeSet::new();
    sock_diag::list(OPEN_SOCKETS, &[], |message| {
        if Acknowledgements::parse(message).is_some_and(Acknowledgements::are_missing) {
            lost.extend(sock_diag::peer(message));
        }
    })?;
    Ok(lost)
}

fn read_acks(stream: &TcpStream) -> io::Result<Option<Acknowledgements>> {
    let mut seen = None;
    let take = |message: &[u8]| seen = Acknowledgements::parse(message);
    sock_diag::describe(OPEN_SOCKETS, stream, take)?;
    Ok(seen)
}

/// Acknowledgements of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Acknowledgements {
    /// Number of retransmissions without an acknowledgement, or of probes while the peer accepts no
    /// data.
    retransmissions: u8,
    /// Number of segments without an acknowledgement.
    in_flight: u32,
    /// Time since the last acknowledgement.
    silence: Duration,
}

impl Acknowledgements {
    /// Reads `tcpi_retransmits`, `tcpi_probes`, `tcpi_unacked` and `tcpi_last_ack_recv`.
    fn parse(message: &[u8]) -> Option<Self> {
        let info = sock_diag::attributes(message)?.value(INFO)?;
        let silence = u32::from_ne_bytes(info.get(56..60)?.try_into().ok()?);
        Some(Self {
            retransmissions: info[2].max(info[3]),
            in_flight: u32::from_ne_bytes(info.get(24..28)?.try_into().ok()?),
            silence: Duration::from_millis(silence.into()),
        })
    }

    fn are_missing(self) -> bool {
        self.retransmissions >= RETRANSMISSIONS_MIN && self.silence >= SILENCE_MAX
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
            let seen = read_acks(&client).unwrap().expect("the connection is open");
            assert!(seen.silence < SILENCE_MAX, "{seen:?}");
            client.shutdown().await.unwrap();
            assert!(read_acks(&client).unwrap().is_some(), "half of it is open");
            assert!(!lost_peers().unwrap().contains(&peer));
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
            let seen = Acknowledgements {
                retransmissions,
                in_flight: 1,
                silence: Duration::from_secs(secs),
            };
            assert_eq!(seen.are_missing(), is_lost, "{seen:?}");
        }
    }
}
