//! Objections to a plan that would lose or split data. Pure.
//!
//! One that the user has overruled is not raised again while it lasts.

use std::collections::{BTreeMap, BTreeSet};

use api::schema::Home;
use host::text::some_of;
use problem::{Problem, shell_word};

use crate::{
    objection::{Code, Objection},
    plan::Plan,
    programs::LocalContainer,
    project::Mount,
};

const PART: &str = "compose";
/// Maximum number of hosts or services that an objection names.
const NAMED_MAX: usize = 8;
const NO_SUBJECTS: [&str; 0] = [];

pub fn objections(plan: &Plan<'_>, containers: &[LocalContainer]) -> Vec<Objection> {
    let mut objections = Vec::from_iter(unfit_agent(plan));
    objections.extend(stranger(plan));
    objections.extend(unseen_project(plan));
    for name in plan.project.services.keys() {
        let mut containers = containers.iter();
        let container =
            containers.find(|container| container.service == *name && !container.is_stand_in);
        objections.extend(match plan.local.contains(name.as_str()) {
            // The cluster's callers never reach it.
            true if plan.cluster.is_guest => None,
            true => outdated_copy(plan, name)
                .or_else(|| second_copy(plan, name))
                .or_else(|| empty_copy(plan, name, container)),
            false => abandoned_data(plan, name, container),
        });
    }
    objections.extend(separations(plan));
    objections
}

fn unfit_agent(plan: &Plan<'_>) -> Option<Objection> {
    let status = &plan.cluster.status;
    if status.encrypted == Some(false) {
        let problem = Problem::failed(PART, "the agent has no gossip key")
            .because("services on different hosts need it for their tunnels")
            .fix("start all agents with the line of this command");
        let problem = problem.run("sidecar join-token");
        return Some(Objection::new(Code::NoGossipKey, NO_SUBJECTS, problem));
    }
    (!status.ready).then(|| {
        let problem = Problem::failed(
            PART,
            "the agent may not know the services of the other hosts yet",
        )
        .because(format!("it waits for: {}", status.awaited.join(", ")))
        .fix("try again in a few seconds");
        Objection::new(Code::AgentNotReady, NO_SUBJECTS, problem)
    })
}

/// Another project with the same name. A host that has joined the project is past this question, so that the file can change.
fn stranger(plan: &Plan<'_>) -> Option<Objection> {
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
        let problem = Problem::failed(PART, format!("another project named {} runs on {}", project.name, some_of(&hosts, NAMED_MAX)))
            .because(format!("it has services that this one lacks: {}", some_of(foreign, NAMED_MAX)))
            .fix("use the same file on all hosts, or give this project another name with COMPOSE_PROJECT_NAME in .env");
        Objection::new(Code::Stranger, [&project.name].into_iter().chain(hosts), problem)
    })
}

/// A project of a guest of which the cluster runs nothing. Most often its directory has another name than on the hosts.
fn unseen_project(plan: &Plan<'_>) -> Option<Objection> {
    let (project, mut names) = (plan.project, plan.project.services.keys());
    if !plan.cluster.is_guest || names.any(|name| plan.elsewhere(name).next().is_some()) {
        return None;
    }
    let parts = plan
        .cluster
        .instances
        .iter()
        .flat_map(|instance| &instance.project);
    let problem = Problem::failed(
        PART,
        format!("this guest sees no service of the project {}", project.name),
    );
    let problem = match BTreeSet::from_iter(parts.map(|part| &part.name)) {
        seen if seen.is_empty() => {
            problem.because("no host runs it, or the invitation does not allow it")
        }
        seen => problem
            .because(format!("it sees only {}", some_of(seen, NAMED_MAX)))
            .fix(
                "set COMPOSE_PROJECT_NAME in .env to the name that the project has in the cluster",
            ),
    };
    Some(Objection::new(
        Code::UnseenProject,
        [&project.name],
        problem,
    ))
}

/// A service whose volume on this host is from before its data went elsewhere.
fn outdated_copy(plan: &Plan<'_>, name: &str) -> Option<Objection> {
    let home = plan.home_elsewhere(name)?;
    let (qualified, host, own) = (&home.service, &home.host, &plan.cluster.hostname);
    let why = home.reason.explanation();
    let problem = Problem::failed(PART, format!("the home of {qualified} is {host}"));
    let problem = if plan.has_outdated_copy(name) {
        problem
            .because(format!("{why}, so the copy on this host gets no callers"))
            .fix(format!("name the services of this host without {name}, which keeps its volume; only if this host has the newer data"))
            .run(format!("sidecar home {} {}", shell_word(qualified), shell_word(own)))
    } else if has_earlier_volume(plan, name, home) {
        problem
            .because(format!("{why}, and the volume on this host may be from before that"))
            .fix("insist if you have just copied it here; otherwise remove it, and then copy the data or restore a backup")
    } else {
        return None;
    };
    Some(Objection::new(Code::OutdatedCopy, [name, host], problem))
}

/// Whether this host was the home, and has a volume. Its files do not show whether they are the old ones.
fn has_earlier_volume(plan: &Plan<'_>, name: &str, home: &Home) -> bool {
    let mount = plan.project.services[name].data_mount();
    home.former_hosts.contains(&plan.cluster.hostname)
        && mount.is_some_and(|mount| mount.is_filled)
        && !plan.previous.copies.contains(name)
        && !plan.has_working_copy(name)
}

/// A service that would get a volume of its own here, while another host has its data.
fn second_copy(plan: &Plan<'_>, name: &str) -> Option<Objection> {
    if plan.previous.copies.contains(name) {
        return None;
    }
    let (service, others) = (&plan.project.services[name], plan.other_copies(name));
    let mount = service.data_mount();
    let qualified = &others.first()?.name;
    let hosts = BTreeSet::from_iter(others.iter().map(|other| &other.hostname));
    let place = mount.map_or_else(|| "a volume".to_owned(), Mount::title);
    let living = others.iter().filter(|other| !other.down);
    let living = BTreeSet::from_iter(living.map(|other| &other.hostname));
    let what = if living.is_empty() {
        let verb = if hosts.len() == 1 { "is" } else { "are" };
        let dead = some_of(&hosts, NAMED_MAX);
        format!("the data of {qualified} was last on {dead}, which {verb} dead")
    } else {
        format!(
            "{qualified} already runs on {}",
            some_of(&living, NAMED_MAX)
        )
    };
    let problem = Problem::failed(PART, what).because(format!(
        "it writes to {place}, and this host would have other data"
    ));
    let problem = match plan.has_working_copy(name) {
        true => problem.fix("to move it, stop it there and copy its data; if the data may differ, give it the label SidecarData=false"),
        false => problem.fix("that copy does not work; if its data is lost, insist, which makes this host its home, and then restore a backup"),
    };
    let subjects = [qualified].into_iter().chain(hosts);
    Some(Objection::new(Code::SecondCopy, subjects, problem))
}

/// A service that would start empty here, while its data rest on another host.
fn empty_copy(
    plan: &Plan<'_>,
    name: &str,
    container: Option<&LocalContainer>,
) -> Option<Objection> {
    let service = &plan.project.services[name];
    let is_at_home = plan.previous.services.contains(name) || container.is_some();
    let is_copied = service.data_mount().is_some_and(|mount| mount.is_filled);
    if is_at_home || is_copied || service.data_label() == Some(false) {
        return None;
    }
    let Some(host) = plan.data_host(name) else {
        return emptied_home(plan, name);
    };
    let problem = Problem::failed(PART, format!("{name} has its data on {host}"))
        .because("it would start empty here")
        .fix("copy its volume to this host; or insist, which makes this host its home, and then restore a backup");
    Some(Objection::new(Code::EmptyCopy, [name, host], problem))
}

/// A home that has lost its volume, as by a new installation, while other hosts still run the project.
fn emptied_home(plan: &Plan<'_>, name: &str) -> Option<Objection> {
    let (home, mount) = (plan.home(name)?, plan.project.services[name].data_mount()?);
    let mut services = plan.project.services.keys();
    services.find(|other| plan.elsewhere(other).next().is_some())?;
    let problem = Problem::failed(
        PART,
        format!(
            "this host is the home of {}, but has lost its data",
            home.service
        ),
    )
    .because(format!(
        "{} is missing or empty, so it would start empty",
        mount.title()
    ))
    .fix("copy the volume here; or insist, and then restore a backup");
    Some(Objection::new(Code::EmptyCopy, [name, &home.host], problem))
}

/// A service with data here that would be taken from another host.
fn abandoned_data(
    plan: &Plan<'_>,
    name: &str,
    container: Option<&LocalContainer>,
) -> Option<Objection> {
    let service = &plan.project.services[name];
    if service.data_label() == Some(false) || plan.project.is_job(name) || plan.tools.contains(name)
    {
        return None;
    }
    let problem = Problem::failed(PART, format!("{name} has data on this host"));
    let anonymous_volume = container.and_then(|container| container.anonymous_volume.as_ref());
    // The callers have gone to the new home already. Compose would lose track of an anonymous volume, though.
    if let Some(home) = plan.home_elsewhere(name)
        && !plan.previous.copies.contains(name)
    {
        let (host, id) = (&home.host, anonymous_volume?);
        let problem = problem
            .because(format!(
                "its home is {host} now, and Compose will not use the anonymous volume {id} again"
            ))
            .fix("save what you still need from that volume, and then insist");
        return Some(Objection::new(Code::AbandonedData, [name], problem));
    }
    // `docker compose down` removes the container and keeps the data.
    let has_run = |mount: &&Mount| {
        container.is_some() || (mount.is_filled && plan.previous.services.contains(name))
    };
    let place = match anonymous_volume {
        Some(id) => format!("the anonymous volume {id}, which Compose will not use again"),
        None => match service.data_mount().filter(has_run) {
            Some(mount) => mount.title(),
            None => container
                .and_then(|_| service.data_label())
                .map(|_| "its container".to_owned())?,
        },
    };
    let problem = problem.because(format!(
        "its callers would no longer see the data in {place}"
    ));
    let problem = problem.fix(format!(
        "name {name} too, or copy the data to its new host first"
    ));
    Some(Objection::new(Code::AbandonedData, [name], problem))
}

/// Services that share something that cannot cross hosts, of which only some run here.
fn separations(plan: &Plan<'_>) -> Vec<Objection> {
    let project = plan.project;
    let away = project
        .services
        .keys()
        .filter(|name| !plan.local.contains(name.as_str()) && plan.is_active(name));
    let mut shared = BTreeMap::<String, [BTreeSet<&str>; 2]>::new();
    for other in away {
        for name in &plan.local {
            for thing in project.shared(name, other) {
                let [local, remote] = shared.entry(thing).or_default();
                local.insert(name);
                remote.insert(other);
            }
        }
    }
    let objection = |(thing, sides): (String, [BTreeSet<&str>; 2])| {
        let lists = sides.clone().map(|names| Vec::from_iter(names).join(" "));
        let [local, remote] = sides.map(|names| some_of(names, NAMED_MAX));
        let other_way = if thing.starts_with('/') {
            ", or mount it with :ro if none writes to it"
        } else {
            ""
        };
        let problem = Problem::failed(
            PART,
            format!("{local} would share {thing} with {remote}, but not a host"),
        )
        .fix(format!("run them on the same host{other_way}"));
        Objection::new(Code::Separation, [thing].into_iter().chain(lists), problem)
    };
    shared.into_iter().map(objection).collect()
}
