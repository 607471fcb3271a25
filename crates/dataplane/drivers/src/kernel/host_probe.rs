//! Checks whether hosts whose agent is gone are still up.
//!
//! The instances on such a host may still be running, as no agent has reported them stopped. So
//! connections to them are closed only if the host itself is down. The probe connects to the host's
//! gossip port: a running host accepts or refuses the connection, and a host that is down does not
//! answer.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use futures_util::future::join_all;

use proxy::lost_host_signs::is_host_unresponsive;

/// Timeout for probing a host. It leaves time for two lost SYN packets, whose retransmissions take
/// 3 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the hosts that do not respond to a probe of their gossip port.
pub async fn unreachable_hosts(hosts: BTreeSet<IpAddr>, gossip_port: u16) -> BTreeSet<IpAddr> {
    let tests = hosts.into_iter().map(|host| async move {
        let is_silent = is_host_unresponsive((host, gossip_port).into(), PROBE_TIMEOUT).await;
        is_silent.then_some(host)
    });
    join_all(tests).await.into_iter().flatten().collect()
}
