//! Sends *exclusions* to replaced proxy workers: the hosts expelled from the cluster, and the
//! guests (invited non-member machines) whose invitation has expired. A replaced worker is no
//! longer connected to an agent, but may keep tunnel sessions open for weeks.
//!
//! Each replaced worker connects to the current one, and again to every later one. It gets the
//! whole state each time, so it misses nothing when an intermediate worker exits. A message is a
//! frame with a [`TunnelAuthConfig`] without the host's key, and must stay readable in all
//! versions.
//!
//! Workers before 0.5.0 do not connect. The current worker stops such a worker if it may have a
//! tunnel to an excluded peer. That also closes its other connections, but no other process knows
//! which of its tunnels belongs to which peer.

use std::{
    collections::BTreeSet,
    fs,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use catalog::{Timestamp, TunnelAuthConfig};
use net::{connections, port_owner::process_ids};
use routes::{Routes, RoutingView};
use rustix::process::{Pid, Signal, kill_process};
use sys::{log::repeated_failure::FailureStreak, task::run_blocking_work};
use tokio::{io::AsyncReadExt as _, net::UnixStream, sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::frames::{read, write};

use super::socket;
use proxy::builtin::TunnelAcceptor;

/// Interval between attempts to open, or connect to, the socket over which replaced workers learn
/// about expelled hosts and expired guests. Guest invitations are checked for expiry at the same
/// interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long after this worker's start the previous worker may still hold the socket named by
/// [`revocation_socket_name`]. If binding it still fails after that, an unrelated process is
/// assumed to have taken the name.
const SOCKET_RELEASE_WAIT: Duration = Duration::from_secs(5);

fn revocation_socket_name(gossip_port: u16) -> String {
    format!("sidecar-exclusions-{gossip_port}")
}

/// Runs forever in a replaced worker. Receives the expelled hosts and expired guests from whichever
/// worker is current, and revokes their tunnel access.
pub(super) async fn receive_peer_revocations(gossip_port: u16, acceptor: TunnelAcceptor) {
    loop {
        let stream = socket::connect(&revocation_socket_name(gossip_port)).ok();
        if let Some(Ok(mut stream)) = stream.map(UnixStream::from_std) {
            while let Ok(trust) = read(&mut stream).await {
                acceptor.close_revoked_tunnels(&trust);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Tells replaced workers about expelled hosts and expired invitations, and stops replaced workers
/// whose version cannot receive these messages. Runs in the current worker until `end` is
/// cancelled.
///
/// Call this function before the first route update, while `views_rx` still holds the routes
/// inherited from the previous worker.
pub(super) fn revoke_in_old_workers(
    gossip_port: u16,
    mut views_rx: watch::Receiver<Arc<RoutingView>>,
    end: CancellationToken,
) -> impl Future<Output = ()> {
    let inherited = views_rx.borrow().routes.clone();
    let mut admitted = InheritedTunnelPeerTrust::from_inherited_trust(&inherited.tunnels.trust);
    let peer_ports = peer_tunnel_ports(&inherited, gossip_port);
    drop(inherited);
    async move {
        let (started, mut failure) = (Instant::now(), FailureStreak::default());
        let mut listener = None;
        loop {
            if listener.is_none() {
                listener = socket::listen(&revocation_socket_name(gossip_port))
                    .and_then(socket::into_tokio_listener)
                    .ok();
            }
            let tunnels = views_rx.borrow_and_update().routes.tunnels.clone();
            if let Some(excluded) =
                admitted.remove_revoked_peers(&tunnels.trust, SystemTime::now().into())
            {
                let search = OldWorkerScan {
                    gossip_port,
                    peer_ports: match excluded {
                        RevokedPeerKind::Host => peer_ports.clone(),
                        // Guests always connect to this host, never the reverse, so there are no
                        // outgoing tunnels to look for.
                        RevokedPeerKind::Guest => BTreeSet::new(),
                    },
                    can_notify: listener.is_some() || started.elapsed() < SOCKET_RELEASE_WAIT,
                };
                run_blocking_work(move || search.stop_legacy_workers()).await;
            }
            let accepting =
                async { Some(socket::accept_trusted(listener.as_ref()?, &mut failure).await) };
            tokio::select! {
                () = end.cancelled() => return,
                Some(stream) = accepting => {
                    sys::task::spawn(send_peer_revocations(stream, views_rx.clone(), end.clone()));
                }
                Ok(()) = views_rx.changed() => {}
                () = sleep(POLL_INTERVAL), if listener.is_none() || admitted.has_guests() => {}
            }
        }
    }
}

/// Keeps one replaced worker informed of the expelled hosts and expired guests, until that worker
/// exits or the current worker is itself replaced.
async fn send_peer_revocations(
    mut stream: UnixStream,
    mut views_rx: watch::Receiver<Arc<RoutingView>>,
    end: CancellationToken,
) {
    let (mut sent, mut byte) = (TunnelAuthConfig::default(), [0]);
    loop {
        let tunnels = views_rx.borrow_and_update().routes.tunnels.clone();
        // Before this worker gets its first routes, its list of trusted peers is empty. Never send
        // that empty list, because the replaced worker would disconnect all guests.
        if !tunnels.trust.is_empty() && tunnels.trust != sent {
            sent = tunnels.trust.clone();
            let message = TunnelAuthConfig {
                host_key: None,
                ..sent.clone()
            };
            if write(&mut stream, &message).await.is_err() {
                return;
            }
        }
        tokio::select! {
            Ok(()) = views_rx.changed() => {}
            () = end.cancelled() => return,
            // The replaced worker never writes, so this read returns only on disconnect.
            _ = stream.read(&mut byte) => return,
        }
    }
}

/// Returns the ports at which other hosts accept tunnels.
fn peer_tunnel_ports(routes: &Routes, gossip_port: u16) -> BTreeSet<u16> {
    let mut ports = BTreeSet::from([gossip_port]);
    let numbered = routes.by_port.values().chain(routes.udp.values());
    let named = routes.named.values().flat_map(|service| &service.ports);
    for route in numbered
        .map(AsRef::as_ref)
        .chain(named.map(|(_, route)| route))
    {
        let tunneled = route
            .instances()
            .filter(|endpoint| endpoint.tunnel.is_some());
        ports.extend(tunneled.map(|endpoint| endpoint.address.port()));
    }
    ports
}

/// Kind of tunnel peer that has lost its access, but may still be connected to an earlier worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RevokedPeerKind {
    Guest,
    /// A host was excluded, and possibly guests too.
    Host,
}

/// The tunnel peers that earlier workers may have admitted: all hosts that were not expelled, and
/// the guests (invited non-member machines) whose invitation was valid at the handover. No I/O.
#[derive(Debug)]
struct InheritedTunnelPeerTrust(TunnelAuthConfig);

impl InheritedTunnelPeerTrust {
    fn from_inherited_trust(inherited: &TunnelAuthConfig) -> Self {
        Self(inherited.clone())
    }

    fn has_guests(&self) -> bool {
        !self.0.guests.is_empty()
    }

    /// Removes the hosts that have been expelled, and the guests whose invitation is no longer
    /// valid at `now`. Returns which kind of peer was removed, if any.
    fn remove_revoked_peers(
        &mut self,
        current: &TunnelAuthConfig,
        now: Timestamp,
    ) -> Option<RevokedPeerKind> {
        let has_lost_host = !current.expelled.is_subset(&self.0.expelled);
        // If this worker inherited no routes, it does not know which guests earlier workers
        // admitted. Assume that they may have admitted every guest in this worker's first routes.
        if has_lost_host || self.0.is_empty() {
            let was_empty = self.0.is_empty();
            let earlier = std::mem::replace(&mut self.0, current.clone());
            if !was_empty {
                self.0.guests = earlier.guests;
            }
        }
        let count_before = self.0.guests.len();
        self.0.guests.retain(|guest, _| {
            let access = current.guests.get(guest);
            access.is_some_and(|access| now < access.until)
        });
        match has_lost_host {
            true => Some(RevokedPeerKind::Host),
            false => (self.0.guests.len() < count_before).then_some(RevokedPeerKind::Guest),
        }
    }
}

/// Parameters for finding the replaced workers that must be stopped when a host or guest loses its
/// tunnel access. These workers may have a tunnel to that peer, but cannot be told to close it.
#[derive(Debug)]
struct OldWorkerScan {
    gossip_port: u16,
    /// Ports on which other hosts accept tunnels. A connection to one of them counts as an outgoing
    /// tunnel.
    peer_ports: BTreeSet<u16>,
    /// Whether replaced workers can connect to this one, to learn which hosts and guests have lost
    /// their tunnel access.
    can_notify: bool,
}

impl OldWorkerScan {
    /// Stops each replaced worker that has open tunnels but cannot be told that a host or guest has
    /// lost its access. Blocks, as it scans all processes.
    fn stop_legacy_workers(&self) {
        let is_tunnel = |(local, remote): &(u16, u16)| {
            *local == self.gossip_port || self.peer_ports.contains(remote)
        };
        let untold = |process: &u32| {
            *process != std::process::id()
                && fs::read(format!("/proc/{process}/cmdline"))
                    .is_ok_and(|command| self.is_legacy_worker(&command))
        };
        for process in process_ids().filter(untold) {
            if !connections::connection_ports(process).iter().any(is_tunnel) {
                continue;
            }
            let Some(pid) = Pid::from_raw(process.cast_signed()) else {
                continue;
            };
            match kill_process(pid, Signal::TERM) {
                Ok(()) => warn!(
                    process,
                    "stopping a replaced proxy with all its connections: it may have tunnels of an expelled or expired peer, and cannot be told"
                ),
                Err(error) => warn!(
                    %error,
                    remedy = format!("sudo kill {process}"),
                    "cannot stop a replaced proxy that may have tunnels of an expelled or expired peer"
                ),
            }
        }
    }

    /// Whether a NUL-separated command line belongs to a worker of this agent that cannot be told
    /// when a host or guest loses its tunnel access.
    fn is_legacy_worker(&self, command: &[u8]) -> bool {
        let Some(rest) = command.strip_prefix(b"sidecar\0proxy-worker\0--settings\0") else {
            return false;
        };
        let settings = rest.split(|byte| *byte == 0).next().unwrap_or_default();
        // Parse as untyped JSON, since the settings of other versions have other fields.
        let settings: serde_json::Value = serde_json::from_slice(settings).unwrap_or_default();
        let is_told = self.can_notify && settings["follows_exclusions"] == true;
        settings["gossip_port"] == self.gossip_port && !is_told
    }
}

#[cfg(test)]
mod tests {
    use catalog::{Fingerprint, GuestScope, GuestTunnelAuthorization, TunnelKey};

    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::EPOCH.plus(Duration::from_secs(seconds))
    }

    /// The invitation of each guest ends at the second of its number.
    fn trust(expelled: &[u8], guests: &[u8]) -> TunnelAuthConfig {
        let guest = |number: &u8| {
            let access = GuestTunnelAuthorization {
                key: TunnelKey([0; 32]),
                until: at((*number).into()),
                only: GuestScope::default(),
            };
            (Fingerprint([*number; 16]), access)
        };
        TunnelAuthConfig {
            host_key: Some(TunnelKey([0; 32])),
            expelled: expelled
                .iter()
                .map(|host| Fingerprint([*host; 16]))
                .collect(),
            guests: guests.iter().map(guest).collect(),
        }
    }

    #[test]
    fn only_peers_of_earlier_workers_count_and_each_once() {
        let mut admitted = InheritedTunnelPeerTrust::from_inherited_trust(&trust(&[1], &[20, 30]));
        for (expelled, guests, now, expected) in [
            (&[1][..], &[10, 20, 30][..], 0, None),
            (&[1], &[10, 20, 30], 15, None),
            (&[1], &[20, 30], 20, Some(RevokedPeerKind::Guest)),
            (&[1, 2], &[20, 30, 40], 21, Some(RevokedPeerKind::Host)),
            (&[1, 2], &[30], 22, None),
            (&[1, 2], &[], 23, Some(RevokedPeerKind::Guest)),
        ] {
            let excluded = admitted.remove_revoked_peers(&trust(expelled, guests), at(now));
            assert_eq!(excluded, expected, "at {now}");
        }
    }

    #[test]
    fn worker_without_a_predecessor_assumes_the_worst() {
        let none = TunnelAuthConfig::default();
        let mut admitted = InheritedTunnelPeerTrust::from_inherited_trust(&none);
        assert_eq!(admitted.remove_revoked_peers(&none, at(0)), None);
        let first = trust(&[1], &[20]);
        assert_eq!(
            admitted.remove_revoked_peers(&first, at(0)),
            Some(RevokedPeerKind::Host)
        );
        assert_eq!(
            admitted.remove_revoked_peers(&first, at(20)),
            Some(RevokedPeerKind::Guest)
        );
    }

    #[test]
    fn workers_are_recognised_by_their_settings() {
        let is_untold = |settings: &str, can_tell| {
            let search = OldWorkerScan {
                gossip_port: 7946,
                peer_ports: BTreeSet::new(),
                can_notify: can_tell,
            };
            let command = format!("sidecar\0proxy-worker\0--settings\0{settings}\0--succeed\0");
            search.is_legacy_worker(command.as_bytes())
        };
        let current = r#"{"gossip_port":7946,"follows_exclusions":true}"#;
        assert!(is_untold(r#"{"gossip_port":7946}"#, true));
        assert!(!is_untold(r#"{"gossip_port":7947}"#, true));
        assert!(!is_untold(current, true) && is_untold(current, false));
    }
}
