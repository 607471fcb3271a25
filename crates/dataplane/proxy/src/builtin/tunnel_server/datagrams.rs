//! Server side of UDP sessions in a stream. [`crate::builtin::tunnel::datagrams`] has the messages
//! and the client side.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Instant,
};

use tokio::{io::Interest, net::UdpSocket, task::coop};
use tokio_util::task::AbortOnDropHandle;

use crate::builtin::{
    limits::udp_sessions::UdpSessionPermit,
    proxy_state::ProxyState,
    tcp::copy::byte_counters_for_both_directions,
    tunnel::{
        TlsChannel,
        datagrams::{OutgoingDatagramQueue, exchange_datagrams},
    },
    udp::instance_socket::{
        connect_udp_socket, is_endpoint_unreachable, receive_reply, send_to_instance,
        take_socket_error,
    },
    upstream::Upstream,
};

/// The UDP socket through which the tunnel server relays one session to an instance.
#[derive(Debug)]
struct UdpSocketToInstance {
    destination: routes::Destination,
    socket: UdpSocket,
    permit: UdpSessionPermit,
}

/// Serves the UDP sessions of one stream until the client ends it. Each session gets its own socket
/// to the instance. The client is not told when a session is evicted: its next datagram simply gets
/// a new socket.
pub(super) async fn serve(
    channel: &TlsChannel,
    tag: u64,
    upstream: &Arc<Upstream>,
    shared: &Arc<ProxyState>,
) -> io::Result<()> {
    let (queue, address) = (
        Arc::<OutgoingDatagramQueue>::default(),
        upstream.destination.address,
    );
    // Each session's task owns its socket, so this map holds only a weak reference.
    let mut sessions = HashMap::<u32, (Weak<UdpSocketToInstance>, AbortOnDropHandle<()>)>::new();
    let deliver = |number, datagram: Option<&[u8]>| {
        let Some(datagram) = datagram else {
            return drop(sessions.remove(&number));
        };
        let known = sessions
            .get(&number)
            .and_then(|(session, _)| session.upgrade());
        let known = known.filter(|session| !session.permit.eviction_flag().is_cancelled());
        let session = known.or_else(|| {
            // Look up the destination again, since it may have changed after the stream was opened.
            let destination = shared.tunnel_targets.get(tag)?.1.destination;
            // Reject the session if its target is now behind another tunnel. That can happen for a
            // guest, whose sessions this host forwards to other hosts.
            let destination = Some(destination).filter(|route| route.tunnel.is_none())?;
            let session = Arc::new(UdpSocketToInstance {
                socket: connect_udp_socket(destination, shared).ok()?,
                destination,
                permit: shared.admit_udp_session(address)?,
            });
            let replies = relay_replies(session.clone(), number, queue.clone(), shared.clone());
            let task = AbortOnDropHandle::new(tokio::spawn(replies));
            sessions.insert(number, (Arc::downgrade(&session), task));
            Some(session)
        });
        let sent = session.map(|session| {
            session.permit.record_datagram(Instant::now());
            send_to_instance(&session.socket, session.destination, datagram)
        });
        match sent {
            Some(Ok(length)) => byte_counters_for_both_directions(&shared.tunnels.counts, upstream)
                .0
                .add(length),
            Some(Err(error)) if !is_endpoint_unreachable(&error) => {}
            _ => drop(queue.push(number, None)),
        }
    };
    exchange_datagrams(channel, &queue, deliver, || false).await
}

async fn relay_replies(
    session: Arc<UdpSocketToInstance>,
    number: u32,
    queue: Arc<OutgoingDatagramQueue>,
    shared: Arc<ProxyState>,
) {
    let UdpSocketToInstance { socket, permit, .. } = &*session;
    let pass = |reply: &[u8]| {
        permit.record_datagram(Instant::now());
        if queue.push(number, Some(reply)) {
            shared
                .tunnels
                .counts
                .to_clients_bytes
                .fetch_add(reply.len() as u64, Relaxed);
        }
    };
    let relaying = async {
        while socket
            .ready(Interest::READABLE | Interest::ERROR)
            .await
            .is_ok()
        {
            match take_socket_error(socket).and_then(|()| receive_reply(socket, pass)) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => break,
                _ => coop::consume_budget().await,
            }
        }
        queue.push(number, None);
    };
    tokio::select! {
        biased;
        () = relaying => {}
        () = permit.eviction_flag().cancelled() => {}
    }
}
