//! Ends the grace period of a [silent host](catalog::SilentHost) (a dead host that may only be cut
//! off) early. This happens if the host was expelled, if another member has its address, or if the
//! machine at that address is up but runs no agent.
//!
//! In the last case the machine is not merely cut off: its agent has exited, it has rebooted, or it
//! is a different machine. No agent health-checks its instances, and their ports may belong to
//! other processes.

use std::{io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use catalog::{InstanceRecord, Protocol, SilentHost};
use futures_util::future::join_all;
use net::half_open;
use routes::RoutingView;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep_until, timeout},
};

use crate::{departures::DepartedHostsSync, writer::WriterCommand};

/// Minimum interval between probes, and the connect timeout for the gossip port.
const DEAD_HOST_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of dead hosts to probe. Any further dead hosts get the full grace period.
const PROBED_DEAD_HOSTS_MAX: usize = 64;

/// Probes the dead hosts that are still in their grace period, until the catalog writer task exits.
pub async fn probe_silent_hosts(departures: DepartedHostsSync, is_expelled: impl Fn(&str) -> bool) {
    let mut views_rx = departures.views_rx.clone();
    let has_silent = |view: &Arc<RoutingView>| !view.catalog.silent.is_empty();
    while views_rx.wait_for(has_silent).await.is_ok() {
        let silent = views_rx.borrow().catalog.silent.clone();
        let members = departures.gossip.members();
        let deadline = Instant::now() + DEAD_HOST_PROBE_INTERVAL;
        let mut tests = Vec::new();
        for (name, host) in silent.iter() {
            let mut others = members.iter().filter(|member| *member.name != **name);
            if is_expelled(name) || others.any(|member| member.addr == host.address) {
                departures
                    .send_command(WriterCommand::EndGracePeriod(name.clone()))
                    .await;
            } else if tests.len() < PROBED_DEAD_HOSTS_MAX {
                tests.push(end_grace_if_no_agent(&departures, name.clone(), host));
            }
        }
        join_all(tests).await;
        sleep_until(deadline).await;
    }
}

async fn end_grace_if_no_agent(departures: &DepartedHostsSync, name: Arc<str>, host: &SilentHost) {
    if is_up_without_agent(host).await {
        departures
            .send_command(WriterCommand::EndGracePeriod(name))
            .await;
    }
}

async fn is_up_without_agent(host: &SilentHost) -> bool {
    // Probe the instance's port before the gossip port. In the opposite order, a host that comes
    // back between the two probes would seem to have a working instance but no agent.
    let serves = match endpoint_to_probe(host) {
        Some(port) => matches!(
            timeout(DEAD_HOST_PROBE_INTERVAL / 2, half_open::probe(port)).await,
            Ok(Ok(()))
        ),
        None => false,
    };
    match timeout(DEAD_HOST_PROBE_INTERVAL, TcpStream::connect(host.address)).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => true,
        Ok(Err(_)) | Err(_) => serves,
    }
}

/// Returns an instance endpoint with which to test whether the dead host's machine is still up. It
/// must be a TCP port that other hosts can reach, at the same IP address as the host's gossip port.
fn endpoint_to_probe(host: &SilentHost) -> Option<SocketAddr> {
    let ip = host.address.ip();
    let mut ports = host
        .instances
        .iter()
        .flat_map(|instance| instance.public_ports());
    let port = ports.find(|port| {
        port.is_routable()
            && port.protocol() == Some(Protocol::Tcp)
            && InstanceRecord::port_ip_address(port) == Some(ip)
    })?;
    Some(SocketAddr::new(ip, port.port))
}
