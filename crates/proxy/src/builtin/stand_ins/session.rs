//! Connection to one stand-in: gets its sockets, and accepts their clients unless these are to wait for an instance.

use std::{io, os::fd::OwnedFd, sync::Arc, time::Duration};

use catalog::Protocol;
use host::{compact::boxed, task::until};
use net::linux::{
    stand_in::{Message, PORTS_MAX, StandInChannel, VERSION},
    unix_socket::is_trusted,
};
use routes::{Availability, PortKey};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::services::{Registration, StandInServices};
use crate::builtin::{
    datagrams::{IDLE_TIMEOUT_SINGLE, ServiceSocket},
    listener::{self, Listener, OpenSocket, Tether},
    patience::Outlook,
    shared::Shared,
};

/// Time for which clients wait in the sockets while their service is down. Most often it is being deployed or moved.
const PATIENCE: Duration = Duration::from_secs(30);
/// Time for a stand-in to say hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for open connections when their stand-in stops.
const LAST_RESPONSES: Duration = Duration::from_secs(1);

struct StandInSession {
    channel: StandInChannel,
    service: Registration,
    shared: Arc<Shared>,
    /// Ports that the stand-in was asked for, successfully or not.
    requested: Vec<PortKey>,
    listeners: Vec<Listener>,
    tether: Tether,
}

/// Serves a stand-in until it ends, or until `stop`.
pub(super) async fn serve(
    channel: StandInChannel,
    services: Arc<StandInServices>,
    shared: Arc<Shared>,
    stop: CancellationToken,
) {
    let hello = stop.run_until_cancelled(timeout(HELLO_TIMEOUT, greet(&channel)));
    let Some(Ok(Some((name, open_ports)))) = hello.await else {
        return;
    };
    let mut session = StandInSession {
        channel,
        service: services.register(name),
        shared,
        requested: Vec::new(),
        listeners: Vec::new(),
        tether: Tether::default(),
    };
    let outcome = stop.run_until_cancelled(session.follow(&open_ports)).await;
    if let Some(Err(error)) = &outcome {
        tracing::debug!(service = session.service.name, %error, "a stand-in has ended");
        // Its network ends with it. After that, no client would learn that its connection is dead.
        session.tether.cut_after(LAST_RESPONSES).await;
    }
    for listener in &mut session.listeners {
        listener.pause().await;
    }
    if outcome.is_none() {
        // The last replies of UDP sessions still need their sockets.
        let listeners = session.listeners;
        tokio::spawn(boxed(async move {
            tokio::time::sleep(IDLE_TIMEOUT_SINGLE).await;
            drop(listeners);
        }));
    }
}

/// Returns the service and the open ports of an acceptable stand-in.
async fn greet(channel: &StandInChannel) -> Option<(String, Vec<PortKey>)> {
    let (
        Message::Hello {
            version,
            service,
            ports,
        },
        _,
    ) = channel.receive().await.ok()?
    else {
        return None;
    };
    let user = channel.0.peer_cred().ok()?.uid();
    let reason = if !is_trusted(user) {
        format!("user {user} of the host is neither root nor the agent's user")
    } else if version != VERSION {
        format!(
            "its messages have version {version}, expected {VERSION}; run `sidecar compose` again"
        )
    } else {
        return Some((service, ports));
    };
    channel.send(&Message::Refused(reason), None).await.ok()?;
    None
}

impl StandInSession {
    /// Follows the routes of the service until the connection ends.
    async fn follow(&mut self, open_ports: &[PortKey]) -> io::Result<()> {
        let mut reported = None;
        let mut patience_end = None;
        loop {
            let routes = self.service.routes_rx.borrow_and_update().clone();
            let service = routes.get(&self.service.name).cloned().unwrap_or_default();
            for port in service.ports.iter().map(|(port, _)| port).chain(open_ports) {
                self.request(*port).await?;
            }
            let now = Instant::now();
            patience_end = (service.availability == Availability::Down)
                .then(|| patience_end.unwrap_or(now + PATIENCE));
            // Without a verdict, clients wait.
            let verdict = match service.availability {
                Availability::Routed => Some(Message::Routed),
                _ => patience_end
                    .filter(|end| *end <= now)
                    .map(|_| Message::Down),
            };
            for listener in &mut self.listeners {
                match verdict {
                    Some(_) => listener.resume(),
                    None => listener.pause().await,
                }
            }
            self.service.set_outlook(match verdict {
                Some(Message::Routed) => Outlook::Routed,
                Some(_) => Outlook::None,
                None => Outlook::Expected,
            });
            if let Some(verdict) = verdict.filter(|verdict| reported.as_ref() != Some(verdict)) {
                self.channel.send(&verdict, None).await?;
                reported = Some(verdict);
                self.shared.news.notify_one();
            }
            tokio::select! {
                _ = self.service.routes_rx.changed() => {}
                () = until(patience_end.filter(|end| *end > now)) => {}
                received = self.channel.receive() => drop(received?),
            }
        }
    }

    /// Gets the socket of a port, once.
    async fn request(&mut self, port: PortKey) -> io::Result<()> {
        if self.requested.contains(&port) || self.requested.len() >= PORTS_MAX {
            return Ok(());
        }
        self.requested.push(port);
        self.channel.send(&Message::Open(port), None).await?;
        match self.channel.receive().await? {
            (Message::Socket, Some(socket)) => {
                let socket = adopt(port.0, socket).ok_or(io::ErrorKind::InvalidData)?;
                let listener = Listener::of_stand_in(
                    socket,
                    &self.service.port(port),
                    &self.shared,
                    &self.tether,
                );
                self.listeners.push(listener);
            }
            (Message::Refused(reason), _) => tracing::warn!(
                service = self.service.name,
                port = port.1,
                reason,
                remedy = "recreate its container",
                "a stand-in cannot open a port"
            ),
            // Also if this process has no free descriptor. The stand-in connects again.
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        Ok(())
    }
}

fn adopt(protocol: Protocol, socket: OwnedFd) -> Option<OpenSocket> {
    Some(match protocol {
        Protocol::Tcp => OpenSocket::Tcp(Arc::new(listener::adopt(socket.into())?)),
        Protocol::Udp => OpenSocket::Udp(Arc::new(ServiceSocket::adopt(socket.into()).ok()?)),
    })
}
