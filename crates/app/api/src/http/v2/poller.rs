//! Publishes the events that describe a current state: the hosts, the agent's status, and the
//! traffic of its data plane. Status and traffic are polled, and only while a client subscribes to
//! them.

use std::time::{Duration, SystemTime};

use catalog::Protocol;
use tokio::time::{Instant, sleep, sleep_until};

use super::{event_log::EventTopic, overview};
use crate::{
    http::Api,
    schema::{AgentStatusEvent, ServicePortTraffic, TrafficEvent, encode},
};

/// Interval between the SSE comment lines by which clients can detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// Shortest interval between two `hosts` events.
const HOSTS_EVENT_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Delay before a `hosts` event is sent, so that related updates produce a single event. For
/// example, when a host leaves, gossip reports that first and the catalog shortly afterwards.
const HOSTS_EVENT_DEBOUNCE: Duration = Duration::from_millis(20);
/// Poll interval for the agent's status.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the agent's status is published again even if it has not changed.
const STATUS_REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest interval between two `traffic` events.
const TRAFFIC_EVENT_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval between `traffic` events is at least this many times as long as it takes to collect
/// one event's statistics. This limits the load on a large data plane, where collecting is slow.
const TRAFFIC_INTERVAL_TO_FETCH_RATIO: u32 = 10;
/// Limit on the average data rate of `traffic` events, in bytes per second. An event has about 300
/// bytes per endpoint, so hosts with many endpoints send events less often.
const TRAFFIC_BYTES_PER_SECOND_MAX: f64 = 30_000.0;

/// Publishes the events about hosts, the agent's status and traffic, and the heartbeats. Never
/// returns.
pub async fn publish_polled_events(api: Api) {
    let api = &api;
    tokio::join!(
        publish_heartbeats(api),
        publish_host_events(api),
        publish_status_events(api),
        publish_traffic_events(api)
    );
}

async fn publish_heartbeats(api: &Api) {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        api.event_log
            .publish(EventTopic::Heartbeat, ":\n\n".to_owned());
    }
}

async fn publish_host_events(api: &Api) {
    let (mut members_rx, mut views_rx) = (api.hosts.members_rx.clone(), api.views_rx.clone());
    loop {
        api.event_log.wait_for_subscriber(EventTopic::Hosts).await;
        members_rx.mark_unchanged();
        views_rx.mark_unchanged();
        let began = Instant::now();
        publish_hosts_if_changed(api);
        tokio::select! {
            Ok(()) = members_rx.changed() => {}
            Ok(()) = views_rx.changed() => {}
            else => return,
        }
        sleep_until((began + HOSTS_EVENT_INTERVAL_MIN).max(Instant::now() + HOSTS_EVENT_DEBOUNCE))
            .await;
    }
}

/// Brings the latest `hosts` event up to date. A new client receives that event first.
pub(super) fn publish_hosts_if_changed(api: &Api) {
    let mut published = sys::lock(&api.hosts.published);
    let current = api.hosts.current();
    let before = published.replace(current.clone());
    if before.is_none_or(|before| before.tracked_attributes().ne(current.tracked_attributes())) {
        let event = format!("event: hosts\ndata: {}\n\n", encode(&current.list.hosts));
        api.event_log.publish(EventTopic::Hosts, event);
    }
}

async fn publish_status_events(api: &Api) {
    let (mut published, mut repeat_at) = (None, Instant::now());
    loop {
        api.event_log.wait_for_subscriber(EventTopic::Agent).await;
        // Compare the number of clients as well as the status, so that the status is published
        // again whenever a new client subscribes.
        let current = (
            *api.event_log.clients_tx.borrow(),
            overview::redacted_agent_status(api),
        );
        if published.as_ref() != Some(&current) || repeat_at <= Instant::now() {
            let (now, status) = (SystemTime::now().into(), current.1.clone());
            let data = encode(&AgentStatusEvent { now, status });
            let event = format!("event: agent\ndata: {data}\n\n");
            api.event_log.publish(EventTopic::Agent, event);
            (published, repeat_at) = (Some(current), Instant::now() + STATUS_REPEAT_INTERVAL);
        }
        sleep(STATUS_POLL_INTERVAL).await;
    }
}

async fn publish_traffic_events(api: &Api) {
    loop {
        api.event_log.wait_for_subscriber(EventTopic::Traffic).await;
        let (began, routes) = (Instant::now(), api.views_rx.borrow().routes.clone());
        let traffic = api.local.planes.traffic(&routes).await;
        let took = began.elapsed();
        let port = |(service_port, traffic)| ServicePortTraffic {
            service_port,
            service: String::new(),
            udp: false,
            traffic,
        };
        let named = |(service, (protocol, number), traffic)| ServicePortTraffic {
            service,
            udp: protocol == Protocol::Udp,
            ..port((number, traffic))
        };
        let data = encode(&TrafficEvent {
            at: SystemTime::now().into(),
            trouble: traffic.error,
            ports: traffic.ports.into_iter().map(port).collect(),
            named_ports: traffic.stand_in_ports.into_iter().map(named).collect(),
        });
        let event = format!("event: traffic\ndata: {data}\n\n");
        api.event_log.publish(EventTopic::Traffic, event);
        let transfer = Duration::from_secs_f64(data.len() as f64 / TRAFFIC_BYTES_PER_SECOND_MAX);
        let interval = transfer.max(took * TRAFFIC_INTERVAL_TO_FETCH_RATIO);
        sleep_until(began + interval.max(TRAFFIC_EVENT_INTERVAL_MIN)).await;
    }
}
