//! The proxy's session with one stand-in container. The proxy receives the stand-in's listening
//! sockets and accepts their clients, except while clients have to wait for an instance.
//!
//! A port opens when an instance first serves it, so `nc -z db 5432` fails until then, as on a
//! single host. The port stays open while the service is redeployed or moved, and closes if no
//! instance appears before a timeout. While no instance serves the port, TCP handshakes are not
//! completed, so a loop around `nc -z` keeps waiting.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
    time::Duration,
};

use catalog::{Protocol, ProxyMode};
use net::linux::{
    stand_in::{
        Message, PORT_NOT_REQUESTED_REASON, PORTS_PER_STAND_IN_MAX, PROTOCOL_VERSION,
        StandInChannel, start_dropping_syns, stop_dropping_syns,
    },
    unix_socket::is_own_user_or_root,
};
use routes::{
    PortKey, ProjectRoutesByService, ProjectServiceRoutes, ServiceAvailability, choose_targets_port,
};
use sys::task::sleep_until_or_forever;
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    prometheus_port::ScrapeServer,
    services::{StandInRegistration, StandInServices},
};
use crate::builtin::{
    attempts::wait::{ExpectedAvailability, STAND_IN_WAIT_MAX},
    listen::listener::{self, ConnectionGroup, Listener, OpenSocket},
    metrics::refusals::StandInRefusalCounter,
    proxy_state::ProxyState,
    served_port::ServedPort,
    udp::{SHORT_IDLE_TIMEOUT, ServiceSocket},
};

/// Time limit for a stand-in to send its hello message after it connects.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period for open connections when their stand-in stops.
const STAND_IN_STOP_GRACE: Duration = Duration::from_secs(1);

struct StandInSession {
    channel: StandInChannel,
    registration: StandInRegistration,
    shared: Arc<ProxyState>,
    /// Whether the stand-in supports the message by which the proxy asks it to close a port: see
    /// [`Message::Hello`].
    can_close: bool,
    ports: Vec<StandInPort>,
    /// The port for Prometheus scrapes. `scrape_server` serves it once it is open.
    scrape_port: PortKey,
    scrape_server: Option<AbortOnDropHandle<()>>,
    /// Announced ports that the stand-in could not open.
    failed: Vec<PortKey>,
    connection_group: ConnectionGroup,
}

/// An open port of a stand-in.
struct StandInPort {
    key: PortKey,
    served: Arc<ServedPort>,
    listener: Listener,
    /// Time until which clients wait for an instance. Set while no instance serves the port and
    /// none is starting.
    wait_end: Option<Instant>,
    /// Whether the socket ignores connection attempts, so that new clients block in `connect`.
    ignores_connects: bool,
}

/// Contents of the hello message of an accepted stand-in.
struct StandInHello {
    service: String,
    ports: Vec<PortKey>,
    can_close: bool,
    partners: Vec<String>,
}

/// Serves a stand-in until it disconnects or `stop` is cancelled.
pub(super) async fn serve(
    channel: StandInChannel,
    services: Arc<StandInServices>,
    shared: Arc<ProxyState>,
    stop: CancellationToken,
) {
    let hello = stop.run_until_cancelled(timeout(HELLO_TIMEOUT, receive_hello(&channel)));
    let Some(Ok(Some(hello_message))) = hello.await else {
        return;
    };
    let service = services.register_stand_in(hello_message.service, hello_message.partners);
    let mut session = StandInSession {
        channel,
        connection_group: ConnectionGroup::new(service.interruption.clone()),
        registration: service,
        shared,
        can_close: hello_message.can_close,
        ports: Vec::new(),
        scrape_port: (Protocol::Tcp, 0),
        scrape_server: None,
        failed: Vec::new(),
    };
    let outcome = stop
        .run_until_cancelled(session.follow_route_updates(&hello_message.ports))
        .await;
    session.stop_scrape_server().await;
    if let Some(Err(error)) = &outcome {
        tracing::debug!(service = session.registration.name, %error, "a stand-in has ended");
        // Close the connections before the stand-in's network namespace disappears, since clients
        // could not be notified afterwards. A stand-in that is stopped normally waits for this
        // proxy. After a kill, Docker removes the network within milliseconds.
        if session.channel.has_peer_closed() {
            // The stand-in was killed. With plain Compose on one host, killing a service's
            // container closes all connections to the service. Do the same here, including the
            // connections through the service's other stand-ins. A normal stop must leave those
            // other connections open, because a stand-in is stopped whenever a service moves
            // between hosts.
            session.registration.interruption.notify_waiters();
            session.connection_group.close_after(Duration::ZERO).await;
        } else {
            session
                .connection_group
                .close_after(STAND_IN_STOP_GRACE)
                .await;
        }
    }
    for port in &mut session.ports {
        port.listener.pause().await;
    }
    if outcome.is_none() {
        // Keep the sockets open for a while, so that UDP sessions can send their last replies.
        let ports = session.ports;
        sys::task::spawn(async move {
            tokio::time::sleep(SHORT_IDLE_TIMEOUT).await;
            drop(ports);
        });
        if session.can_close {
            // Open connections stay with this proxy, so it must still notice when the stand-in
            // exits.
            let (channel, connections) = (session.channel, session.connection_group);
            sys::task::spawn(async move {
                channel.shut_down_and_wait().await;
                connections.close_after(Duration::ZERO).await;
            });
        }
    }
}

async fn receive_hello(channel: &StandInChannel) -> Option<StandInHello> {
    let (
        Message::Hello {
            version,
            service,
            ports,
            can_close,
            partners,
        },
        _,
    ) = channel.receive().await.ok()?
    else {
        return None;
    };
    let user = channel.0.peer_cred().ok()?.uid();
    let reason = if !is_own_user_or_root(user) {
        format!("user {user} of the host is neither root nor the agent's user")
    } else if version != PROTOCOL_VERSION {
        format!(
            "its messages have version {version}, expected {PROTOCOL_VERSION}; deploy the project again"
        )
    } else {
        return Some(StandInHello {
            service,
            ports,
            can_close,
            partners,
        });
    };
    channel.send(&Message::Refused(reason), None).await.ok()?;
    None
}

impl StandInSession {
    /// Opens, pauses and closes the stand-in's ports as the service's routes change, until the
    /// connection to the stand-in ends.
    async fn follow_route_updates(&mut self, open_ports: &[PortKey]) -> io::Result<()> {
        self.choose_scrape_port().await?;
        for port in open_ports {
            self.request_socket(*port).await?;
        }
        let process = self.channel.0.peer_cred().ok().and_then(|peer| peer.pid());
        let refusals = process.and_then(|process| {
            StandInRefusalCounter::for_stand_in_process(process, &self.registration.name)
        });
        let refusals =
            refusals.map(|refusals| self.shared.meters.register_refusal_counter(refusals));
        let mut reported = None;
        let mut wait_end = None;
        loop {
            let routes = self.registration.routes_rx.borrow_and_update().clone();
            let service = routes
                .get(&self.registration.name)
                .cloned()
                .unwrap_or_default();
            let has_targets = self.choose_scrape_port().await?;
            self.failed
                .retain(|port| service.route(*port).is_some() || *port == self.scrape_port);
            for (port, _) in &service.ports {
                if port.0 == Protocol::Udp || service.has_accepting_endpoint(*port) {
                    self.request_socket(*port).await?;
                }
            }
            // Open the Prometheus scrape port only once there are targets, since the service may
            // turn out to need that port number itself. It then stays open, even with no targets.
            if has_targets {
                self.request_socket(self.scrape_port).await?;
            }
            let now = Instant::now();
            for port in &mut self.ports {
                port.pause_or_resume_listener(&service, now).await;
            }
            if self.can_close {
                self.close_timed_out_ports(&service, &routes, now).await?;
                // While a port is paused, make new clients block in `connect`. This is done only
                // for a stand-in that reports `can_close`, because older ones would not undo the
                // socket setting when this proxy exits.
                self.ports
                    .iter_mut()
                    .for_each(StandInPort::stall_connects_if_paused);
            }
            if let Some(refusals) = &refusals {
                crate::lock(refusals)
                    .set_refusing_all_clients(self.is_down_without_fallback(&service, &routes));
            }
            wait_end = (service.availability == ServiceAvailability::Down)
                .then(|| wait_end.unwrap_or(now + STAND_IN_WAIT_MAX));
            // Tell the stand-in which health status to report: `Routed` if the service has an
            // instance, or `Down` once the wait for an instance has timed out. In between, send
            // nothing, so that the stand-in keeps its current status.
            let verdict = match service.availability {
                ServiceAvailability::Routed => Some(Message::Routed),
                _ => wait_end.filter(|end| *end <= now).map(|_| Message::Down),
            };
            if let Some(verdict) = verdict.filter(|verdict| reported.as_ref() != Some(verdict)) {
                self.channel.send(&verdict, None).await?;
                reported = Some(verdict);
                self.shared.status_changed.notify_one();
            }
            let ends = self.ports.iter().filter_map(|port| port.wait_end);
            let next_end = ends.chain(wait_end).filter(|end| *end > now).min();
            tokio::select! {
                _ = self.registration.routes_rx.changed() => {}
                _ = self.registration.scrapes_rx.changed() => {}
                () = sleep_until_or_forever(next_end) => {}
                received = self.channel.receive() => drop(received?),
            }
        }
    }

    /// Returns whether every TCP client of this stand-in fails. That is the case if the service is
    /// down, all its TCP ports are closed, and clients cannot fall back to another service with the
    /// same name in the Docker network.
    fn is_down_without_fallback(
        &self,
        service: &ProjectServiceRoutes,
        routes: &ProjectRoutesByService,
    ) -> bool {
        service.availability == ServiceAvailability::Down
            && self.ports.iter().all(|port| port.key.0 != Protocol::Tcp)
            && !self.registration.any_same_name_service(routes, &|other| {
                other.availability == ServiceAvailability::Routed
            })
    }

    /// Sets the Prometheus scrape port to the first candidate port number that the service does not
    /// use itself. Returns whether the service has any scrape targets.
    async fn choose_scrape_port(&mut self) -> io::Result<bool> {
        let targets = self
            .registration
            .scrapes_rx
            .borrow_and_update()
            .get(&self.registration.name)
            .cloned();
        let targets = targets.unwrap_or_default();
        // The scrape port must not collide with a port of the service, so look up the service's
        // routes too. The scrape targets alone are not enough, since routes inherited from a proxy
        // of version 0.4.0 have none.
        let service = self
            .registration
            .routes_rx
            .borrow()
            .get(&self.registration.name)
            .cloned();
        let service = service.unwrap_or_default();
        let number = choose_targets_port(&|number| {
            service.route((Protocol::Tcp, number)).is_some()
                || targets.iter().any(|target| target.port == number)
                || self
                    .ports
                    .iter()
                    .any(|open| open.key == (Protocol::Tcp, number))
        });
        let before = std::mem::replace(&mut self.scrape_port, (Protocol::Tcp, number));
        if before != self.scrape_port && self.stop_scrape_server().await && self.can_close {
            self.channel.send(&Message::Close(before), None).await?;
        }
        Ok(!targets.is_empty())
    }

    /// Stops the server on the Prometheus scrape port. New clients wait in the listen queue for the
    /// next server. Returns whether a server was running.
    async fn stop_scrape_server(&mut self) -> bool {
        let Some(server) = self.scrape_server.take() else {
            return false;
        };
        server.abort();
        // The task ends only by being aborted, so its result is ignored.
        let _ = server.await;
        true
    }

    /// Closes the ports on which clients have waited too long for an instance. A port that still
    /// has a route stays open if it is a UDP port, or if it is an HTTP port and can respond with
    /// 503.
    ///
    /// One rule overrides both the wait and that exception. Two services may share a name in a
    /// Docker network, and a client that one refuses then tries the other's address. So a TCP port
    /// is closed at once if only the other service has an instance for it.
    async fn close_timed_out_ports(
        &mut self,
        service: &ProjectServiceRoutes,
        routes: &ProjectRoutesByService,
        now: Instant,
    ) -> io::Result<()> {
        let is_due = |port: &StandInPort| {
            let stays = service
                .route(port.key)
                .is_some_and(|route| route.mode != ProxyMode::Tcp || port.key.0 == Protocol::Udp);
            let yields = port.key.0 == Protocol::Tcp
                && !service.has_accepting_endpoint(port.key)
                && self
                    .registration
                    .any_same_name_service(routes, &|other| other.has_accepting_endpoint(port.key));
            yields || (!stays && port.wait_end.is_some_and(|end| end <= now))
        };
        while let Some(index) = self.ports.iter().position(is_due) {
            self.ports[index]
                .served
                .availability_tx
                .send_replace(ExpectedAvailability::None);
            self.ports[index].listener.pause().await;
            let StandInPort { key, listener, .. } = self.ports.remove(index);
            if key.0 == Protocol::Tcp {
                // `close_listeners` accepts the queued clients, so that they count as failed calls.
                listener::close_listeners([listener]).await;
            }
            self.channel.send(&Message::Close(key), None).await?;
            // Retry the ports that failed to open. The stand-in may have rejected them because it
            // had too many open ports, and one has just been closed.
            self.failed.clear();
        }
        self.registration.remove_unused_ports();
        Ok(())
    }

    /// Requests the socket of a port from the stand-in, unless that was done before.
    async fn request_socket(&mut self, port: PortKey) -> io::Result<()> {
        let is_known = self.failed.contains(&port)
            || self.ports.iter().any(|open| open.key == port)
            || (port == self.scrape_port && self.scrape_server.is_some());
        // Use `>` rather than `>=`: a stand-in that is at its port limit is still asked for the
        // port, so that its rejection gets logged.
        if is_known || self.ports.len() > PORTS_PER_STAND_IN_MAX {
            return Ok(());
        }
        self.channel.send(&Message::Open(port), None).await?;
        match self.channel.receive().await? {
            (Message::Socket, Some(socket)) if port == self.scrape_port => {
                let listener = listener::register_with_tokio(socket.into())
                    .ok_or(io::ErrorKind::InvalidData)?;
                let server = ScrapeServer {
                    service: self.registration.name.clone(),
                    targets_rx: self.registration.scrapes_rx.clone(),
                    shared: self.shared.clone(),
                };
                let task = sys::task::spawn(server.run(listener));
                self.scrape_server = Some(AbortOnDropHandle::new(task));
            }
            (Message::Socket, Some(socket)) => {
                let socket =
                    register_received_socket(port.0, socket).ok_or(io::ErrorKind::InvalidData)?;
                let served = self.registration.get_or_create_port(port);
                let listener =
                    Listener::for_stand_in(socket, &served, &self.shared, &self.connection_group);
                self.ports.push(StandInPort {
                    key: port,
                    served,
                    listener,
                    wait_end: None,
                    ignores_connects: false,
                });
            }
            (Message::Refused(reason), _) if reason == PORT_NOT_REQUESTED_REASON => {
                self.failed.push(port);
            }
            (Message::Refused(reason), _) => {
                self.failed.push(port);
                tracing::warn!(
                    service = self.registration.name,
                    port = port.1,
                    reason,
                    remedy = "recreate its container",
                    "a stand-in cannot open a port"
                );
            }
            // A message can also be invalid because this process had no free descriptor to receive
            // the socket. After this error, the stand-in reconnects.
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        Ok(())
    }
}

impl StandInPort {
    /// Resumes or pauses the listener, depending on the availability of the service.
    async fn pause_or_resume_listener(&mut self, service: &ProjectServiceRoutes, now: Instant) {
        let is_served = service.has_accepting_endpoint(self.key);
        let is_down = !is_served && service.availability != ServiceAvailability::Starting;
        self.wait_end = is_down.then(|| self.wait_end.unwrap_or(now + STAND_IN_WAIT_MAX));
        let availability = match self.wait_end {
            _ if is_served => ExpectedAvailability::Routed,
            Some(end) if end <= now => ExpectedAvailability::None,
            _ => ExpectedAvailability::Expected,
        };
        self.served.availability_tx.send_replace(availability);
        match availability {
            ExpectedAvailability::Expected => self.listener.pause().await,
            ExpectedAvailability::Routed | ExpectedAvailability::None => {
                self.listener.resume();
            }
        }
    }

    /// Makes new clients block in `connect` while the listener is paused. If the kernel does not
    /// support that, their `connect` succeeds and they wait in the listen queue.
    fn stall_connects_if_paused(&mut self) {
        let OpenSocket::Tcp(socket) = &self.listener.socket else {
            return;
        };
        match (self.listener.is_paused(), self.ignores_connects) {
            (true, false) => match start_dropping_syns(socket.as_fd()) {
                Ok(()) => self.ignores_connects = true,
                Err(error) => {
                    tracing::debug!(port = self.key.1, %error, "a stand-in completes connections without an instance");
                }
            },
            (false, true) => {
                stop_dropping_syns(socket.as_fd());
                self.ignores_connects = false;
            }
            (true, true) | (false, false) => {}
        }
    }
}

fn register_received_socket(protocol: Protocol, socket: OwnedFd) -> Option<OpenSocket> {
    Some(match protocol {
        Protocol::Tcp => OpenSocket::Tcp(Arc::new(listener::register_with_tokio(socket.into())?)),
        Protocol::Udp => OpenSocket::Udp(Arc::new(ServiceSocket::from_std(socket.into()).ok()?)),
    })
}
