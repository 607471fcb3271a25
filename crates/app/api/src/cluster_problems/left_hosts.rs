//! Reports hosts that left the cluster while running the last instances of a service. This needs
//! its own check, because in the catalog such instances look as if they were stopped on purpose. No
//! I/O.

use std::time::Duration;

use catalog::{Service, Snapshot};
use problem::Problem;
use sys::text::format_list_up_to;

/// Maximum time between an instance's stop and its host's departure from the cluster for the two to
/// count as related. Within this time, the instance counts as lost with its host, and not as
/// stopped on purpose.
const STOPPED_WITH_HOST_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of departed hosts that get a problem, and of services named in each problem.
const DEPARTED_HOSTS_REPORTED_MAX: usize = 16;
const SERVICES_IN_MESSAGE_MAX: usize = 4;

/// Returns one problem for each host that left the cluster while it ran the last instances of a
/// service. The problem clears when the host returns, when those services run elsewhere, or when
/// the catalog forgets them.
pub(super) fn departed_host_problems(catalog: &Snapshot) -> Vec<Problem> {
    let mut by_name = None;
    let left = catalog.departed.values().filter(|host| !host.is_dead());
    let problems = left.filter_map(|host| {
        let mut lost = Vec::new();
        for record in catalog.hosts.get(&*host.name)?.services() {
            if record.updated < host.since.minus(STOPPED_WITH_HOST_WINDOW)
                || !has_project_or_service_port(record)
                || lost.contains(&&record.name)
            {
                continue;
            }
            let instances = by_name
                .get_or_insert_with(|| catalog.instances_by_service_name())
                .get(&*record.name);
            if instances
                .into_iter()
                .flatten()
                .all(|other| other.is_tombstone())
            {
                lost.push(&record.name);
            }
        }
        (!lost.is_empty()).then(|| {
            Problem::failed(
                "members",
                format!("the agent of {} has stopped or left", host.name),
            )
            .with_subject(&host.name)
            .with_cause(format!(
                "it had the last instances of {}",
                format_list_up_to(lost, SERVICES_IN_MESSAGE_MAX)
            ))
            .with_remedy(
                "run `sidecar doctor` on that host, or start these services on another host",
            )
            .with_command("sidecar members")
        })
    });
    problems.take(DEPARTED_HOSTS_REPORTED_MAX).collect()
}

fn has_project_or_service_port(record: &Service) -> bool {
    record.tags.is_in_compose_project()
        || record.port_list().iter().any(|port| port.service_port > 0)
}
