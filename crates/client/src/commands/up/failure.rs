//! The last line of a failed `sidecar up`.

use std::{collections::BTreeSet, env};

use fleet::plan::Host;
use problem::{Error, Exit, shell_word};

/// Adds the next command to the failure of a new version. Other errors have their own advice.
pub(super) fn with_next_step(mut error: Error, hosts: &[Host]) -> Error {
    let problem = &mut error.problem;
    if error.exit == Exit::Unhealthy && problem.command.is_empty() {
        let separator = if problem.remedy.is_empty() { "" } else { "; " };
        problem.remedy += &format!(
            "{separator}fix the cause or check out {}, and then run",
            old_commit(hosts).unwrap_or("a working version")
        );
        problem.command = typed_command();
    }
    error
}

pub(super) fn interrupted(hosts: &[Host]) -> String {
    let rollback =
        old_commit(hosts).map(|commit| format!("; to keep {commit} instead, check it out first"));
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
