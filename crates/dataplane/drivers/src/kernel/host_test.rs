//! Test of hosts without an agent. Their instances may run, as no agent has announced their end. Connections to them are
//! closed only if the host is lost: a running one accepts or refuses connections to its gossip port.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use futures_util::future::join_all;

use proxy::lost_host_signs::is_host_silent;

/// Time for a host to answer. Two lost packets cost 3 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns those of the hosts that do not answer.
pub async fn lost_hosts(hosts: BTreeSet<IpAddr>, gossip_port: u16) -> BTreeSet<IpAddr> {
    let tests = hosts.into_iter().map(|host| async move {
        let is_silent = is_host_silent((host, gossip_port).into(), ANSWER_TIMEOUT).await;
        is_silent.then_some(host)
    });
    join_all(tests).await.into_iter().flatten().collect()
}
