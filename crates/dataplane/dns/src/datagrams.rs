//! DNS over UDP. Datagrams are received in batches. Each answer is sent from the address that
//! received the question, which the system would not ensure on a host with several addresses.
//!
//! hickory-server is not used, because it starts a task for every query. This module receives a
//! whole batch of datagrams with one system call.

use std::{
    io::{self, IoSliceMut},
    sync::Arc,
    time::{Duration, Instant},
};

use quinn_udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use rand::{Rng as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use tokio::{io::Interest, net::UdpSocket, sync::watch};

use super::{
    answer::{QueryTransport, answer_query},
    rate_limit::ResponseRateLimiter,
    status::SharedDnsStatus,
    zone::Zone,
};

/// Size of one receive buffer. The kernel can coalesce up to 64 packets of one sender into it
/// (GRO). Only the used part takes memory.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;
/// Backoff after a socket error, so that a persistent error does not become a busy loop.
const SOCKET_ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Answers questions until the task is dropped.
pub(super) async fn serve(
    socket: UdpSocket,
    zones_rx: watch::Receiver<Arc<Zone>>,
    status: Arc<SharedDnsStatus>,
) -> io::Result<()> {
    let mut server = UdpServer {
        state: UdpSocketState::new((&socket).into())?,
        socket,
        zones_rx,
        status,
        rate_limiter: ResponseRateLimiter::default(),
        random: Pcg64Mcg::seed_from_u64(rand::random()),
        started: Instant::now(),
        out: Vec::new(),
    };
    let mut memory = vec![0; BATCH_SIZE * RECEIVE_BUFFER_BYTES];
    let mut metas = [RecvMeta::default(); BATCH_SIZE];
    loop {
        server.socket.readable().await?;
        let mut buffers = memory.chunks_mut(RECEIVE_BUFFER_BYTES).map(IoSliceMut::new);
        let mut buffers: [IoSliceMut<'_>; BATCH_SIZE] =
            std::array::from_fn(|_| buffers.next().unwrap_or_else(|| IoSliceMut::new(&mut [])));
        let received = server.socket.try_io(Interest::READABLE, || {
            let socket = (&server.socket).into();
            server.state.recv(socket, &mut buffers, &mut metas)
        });
        match received {
            Ok(count) => {
                for (buffer, meta) in buffers.iter().zip(&metas).take(count) {
                    let packets = buffer.get(..meta.len).unwrap_or_default();
                    for packet in packets.chunks(meta.stride.max(1)) {
                        server.answer_datagram(packet, meta);
                    }
                }
                if count == BATCH_SIZE {
                    // Let other tasks of this thread run during a flood of questions.
                    tokio::task::yield_now().await;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => tokio::time::sleep(SOCKET_ERROR_BACKOFF).await,
        }
    }
}

struct UdpServer {
    socket: UdpSocket,
    state: UdpSocketState,
    zones_rx: watch::Receiver<Arc<Zone>>,
    status: Arc<SharedDnsStatus>,
    rate_limiter: ResponseRateLimiter,
    random: Pcg64Mcg,
    started: Instant,
    out: Vec<u8>,
}

impl UdpServer {
    fn answer_datagram(&mut self, packet: &[u8], meta: &RecvMeta) {
        let rotation = self.random.next_u32() as usize;
        let zone = self.zones_rx.borrow();
        let Some(mut answered) = answer_query(
            packet,
            QueryTransport::Datagram,
            &zone,
            rotation,
            &mut self.out,
        ) else {
            return;
        };
        let source = meta.addr.ip().to_canonical();
        // If the source address equals the destination address, the client is on this host and is
        // not rate-limited.
        if meta.dst_ip.map(|ip| ip.to_canonical()) != Some(source) {
            let second = || self.started.elapsed().as_secs();
            let length = self.out.len();
            if !self
                .rate_limiter
                .try_charge(source, packet.len(), length, second)
            {
                let again = answer_query(
                    packet,
                    QueryTransport::RateLimited,
                    &zone,
                    rotation,
                    &mut self.out,
                );
                answered = again.unwrap_or(answered);
            }
        }
        drop(zone);
        self.status.count_answer(&answered);
        let transmit = Transmit {
            destination: meta.addr,
            ecn: None,
            contents: &self.out,
            segment_size: None,
            src_ip: meta.dst_ip,
        };
        let sent = self.state.try_send((&self.socket).into(), &transmit);
        if sent.is_err() {
            // Only count the failure. To the client it looks like a lost packet, so the client
            // retries.
            self.status.count_send_failure();
        }
    }
}
