//! Builds the error message for each [`DataHazard`].
//!
//! If two mount sources have files, only the user knows which is current, because plain Compose may
//! have written to either. So each suggested fix covers both cases, and never replaces files
//! without a backup.

use problem::{Problem, shell_quote};
use sys::text::format_list;

use super::{
    hazards::{DataHazard, InvalidDataCopyReason},
    homes::{
        has_handed_over_data, has_healthy_remote_instance, has_home_without_data,
        has_outdated_data_copy, is_former_home,
    },
    local::{current_mount_records, is_orphaned_volume, was_mount_source_used},
    remote::ServiceDataOnOtherHosts,
};
use crate::{
    plan::Plan,
    project::{DataMountRecord, MountSource, ServiceMount},
    rules::{FailedCheck, FixAdviceWording, PreflightCheckCode},
};

const PROBLEM_CATEGORY: &str = "compose";

pub(crate) fn hazard_to_failed_check(
    plan: &Plan<'_>,
    name: &str,
    hazard: DataHazard<'_>,
) -> FailedCheck {
    let mut check = match hazard {
        DataHazard::MovedWithoutData {
            from,
            mount,
            defect,
        } => {
            let source = match (mount, from.service.volume_paths.first()) {
                (Some(mount), _) => mount.display_name_with_path(),
                (None, Some(path)) => format!("an anonymous volume at {path}"),
                (None, None) => "an anonymous volume".to_owned(),
            };
            let how_to_move = data_move_instructions(plan, name, &from, mount);
            if has_outdated_data_copy(plan, name) {
                outdated_home_error(plan, name, &source)
            } else if from.service.is_running {
                duplicate_data_error(plan, name, &from, &source, &how_to_move)
            } else {
                unusable_data_copy_error(plan, name, &from, &source, defect, &how_to_move)
            }
        }
        DataHazard::ChangedMountSource { from, to, defect } => {
            changed_source_error(plan, name, &from, to, defect)
        }
        DataHazard::ChangedDataPath { display_name, path } => {
            changed_data_path_error(plan, name, &display_name, &path)
        }
        DataHazard::DataLeftBehind(source) => data_left_behind_error(plan, name, &source),
        DataHazard::SecondWriter {
            other_project,
            container,
            record,
        } => {
            let problem = match other_project {
                Some(project) => other_project_problem(name, project, container, record),
                None => orphan_problem(plan, name, container, record),
            };
            FailedCheck::new(PreflightCheckCode::SecondWriter, [name, container], problem)
        }
        DataHazard::LostHome(mount) => missing_data_error(plan, name, mount),
    };
    check.problem.subject = name.to_owned();
    check
}

/// Returns a hint on how to mark the service's data as disposable. That setting disables all data
/// checks, so the hint is added only to errors that a harmless cache often triggers.
fn disposable_data_hint(plan: &Plan<'_>, name: &str) -> String {
    let setting = plan.fix_advice_wording().how_to_mark_disposable(name);
    format!("; if {name} only keeps a cache, {setting}")
}

/// Returns instructions for moving the service's data to this host. Data can be copied only into a
/// bind mount or a local named volume.
fn data_move_instructions(
    plan: &Plan<'_>,
    name: &str,
    from: &ServiceDataOnOtherHosts,
    mount: Option<&ServiceMount>,
) -> String {
    let force = plan.fix_advice_wording().force_flag();
    let (from, to) = (format_list(&from.hosts), &plan.cluster.hostname);
    let steps = plan.fix_advice_wording().how_to_move_data(name, &from, to);
    match mount.filter(|mount| !mount.is_anonymous()) {
        Some(mount) if plan.project.has_volume_driver(mount) => format!(
            "to move the data, stop {name} on {from}, copy the volume to {to} yourself, and use \
             {force}"
        ),
        Some(_) => steps,
        None => format!(
            "the volume is anonymous, so first mount a named volume at that path; then, {steps}"
        ),
    }
}

/// Describes the defect as a phrase, such as "is empty or missing", to follow the name of the
/// volume or bind mount in a message.
fn describe_copy_defect(defect: InvalidDataCopyReason) -> &'static str {
    match defect {
        InvalidDataCopyReason::Empty => "is empty or missing",
        InvalidDataCopyReason::Running => "may be outdated, because the original is still in use",
        InvalidDataCopyReason::Used => "was used before, and may hold different data",
        InvalidDataCopyReason::Older => {
            "may be outdated, because it was copied before the service stopped"
        }
    }
}

/// Returns the command that makes this host the service's home (the host that holds its data).
fn set_home_command(plan: &Plan<'_>, name: &str) -> String {
    let (service, own) = (plan.project.cluster_wide_name(name), &plan.cluster.hostname);
    let flag = if is_former_home(plan, name) {
        ""
    } else {
        " --force"
    };
    format!(
        "sidecar home {} {}{flag}",
        shell_quote(&service),
        shell_quote(own)
    )
}

fn outdated_home_error(plan: &Plan<'_>, name: &str, source: &str) -> FailedCheck {
    let own = &plan.cluster.hostname;
    let (host, why) = plan
        .home_if_stateful(name)
        .map(|home| (&*home.host, home.reason.explanation()))
        .unwrap_or_default();
    if has_home_without_data(plan, name) {
        let what = format!("{name} has its data only on {own}, but its home is {host} ({why})");
        let problem = Problem::failed(PROBLEM_CATEGORY, what)
            .with_cause(format!(
                "{host} has never run {name}, so clients cannot reach the data in {source}"
            ))
            .with_remedy(format!(
                "make {own} its home again, by running this on {own}"
            ))
            .with_command(set_home_command(plan, name));
        return FailedCheck::new(PreflightCheckCode::OutdatedCopy, [name, host], problem);
    }
    let problem = Problem::failed(
        PROBLEM_CATEGORY,
        format!(
            "{} now has its data on {host} ({why})",
            plan.project.cluster_wide_name(name)
        ),
    )
    .with_cause(format!(
        "{name} would get no traffic on {own}, where {source} holds an old copy"
    ))
    .with_remedy(format!(
        "{}, which keeps the volume; only if {own} has the newer data, switch clients to it by \
         running this on {own}",
        plan.fix_advice_wording()
            .how_to_remove_service(name, own, host)
    ))
    .with_command(set_home_command(plan, name));
    FailedCheck::new(PreflightCheckCode::OutdatedCopy, [name, host], problem)
}

fn duplicate_data_error(
    plan: &Plan<'_>,
    name: &str,
    from: &ServiceDataOnOtherHosts,
    source: &str,
    how_to_move: &str,
) -> FailedCheck {
    let force = plan.fix_advice_wording().force_flag();
    let (own, advice) = (&plan.cluster.hostname, plan.fix_advice_wording());
    let (qualified, instances) = (
        plan.project.cluster_wide_name(name),
        plan.remote_data_copies(name),
    );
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
            format_list(&from.hosts)
        )
    } else {
        format!(
            "{qualified} already runs on {}{}",
            format_list(&living),
            assumed_rename_note(name, &from.service.service)
        )
    };
    let problem = Problem::failed(PROBLEM_CATEGORY, what).with_cause(format!(
        "{name} keeps data in {source}, so a second instance on {own} would have different data"
    ));
    let (remove, hint) = (
        advice.how_to_remove_service(name, own, &format_list(&from.hosts)),
        disposable_data_hint(plan, name),
    );
    let problem = if !instances.is_empty() && !has_healthy_remote_instance(plan, name) {
        problem.with_remedy(format!(
            "get {name} working again on {}; if its data is lost, use {force} to switch to \
             {own}, and restore a backup",
            format_list(&from.hosts)
        ))
    } else if !instances.is_empty() && !current_mount_records(plan, name).is_empty() {
        problem
            .with_remedy(format!(
                "{remove}{hint}; only if {own} has the current data, switch clients to it by \
                 running this on {own}"
            ))
            .with_command(set_home_command(plan, name))
    } else if advice == FixAdviceWording::Deploy {
        problem.with_remedy(format!("{remove}; {how_to_move}{hint}"))
    } else {
        problem.with_remedy(format!("{how_to_move}{hint}"))
    };
    FailedCheck::new(
        PreflightCheckCode::SecondCopy,
        [&qualified].into_iter().chain(&from.hosts),
        problem,
    )
}

fn unusable_data_copy_error(
    plan: &Plan<'_>,
    name: &str,
    from: &ServiceDataOnOtherHosts,
    source: &str,
    defect: InvalidDataCopyReason,
    how_to_move: &str,
) -> FailedCheck {
    let force = plan.fix_advice_wording().force_flag();
    let (host, own) = (format_list(&from.hosts), &plan.cluster.hostname);
    let hint = disposable_data_hint(plan, name);
    let (code, remedy) = match defect {
        InvalidDataCopyReason::Empty => (
            PreflightCheckCode::EmptyCopy,
            format!("{how_to_move}; to start empty and restore a backup, use {force}{hint}"),
        ),
        _ => (
            PreflightCheckCode::OutdatedCopy,
            format!(
                "if {own} has the current data, use {force}, which keeps all volumes; otherwise \
                 back up the files on {own}, replace them with a new copy from {host}, and then \
                 use {force}"
            ),
        ),
    };
    let is_undecided = defect == InvalidDataCopyReason::Used && plan.home_elsewhere(name).is_none();
    let has = if is_undecided { "also has" } else { "has its" };
    let what = format!(
        "{name} {has} data on {host}{}",
        assumed_rename_note(name, &from.service.service)
    );
    let problem = Problem::failed(PROBLEM_CATEGORY, what)
        .with_cause(format!(
            "on {own}, {source} {}",
            describe_copy_defect(defect)
        ))
        .with_remedy(remedy);
    FailedCheck::new(code, [name, &host], problem)
}

fn assumed_rename_note(name: &str, earlier: &str) -> String {
    if earlier.is_empty() || earlier == name {
        return String::new();
    }
    format!(" (assuming that {earlier} was renamed to {name})")
}

fn changed_source_error(
    plan: &Plan<'_>,
    name: &str,
    from: &DataMountRecord,
    to: Option<MountSource>,
    defect: InvalidDataCopyReason,
) -> FailedCheck {
    let force = plan.fix_advice_wording().force_flag();
    let DataMountRecord {
        service,
        path,
        source,
        ..
    } = from;
    let own = &plan.cluster.hostname;
    let what = format!(
        "{name} would leave its data behind in {source} on {own}{}",
        assumed_rename_note(name, service)
    );
    let problem = Problem::failed(PROBLEM_CATEGORY, what);
    let problem = if is_orphaned_volume(plan, from) && defect == InvalidDataCopyReason::Empty {
        add_recovery_hint(plan, problem, from, to.as_ref())
    } else if let Some(to) = &to {
        let (copy, otherwise) = match defect {
            InvalidDataCopyReason::Empty => (format!("copy the data into {to}"), "to start empty"),
            _ => (
                format!("replace the files in {to} with a new copy (back them up first)"),
                "if those files are already current",
            ),
        };
        // For a bind mount, suggest marking the data as disposable: a cache that is kept in a
        // separate directory per version would fail this check in every deploy.
        let hint = match source {
            MountSource::Path(_) => disposable_data_hint(plan, name),
            _ => String::new(),
        };
        let end = if was_mount_source_used(plan, to) || defect == InvalidDataCopyReason::Older {
            format!(", then use {force}")
        } else {
            String::new()
        };
        problem
            .with_cause(format!(
                "at {path}, the Compose file now mounts {to}, which {}",
                describe_copy_defect(defect)
            ))
            .with_remedy(format!(
                "change the mount back, or stop {service} and {copy}{end}; {otherwise}, \
                 use {force}{hint}"
            ))
    } else {
        problem
            .with_cause(format!("the Compose file no longer mounts it at {path}"))
            .with_remedy(format!(
                "mount {source} at {path} again; if {name} no longer uses that path, use {force}"
            ))
    };
    let new = to.map(|to| to.to_string()).unwrap_or_default();
    FailedCheck::new(
        PreflightCheckCode::Relocation,
        [name, &source.to_string(), &new],
        problem,
    )
}

/// Explains how to recover an anonymous volume whose container is gone.
fn add_recovery_hint(
    plan: &Plan<'_>,
    problem: Problem,
    from: &DataMountRecord,
    to: Option<&MountSource>,
) -> Problem {
    let force = plan.fix_advice_wording().force_flag();
    let path = &from.path;
    let problem = problem.with_cause(format!(
        "the container that had it at {path} was removed after `sidecar down`"
    ));
    let Some(to) = to else {
        return problem.with_remedy(format!(
            "to keep the data, mount a named volume at {path}, and the next run shows how to fill \
             it; to start empty, use {force}"
        ));
    };
    problem
        .with_remedy(format!(
            "to start empty, use {force}; to keep the data, run this on {}",
            plan.cluster.hostname
        ))
        .with_command(format!(
            "docker run --rm -v {}:/from:ro -v {}:/to busybox cp -a /from/. /to",
            from.source.name(),
            shell_quote(&to.name())
        ))
}

fn changed_data_path_error(
    plan: &Plan<'_>,
    name: &str,
    display_name: &str,
    path: &str,
) -> FailedCheck {
    let force = plan.fix_advice_wording().force_flag();
    let what = format!(
        "{name} would no longer find its data on {}",
        plan.cluster.hostname
    );
    let problem = Problem::failed(PROBLEM_CATEGORY, what)
        .with_cause(format!(
            "the data is in {path}, but {display_name} now points to a different path"
        ))
        .with_remedy(format!(
            "change {display_name} back; or stop {name}, move the files to the new path, and use \
             {force}"
        ));
    FailedCheck::new(
        PreflightCheckCode::Relocation,
        [name, path, display_name],
        problem,
    )
}

fn data_left_behind_error(plan: &Plan<'_>, name: &str, source: &str) -> FailedCheck {
    let force = plan.fix_advice_wording().force_flag();
    let own = &plan.cluster.hostname;
    let (add, hint) = (
        plan.fix_advice_wording().how_to_add_service(name, own),
        disposable_data_hint(plan, name),
    );
    let problem = Problem::failed(
        PROBLEM_CATEGORY,
        format!("{name} has data on {own}, but would no longer run on that host"),
    );
    let cause = format!("clients would lose access to the data in {source}");
    let problem = match plan.home_elsewhere(name) {
        None => problem.with_cause(cause).with_remedy(format!(
            "{add}; if another host has the current data, use {force}, which keeps all \
             volumes{hint}"
        )),
        Some(home) if has_handed_over_data(plan, name, plan.newest_container(name)) => problem
            .with_cause(format!(
                "{name} has moved to {}, and its old data is in {source}",
                home.host
            ))
            .with_remedy(format!(
                "save what you still need from that volume, and then use {force}"
            )),
        Some(home) => problem
            .with_cause(format!(
                "sidecar routes {name} to {} ({}), so {cause}",
                home.host,
                home.reason.explanation()
            ))
            .with_remedy(format!(
                "if {} has the current data, use {force}; otherwise {add}, but first switch \
                 clients back by running this on {own}",
                home.host
            ))
            .with_command(set_home_command(plan, name)),
    };
    FailedCheck::new(PreflightCheckCode::AbandonedData, [name], problem)
}

/// The other project may be production, so the first fix leaves it alone.
fn other_project_problem(
    name: &str,
    project: &str,
    container: &str,
    DataMountRecord { source, path, .. }: &DataMountRecord,
) -> Problem {
    let own = match source {
        MountSource::Path(_) => "mount another directory",
        _ => "give the volume another `name`",
    };
    let what = format!("{name} would share {source} with the project {project}");
    Problem::failed(PROBLEM_CATEGORY, what)
        .with_cause(format!(
            "its container {container} is running, and two writers could corrupt the data in {path}"
        ))
        .with_remedy(format!(
            "{own} for this project only, as in a further Compose file; only if you have renamed \
             {project} to this project, first run `sidecar down` under the old name, which keeps \
             the data"
        ))
}

fn orphan_problem(
    plan: &Plan<'_>,
    name: &str,
    container: &str,
    DataMountRecord { source, path, .. }: &DataMountRecord,
) -> Problem {
    let word = shell_quote(container);
    let what = format!("{name} would share {source} with the container {container}");
    Problem::failed(PROBLEM_CATEGORY, what)
        .with_cause(format!(
            "{container} is not in the Compose file but is still running, and two writers could \
             corrupt the data in {path}"
        ))
        .with_remedy(format!(
            "remove that container on {}, which keeps the data",
            plan.cluster.hostname
        ))
        .with_command(format!("docker stop {word} && docker rm {word}"))
}

fn missing_data_error(plan: &Plan<'_>, name: &str, mount: &ServiceMount) -> FailedCheck {
    let force = plan.fix_advice_wording().force_flag();
    let own = &plan.cluster.hostname;
    let what = format!(
        "{} had its data on {own}, but that data is gone",
        plan.project.cluster_wide_name(name)
    );
    let problem = Problem::failed(PROBLEM_CATEGORY, what)
        .with_cause(format!(
            "{} {}",
            mount.display_name_with_path(),
            describe_copy_defect(InvalidDataCopyReason::Empty)
        ))
        .with_remedy(format!(
            "copy the data back to {own}; to start empty and restore a backup, use {force}"
        ));
    FailedCheck::new(PreflightCheckCode::EmptyCopy, [name, own], problem)
}
