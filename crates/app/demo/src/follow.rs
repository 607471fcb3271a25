//! Client for the watch stream of one agent, which reconnects after each failure.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use cli::legacy_catalog_watch_url;
use net::{connector::Dialer, http_client::HttpClient, resolver::Resolver};
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use super::observer::AgentInstancesReport;

/// Delay before a reconnect.
const WATCH_RECONNECT_DELAY: Duration = Duration::from_millis(10);
/// Timeout for the response head.
const WATCH_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of one JSON message in an agent's watch stream. The demo's messages stay below it.
const WATCH_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Watches the agent at `address`, and sends its list of instances to `reports_tx` after each
/// change. Runs until the receiver is closed.
pub(super) async fn follow_agent(
    agent: usize,
    address: SocketAddr,
    reports_tx: mpsc::Sender<AgentInstancesReport>,
) {
    while !reports_tx.is_closed() {
        let mut connected = false;
        // Ignore why the stream ended: the response is always to reconnect.
        let _ = stream_statuses(agent, address, &reports_tx, &mut connected).await;
        if connected {
            let (at, seen) = (Instant::now(), None);
            let _ = reports_tx
                .send(AgentInstancesReport { agent, at, seen })
                .await;
        }
        tokio::time::sleep(WATCH_RECONNECT_DELAY).await;
    }
}

async fn stream_statuses(
    agent: usize,
    address: SocketAddr,
    reports_tx: &mpsc::Sender<AgentInstancesReport>,
    connected: &mut bool,
) -> anyhow::Result<()> {
    let client = HttpClient::new(Dialer::new(Resolver::default()));
    let mut response = client
        .get_streaming(&legacy_catalog_watch_url(address), WATCH_RESPONSE_TIMEOUT)
        .await?;
    let mut buffer = Vec::new();
    while let Some(data) = response.next_chunk().await? {
        buffer.extend_from_slice(&data);
        anyhow::ensure!(
            buffer.len() <= WATCH_MESSAGE_BYTES_MAX,
            "document too large"
        );
        let at = Instant::now();
        let mut documents = serde_json::Deserializer::from_slice(&buffer).into_iter::<&RawValue>();
        let Some(newest) = documents.by_ref().map_while(Result::ok).last() else {
            continue;
        };
        let records = catalog::json::decode_state_records(newest.get().as_bytes())?;
        buffer.drain(..documents.byte_offset());
        let records = records.into_iter().flatten();
        let seen =
            records.map(|record| ((record.hostname, record.id), (record.name, record.status)));
        let seen = Some(seen.collect());
        *connected = true;
        reports_tx
            .send(AgentInstancesReport { agent, at, seen })
            .await?;
    }
    Ok(())
}
