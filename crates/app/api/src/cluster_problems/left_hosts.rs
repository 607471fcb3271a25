//! Reports hosts that left the cluster while running the last instances of a service. This needs
//! its own check, because in the catalog such instances look as if they were stopped on purpose. No
//! I/O.

use std::{collections::BTreeSet, time::Duration};

use catalog::InstanceRecord;
use problem::Problem;
use routes::RoutingView;
use sys::text::format_list_up_to;

use crate::schema::{ServiceConditionInputs, TrafficSummary};

/// Maximum time between an instance's stop and its host's departure from the cluster for the two to
/// count as related. Within this time, the instance counts as lost with its host, and not as
/// stopped on purpose.
const STOPPED_WITH_HOST_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of departed hosts that get a problem, and of services named in each problem.
const REPORTED_HOSTS_MAX: usize = 16;
const SERVICES_IN_MESSAGE_MAX: usize = 4;

/// A host that left the cluster while it ran the last instances of some services.
#[derive(Debug)]
pub(super) struct LeftHost {
    name: String,
    services: BTreeSet<String>,
    /// Those that a running container of their project may call.
    called_in_project: BTreeSet<String>,
}

impl LeftHost {
    /// Finds such hosts. One is no longer found when it returns or is forgotten, when its services
    /// run elsewhere, or when the catalog has dropped them.
    pub(super) fn find_all(view: &RoutingView) -> Vec<Self> {
        let catalog = &*view.catalog;
        let (mut by_name, mut inputs) = (None, None);
        let departed = catalog.departed.values();
        let left = departed.filter(|host| !host.is_dead() && !host.is_forgotten());
        let hosts = left.filter_map(|host| {
            let records = catalog.hosts.get(&*host.name)?.instances();
            let lost = Vec::from_iter(records.filter(|record| {
                record.updated >= host.since.minus(STOPPED_WITH_HOST_WINDOW)
                    && has_project_or_service_port(record)
                    && by_name
                        .get_or_insert_with(|| catalog.instances_by_service())
                        .get(&*record.name)
                        .is_none_or(|all| all.iter().all(|other| other.is_tombstone()))
            }));
            let called = lost.iter().filter(|record| {
                let new = || ServiceConditionInputs::new(catalog, &view.routes, &view.host.homes);
                inputs.get_or_insert_with(new).has_potential_callers(record)
            });
            let called_in_project = called.map(|record| record.name.clone()).collect();
            (!lost.is_empty()).then(|| Self {
                name: host.name.clone(),
                services: lost.iter().map(|record| record.name.clone()).collect(),
                called_in_project,
            })
        });
        hosts.take(REPORTED_HOSTS_MAX).collect()
    }

    /// Returns a failure if one of the services has callers, and otherwise a warning.
    pub(super) fn problem(&self, called: &BTreeSet<&str>) -> Problem {
        let what = format!("the agent of {} has stopped or left", self.name);
        let cause = |services: Vec<&String>| {
            let services = format_list_up_to(services, SERVICES_IN_MESSAGE_MAX);
            format!("it had the last instances of {services}")
        };
        let is_called = |name: &&String| {
            called.contains(name.as_str()) || self.called_in_project.contains(*name)
        };
        let (called, idle): (Vec<_>, Vec<_>) = self.services.iter().partition(is_called);
        let problem = Problem::failed("members", what).with_subject(&self.name);
        if called.is_empty() {
            problem
                .into_warning()
                .with_cause(cause(idle))
                .with_remedy("if it is gone for good, run")
                .with_command_to_forget(&self.name)
        } else {
            problem
                .with_cause(format!("{}, which clients still call", cause(called)))
                .with_remedy(format!("start the agent of {} again", self.name))
        }
    }
}

/// Returns the services that had calls in the last `minute`. Where refused connections cannot be
/// seen, the callers of the last `hour` are assumed to keep trying.
pub(super) fn called_services<'a>(
    minute: &'a TrafficSummary,
    hour: &'a TrafficSummary,
) -> BTreeSet<&'a str> {
    let unobserved = hour.services.iter().filter(|calls| calls.misses_refusals());
    let called = minute.services.iter().chain(unobserved);
    let called = called.filter(|calls| calls.total > 0 || calls.open > 0);
    called.map(|calls| &*calls.name).collect()
}

fn has_project_or_service_port(record: &InstanceRecord) -> bool {
    record.tags.is_in_compose_project()
        || record.port_list().iter().any(|port| port.service_port > 0)
}
