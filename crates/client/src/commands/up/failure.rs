//! The last line of a failed `sidecar up`.

use std::{collections::BTreeSet, env, path::Path};

use compose::files::git;
use fleet::plan::Host;
use problem::{Error, Exit, shell_word};

/// Adds the next command to the failure of a new version. Other errors have their own advice.
pub(super) fn with_next_step(mut error: Error, hosts: &[Host], checkout: &Path) -> Error {
    let problem = &mut error.problem;
    if error.exit == Exit::Unhealthy && problem.command.is_empty() {
        let separator = if problem.remedy.is_empty() { "" } else { "; " };
        let old = old_commit(hosts);
        let mut services = hosts.iter().flat_map(|host| &host.report.services);
        let has_older_jobs = services.any(|service| service.is_job)
            && old.is_some_and(|old| git::is_behind(checkout, old));
        problem.remedy += &format!("{separator}{}", next_step(old, has_older_jobs));
        problem.command = typed_command();
    }
    error
}

/// Skipping a new migration would run the new code on the old schema, so only a rollback is told about `--no-jobs`.
fn next_step(old_commit: Option<&str>, has_older_jobs: bool) -> String {
    let Some(old) = old_commit else {
        return "fix the cause or check out a working version, and then run".to_owned();
    };
    if has_older_jobs {
        return format!(
            "this checkout is older than the deployed {old}, so add --no-jobs if a migration \
             rejects the newer schema; otherwise fix the cause, and then run"
        );
    }
    format!("fix the cause, or check out the previously deployed commit {old}, and then run")
}

pub(super) fn interrupted(hosts: &[Host]) -> String {
    let rollback =
        old_commit(hosts).map(|commit| format!("; to roll back to {commit}, check it out first"));
    format!(
        "the deploy was interrupted; to finish it, run `{}`{}",
        typed_command(),
        rollback.unwrap_or_default()
    )
}

/// The commit of the old containers, if they agree on one that differs from the new one.
fn old_commit(hosts: &[Host]) -> Option<&str> {
    let mut commits = BTreeSet::new();
    for status in hosts.iter().flat_map(|host| &host.statuses) {
        let old = status
            .running()
            .filter(|old| old.is_outdated && old.revision.commit != status.revision.commit);
        commits.extend(old.map(|old| old.revision.clean_commit()));
    }
    commits.pop_first().filter(|_| commits.is_empty())?
}

fn typed_command() -> String {
    let args = env::args_os()
        .skip(1)
        .map(|arg| shell_word(&arg.to_string_lossy()));
    format!("sidecar {}", Vec::from_iter(args).join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rollback_is_advised_to_skip_jobs() {
        for is_older in [false, true] {
            assert_eq!(
                next_step(Some("1a2b3c4"), is_older).contains("--no-jobs"),
                is_older
            );
        }
    }
}
