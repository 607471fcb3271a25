//! DNS server for programs that look services up by name: small, and authoritative for the zone
//! `sidecar`.
//!
//! Every answer is assembled from records that were prepared when the routes changed. The server
//! runs on a thread of its own, so that no flood of questions takes time from other parts of the
//! agent.
//!
//! Modules:
//! - `names`: converts service names to DNS labels.
//! - `zone`: the names in the zone. `service`: the records of one service. `record`: records in
//!   wire format.
//! - `question`: parses queries. `answer`: encodes responses.
//! - `datagrams`: the UDP server. `streams`: the TCP server. `rate_limit`: response rate limiting.
//! - `status`: the server's status and counters.

mod answer;
mod datagrams;
pub mod names;
mod question;
mod rate_limit;
mod record;
mod service;
mod status;
mod streams;
#[cfg(test)]
mod tests;
mod zone;

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    pub use crate::{
        answer::{ANSWER_RECORDS_MAX, UDP_RESPONSE_BYTES_MAX},
        names::LABEL_BYTES_MAX,
        rate_limit::BYTES_PER_SECOND_MAX,
        streams::TCP_CONNECTIONS_MAX,
    };
}

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, UdpSocket},
    sync::watch,
};
use tokio_util::sync::CancellationToken;
use tracing::info;

use net::agent_port::AgentListenerKind;
use problem::Problem;
use routes::{Routes, RoutingView};
pub use status::{DnsStatus, SharedDnsStatus};
use zone::Zone;
pub use zone::ZoneSettings;

/// Delay before retrying to bind the port.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Serves DNS at `address` until `shutdown`. Blocks, so call it on a dedicated thread.
pub fn run(
    address: SocketAddr,
    settings: ZoneSettings,
    views_rx: watch::Receiver<Arc<RoutingView>>,
    status: &Arc<SharedDnsStatus>,
    shutdown: &CancellationToken,
) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let served = runtime.and_then(|runtime| {
        let served = shutdown.run_until_cancelled(serve(address, settings, views_rx, status));
        runtime.block_on(served).unwrap_or(Ok(()))
    });
    if let Err(error) = served {
        let problem = Problem::failed("dns", "the DNS server has failed").with_cause(error);
        status.set_listen_result(Err(problem.with_remedy("restart the agent")));
    }
}

async fn serve(
    address: SocketAddr,
    settings: ZoneSettings,
    mut views_rx: watch::Receiver<Arc<RoutingView>>,
    status: &Arc<SharedDnsStatus>,
) -> io::Result<()> {
    let (datagrams, streams) = bind_with_retry(address, status).await;
    // The set of services is unknown until the agent publishes its first routes. Until then,
    // queries wait in the sockets.
    if routes::wait_for_routing(&mut views_rx).await.is_none() {
        return Ok(());
    }
    let (zones_tx, zones_rx) = watch::channel(Arc::new(Zone::new(settings)));
    tokio::select! {
        // Poll `rebuild_zone_on_changes` first, so that the zone is filled before the first query
        // is answered.
        biased;
        () = rebuild_zone_on_changes(views_rx, &zones_tx, status) => Ok(()),
        ended = async {
            tokio::select! {
                ended = datagrams::serve(datagrams, zones_rx.clone(), status.clone()) => ended,
                () = streams::serve(streams, zones_rx.clone(), status.clone()) => Ok(()),
            }
        } => ended,
    }
}

/// Rebuilds the zone whenever routes or UDP ports may have changed. Returns when the agent stops
/// publishing routing updates.
async fn rebuild_zone_on_changes(
    mut views_rx: watch::Receiver<Arc<RoutingView>>,
    zones_tx: &watch::Sender<Arc<Zone>>,
    status: &SharedDnsStatus,
) {
    let mut seen = None;
    loop {
        let view = views_rx.borrow_and_update().clone();
        let (changes, routes) = (view.catalog.changes, &view.routes);
        let is_same =
            |(seen, before): &(u64, Arc<Routes>)| *seen == changes && Arc::ptr_eq(before, routes);
        if !seen.as_ref().is_some_and(is_same) {
            let zone = Arc::new(zones_tx.borrow().rebuild(routes, &view.catalog));
            status.update_zone_summary(&zone);
            zones_tx.send_replace(zone);
            seen = Some((changes, routes.clone()));
        }
        if views_rx.changed().await.is_err() {
            return;
        }
    }
}

/// Binds the DNS port for both UDP and TCP; retries until both succeed.
async fn bind_with_retry(
    address: SocketAddr,
    status: &SharedDnsStatus,
) -> (UdpSocket, TcpListener) {
    let mut explained = None;
    loop {
        let bound = async {
            let datagrams = UdpSocket::bind(address).await?;
            let streams = TcpListener::bind(datagrams.local_addr()?).await?;
            Ok::<_, io::Error>((datagrams, streams))
        };
        let error = match bound.await {
            Ok(sockets) => {
                info!(%address, "serving DNS");
                status.set_listen_result(Ok(address));
                return sockets;
            }
            Err(error) => error,
        };
        // Finding the process that holds the port requires a scan of all processes, so do it only
        // when the kind of error changes.
        if explained.replace(error.kind()) != Some(error.kind()) {
            status.set_listen_result(Err(
                AgentListenerKind::Dns.bind_failure_problem(address, &error)
            ));
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}
