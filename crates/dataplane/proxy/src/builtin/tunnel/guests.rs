//! Tunnels of guests. A guest is an invited machine that is not a cluster member; it may use the
//! services' ports until its invitation expires. A guest may move between networks, so its
//! connections can silently stop working and have to be rechecked.

use std::{
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use catalog::{Fingerprint, GuestTunnelAuthorization, Timestamp};
use net::bind_address;

use super::{TlsChannel, Tunnels, tls_channel::PeerIdentity};
use crate::{
    builtin::socket_options::{SocketUse, set_socket_options},
    lock,
};

/// TCP user timeout while a guest rechecks its connections: the peer must acknowledge data or a
/// keep-alive probe within this time. It counts from the start of an outage, so it has to cover a
/// short outage plus the backoff before the next retransmission.
const RECHECK_USER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum idle time of a guest's pooled connection. It is shorter than the TCP keep-alive time, so
/// idle connections send no probes.
const GUEST_IDLE_TIME_MAX: Duration = Duration::from_secs(50);

/// Returns the access rights of the guest with this key, unless its invitation has expired. The
/// proxy checks the expiry itself, since the agent may be down when the invitation expires.
pub(super) fn unexpired_guest_access(
    settings: &routes::TunnelProxyConfig,
    guest: Fingerprint,
) -> Option<&GuestTunnelAuthorization> {
    let access = settings.trust.guests.get(&guest)?;
    (Timestamp::from(SystemTime::now()) < access.until).then_some(access)
}

impl Tunnels {
    /// Returns whether the peer of `channel` may open a stream to the instance port that `tag`
    /// identifies. Only guests may use targets on other hosts.
    pub(in crate::builtin) fn may_open_stream(&self, channel: &TlsChannel, tag: u64) -> bool {
        let settings = lock(&self.settings).clone();
        let PeerIdentity::Guest(guest) = lock(&channel.peer).identity else {
            return settings.targets.contains_key(&tag);
        };
        let both = unexpired_guest_access(&settings, guest).zip(settings.guest_targets.get(&tag));
        both.is_some_and(|(access, target)| {
            access
                .only
                .allows_service(&target.service, !target.is_standalone)
        })
    }

    /// Closes the connections of guests whose invitation has expired.
    pub(super) fn disconnect_expired_guests(&self) {
        let settings = lock(&self.settings).clone();
        let has_expired = |guest: &Fingerprint| unexpired_guest_access(&settings, *guest).is_none();
        if !settings.trust.guests.keys().any(has_expired) {
            return;
        }
        for channel in self.open_channels() {
            let identity = lock(&channel.peer).identity.clone();
            if matches!(identity, PeerIdentity::Guest(guest) if has_expired(&guest)) {
                channel.force_close();
            }
        }
    }
}

/// Handle to the tunnel connections from a guest (an invited machine) to the cluster's hosts.
#[derive(Debug, Clone)]
pub struct GuestTunnels(pub(in crate::builtin) Arc<Tunnels>);

impl GuestTunnels {
    /// Closes idle tunnel connections before they would start sending keep-alive probes. This
    /// matters because a burst of clients may leave hundreds of idle connections.
    pub fn close_long_idle(&self) {
        for pool in lock(&self.0.pools).values() {
            pool.close_older_than(GUEST_IDLE_TIME_MAX);
        }
    }

    /// Call this after the machine has slept or changed networks. New clients then get new tunnel
    /// connections. Open connections that no longer work are closed, since their clients would
    /// otherwise wait for minutes.
    pub fn recheck_connections(&self) {
        let channels = self.0.open_channels();
        for channel in &channels {
            channel.mark_not_reusable();
            let own = channel.tcp().local_addr();
            if own.is_ok_and(|own| bind_address::host_has_address(own.ip())) {
                set_socket_options(channel.tcp(), SocketUse::Urgent(RECHECK_USER_TIMEOUT));
            } else {
                channel.force_close();
            }
        }
        let rechecked = Vec::from_iter(channels.iter().map(Arc::downgrade));
        sys::task::spawn(async move {
            tokio::time::sleep(2 * RECHECK_USER_TIMEOUT).await;
            // Connections that are still open have worked. Restore their options, as they
            // may be idle for hours.
            for channel in rechecked.iter().filter_map(Weak::upgrade) {
                set_socket_options(
                    channel.tcp(),
                    channel.options().unwrap_or(SocketUse::Relayed),
                );
            }
        });
    }
}
