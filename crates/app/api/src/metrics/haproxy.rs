//! Metrics of the HAProxy that the agent controls.

use super::{Metrics, MetricsText};
use drivers::haproxy::State;

impl Metrics {
    pub(super) fn haproxy(&self, text: &mut MetricsText) {
        let Some(haproxy) = self.status.planes.haproxy() else {
            return;
        };
        text.help("Whether HAProxy runs the current configuration.")
            .gauge("sidecar_haproxy_applied")
            .value(u8::from(haproxy.state == State::Applied));
        if let Some(is_running) = haproxy.is_running {
            text.help("Whether a HAProxy process is running.")
                .gauge("sidecar_haproxy_running")
                .value(u8::from(is_running));
        }
        text.help("Reloads and starts of HAProxy.")
            .counter("sidecar_haproxy_reloads_total")
            .value(haproxy.reloads);
        text.help("Restarts of HAProxy after it had died.")
            .counter("sidecar_haproxy_revivals_total")
            .value(haproxy.revivals);
        text.help("Differences found in HAProxy's state and repaired, in runtime mode.")
            .counter("sidecar_haproxy_repairs_total")
            .value(haproxy.repairs);
        let mut failures = text
            .help("Failed HAProxy operations, by step.")
            .counter("sidecar_haproxy_failures_total");
        for (step, count) in &haproxy.failures {
            failures.add(format_args!("step=\"{step}\""), count);
        }
    }
}
