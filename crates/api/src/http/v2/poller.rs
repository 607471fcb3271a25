//! Polls the agent's status and the traffic of its data plane for the clients of `/api/v2/events`. Runs only while a
//! client subscribes to these topics.

use std::time::{Duration, SystemTime};

use catalog::Timestamp;
use serde::Serialize;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    event_log::SubscriberCounts,
    models::{text, time},
    overview::AgentStatus,
};
use crate::http::Api;
use proxy::traffic::PortTraffic;

/// Poll interval for the agent's status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Heartbeat interval: an unchanged status is repeated this often, so that clients can detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest interval between two `traffic` events.
const TRAFFIC_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// To read the figures of a large data plane takes time: the interval is at least this many times as long.
const TRAFFIC_INTERVAL_FACTOR: u32 = 10;

/// Polls and publishes until `shutdown`.
pub async fn run(api: Api, shutdown: CancellationToken) {
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = publish_agent(&api) => {}
        () = publish_traffic(&api) => {}
    }
}

#[derive(Serialize)]
struct AgentAt<'a> {
    #[serde(serialize_with = "time")]
    now: Timestamp,
    #[serde(flatten)]
    agent: &'a AgentStatus,
}

async fn publish_agent(api: &Api) {
    let mut subscribers_rx = api.journal.subscribers();
    let mut subscribed_total = 0;
    let mut last_published: Option<(AgentStatus, Instant)> = None;
    loop {
        if !wait_for_subscriber(&mut subscribers_rx, |it| it.agent).await {
            return;
        }
        let status = AgentStatus::of(api);
        // Repeat the status for new clients.
        let before = std::mem::replace(
            &mut subscribed_total,
            subscribers_rx.borrow().subscribed_total,
        );
        let is_due = before != subscribed_total
            || last_published
                .as_ref()
                .is_none_or(|(before, at)| *before != status || at.elapsed() >= HEARTBEAT_INTERVAL);
        if is_due {
            let now = SystemTime::now().into();
            api.journal.publish_agent(&text(&AgentAt {
                now,
                agent: &status,
            }));
            last_published = Some((status, Instant::now()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Serialize)]
struct TrafficForm<'a> {
    #[serde(serialize_with = "time")]
    at: Timestamp,
    trouble: &'a Option<String>,
    ports: Vec<PortForm<'a>>,
}

#[derive(Serialize)]
struct PortForm<'a> {
    service_port: u16,
    #[serde(flatten)]
    traffic: &'a PortTraffic,
}

async fn publish_traffic(api: &Api) {
    let mut subscribers_rx = api.journal.subscribers();
    while wait_for_subscriber(&mut subscribers_rx, |it| it.traffic).await {
        let began = Instant::now();
        let routes = api.views_rx.borrow().routes.clone();
        let traffic = api.local.planes.traffic(&routes).await;
        let took = began.elapsed();
        let ports = traffic.ports.iter();
        api.journal.publish_traffic(&text(&TrafficForm {
            at: SystemTime::now().into(),
            trouble: &traffic.trouble,
            ports: ports
                .map(|(service_port, traffic)| PortForm {
                    service_port: *service_port,
                    traffic,
                })
                .collect(),
        }));
        tokio::time::sleep_until(began + TRAFFIC_INTERVAL_MIN.max(took * TRAFFIC_INTERVAL_FACTOR))
            .await;
    }
}

/// Waits for a client that subscribes to the topic; `false` if the journal is gone.
async fn wait_for_subscriber(
    subscribers_rx: &mut tokio::sync::watch::Receiver<SubscriberCounts>,
    readers: impl Fn(&SubscriberCounts) -> usize,
) -> bool {
    subscribers_rx.wait_for(|it| readers(it) > 0).await.is_ok()
}
