//! Handover of routes and listening sockets from one worker to the next. The kernel limits the
//! descriptors per message, so they are sent in batches. All sockets are blocking: the new worker
//! does this before anything else, and the old one on a separate thread.
//!
//! Neither side has a timeout. A frozen worker resumes where it was, and one that dies closes the
//! stream. A side that gave up would close ports that the other has released.
//!
//! After the sockets, the new worker sends up to three single bytes:
//!
//! 1. Byte 0: the new worker has opened its own sockets for the ports whose traffic the kernel
//!    diverts to the proxy. The old worker serves those ports until then.
//! 2. Byte 1: an instance has left the inherited routes. The old worker gets no route updates, so
//!    it stops accepting requests on idle client connections.
//! 3. Byte 2: a stateful service's home (the host that holds its data) has changed. The old worker
//!    closes its connections to such services. A worker that is itself replaced keeps running to
//!    pass this byte on.

use std::{
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
};

use net::linux::unix_socket::{DESCRIPTORS_PER_MESSAGE_MAX, receive_descriptors, send_descriptors};
use proxy::builtin::ListeningSockets;
use routes::{Endpoint, Route, Routes};
use serde::Deserialize;

use super::messages::{FromWorker, HandoverState, ToWorker};
use crate::frames::{decode_frame_length, encode_frame};

/// State that a new worker takes over.
#[derive(Debug)]
pub(super) struct ReceivedWorkerHandover {
    pub(super) control: OwnedFd,
    pub(super) state: HandoverState,
    pub(super) listeners: ListeningSockets,
}

/// A message from the old worker, of which only [`FromWorker::HandOver`] is parsed. Other messages,
/// such as a status, may arrive first. They are skipped unparsed, because they may come from a
/// later version.
#[derive(Debug, Deserialize)]
struct HandoverResponse {
    #[serde(rename = "HandOver")]
    state: Option<HandoverState>,
}

/// Requests the state of the worker at the other end of `stream`. The worker's first message, its
/// hello, must already have been read.
///
/// # Errors
/// If the worker does not respond, or not as expected.
pub(super) fn request_handover_state(
    mut stream: &UnixStream,
) -> io::Result<ReceivedWorkerHandover> {
    stream.set_nonblocking(false)?;
    stream.write_all(&encode_frame(&ToWorker::HandOver)?)?;
    let state = loop {
        let mut head = [0; 4];
        stream.read_exact(&mut head)?;
        let mut body = vec![0; decode_frame_length(head)?];
        stream.read_exact(&mut body)?;
        if let Some(state) = serde_json::from_slice::<HandoverResponse>(&body)?.state {
            break state;
        }
    };
    let mut sockets = Vec::new();
    let count = 1 + state.ports.len() + state.udp_ports.len() + state.redirected_udp_ports.len();
    while sockets.len() < count {
        let (_, batch) = receive_descriptors(stream.as_fd(), &mut [0])?;
        if batch.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "no sockets received",
            ));
        }
        sockets.extend(batch);
    }
    let mut sockets = sockets.into_iter();
    let control = sockets.next().ok_or(io::ErrorKind::UnexpectedEof)?;
    let tcp = state.ports.iter().copied();
    let tcp = tcp.zip(sockets.by_ref().map(Into::into)).collect();
    let udp = state.udp_ports.iter().copied();
    let udp = udp.zip(sockets.by_ref().map(Into::into)).collect();
    let redirected_udp = state.redirected_udp_ports.iter().copied();
    let redirected_udp = redirected_udp.zip(sockets.map(Into::into)).collect();
    Ok(ReceivedWorkerHandover {
        control,
        listeners: ListeningSockets {
            tcp,
            udp,
            redirected_udp,
        },
        state,
    })
}

/// Sends the state and all listening sockets.
///
/// # Errors
/// If the new worker does not receive them.
pub(super) fn send_state_and_sockets(
    mut stream: &UnixStream,
    control: BorrowedFd<'_>,
    listeners: &ListeningSockets,
    mut state: HandoverState,
) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    state.ports = listeners.tcp.keys().copied().collect();
    state.udp_ports = listeners.udp.keys().copied().collect();
    state.redirected_udp_ports = listeners.redirected_udp.keys().copied().collect();
    stream.write_all(&encode_frame(&FromWorker::HandOver(state))?)?;
    send_sockets(stream, control, listeners)
}

/// Tells the previous worker that this one serves all ports.
pub(super) fn report_serving_all_ports(mut stream: &UnixStream) {
    // Ignore errors: a worker of an earlier release has already closed the stream.
    let _ = stream.write_all(&[0]);
}

/// Blocks until the new worker reports that it serves all ports, or exits.
pub(super) fn wait_for_successor(mut stream: &UnixStream) {
    let _ = stream.read_exact(&mut [0]);
}

/// Returns whether a request routed by `inherited` could reach an instance that is no longer in
/// `current`.
pub(super) fn has_lost_instance(inherited: &Routes, current: &Routes) -> bool {
    let mut by_port = inherited.by_port.iter();
    by_port.any(|(port, old)| {
        has_route_lost_instance(old, current.by_port.get(port).map(AsRef::as_ref))
    }) || !inherited
        .retained_instances
        .is_subset(&current.retained_instances)
        || has_home_moved(inherited, current)
        || inherited.named.iter().any(|(name, service)| {
            let new = |port| current.named.get(name)?.route(port);
            service
                .ports
                .iter()
                .any(|(port, old)| has_route_lost_instance(old, new(*port)))
        })
}

/// Returns whether a stateful service's home (the host that holds its data) has changed, so that a
/// connection routed by `inherited` could reach an outdated copy of the data.
pub(super) fn has_home_moved(inherited: &Routes, current: &Routes) -> bool {
    !inherited.homes.is_subset(&current.homes)
}

fn has_route_lost_instance(old: &Route, new: Option<&Route>) -> bool {
    let is_routed = |old: &Endpoint| {
        let mut instances = new.into_iter().flat_map(Route::instances);
        instances.any(|new| (&new.id, new.address) == (&old.id, old.address))
    };
    !old.instances().all(is_routed)
}

/// Tells the previous worker that its routes are out of date.
pub(super) fn report_routes_outdated(mut stream: &UnixStream) {
    // Ignore errors: the previous worker may have exited.
    let _ = stream.write_all(&[1]);
}

/// Blocks until the new worker reports that this worker's routes are out of date. Returns `false`
/// if the new worker closes the stream instead, as workers of earlier releases do.
pub(super) fn wait_until_routes_outdated(mut stream: &UnixStream) -> bool {
    stream.read_exact(&mut [0]).is_ok()
}

/// Tells the previous worker that a stateful service's data has moved to another host. Call it
/// after [`report_routes_outdated`].
pub(super) fn report_home_moved(mut stream: &UnixStream) {
    // Ignore errors: the previous worker may have exited, or be of an earlier release that has
    // stopped reading.
    let _ = stream.write_all(&[2]);
}

/// Blocks until the new worker reports that a stateful service's data has moved to another host.
/// Also returns if the new worker exits, since no report can arrive after that.
pub(super) fn wait_until_home_moved(mut stream: &UnixStream) {
    let _ = stream.read_exact(&mut [0]);
}

/// Completes when the previous worker has exited. It sends nothing after its sockets, so a read
/// returns only at EOF.
pub(super) async fn wait_for_previous_exit(stream: &UnixStream) -> io::Result<()> {
    let stream = stream.try_clone()?;
    stream.set_nonblocking(true)?;
    let mut stream = tokio::net::UnixStream::from_std(stream)?;
    tokio::io::AsyncReadExt::read(&mut stream, &mut [0])
        .await
        .map(drop)
}

fn send_sockets(
    stream: &UnixStream,
    control: BorrowedFd<'_>,
    listeners: &ListeningSockets,
) -> io::Result<()> {
    let sockets: Vec<_> = [control]
        .into_iter()
        .chain(listeners.tcp.values().map(|socket| socket.as_fd()))
        .chain(listeners.udp.values().map(|socket| socket.as_fd()))
        .chain(
            listeners
                .redirected_udp
                .values()
                .map(|socket| socket.as_fd()),
        )
        .collect();
    let mut batches = sockets.chunks(DESCRIPTORS_PER_MESSAGE_MAX);
    batches.try_for_each(|batch| send_descriptors(stream.as_fd(), &[0], batch))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use serde_json::{Value, json};

    use super::{super::release_fixtures, *};

    /// Simulates the old worker: waits for the request, and then sends the messages and the
    /// sockets.
    fn hand_over(mut stream: &UnixStream, messages: &[Value], listeners: &ListeningSockets) {
        let mut request = [0; 14];
        stream.read_exact(&mut request).unwrap();
        assert_eq!(&request, b"\0\0\0\x0a\"HandOver\"");
        for message in messages {
            stream.write_all(&encode_frame(message).unwrap()).unwrap();
        }
        let control = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        send_sockets(stream, control.as_fd(), listeners).unwrap();
    }

    /// Takes over from a proxy that sends these messages and sockets.
    fn take_over(messages: &[Value], listeners: &ListeningSockets) -> ReceivedWorkerHandover {
        let (old, new) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| hand_over(&old, messages, listeners));
            request_handover_state(&new).unwrap()
        })
    }

    fn listeners(
        tcp_ports: std::ops::Range<u16>,
        udp_ports: impl Iterator<Item = u16>,
    ) -> ListeningSockets {
        let tcp = tcp_ports.map(|port| (port, TcpListener::bind("127.0.0.1:0").unwrap()));
        let udp = udp_ports.map(|port| (port, UdpSocket::bind("127.0.0.1:0").unwrap()));
        let (tcp, udp) = (tcp.collect(), udp.collect());
        ListeningSockets {
            tcp,
            udp,
            ..ListeningSockets::default()
        }
    }

    #[test]
    fn takes_over_ports_from_released_versions() {
        for version in release_fixtures::recorded_releases() {
            // Steered ports have no listeners of their own.
            let state = &version.from_proxy.last().unwrap()["HandOver"];
            let tcp_count = state["ports"].as_array().unwrap().len();
            let tcp_ports = 9500..9500 + u16::try_from(tcp_count).unwrap();
            let udp_count = version.sockets - 1 - tcp_count;
            let listeners = listeners(tcp_ports.clone(), (9504..).take(udp_count));
            let inherited = take_over(&version.from_proxy, &listeners);
            let ports: Vec<u16> = inherited.listeners.tcp.keys().copied().collect();
            assert_eq!(ports, Vec::from_iter(tcp_ports), "{}", version.name);
            assert_eq!(inherited.listeners.udp.len(), udp_count);
            let routes = inherited.state.routes;
            let services: Vec<&str> = routes.values().map(|route| &*route.service).collect();
            assert_eq!(services, ["web", "chat", "database", "taken"]);
            let address = routes[&9502].endpoints[0].address;
            assert_eq!(address, "10.0.0.1:8000".parse().unwrap());
        }
    }

    #[test]
    fn sockets_in_several_messages_arrive_in_order() {
        let addresses = |listeners: &ListeningSockets| -> Vec<_> {
            let tcp = listeners.tcp.values().map(TcpListener::local_addr);
            let udp = listeners.udp.values().map(UdpSocket::local_addr);
            let redirected = listeners.redirected_udp.values().map(UdpSocket::local_addr);
            tcp.chain(udp)
                .chain(redirected)
                .map(Result::unwrap)
                .collect()
        };
        let state = HandoverState {
            ports: (0..200).collect(),
            udp_ports: (0..100).collect(),
            redirected_udp_ports: (100..110).collect(),
            ..HandoverState::default()
        };
        // The log line was sent before the request arrived.
        let messages = [json!({ "Log": "a line\n" }), json!({ "HandOver": state })];
        let mut old = listeners(0..200, 0..110);
        old.redirected_udp = old.udp.split_off(&100);
        let (inherited, sent) = (take_over(&messages, &old), addresses(&old));
        drop(old);
        assert_eq!(addresses(&inherited.listeners), sent);
        for address in &sent[..200] {
            TcpStream::connect(address).expect("the socket still listens");
        }
    }

    #[test]
    fn closed_connection_ends_the_handover() {
        let (old, new) = UnixStream::pair().unwrap();
        drop(old);
        request_handover_state(&new).unwrap_err();
    }
}
