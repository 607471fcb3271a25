//! Metrics of dead hosts and of the health of services. The Prometheus alert rules that ship with
//! sidecar rely on them.

use std::{collections::BTreeMap, sync::Arc};

use catalog::{InstanceRecord, Snapshot};
use routes::RoutingView;

use super::{MetricsText, escape_label};
use crate::schema::{
    InstanceCounts, ServiceCondition, ServiceConditionInputs, ServiceState, ServiceSummary,
    instances_by_service,
};

/// Maximum number of services that get their own time series.
pub const SERVICES_IN_METRICS_MAX: usize = 2000;

type InstancesByService<'a> = BTreeMap<&'a str, Vec<&'a Arc<InstanceRecord>>>;

/// If there are too many labelled services, keeps those with the lowest `rank`. Returns the number
/// of the others.
pub(super) fn keep_first_services<T>(
    services: &mut Vec<(String, T)>,
    rank: impl Fn(&T) -> (bool, bool),
) -> usize {
    let omitted = services.len().saturating_sub(SERVICES_IN_METRICS_MAX);
    if omitted > 0 {
        services.sort_by_key(|(_, service)| rank(service));
        services.truncate(SERVICES_IN_METRICS_MAX);
    }
    omitted
}

pub(super) fn write_outage_metrics(view: &RoutingView, text: &mut MetricsText) {
    let snapshot = &*view.catalog;
    let by_name = instances_by_service(snapshot);
    text.begin_family("Name of this host, as a label; the value is always 1.")
        .gauge("sidecar_host_info")
        .add_sample(
            format_args!("host=\"{}\"", escape_label(&snapshot.hostname)),
            1,
        );
    let mut dead = text
        .begin_family("1 for each dead host, until it returns or is forgotten.")
        .gauge("sidecar_host_dead");
    for host in snapshot.departed.values().filter(|host| host.is_dead()) {
        dead.add_sample(format_args!("host=\"{}\"", escape_label(&host.name)), 1);
    }
    let mut services = counts_by_label(snapshot, &by_name);
    // Alerts need first the services that are down, then the ones with failing checks.
    let omitted = keep_first_services(&mut services, |counts| {
        (counts.alive > 0, counts.unhealthy == 0)
    });
    text.begin_family("Healthy instances in the cluster: 0 while the service is down, no series once it is removed.")
        .gauge("sidecar_service_healthy_instances")
        .add_sample_per_item(&services, |counts| counts.alive);
    text.begin_family("Instances in the cluster whose check fails.")
        .gauge("sidecar_service_unhealthy_instances")
        .add_sample_per_item(&services, |counts| counts.unhealthy);
    text.begin_family("Services omitted from the instance gauges because there are too many. Healthy ones are omitted first.")
        .gauge("sidecar_services_omitted")
        .write_unlabelled(omitted);
    write_outage_cause_metrics(view, &by_name, text);
}

fn write_outage_cause_metrics(
    view: &RoutingView,
    by_name: &InstancesByService<'_>,
    text: &mut MetricsText,
) {
    let mut series = text
        .begin_family(
            "1 for each reason why a service is down or degraded, with its code in the API.",
        )
        .gauge("sidecar_service_cause");
    let context = ServiceConditionInputs::new(&view.catalog, &view.routes, &view.host.homes);
    let faulty = by_name.iter().filter(|(_, instances)| {
        matches!(
            ServiceCondition::from_instances(instances, &context, false),
            ServiceCondition::Down | ServiceCondition::Degraded
        )
    });
    for (name, instances) in faulty.take(SERVICES_IN_METRICS_MAX) {
        for cause in ServiceSummary::from_instances(name, instances, &context).causes {
            series.add_sample(
                format_args!(
                    "service=\"{}\",cause=\"{}\"",
                    escape_label(name),
                    cause.code
                ),
                1,
            );
        }
    }
}

/// Returns the Prometheus label and the instance counts of each service that is not removed.
fn counts_by_label(
    snapshot: &Snapshot,
    by_name: &InstancesByService<'_>,
) -> Vec<(String, InstanceCounts)> {
    let services = by_name
        .iter()
        .map(|(name, instances)| {
            (
                name,
                InstanceCounts::from_instances(snapshot, instances.iter().copied()),
            )
        })
        .filter(|(_, counts)| counts.service_state() != ServiceState::Removed);
    let labelled =
        services.map(|(name, counts)| (format!("service=\"{}\"", escape_label(name)), counts));
    labelled.collect()
}

#[cfg(test)]
pub(super) mod tests {
    use catalog::{
        CatalogState, DepartedHost, DepartureKind, InstanceRecord, RecordAuthor,
        RecordExpiryPolicy, Status, json,
    };

    use super::*;

    /// A cluster in which host `b` has died with the service `lost`, and host `a` has these
    /// services.
    pub(in crate::metrics) fn cluster(services: &[(String, Status)]) -> Snapshot {
        let now = cluster_state::writer::now();
        let record = |host: &str, name: &str, status| {
            let text = format!(
                r#"{{"ID":"{name}","Name":"{name}","Hostname":"{host}","Updated":"{}"}}"#,
                now.wall
            );
            InstanceRecord {
                status,
                ..json::decode_record(text.as_bytes()).unwrap()
            }
        };
        let mut state = CatalogState::new("a", "lab");
        state.mark_member_up("a", RecordExpiryPolicy::Membership, now);
        for (name, status) in services {
            state
                .merge_record(record("a", name, *status), RecordAuthor::Own, now)
                .unwrap();
        }
        let dead = DepartedHost {
            name: "b".to_owned(),
            address: ([10, 0, 0, 2], 7946).into(),
            kind: None,
            departure: DepartureKind::Dead,
            since: now.wall,
            last_heard: None,
            instances: vec![record("b", "lost", Status::Alive).into()],
        };
        state.merge_departed_host(dead, now);
        state.snapshot().clone()
    }

    #[test]
    fn services_that_are_down_keep_their_series_among_too_many() {
        let healthy =
            (0..SERVICES_IN_METRICS_MAX).map(|number| (format!("a{number}"), Status::Alive));
        let mut services = Vec::from_iter(healthy);
        services.push(("sick".to_owned(), Status::Unhealthy));
        services.push(("removed".to_owned(), Status::Tombstone));
        let mut text = MetricsText::default();
        write_outage_metrics(&RoutingView::from_snapshot(cluster(&services)), &mut text);
        for line in [
            "sidecar_host_dead{host=\"b\"} 1\n",
            "sidecar_service_healthy_instances{service=\"a0\"} 1\n",
            "sidecar_service_healthy_instances{service=\"lost\"} 0\n",
            "sidecar_service_healthy_instances{service=\"sick\"} 0\n",
            "sidecar_service_cause{service=\"lost\",cause=\"dead-host\"} 1\n",
            "sidecar_services_omitted 2\n",
        ] {
            assert!(text.0.contains(line), "{line}");
        }
        assert!(!text.0.contains("service=\"removed\""));
    }
}
