//! Generates the demo's own requests, so that `top` and the web UI have stats to show.

use std::time::Duration;

use tokio::time::sleep;

use super::demo_processes::{HELLO_SERVICE_PORT, HOST_NUMBERS, WORLD_SERVICE_PORT, service_url};
use crate::sample_service::{client, responds};

/// Interval between requests to a service that does not respond yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The hosts that generate load, each with its interval between requests. The first host has none,
/// so that the user's requests to it visibly go round-robin.
const LOAD_HOSTS: [(u8, Duration); 2] = [
    (2, Duration::from_millis(150)),
    (3, Duration::from_millis(300)),
];

/// Returns once every service responds through the proxy of every host.
pub(super) async fn wait_until_served() {
    let client = client();
    // "hello" calls "world", and a call that comes too early counts as an error.
    for service_port in [WORLD_SERVICE_PORT, HELLO_SERVICE_PORT] {
        for host in HOST_NUMBERS {
            let url = service_url(host, service_port);
            while !responds(&client, &url).await {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Sends requests until the program ends.
pub(super) fn start() {
    for (host, pause) in LOAD_HOSTS {
        sys::task::spawn(send_requests(service_url(host, HELLO_SERVICE_PORT), pause));
    }
}

async fn send_requests(url: String, pause: Duration) {
    let client = client();
    loop {
        // Ignore failures: users break the services on purpose, and the agents count the failed
        // requests.
        responds(&client, &url).await;
        sleep(pause).await;
    }
}
