//! Objections to a plan that would lose or split data. Pure.
//!
//! The summary of an objection is its identity: one that the user has overruled is not raised again while it lasts.

use std::collections::{BTreeMap, BTreeSet};

use api::schema::Instance;
use host::text::some_of;
use problem::{Problem, shell_word};

use super::{plan::Plan, programs::LocalContainer, project::Mount};

const PART: &str = "compose";
/// Maximum number of hosts or services that an objection names.
const NAMED_MAX: usize = 8;

pub(super) fn objections(plan: &Plan<'_>, containers: &[LocalContainer]) -> Vec<Problem> {
    let mut objections = Vec::from_iter(unfit_agent(plan));
    objections.extend(stranger(plan));
    for name in plan.project.services.keys() {
        let mut containers = containers.iter();
        let container =
            containers.find(|container| container.service == *name && !container.is_stand_in);
        objections.extend(match plan.local.contains(name.as_str()) {
            true => second_copy(plan, name, container),
            false => container.and_then(|container| abandoned_data(plan, container)),
        });
    }
    objections.extend(separations(plan));
    objections
}

fn unfit_agent(plan: &Plan<'_>) -> Option<Problem> {
    let status = &plan.cluster.status;
    if status.encrypted == Some(false) {
        let problem = Problem::failed(PART, "the agent has no gossip key")
            .because("services on different hosts need it for their tunnels")
            .fix("start all agents with the line of this command");
        return Some(problem.run("sidecar join-token"));
    }
    (!status.ready).then(|| {
        Problem::failed(
            PART,
            "the agent may not know the services of the other hosts yet",
        )
        .because(format!("it waits for: {}", status.awaited.join(", ")))
        .fix("try again in a few seconds")
    })
}

/// Another project with the same name. A host that has joined the project is past this question, so that the file can change.
fn stranger(plan: &Plan<'_>) -> Option<Problem> {
    let project = plan.project;
    if plan.previous.project == project.name {
        return None;
    }
    let (mut hosts, mut foreign) = (BTreeSet::new(), BTreeSet::new());
    for instance in plan
        .cluster
        .instances
        .iter()
        .filter(|instance| !instance.is_removed())
    {
        let Some(part) = instance
            .project
            .as_ref()
            .filter(|part| part.name == project.name)
        else {
            continue;
        };
        let services = part
            .services
            .iter()
            .map(String::as_str)
            .chain(instance.name.rsplit('/').next());
        for service in services.filter(|service| !project.services.contains_key(*service)) {
            foreign.insert(service);
            hosts.insert(&instance.hostname);
        }
    }
    (!foreign.is_empty()).then(|| {
        Problem::failed(PART, format!("another project named {} runs on {}", project.name, some_of(hosts, NAMED_MAX)))
            .because(format!("it has services that this one lacks: {}", some_of(foreign, NAMED_MAX)))
            .fix("use the same file on all hosts, or give this project another name with COMPOSE_PROJECT_NAME in .env")
    })
}

/// A service that would get a volume of its own here, while another host has its data.
fn second_copy(plan: &Plan<'_>, name: &str, container: Option<&LocalContainer>) -> Option<Problem> {
    let service = &plan.project.services[name];
    // The host with the first copy must be able to go on.
    let is_established = plan.previous.services.contains(name)
        && container.is_some_and(|container| container.is_running);
    if is_established || service.data_label() == Some(false) {
        return None;
    }
    let mount = service.data_mount();
    let others = Vec::from_iter(
        plan.elsewhere(name)
            .filter(|other| mount.is_some() || has_data(other)),
    );
    let hosts = BTreeSet::from_iter(others.iter().map(|other| &other.hostname));
    let place = mount.map_or_else(|| "a volume".to_owned(), Mount::title);
    let problem = Problem::failed(
        PART,
        format!(
            "{} already runs on {}",
            others.first()?.name,
            some_of(hosts, NAMED_MAX)
        ),
    )
    .because(format!(
        "it writes to {place}, and this host would have other data"
    ));
    Some(match others.iter().find(|other| other.down) {
        Some(dead) => problem
            .fix(format!("{} is dead, and would start the service again; if it is gone for good", dead.hostname))
            .run(format!("sidecar members --forget {}", shell_word(&dead.hostname))),
        None => problem.fix("to move it, stop it there and copy its data; if the data may differ, give it the label SidecarData=false"),
    })
}

pub(super) fn has_data(instance: &Instance) -> bool {
    instance.project.as_ref().is_some_and(|part| part.data)
}

/// A container with data that Compose would remove.
fn abandoned_data(plan: &Plan<'_>, container: &LocalContainer) -> Option<Problem> {
    let name = &container.service;
    let service = &plan.project.services[name];
    if service.data_label() == Some(false) || plan.project.is_job(name) {
        return None;
    }
    let place = match (service.data_mount(), container.volumes.first()) {
        (Some(mount), _) => mount.title(),
        (None, Some(path)) => format!("the volume at {path}"),
        (None, None) => service.data_label().map(|_| "its container".to_owned())?,
    };
    let problem = Problem::failed(PART, format!("{name} has data on this host")).because(format!(
        "its container would be replaced, and its callers would no longer see the data in {place}"
    ));
    Some(problem.fix(format!(
        "name {name} too, or copy the data to its new host first"
    )))
}

/// Services that share something that cannot cross hosts, of which only some run here.
fn separations(plan: &Plan<'_>) -> Vec<Problem> {
    let project = plan.project;
    let (here, mut away): (Vec<_>, Vec<_>) = project
        .services
        .iter()
        .partition(|(name, _)| plan.local.contains(name.as_str()));
    // A tool in a profile, such as a backup, may never run.
    away.retain(|(name, service)| {
        let is_needed = plan
            .choice
            .stand_ins
            .get(*name)
            .is_some_and(|stand_in| stand_in.is_active);
        service.profiles.is_empty() || is_needed || plan.elsewhere(name).next().is_some()
    });
    let mut shared = BTreeMap::<String, [BTreeSet<&str>; 2]>::new();
    for &(name, service) in &here {
        for &(other_name, other) in &away {
            let mut things = Vec::new();
            for (user, owner_name, owner) in [(service, other_name, other), (other, name, service)]
            {
                let joined = user.joined().filter(|(_, joined)| {
                    joined == owner_name || Some(*joined) == owner.container_name.as_deref()
                });
                things.extend(joined.map(|(key, _)| format!("`{key}`")));
            }
            let may_differ =
                service.data_label() == Some(false) && other.data_label() == Some(false);
            for mount in service.volumes.iter().filter(|_| !may_differ) {
                if other
                    .volumes
                    .iter()
                    .any(|theirs| project.are_split(mount, theirs))
                {
                    things.push(mount.title());
                }
            }
            for thing in things {
                let [local, remote] = shared.entry(thing).or_default();
                local.insert(name);
                remote.insert(other_name);
            }
        }
    }
    let objection = |(thing, sides): (String, [BTreeSet<&str>; 2])| {
        let [local, remote] = sides.map(|names| some_of(names, NAMED_MAX));
        let other_way = if thing.starts_with('/') {
            ", or mount it with :ro if none writes to it"
        } else {
            ""
        };
        Problem::failed(
            PART,
            format!("{local} would share {thing} with {remote}, but not a host"),
        )
        .fix(format!("run them on the same host{other_way}"))
    };
    shared.into_iter().map(objection).collect()
}
