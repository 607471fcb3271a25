//! Metrics of the HAProxy that the agent controls.

use super::{Metrics, MetricsText};
use drivers::haproxy::HaproxyConfigState;

impl Metrics {
    pub(super) fn write_haproxy_metrics(&self, text: &mut MetricsText) {
        let Some(haproxy) = self.status.planes.haproxy_status() else {
            return;
        };
        text.begin_family("Whether HAProxy runs the current configuration.")
            .gauge("sidecar_haproxy_applied")
            .write_unlabelled(u8::from(haproxy.state == HaproxyConfigState::Applied));
        if let Some(is_running) = haproxy.is_running {
            text.begin_family("Whether a HAProxy process is running.")
                .gauge("sidecar_haproxy_running")
                .write_unlabelled(u8::from(is_running));
        }
        text.begin_family("Reloads and starts of HAProxy.")
            .counter("sidecar_haproxy_reloads_total")
            .write_unlabelled(haproxy.reloads);
        text.begin_family("Restarts of HAProxy after it had died.")
            .counter("sidecar_haproxy_revivals_total")
            .write_unlabelled(haproxy.revivals);
        text.begin_family("Differences found in HAProxy's state and repaired, in runtime mode.")
            .counter("sidecar_haproxy_repairs_total")
            .write_unlabelled(haproxy.repairs);
        let mut failures = text
            .begin_family("Failed HAProxy operations, by step.")
            .counter("sidecar_haproxy_failures_total");
        for (step, count) in &haproxy.failures {
            failures.add_sample(format_args!("step=\"{step}\""), count);
        }
    }
}
