//! The failed check for each [`Hazard`].
//!
//! Of two mount sources with files, only the user knows the right one: plain Compose may have written to either. So a remedy offers both,
//! and replaces no files without a backup.

use host::text::some_of;
use problem::{Problem, shell_word};

use super::{
    hazards::{Gap, Hazard},
    homes::{has_handed_over, has_outdated_copy, has_working_copy, was_home},
    local::{present_records, was_used},
    remote::RemoteData,
};
use crate::{
    plan::Plan,
    project::{Mount, MountRecord, MountSource},
    rules::{Code, FailedCheck, data::disposable_hint},
};

const PART: &str = "compose";

pub(crate) fn of_hazard(plan: &Plan<'_>, name: &str, hazard: Hazard<'_>) -> FailedCheck {
    let mut check = match hazard {
        Hazard::Arrival { from, mount, gap } => {
            let source = match (mount, from.service.volume_paths.first()) {
                (Some(mount), _) => mount.title_with_path(),
                (None, Some(path)) => format!("a volume at {path}"),
                (None, None) => "a volume of its image".to_owned(),
            };
            if has_outdated_copy(plan, name) {
                former_home(plan, name, &source)
            } else if from.service.is_running {
                second_copy(plan, name, &from, &source)
            } else {
                missing_copy(plan, name, &from, &source, gap)
            }
        }
        Hazard::Relocation { from, to, gap } => relocation(plan, name, &from, to, gap),
        Hazard::Redirection { title, path } => redirection(name, &title, path),
        Hazard::Departure(source) => departure(plan, name, &source),
        Hazard::SecondWriter { container, record } => second_writer(name, container, record),
        Hazard::LostHome(mount) => lost_home(plan, name, mount),
    };
    check.problem.subject = name.to_owned();
    let hint = disposable_hint(name, plan.stage.is_some());
    // The remedy may end with a command.
    check.problem.cause += &format!(" (if that is no data to keep, {hint})");
    check
}

/// Completes a sentence about a mount source.
fn explained(gap: Gap) -> &'static str {
    match gap {
        Gap::Empty => "does not have the data",
        Gap::Running => "lacks what the running original still writes",
        Gap::Used => "has been in use itself, and may have other data",
        Gap::Older => "was filled before the original stopped",
    }
}

/// The command that makes this host the home.
fn home_command(plan: &Plan<'_>, name: &str) -> String {
    let (service, own) = (plan.project.qualified(name), &plan.cluster.hostname);
    let flag = if was_home(plan, name) { "" } else { " --force" };
    format!(
        "sidecar home {} {}{flag}",
        shell_word(&service),
        shell_word(own)
    )
}

fn former_home(plan: &Plan<'_>, name: &str, source: &str) -> FailedCheck {
    let (host, why) = plan
        .home(name)
        .map(|home| (&*home.host, home.reason.explanation()))
        .unwrap_or_default();
    let problem = Problem::failed(PART, format!("the home of {} is {host}", plan.project.qualified(name)))
        .because(format!("{why}, so the copy on this host gets no callers; it may write to {source}"))
        .fix(format!("name the services of this host without {name}, which keeps its volume; only if this host has the newer data"))
        .run(home_command(plan, name));
    FailedCheck::new(Code::OutdatedCopy, [name, host], problem)
}

fn second_copy(plan: &Plan<'_>, name: &str, from: &RemoteData, source: &str) -> FailedCheck {
    let (qualified, instances) = (plan.project.qualified(name), plan.other_copies(name));
    let mut living = from.hosts.clone();
    living.retain(|host| {
        !instances
            .iter()
            .any(|instance| instance.hostname == *host && instance.down)
    });
    let what = if living.is_empty() {
        let verb = if from.hosts.len() == 1 { "is" } else { "are" };
        format!(
            "the data of {qualified} was last on {}, which {verb} dead",
            some_of(&from.hosts)
        )
    } else {
        format!(
            "{qualified} already runs on {}{}",
            some_of(&living),
            earlier_name(name, &from.service.service)
        )
    };
    let problem = Problem::failed(PART, what).because(format!(
        "it may write to {source}, and this host would have other data"
    ));
    let problem = if !instances.is_empty() && !has_working_copy(plan, name) {
        problem.fix("that copy does not work; if its data is lost, insist, which makes this host its home, and then restore a backup")
    } else if !instances.is_empty() && !present_records(plan, name).is_empty() {
        problem
            .fix("leave it out here; only if this host has the right data")
            .run(home_command(plan, name))
    } else {
        problem.fix("name it only on that host; to move it, stop it there and copy its data")
    };
    FailedCheck::new(
        Code::SecondCopy,
        [&qualified].into_iter().chain(&from.hosts),
        problem,
    )
}

fn missing_copy(
    plan: &Plan<'_>,
    name: &str,
    from: &RemoteData,
    source: &str,
    gap: Gap,
) -> FailedCheck {
    let host = some_of(&from.hosts);
    let (code, remedy) = match gap {
        Gap::Empty => (
            Code::EmptyCopy,
            "name it on that host, or copy all its mounts here, also empty ones; or insist, which makes this host its home, and then restore a backup",
        ),
        _ => (
            Code::OutdatedCopy,
            "if this host has the right data, insist, which keeps all volumes; otherwise name it on that host, or back up the files here, replace them with a new copy, and insist",
        ),
    };
    let is_undecided = gap == Gap::Used && plan.home_elsewhere(name).is_none();
    let has = if is_undecided { "also has" } else { "has its" };
    let problem = Problem::failed(
        PART,
        format!(
            "{name} {has} data on {host}{}",
            earlier_name(name, &from.service.service)
        ),
    )
    .because(format!(
        "it may write to {source}, which on this host {}",
        explained(gap)
    ))
    .fix(remedy);
    FailedCheck::new(code, [name, &host], problem)
}

fn earlier_name(name: &str, earlier: &str) -> String {
    if earlier.is_empty() || earlier == name {
        return String::new();
    }
    format!(", if it is the former {earlier}")
}

fn relocation(
    plan: &Plan<'_>,
    name: &str,
    from: &MountRecord,
    to: Option<MountSource>,
    gap: Gap,
) -> FailedCheck {
    let MountRecord {
        service,
        path,
        source,
        ..
    } = from;
    let problem = Problem::failed(
        PART,
        format!(
            "{name} would leave its data in {source}{}",
            earlier_name(name, service)
        ),
    );
    let problem = if let Some(to) = &to {
        let (copy, otherwise) = match gap {
            Gap::Empty => ("copy the data", "to go on without it"),
            _ => (
                "back up the new place and replace its files with a copy",
                "if the new place has the right data",
            ),
        };
        let end = if was_used(plan, to) {
            ", and insist"
        } else {
            ""
        };
        problem
            .because(format!(
                "it may write to {path}, where it now gets {to}, which {}",
                explained(gap)
            ))
            .fix(format!(
                "mount {source} there; or stop {service}, then {copy}{end}; {otherwise}, insist"
            ))
    } else {
        problem
            .because(format!(
                "it may write to {path}, where the file no longer mounts that"
            ))
            .fix(format!(
                "mount {source} there; if the program no longer looks at that path, insist"
            ))
    };
    let new = to.map(|to| to.to_string()).unwrap_or_default();
    FailedCheck::new(Code::Relocation, [name, &source.to_string(), &new], problem)
}

fn redirection(name: &str, title: &str, path: &str) -> FailedCheck {
    let what = format!("{name} would look for its data in another place");
    let problem = Problem::failed(PART, what)
        .because(format!(
            "it may write to {path}, and {title} leads elsewhere now"
        ))
        .fix(format!(
            "change that back; or stop {name}, move the data, and insist"
        ));
    FailedCheck::new(Code::Relocation, [name, path, title], problem)
}

fn departure(plan: &Plan<'_>, name: &str, source: &str) -> FailedCheck {
    let problem = Problem::failed(PART, format!("{name} has data on this host"));
    let cause = format!("its callers would no longer see what it may write to {source}");
    let problem = match plan.home_elsewhere(name) {
        None => problem.because(cause).fix(format!("name {name} too, or move it to its new host first; if another host has the right data, insist, which keeps all volumes")),
        Some(home) if has_handed_over(plan, name, plan.container(name)) => problem
            .because(format!("its home is {} now, and it may write to {source}", home.host))
            .fix("save what you still need from that volume, and then insist"),
        Some(home) => problem
            .because(format!("its home is {} because {}, so {cause}", home.host, home.reason.explanation()))
            .fix(format!("if that host has the right data, insist; otherwise name {name} here, after this command"))
            .run(home_command(plan, name)),
    };
    FailedCheck::new(Code::AbandonedData, [name], problem)
}

fn second_writer(
    name: &str,
    container: &str,
    MountRecord { source, path, .. }: &MountRecord,
) -> FailedCheck {
    let word = shell_word(container);
    let what = format!("{name} would share {source} with the container {container}");
    let problem = Problem::failed(PART, what)
    .because(format!(
        "that one is no service of this project, keeps running, and may write to it at {path}"
    ))
    .fix("if it is the same service under an earlier name, release with --remove-orphans; or remove that container, which keeps the data")
    .run(format!("docker stop {word} && docker rm {word}"));
    FailedCheck::new(Code::SecondWriter, [name, container], problem)
}

fn lost_home(plan: &Plan<'_>, name: &str, mount: &Mount) -> FailedCheck {
    let problem = Problem::failed(
        PART,
        format!(
            "this host is the home of {}, but has lost its data",
            plan.project.qualified(name)
        ),
    )
    .because(format!(
        "it may write to {}, which {}",
        mount.title_with_path(),
        explained(Gap::Empty)
    ))
    .fix("copy the data here; or insist, and then restore a backup");
    FailedCheck::new(Code::EmptyCopy, [name, &plan.cluster.hostname], problem)
}
