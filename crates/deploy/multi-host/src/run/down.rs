//! The steps of `sidecar down` on all hosts.

use std::{collections::BTreeSet, time::Instant};

use problem::{Error, Problem};
use sys::text::pluralize;

use super::{
    hosts::{Hosts, NOTHING_CHANGED_MESSAGE},
    up::request_in_parallel,
};
use crate::{
    messages::{Request, TeardownPlan},
    name,
    plan::{Host, schedule},
    project::Checkout,
};

/// Requests that run in parallel, and their descriptions. Hosts are identified by index.
#[derive(Debug, Default)]
pub struct TeardownStep {
    requests: Vec<(usize, Request)>,
    pub actions: Vec<(usize, String)>,
}

/// Asks each host what it would remove, and prints the problems.
pub fn plan_teardown(
    hosts: &mut Hosts,
    checkout: &Checkout,
    removes_volumes: bool,
) -> Result<Vec<TeardownStep>, Error> {
    hosts
        .problems
        .extend(name::shell_project_name_error(checkout));
    let project = &checkout.references.name;

    hosts.flush_problems(NOTHING_CHANGED_MESSAGE)?;
    hosts.acquire_project_locks()?;
    hosts.call_all(
        &|_| Request::PlanTeardown {
            removes_volumes,
            declarations: Some(checkout.references.volumes.clone()),
        },
        &mut |host, teardown| host.teardown = teardown,
    );
    hosts
        .problems
        .extend(name::unrelated_project_error(checkout, &hosts.facts));
    let mut unreached: BTreeSet<_> = hosts
        .facts
        .iter()
        .flat_map(|host| &host.teardown.members)
        .collect();
    for host in &hosts.facts {
        unreached.remove(&host.description.name);
        hosts
            .problems
            .extend(host.tag_problems_with_host(&host.teardown.warnings));
    }
    hosts.problems.extend(unreached.into_iter().map(|member| {
        Problem::warning(
            "hosts",
            format!("{project} keeps its containers and data on {member}"),
        )
        .with_cause("that host is skipped, or missing from sidecar.yaml")
    }));
    hosts.flush_problems(NOTHING_CHANGED_MESSAGE)?;
    Ok(build_teardown_steps(&hosts.facts))
}

pub fn run(hosts: &mut Hosts, steps: &[TeardownStep]) -> Result<(), Error> {
    for step in steps {
        let began = Instant::now();
        request_in_parallel(hosts, &step.requests)?;
        for (host, action) in &step.actions {
            let host = &hosts.facts[*host].destination;
            hosts.reporter.step_done(host, began, action);
        }
    }
    hosts.close();
    Ok(())
}

fn build_teardown_steps(hosts: &[Host]) -> Vec<TeardownStep> {
    let mut steps = Vec::new();
    for group in schedule::teardown_order(hosts) {
        let mut step = TeardownStep::default();
        for (index, host) in hosts.iter().enumerate() {
            let mut services = group.clone();
            services.retain(|name| host.teardown.services.contains(name));
            if !services.is_empty() {
                step.actions
                    .push((index, format!("take down {}", services.join(", "))));
                step.requests
                    .push((index, Request::RemoveServices(services)));
            }
        }
        steps.push(step);
    }
    let mut last = TeardownStep::default();
    for (index, host) in hosts.iter().enumerate() {
        last.requests.push((index, Request::FinishTeardown));
        last.actions
            .extend(describe_final_actions(&host.teardown).map(|action| (index, action)));
    }
    steps.push(last);
    steps
}

fn describe_final_actions(teardown: &TeardownPlan) -> impl Iterator<Item = String> {
    let stand_ins = format!("remove {}", pluralize(teardown.stand_ins, "stand-in"));
    let mut actions = Vec::from_iter((teardown.stand_ins > 0).then_some(stand_ins));
    for (action, names) in [
        ("remove the network", &teardown.networks),
        ("delete the volume", &teardown.volumes),
        ("forget the home of", &teardown.homes),
    ] {
        actions.extend(names.iter().map(|name| format!("{action} {name}")));
    }
    actions.into_iter()
}
