//! Builds the error message of a failed or interrupted `sidecar up`, with advice on what to run
//! next.

use std::{collections::BTreeSet, env, path::Path};

use api_types::DeployProgress;
use compose::files::git;
use multi_host::plan::{
    Host,
    versions::{RollbackAdvice, downgrade_warning},
};
use problem::{CommandExitCode, Error, shell_quote};

/// If the deploy failed because the new version is unhealthy, adds the next command to run to the
/// error. Other errors already have advice.
pub(super) fn with_recovery_advice(
    mut error: Error,
    hosts: &[Host],
    rollback: &RollbackAdvice,
    checkout: &Path,
) -> Error {
    let problem = &mut error.problem;
    if error.exit == CommandExitCode::Unhealthy && problem.command.is_empty() {
        let separator = if problem.remedy.is_empty() { "" } else { "; " };
        let old = rollback
            .commit
            .as_deref()
            .or_else(|| previously_deployed_commit(hosts));
        let mut services = hosts.iter().flat_map(|host| &host.report.services);
        let has_older_jobs = services.any(|service| service.is_job)
            && old.is_some_and(|old| git::is_head_behind(checkout, old));
        // Such a service fails with the earlier commit too. That commit may also lack a hot fix,
        // whose deploy did not count as a success.
        let mut statuses = hosts.iter().flat_map(|host| &host.statuses);
        let has_earlier_failure = statuses.any(|status| {
            status.progress != DeployProgress::Excluded && status.baseline.was_failing()
        });
        let (advice, command) = if has_earlier_failure {
            (
                format!("{}, and then run", repair_advice(old, has_older_jobs)),
                None,
            )
        } else {
            (
                recovery_advice(old, rollback, has_older_jobs),
                rollback.command.clone(),
            )
        };
        problem.remedy += &format!("{separator}{advice}");
        problem.command = command.unwrap_or_else(current_command_line);
    }
    error
}

/// Returns the advice on how to make this checkout deploy. It suggests `--no-jobs` only for rolling
/// back. When deploying the new version again, that flag could skip a new migration, and the new
/// code would then run on the old schema.
fn repair_advice(old_commit: Option<&str>, has_older_jobs: bool) -> String {
    match old_commit {
        Some(old) if has_older_jobs => format!(
            "this checkout is older than the deployed {old}, so add --no-jobs if a migration \
             rejects the newer schema; otherwise fix the cause"
        ),
        _ => "fix the cause".to_owned(),
    }
}

/// Returns the advice after a failed deploy: to repair it, or to roll back.
fn recovery_advice(
    old_commit: Option<&str>,
    rollback: &RollbackAdvice,
    has_older_jobs: bool,
) -> String {
    let note = downgrade_warning(&rollback.stateful);
    let repair = repair_advice(old_commit, has_older_jobs);
    let version = old_commit.map_or_else(
        || "a working version".to_owned(),
        |old| format!("the previously deployed commit {old}"),
    );
    match old_commit {
        // The suggested command selects the old image explicitly, so it would not deploy a repaired
        // version. Therefore word the advice so that the command applies only to rolling back.
        _ if rollback.command.is_some() => format!(
            "{repair} and deploy again; or, to roll back{note}, check out {version}, and then run"
        ),
        Some(_) if has_older_jobs => format!("{repair}, and then run"),
        Some(_) => format!("{repair}, or check out {version}{note}, and then run"),
        None => format!("{repair} or check out {version}{note}, and then run"),
    }
}

pub(super) fn interrupted_message(hosts: &[Host], rollback: &RollbackAdvice) -> String {
    let text = format!(
        "the deploy was interrupted; to finish it, run `{}`",
        current_command_line()
    );
    let Some(commit) = rollback
        .commit
        .as_deref()
        .or_else(|| previously_deployed_commit(hosts))
    else {
        return text;
    };
    let text = format!(
        "{text}; to roll back to {commit}{}, check it out first",
        downgrade_warning(&rollback.stateful)
    );
    match &rollback.command {
        Some(command) => format!("{text}, and run `{command}`"),
        None => text,
    }
}

/// Returns the Git commit that the outdated containers run, if they all run the same one and it
/// differs from the commit being deployed.
fn previously_deployed_commit(hosts: &[Host]) -> Option<&str> {
    let mut commits = BTreeSet::new();
    for status in hosts.iter().flat_map(|host| &host.statuses) {
        let old = status
            .running()
            .filter(|old| old.is_outdated && old.revision.commit != status.revision.commit);
        commits.extend(old.map(|old| old.revision.commit_unless_dirty()));
    }
    commits.pop_first().filter(|_| commits.is_empty())?
}

fn current_command_line() -> String {
    let args = env::args_os()
        .skip(1)
        .map(|arg| shell_quote(&arg.to_string_lossy()));
    format!("sidecar {}", Vec::from_iter(args).join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rollback_is_advised_to_skip_jobs() {
        for is_older in [false, true] {
            assert_eq!(
                recovery_advice(Some("1a2b3c4"), &RollbackAdvice::default(), is_older)
                    .contains("--no-jobs"),
                is_older
            );
        }
    }
}
