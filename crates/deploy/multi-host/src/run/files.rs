//! Sends the checkout to the hosts, and reports what that changes.

use std::{io, path::Path, thread, time::Instant};

use compose::{
    files::{Manifest, content, git, prefix_error_with_path},
    output::format_size,
};
use problem::{Error, Problem};
use sys::text::{format_list, format_list_up_to, pluralize};

use super::{
    hosts::{Hosts, Reporter},
    meter::ProgressMeter,
};
use crate::{
    messages::{HostOnlyFile, Request},
    plan::{Host, UpOptions, variables},
    project::Checkout,
    transport::{
        Session,
        frames::{forward_stream, next_chunk},
    },
};

const PROBLEM_CATEGORY: &str = "files";

/// Maximum number of deleted files that are listed.
const LISTED_DELETIONS_MAX: usize = 50;
/// Uploads below both this size and `SHOW_PROGRESS_FILES_MIN` are too quick to need a progress
/// line.
const SHOW_PROGRESS_BYTES_MIN: u64 = 1_000_000;
const SHOW_PROGRESS_FILES_MIN: usize = 1000;

pub(super) fn upload_project(hosts: &mut Hosts, checkout: &Checkout, manifest: &Manifest) {
    let reporter = hosts.reporter;
    let outcomes = thread::scope(|scope| {
        let running: Vec<_> = hosts
            .sessions
            .iter_mut()
            .zip(&mut hosts.facts)
            .map(|(session, host)| {
                scope.spawn(move || {
                    upload_missing_files(session, checkout, manifest, reporter)
                        .map(|sent| host.received = sent)
                })
            })
            .collect();
        running
            .into_iter()
            .map(|running| running.join().expect("sending does not panic"))
            .collect()
    });
    hosts.drop_failed_hosts(outcomes);
}

/// Uploads the files whose content the host lacks, and returns their paths.
fn upload_missing_files(
    session: &mut Session,
    checkout: &Checkout,
    manifest: &Manifest,
    reporter: Reporter,
) -> Result<Vec<String>, Error> {
    let lacking: Vec<String> = session.call(&Request::Offer(manifest.clone()))?;
    let (began, mut total) = (Instant::now(), 0);
    for path in &lacking {
        // Never send a file that is not in the manifest, whatever the host asks for.
        manifest.entry(path).ok_or_else(|| {
            Problem::failed(
                &session.destination,
                format!("the host requested {path:?}, which is not a file of the project"),
            )
        })?;
        total += checkout
            .local_file_to_upload(path)
            .symlink_metadata()
            .map_or(0, |file| file.len());
    }
    let summary = format!(
        "{} ({})",
        pluralize(lacking.len(), "file"),
        format_size(total)
    );
    let is_shown = total >= SHOW_PROGRESS_BYTES_MIN || lacking.len() >= SHOW_PROGRESS_FILES_MIN;
    let mut meter = ProgressMeter::new(reporter, &session.destination, PROBLEM_CATEGORY, total);
    if is_shown {
        meter.print_status(&format!("uploading {summary}"));
    }
    for path in &lacking {
        let mut file = content::open(&checkout.local_file_to_upload(path))?;
        let mut next = || {
            let chunk = next_chunk(&mut file).map_err(prefix_error_with_path(path.as_ref()))?;
            meter.add_bytes(chunk.len(), "uploaded");
            Ok(chunk)
        };
        forward_stream(&mut next, &mut |frame| session.send(frame))?;
    }
    session.read_response::<()>()?;
    if is_shown || meter.has_printed_progress() {
        reporter.step_done(
            &session.destination,
            began,
            &format!("{PROBLEM_CATEGORY}: upload {summary}"),
        );
    }
    Ok(lacking)
}

/// Returns the host's file conflicts that neither this checkout's Git history nor the flags
/// resolve.
pub(super) fn unresolved_conflicts(
    host: &Host,
    checkout: &Checkout,
    options: &UpOptions,
) -> Vec<Problem> {
    let mut errors = Vec::new();
    for conflict in &host.report.conflicts {
        let is_settled = (conflict.is_of_other_sender && options.replace_secrets)
            || git::repository_has_object(&checkout.root, &conflict.id);
        errors.extend((!is_settled).then(|| conflict.problem.clone()));
    }
    let was_deleted = |file: &&HostOnlyFile| {
        file.sender == checkout.hostname_and_root_path() && !checkout.root.join(&file.path).exists()
    };
    for HostOnlyFile { path, .. } in host.report.own_files.iter().filter(was_deleted) {
        let what = format!(
            "{path} was deleted from your checkout, but stays in use on the host, which may have \
             the only copy"
        );
        let problem = Problem::warning(PROBLEM_CATEGORY, what);
        errors.push(problem.with_remedy("to stop using it, deploy an empty file with that name"));
    }
    errors
}

/// Returns a problem if the checkout lacks the content of submodules. The problem is an error if
/// the upload would delete files on a host, or upload Git LFS pointers. It is only a warning if the
/// project has always run without that content.
pub(super) fn submodules_problem(
    hosts: &[Host],
    checkout: &Checkout,
    manifest: &Manifest,
) -> io::Result<Option<Problem>> {
    let gaps = checkout.missing_submodule_paths(manifest)?;
    if gaps.is_empty() {
        return Ok(None);
    }
    let is_harmful = |gap: &String| {
        let mut deletions = hosts.iter().flat_map(|host| &host.report.deletions);
        deletions.any(|path| Path::new(path).starts_with(gap))
            || hosts.iter().all(|host| host.received.contains(gap))
    };
    let problem = Problem::failed(
        PROBLEM_CATEGORY,
        format!("the content of {} cannot be uploaded", format_list(&gaps)),
    )
    .with_cause("a submodule is incomplete, or an embedded repository is no submodule")
    .with_remedy(
        "run `git submodule update --init --recursive`, or `git lfs pull` in the submodule; in \
             sidecar.yaml, list an embedded repository under `include`, and what the hosts do not \
             need under `exclude`",
    );
    Ok(Some(if gaps.iter().any(is_harmful) {
        problem
    } else {
        problem.into_warning()
    }))
}

/// Prints, for each host, the changes that the user cannot see in a commit: untracked files,
/// variables, and the files to delete.
pub(super) fn print_changes_outside_git(hosts: &Hosts, checkout: &Checkout, manifest: &Manifest) {
    for host in &hosts.facts {
        let print = |heading: &str, names: &[String], limit| {
            if !names.is_empty() {
                (hosts.reporter.line)(
                    &host.destination,
                    &format!("{heading}: {}", format_list_up_to(names, limit)),
                );
            }
        };
        print(
            "new or changed files outside Git",
            &checkout.describe_untracked_files(&host.received),
            usize::MAX,
        );
        print(
            "new or changed variables",
            &variables::changed_variables(host, &manifest.environment),
            usize::MAX,
        );
        print(
            "stored variables that are reused",
            &variables::reused_variables(host, &manifest.environment, &checkout.references),
            usize::MAX,
        );
        print(
            "files to delete",
            &host.report.deletions,
            LISTED_DELETIONS_MAX,
        );
        let kept = host.report.own_files.iter().filter(|file| {
            !file.sender.is_empty() && file.sender != checkout.hostname_and_root_path()
        });
        let kept = Vec::from_iter(kept.map(|file| format!("{} from {}", file.path, file.sender)));
        print(
            "files from other checkouts that stay in use",
            &kept,
            usize::MAX,
        );
    }
}
