//! Problem messages about locks, for `doctor` and the logs of lock containers. Pure.

use catalog::Snapshot;
use problem::Problem;

use super::grantor::LOCKS_FILE;

const PROBLEM_CATEGORY: &str = "compose";
/// Name prefix of deploy locks. It cannot clash with a job, as job names contain no spaces.
const DEPLOY_LOCK_PREFIX: &str = "deploy of ";

/// Returns the name of the deploy lock, which lets one host at a time replace a service.
pub(super) fn deploy_lock_name(service: &str) -> String {
    format!("{DEPLOY_LOCK_PREFIX}{service}")
}

pub(super) fn is_deploy_lock(lock: &str) -> bool {
    lock.starts_with(DEPLOY_LOCK_PREFIX)
}

/// Returns the noun that messages use for the work a lock protects: a job or a deploy.
fn job_or_deploy_noun(lock: &str) -> &'static str {
    if is_deploy_lock(lock) {
        "deploy"
    } else {
        "job"
    }
}

/// Returns the display name of the job or deploy that a lock is for.
fn display_name(lock: &str) -> String {
    match is_deploy_lock(lock) {
        true => format!("the {lock}"),
        false => format!("job {lock}"),
    }
}

pub(super) fn lock_unavailable_problem(job: &str, cause: String) -> Problem {
    Problem::warning(
        PROBLEM_CATEGORY,
        format!("{} cannot get its lock", display_name(job)),
    )
    .with_subject(job)
    .with_cause(cause)
    .with_remedy("if this persists, run `sidecar doctor` on that host")
}

pub(super) fn waiting_for_lock_problem(
    job: &str,
    holder: &str,
    grantor: &str,
    catalog: &Snapshot,
    is_holder_member: bool,
) -> Problem {
    const HOLDER_AGENT_DOWN_TEXT: &str = "that host holds the lock; its agent is down, but the machine still \
                                 responds, so the lock is not released";
    let (work_name, work) = (display_name(job), job_or_deploy_noun(job));
    let problem = Problem::warning(PROBLEM_CATEGORY, format!("{work_name} waits for {holder}"))
        .with_subject(job);
    match catalog.departed.get(holder) {
        Some(host) if host.is_dead() => problem
            .with_cause(HOLDER_AGENT_DOWN_TEXT)
            .with_remedy(format!(
                "start the agent on {holder}; or, if the {work} is no longer running"
            ))
            .with_command_to_forget(holder),
        Some(_) => problem
            .with_cause("that host left the cluster while holding the lock")
            .with_remedy("wait until the lock expires"),
        // No agent has seen the holder die, so do not suggest `members --forget`, which would not
        // work.
        None if !is_holder_member => problem.with_cause(HOLDER_AGENT_DOWN_TEXT).with_remedy(
            format!(
                "start the agent on {holder}; if that host is permanently gone, delete {} in the \
             state directory of {grantor}, and restart the agent on {grantor}",
                LOCKS_FILE.name
            ),
        ),
        None => problem
            .with_cause(format!("{holder} holds the lock until its {work} finishes"))
            .with_remedy(format!("wait, or stop the {work} on {holder}")),
    }
}

pub(super) fn concurrent_run_problem(job: &str, holder: &str) -> Problem {
    let cause = match is_deploy_lock(job) {
        true => "this host lost contact with the cluster",
        false => {
            "it was started without the lock, for example with `docker start` or \
             `--no-deps`, or this host lost contact with the cluster"
        }
    };
    Problem::failed(
        PROBLEM_CATEGORY,
        format!(
            "{} is running on this host while {holder} holds its lock",
            display_name(job)
        ),
    )
    .with_subject(job)
    .with_cause(cause)
    .with_remedy("stop it on one of the two hosts, and check its data")
}

/// Returns a warning for a job that takes no lock, if other hosts run services of its project.
pub(super) fn unlocked_job_warning(job: &str, catalog: &Snapshot) -> Option<Problem> {
    let prefix = job.split_inclusive('/').next()?;
    let is_shared = catalog.instances().any(|instance| {
        instance.name.starts_with(prefix)
            && !instance.is_tombstone()
            && *instance.hostname != *catalog.hostname
    });
    is_shared.then(|| {
        Problem::warning(PROBLEM_CATEGORY, format!("job {job} may run on two hosts at once"))
            .with_subject(job)
            .with_cause("an older version of sidecar wrote this host's Compose override file, so the job takes no lock")
            .with_remedy(routes::REDEPLOY_REMEDY)
    })
}
