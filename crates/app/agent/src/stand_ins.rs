//! Reports problems with connections by service name that only the calling host can see:
//!
//! - A stand-in (the local container that forwards connections to a service) is not running, or is
//!   not connected to this agent's proxy.
//! - A service with the label `SidecarDirect`, which local containers reach without a stand-in, is
//!   not running on this host, or is a second copy of a service whose data is elsewhere.

use std::{collections::BTreeSet, time::Duration};

use catalog::{ComposeIssues, LocalHost};
use problem::{Problem, ProblemReporter};
use proxy::plane::DataPlaneRunner;
use routes::ExclusionReason;
use sys::text::format_list_up_to;
use tokio::{sync::watch, time::sleep};

/// Interval between checks of the stand-in containers. A stand-in connects to the proxy within a
/// second, and is reported only if it is missing in two consecutive checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Maximum number of services that a problem report names.
const SERVICES_IN_MESSAGE_MAX: usize = 4;

/// Periodically checks that this host's containers can reach the services that they call by name.
/// For example, each stand-in must be connected to the proxy.
///
/// A fault is reported only if two consecutive checks find it. The checks pause while the host has
/// nothing to check.
pub(super) async fn watch_name_routing(
    mut host_rx: watch::Receiver<LocalHost>,
    planes: DataPlaneRunner,
) {
    let mut reporter = ProblemReporter::default();
    let mut before = BTreeSet::new();
    loop {
        let projects = host_rx.borrow_and_update().compose_issues.clone();
        let is_idle = projects.stand_ins.is_empty()
            && projects.absent_stand_ins.is_empty()
            && projects.direct.is_empty();
        let faults = name_routing_faults(&projects, &planes);
        reporter.replace_problems(ServiceNameRoutingFault::ALL.into_iter().filter_map(|kind| {
            let persistent = faults.intersection(&before);
            let services = persistent.filter_map(|(fault, name)| (*fault == kind).then_some(name));
            let services = Vec::from_iter(services);
            (!services.is_empty())
                .then(|| kind.to_problem(&format_list_up_to(&services, SERVICES_IN_MESSAGE_MAX)))
        }));
        before = faults;
        if !is_idle {
            sleep(CHECK_INTERVAL).await;
        } else if host_rx.changed().await.is_err() {
            return;
        }
    }
}

fn name_routing_faults(
    projects: &ComposeIssues,
    planes: &DataPlaneRunner,
) -> BTreeSet<(ServiceNameRoutingFault, String)> {
    let mut unconnected = projects.stand_ins.clone();
    let status = planes.reports.builtin_status();
    for connected in status.iter().flat_map(|status| &status.stand_ins.services) {
        unconnected.remove(&connected.service);
    }
    // Besides the services without a connected stand-in, report those for which discovery has found
    // a stand-in container stopped or missing. This host runs two stand-in containers for each
    // remote service, so one may be connected to the proxy while the other is stopped.
    let stand_ins = unconnected.union(&projects.absent_stand_ins);
    let mut faults =
        BTreeSet::from_iter(stand_ins.map(|name| (ServiceNameRoutingFault::StandIn, name.clone())));

    let view = planes.views_rx.borrow().clone();
    // Report a fault only for a service that has a route. Without a route, an unconnected stand-in
    // can be normal, for two reasons. First, the proxy may not start until it has its first route.
    // Second, the stand-in may belong to a `sidecar connect` guest of another cluster.
    let is_routed = |name: &String| view.is_routing && view.routes.named.contains_key(name);
    for (name, ids) in &projects.direct {
        if ids.is_empty() {
            faults.insert((ServiceNameRoutingFault::DirectServiceStopped, name.clone()));
        }
    }
    faults.retain(|(_, name)| is_routed(name));
    for excluded in &view.routes.excluded {
        let ids = projects.direct.get(&excluded.service);
        if matches!(excluded.reason, ExclusionReason::SecondCopy(_))
            && ids.is_some_and(|ids| ids.contains(&excluded.id))
        {
            faults.insert((
                ServiceNameRoutingFault::DirectSecondCopy,
                excluded.service.clone(),
            ));
        }
    }
    faults
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ServiceNameRoutingFault {
    StandIn,
    DirectServiceStopped,
    DirectSecondCopy,
}

impl ServiceNameRoutingFault {
    const ALL: [Self; 3] = [
        Self::StandIn,
        Self::DirectServiceStopped,
        Self::DirectSecondCopy,
    ];

    fn to_problem(self, services: &str) -> Problem {
        let (what, cause, remedy) = match self {
            Self::StandIn => (
                "a stand-in container is stopped or disconnected, so connections through it fail"
                    .to_owned(),
                format!(
                    "the container that forwards connections to {services} is not \
                     connected to the proxy; if it is running, check its log"
                ),
                "if it was stopped or never started, or the agent's state directory has moved,",
            ),
            Self::DirectServiceStopped => (
                format!(
                    "{services} does not run on this host, so local \
                     containers cannot connect to it"
                ),
                "with the label SidecarDirect, they cannot use instances on other hosts".to_owned(),
                "start the service; or take it off this host (in sidecar.yaml, or in the \
                 deploy command's arguments), and",
            ),
            Self::DirectSecondCopy => (
                format!("containers on this host connect to a second copy of {services}"),
                "with the label SidecarDirect, they cannot reach the host that has its data"
                    .to_owned(),
                "stop that copy and export the data written to it; then take the service off \
                 this host (in sidecar.yaml, or in the deploy command's arguments), and",
            ),
        };
        Problem::failed("compose", what)
            .with_cause(cause)
            .with_remedy(format!("{remedy} {}", routes::REDEPLOY_REMEDY))
    }
}
