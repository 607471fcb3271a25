//! The settings of health checks.

use std::{net::IpAddr, sync::Arc, time::Duration};

use catalog::Snapshot;
use discovery::WebhookUrls;
use health::{CheckStatuses, HealthConfig};
use tokio::sync::watch;

use super::Config;

/// Interval and timeout of an instance's health checks, as in Go Sidecar.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(3);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(2_999);

/// Health check settings for the instances of this host.
pub fn health_config(
    config: &Config,
    advertise_rx: watch::Receiver<IpAddr>,
    checks_tx: watch::Sender<CheckStatuses>,
) -> HealthConfig {
    HealthConfig {
        withdrawal: Default::default(),
        advertise_rx,
        bind_ip: config.bind_ip,
        default_endpoint: config.default_check_endpoint.clone(),
        interval: HEALTH_CHECK_INTERVAL,
        timeout: HEALTH_CHECK_TIMEOUT,
        catalog_rx: watch::channel(Arc::new(Snapshot::empty("", ""))).1,
        status_tx: checks_tx,
        host_tx: watch::Sender::default(),
        listeners_tx: watch::channel(WebhookUrls::new()).0,
    }
}
