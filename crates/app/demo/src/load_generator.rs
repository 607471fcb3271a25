//! Generates the demo's own requests, so that `top` and the web UI have stats to show.

use std::time::Duration;

use tokio::time::sleep;

use super::demo_processes::{HELLO_SERVICE_PORT, HOST_NUMBERS, WORLD_SERVICE_PORT, service_url};
use crate::sample_service::{client, request_succeeds};

/// Interval between requests to a service that does not respond yet.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The hosts whose proxies receive generated requests, each with the interval between requests.
/// Host 1 is left out, so that the user's own requests through it visibly go round-robin.
const REQUEST_INTERVAL_BY_HOST: [(u8, Duration); 2] = [
    (2, Duration::from_millis(150)),
    (3, Duration::from_millis(300)),
];

/// Returns once every service responds through the proxy of every host.
pub(super) async fn wait_for_services() {
    let client = client();
    // Wait for "world" first: "hello" calls it, and a call that comes too early would show up as an
    // error.
    for service_port in [WORLD_SERVICE_PORT, HELLO_SERVICE_PORT] {
        for host in HOST_NUMBERS {
            let url = service_url(host, service_port);
            while !request_succeeds(&client, &url).await {
                sleep(READY_POLL_INTERVAL).await;
            }
        }
    }
}

/// Spawns tasks that send requests to the "hello" service until the program ends.
pub(super) fn start() {
    for (host, interval) in REQUEST_INTERVAL_BY_HOST {
        sys::task::spawn(send_requests(
            service_url(host, HELLO_SERVICE_PORT),
            interval,
        ));
    }
}

async fn send_requests(url: String, interval: Duration) {
    let client = client();
    loop {
        // Ignore failures: users break the services on purpose, and the agents count the failed
        // requests.
        request_succeeds(&client, &url).await;
        sleep(interval).await;
    }
}
