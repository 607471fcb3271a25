//! Metrics of the traffic from this host's clients, across all data planes.

use super::{Metrics, MetricsText, escape_label, outages::keep_first_services};

impl Metrics {
    pub(super) fn write_call_metrics(&self, text: &mut MetricsText) {
        let routes = self.views_rx.borrow().routes.clone();
        let totals = self
            .status
            .calls
            .call_totals_by_service(&routes)
            .into_iter();
        let mut totals = Vec::from_iter(
            totals.map(|(name, total)| (format!("service=\"{}\"", escape_label(&name)), total)),
        );
        keep_first_services(&mut totals, |total| (total.errors == 0, total.calls == 0));
        text.begin_family("Calls from this host's clients, as `sidecar top` counts them.")
            .counter("sidecar_service_calls_total")
            .add_sample_per_item(&totals, |total| total.calls);
        text.begin_family("Failed calls from this host that the data plane detected.")
            .counter("sidecar_service_call_errors_total")
            .add_sample_per_item(&totals, |total| total.errors);
        text.begin_family("Whether all data planes of this host report their calls. If not, the counts of calls are incomplete.")
            .gauge("sidecar_calls_counted")
            .write_unlabelled(u8::from(self.status.calls.was_last_sample_complete()));
    }
}
