//! Notifications of changes to nf_tables by any program.

use std::{io, os::fd::AsFd as _, time::Duration};

use crate::linux::netlink::{self, NETLINK_NETFILTER};
use tokio::{
    net::UdpSocket,
    time::{Instant, sleep_until},
};

/// Netlink multicast group that announces nf_tables changes.
const NFNLGRP_NFTABLES: u32 = 7;
/// Minimum time between two notifications, for hosts whose rules change all the time.
const NOTIFY_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Maximum number of queued kernel messages that are merged into one notification.
const MESSAGES_PER_NOTIFICATION_MAX: usize = 4096;

/// A subscription to nf_tables change notifications.
#[derive(Debug)]
pub struct RulesetSubscription {
    /// A netlink socket, wrapped as a `UdpSocket` so that Tokio can poll it like any datagram
    /// socket.
    socket: UdpSocket,
    quiet_until: Instant,
}

impl RulesetSubscription {
    /// Subscribes, which needs `CAP_NET_ADMIN`.
    pub fn subscribe() -> io::Result<Self> {
        let socket = netlink::connect(NETLINK_NETFILTER)?;
        socket.add_membership(NFNLGRP_NFTABLES)?;
        // Ignore buffer overruns. Lost messages do no harm, because a single one is enough to
        // detect a change.
        socket.set_no_enobufs(true)?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())?,
            quiet_until: Instant::now(),
        })
    }

    /// Waits for a change since the last call. Cancel safe.
    pub async fn wait_for_change(&mut self) {
        sleep_until(self.quiet_until).await;
        // Only the arrival of a message matters, so it is fine that this short buffer truncates it.
        let mut buffer = [0; 16];
        drop(self.socket.recv(&mut buffer).await);
        for _ in 0..MESSAGES_PER_NOTIFICATION_MAX {
            if self.socket.try_recv(&mut buffer).is_err() {
                break;
            }
        }
        self.quiet_until = Instant::now() + NOTIFY_INTERVAL_MIN;
    }
}
