//! The metric that shows which services do not run on this host as its last deploy intended.

use deploy_state::ServiceStatus;

use super::{MetricsText, escape_label};

pub(crate) fn render_drift_metrics(statuses: &[ServiceStatus]) -> String {
    let mut text = MetricsText::default();
    let mut series = text
        .begin_family("1 for each service that this host does not run as its last deploy intended, with the reason.")
        .gauge("sidecar_deploy_difference");
    for status in statuses {
        if let Some(difference) = status.problem_to_show() {
            series.add_sample(
                format_args!(
                    "service=\"{}\",reason=\"{}\"",
                    escape_label(&status.qualified),
                    difference.kind
                ),
                1,
            );
        }
    }
    text.0
}
