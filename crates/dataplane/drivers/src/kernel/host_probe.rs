//! Probes hosts whose agent is gone. Their instances may still be running, as no agent has reported
//! them stopped. Connections to them are closed only if the host is down: a running host accepts or
//! refuses connections to its gossip port.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use futures_util::future::join_all;

use proxy::lost_host_signs::is_host_silent;

/// Probe timeout. It allows for two lost packets, which cost 3 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the hosts that do not respond to a probe of their gossip port.
pub async fn unreachable_hosts(hosts: BTreeSet<IpAddr>, gossip_port: u16) -> BTreeSet<IpAddr> {
    let tests = hosts.into_iter().map(|host| async move {
        let is_silent = is_host_silent((host, gossip_port).into(), PROBE_TIMEOUT).await;
        is_silent.then_some(host)
    });
    join_all(tests).await.into_iter().flatten().collect()
}
