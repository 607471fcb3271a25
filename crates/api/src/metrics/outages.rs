//! Metrics of dead hosts and of the health of services, on which the packaged alerts rely.

use std::collections::BTreeMap;

use catalog::Snapshot;

use super::{MetricsText, label};
use crate::schema::{Counts, ServiceState};

/// Maximum number of services with series of their own.
const SERVICES_MAX: usize = 2000;

pub(super) fn render(snapshot: &Snapshot, text: &mut MetricsText) {
    text.help("Name of this host, as a label; the value is always 1.")
        .gauge("sidecar_host_info")
        .add(format_args!("host=\"{}\"", label(&snapshot.hostname)), 1);
    let mut dead = text
        .help("1 for each dead host, until it returns or is forgotten.")
        .gauge("sidecar_host_dead");
    for host in snapshot.departed.values().filter(|host| host.is_dead()) {
        dead.add(format_args!("host=\"{}\"", label(&host.name)), 1);
    }
    let mut services = services(snapshot);
    let omitted = services.len().saturating_sub(SERVICES_MAX);
    if omitted > 0 {
        // Alerts need the services that are down, and then those with failing checks.
        services.sort_by_cached_key(|(_, counts)| (counts.alive > 0, counts.unhealthy == 0));
        services.truncate(SERVICES_MAX);
    }
    text.help("Healthy instances in the cluster: 0 while the service is down, no series once it is removed.")
        .gauge("sidecar_service_healthy_instances")
        .each(&services, |counts| counts.alive);
    text.help("Instances in the cluster whose check fails.")
        .gauge("sidecar_service_unhealthy_instances")
        .each(&services, |counts| counts.unhealthy);
    text.help("Services omitted from the instance gauges because there are too many. Healthy ones are omitted first.")
        .gauge("sidecar_services_omitted")
        .value(omitted);
}

/// Returns the labels and instances of the services that are not removed.
fn services(snapshot: &Snapshot) -> Vec<(String, Counts)> {
    let mut by_name = BTreeMap::<&str, Counts>::new();
    for instance in snapshot.listed() {
        let counts = by_name.entry(&instance.name).or_default();
        counts.add(snapshot, instance);
    }
    by_name.retain(|_, counts| counts.state() != ServiceState::Removed);
    let services = by_name.into_iter();
    let labelled = services.map(|(name, counts)| (format!("service=\"{}\"", label(name)), counts));
    labelled.collect()
}

#[cfg(test)]
pub(super) mod tests {
    use catalog::{Author, DepartedHost, Departure, Service, State, Status, Upkeep, json};

    use super::*;

    /// A cluster in which host `b` has died with the service `lost`, and host `a` has these services.
    pub(in crate::metrics) fn cluster(services: &[(String, Status)]) -> Snapshot {
        let now = cluster::writer::now();
        let record = |host: &str, name: &str, status| {
            let text = format!(
                r#"{{"ID":"{name}","Name":"{name}","Hostname":"{host}","Updated":"{}"}}"#,
                now.wall
            );
            Service {
                status,
                ..json::decode_service(text.as_bytes()).unwrap()
            }
        };
        let mut state = State::new("a", "lab");
        state.member_up("a", Upkeep::Membership, now);
        for (name, status) in services {
            state
                .apply(record("a", name, *status), Author::Own, now)
                .unwrap();
        }
        let dead = DepartedHost {
            name: "b".to_owned(),
            address: ([10, 0, 0, 2], 7946).into(),
            kind: None,
            departure: Departure::Dead,
            since: now.wall,
            last_heard: None,
            instances: vec![record("b", "lost", Status::Alive).into()],
        };
        state.merge_departed(dead, now);
        state.snapshot().clone()
    }

    #[test]
    fn services_that_are_down_keep_their_series_among_too_many() {
        let healthy = (0..SERVICES_MAX).map(|number| (format!("a{number}"), Status::Alive));
        let mut services = Vec::from_iter(healthy);
        services.push(("sick".to_owned(), Status::Unhealthy));
        services.push(("removed".to_owned(), Status::Tombstone));
        let mut text = MetricsText::default();
        render(&cluster(&services), &mut text);
        for line in [
            "sidecar_host_dead{host=\"b\"} 1\n",
            "sidecar_service_healthy_instances{service=\"a0\"} 1\n",
            "sidecar_service_healthy_instances{service=\"lost\"} 0\n",
            "sidecar_service_healthy_instances{service=\"sick\"} 0\n",
            "sidecar_services_omitted 2\n",
        ] {
            assert!(text.0.contains(line), "{line}");
        }
        assert!(!text.0.contains("service=\"removed\""));
    }
}
