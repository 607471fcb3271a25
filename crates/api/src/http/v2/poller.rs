//! Polls the agent's status and the traffic of its data plane for the clients of `/api/v2/events`. Runs only while a
//! client subscribes to these topics.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::{event_log::SubscriberCounts, overview};
use crate::{
    http::Api,
    schema::{AgentEvent, AgentStatus, Traffic, TrafficPort, encode},
};

/// Poll interval for the agent's status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Heartbeat interval: an unchanged status is repeated this often, so that clients can detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest interval between two `traffic` events.
const TRAFFIC_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// To read the figures of a large data plane takes time: the interval is at least this many times as long.
const TRAFFIC_INTERVAL_FACTOR: u32 = 10;
/// Average rate of `traffic` events, which have about 300 bytes for each endpoint.
const TRAFFIC_BYTES_PER_SECOND_MAX: f64 = 30_000.0;

/// Polls and publishes.
pub async fn run(api: Api) {
    tokio::select! {
        () = publish_agent(&api) => {}
        () = publish_traffic(&api) => {}
    }
}

async fn publish_agent(api: &Api) {
    let mut subscribers_rx = api.journal.subscribers();
    let mut subscribed_total = 0;
    let mut last_published: Option<(AgentStatus, Instant)> = None;
    loop {
        if !wait_for_subscriber(&mut subscribers_rx, |it| it.agent).await {
            return;
        }
        let status = overview::status(api);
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
            let event = AgentEvent { now, status };
            api.journal.publish_agent(&encode(&event));
            last_published = Some((event.status, Instant::now()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn publish_traffic(api: &Api) {
    let mut subscribers_rx = api.journal.subscribers();
    while wait_for_subscriber(&mut subscribers_rx, |counts| counts.traffic).await {
        let began = Instant::now();
        let routes = api.views_rx.borrow().routes.clone();
        let traffic = api.local.planes.traffic(&routes).await;
        let took = began.elapsed();
        let ports = traffic.ports.into_iter();
        let event = encode(&Traffic {
            at: SystemTime::now().into(),
            trouble: traffic.trouble,
            ports: ports
                .map(|(service_port, traffic)| TrafficPort {
                    service_port,
                    traffic,
                })
                .collect(),
        });
        api.journal.publish_traffic(&event);
        let transfer = Duration::from_secs_f64(event.len() as f64 / TRAFFIC_BYTES_PER_SECOND_MAX);
        let interval = transfer.max(took * TRAFFIC_INTERVAL_FACTOR);
        tokio::time::sleep_until(began + interval.max(TRAFFIC_INTERVAL_MIN)).await;
    }
}

/// Waits for a client that subscribes to the topic; `false` if the journal is gone.
async fn wait_for_subscriber(
    subscribers_rx: &mut tokio::sync::watch::Receiver<SubscriberCounts>,
    readers: impl Fn(&SubscriberCounts) -> usize,
) -> bool {
    subscribers_rx.wait_for(|it| readers(it) > 0).await.is_ok()
}
