//! The problem of stand-ins that have callers and do not run, or that are not connected to the proxy of this agent.

use std::{collections::BTreeSet, time::Duration};

use catalog::{LocalHost, LocalProjects};
use host::text::some_of;
use problem::{Problem, Reporter};
use proxy::plane::Planes;
use tokio::{sync::watch, time::sleep};

/// Interval of the comparisons. A stand-in connects within a second, and has to be missing in two of them.
const INTERVAL: Duration = Duration::from_secs(4);
/// Maximum number of services in the problem.
const SERVICES_MAX: usize = 4;

/// Compares the stand-ins of the engine with those of the proxy. Sleeps on a host without any.
pub(super) async fn watch(mut host_rx: watch::Receiver<LocalHost>, planes: Planes) {
    let mut reporter = Reporter::default();
    let mut before = BTreeSet::new();
    loop {
        let projects = host_rx.borrow_and_update().projects.clone();
        let is_idle = projects.stand_ins.is_empty() && projects.absent_stand_ins.is_empty();
        let missing = out_of_order(projects, &planes);
        let lasting = Vec::from_iter(missing.iter().filter(|name| before.contains(*name)));
        reporter.set((!lasting.is_empty()).then(|| problem(&some_of(&lasting, SERVICES_MAX))));
        before = missing;
        if !is_idle {
            sleep(INTERVAL).await;
        } else if host_rx.changed().await.is_err() {
            return;
        }
    }
}

fn out_of_order(projects: LocalProjects, planes: &Planes) -> BTreeSet<String> {
    let mut services = projects.stand_ins;
    let status = planes.reports.builtin();
    for connected in status.iter().flat_map(|status| &status.stand_ins.services) {
        services.remove(&connected.service);
    }
    // A service of another host has two, and the wrong one may be connected.
    services.extend(projects.absent_stand_ins);
    // The proxy may start only with its first route. Other stand-ins may also be those of a guest of another cluster.
    let view = planes.views_rx.borrow().clone();
    services.retain(|name| view.is_routing && view.routes.named.contains_key(name));
    services
}

fn problem(services: &str) -> Problem {
    Problem::failed(
        "compose",
        "a stand-in has no proxy or does not run, so its callers fail",
    )
    .because(format!(
        "that for {services} is not connected; if it runs, its log has the reason"
    ))
    .fix(format!(
        "if it was stopped or never started, or the agent's state directory has moved, {}",
        routes::REDEPLOY
    ))
}
