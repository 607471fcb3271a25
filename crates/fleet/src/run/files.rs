//! Sends the checkout to the hosts, and names each difference between it and what the containers will get.

use std::{
    path::{Path, PathBuf},
    thread,
};

use compose::{
    files::{
        Manifest,
        content::{self, quick_id},
        git,
    },
    rules::FailedCheck,
};
use host::text::{at_most, some_of};
use problem::{Error, Problem};

use super::hosts::Hosts;
use crate::{
    messages::{Access, HostFile, HostFiles, Input, Request, Revision},
    plan::{Host, facts::UpOptions, inputs::origin, variables},
    project::{checkout::Checkout, unsent::LocalSource},
    transport::{
        frames::{next_chunk, stream},
        session::Session,
    },
};

const PART: &str = "files";

const OUTSIDE_FIX: &str = "files outside the directory of sidecar.yaml are never sent; move them into the project, copy them to the host, or use an absolute path for files that belong to the host";
/// Maximum number of deleted files that are listed.
const DELETIONS_MAX: usize = 50;

pub(super) fn send_to_all(hosts: &mut Hosts, checkout: &Checkout, manifest: &Manifest) {
    let outcomes = thread::scope(|scope| {
        let running: Vec<_> = hosts
            .sessions
            .iter_mut()
            .zip(&mut hosts.facts)
            .map(|(session, host)| {
                scope.spawn(|| send(session, checkout, manifest).map(|sent| host.received = sent))
            })
            .collect();
        running
            .into_iter()
            .map(|running| running.join().expect("sending does not panic"))
            .collect()
    });
    hosts.drop_failed(outcomes);
}

/// Returns the paths whose content the host lacked.
fn send(
    session: &mut Session,
    checkout: &Checkout,
    manifest: &Manifest,
) -> Result<Vec<String>, Error> {
    let lacking: Vec<String> = session.ask(&Request::Offer(manifest.clone()))?;
    for path in &lacking {
        // A host gets no other file of this machine.
        manifest.entry(path).ok_or_else(|| {
            Problem::failed(
                &session.destination,
                format!("it asks for {path:?}, which is no file of the project"),
            )
        })?;
        let mut file = content::open(&checkout.source(path))?;
        stream(&mut || Ok(next_chunk(&mut file)?), &mut |frame| {
            session.send(frame)
        })?;
    }
    session.answer().map(|()| lacking)
}

/// The findings of the rule on files that this checkout does not settle.
fn conflicts(host: &Host, checkout: &Checkout, options: &UpOptions) -> Vec<Problem> {
    let mut errors = Vec::new();
    for conflict in &host.report.conflicts {
        let is_settled = (conflict.is_of_other_sender && options.replace_secrets)
            || git::has(&checkout.root, &conflict.id);
        errors.extend((!is_settled).then(|| conflict.problem.clone()));
    }
    let was_deleted = |file: &&HostFile| {
        file.sender == checkout.sender() && !checkout.root.join(&file.path).exists()
    };
    for HostFile { path, .. } in host.report.own_files.iter().filter(was_deleted) {
        let what =
            format!("{path} is gone here, but stays in use there, since that may be its only copy");
        let problem = Problem::warning("files", what);
        errors.push(problem.fix("to end its use, send an empty one"));
    }
    errors
}

/// The comparison of the mounts on the hosts with the user's machine.
pub(super) struct Comparison<'a> {
    pub(super) checkout: &'a Checkout,
    pub(super) manifest: &'a Manifest,
    pub(super) options: &'a UpOptions,
}

impl Comparison<'_> {
    /// Adds the problems to the hosts. Returns those that `--force` overrides.
    pub(super) fn run(&self, hosts: &mut Hosts) -> Vec<FailedCheck> {
        let mut failed = Vec::new();
        for (index, host) in hosts.facts.iter().enumerate() {
            let mut problems = conflicts(host, self.checkout, self.options);
            for input in host.inputs(self.options) {
                let local = self.checkout.local_source(input);
                let is_lacking =
                    !input.is_in_use && !input.is_sent && input.host_files == HostFiles::None;
                let problem = match origin(&hosts.facts, index, input).filter(|_| is_lacking) {
                    // The host is refused, or gets a copy of these files.
                    Some((from, old)) => local.and_then(|local| {
                        self.difference(&mut hosts.sessions[from], &hosts.facts, old, &local)
                    }),
                    None => self
                        .absence(&hosts.facts, input, local.as_ref(), host)
                        .or_else(|| {
                            self.difference(
                                &mut hosts.sessions[index],
                                &hosts.facts,
                                input,
                                &local?,
                            )
                        }),
                };
                match input.project_path {
                    Some(_) => problems.extend(problem),
                    None => failed.extend(host.own(problem.as_slice()).map(FailedCheck::from)),
                }
            }
            let outside = self
                .checkout
                .references
                .binds
                .iter()
                .filter(|bind| bind.target.is_empty() && bind.source.starts_with(".."));
            for local in outside
                .filter_map(|bind| self.checkout.locate(&bind.source))
                .filter(|local| local.path.is_file())
            {
                let differing = differing(
                    &mut hosts.sessions[index],
                    &local,
                    Path::new(&local.title),
                    vec![String::new()],
                );
                problems.extend(difference_warning(&differing, OUTSIDE_FIX));
            }
            hosts.problems.extend(host.own(&problems));
        }
        failed
    }

    /// Whether an empty directory cannot take the place of what the user's machine has.
    fn is_required(&self, input: &Input, local: Option<&LocalSource>) -> bool {
        local.is_some_and(|LocalSource { title, path }| {
            let has_files = path
                .read_dir()
                .is_ok_and(|mut entries| entries.next().is_some());
            path.is_file()
                || self.manifest.absent.contains(title)
                || (has_files && input.access != Access::Data)
        })
    }

    /// Names a mount for which a container would get an empty directory.
    fn absence(
        &self,
        hosts: &[Host],
        input: &Input,
        local: Option<&LocalSource>,
        host: &Host,
    ) -> Option<Problem> {
        let (service, source) = (&input.mount.service, &input.mount.source);
        let title = local.map_or_else(|| input.title(), |local| local.title.clone());
        let is_empty = input.host_files == HostFiles::None && !input.is_sent;
        if let Some(previous) = input
            .previous_source
            .as_ref()
            .filter(|_| title.starts_with('~') && (is_empty || input.access != Access::Data))
        {
            let problem = Problem::failed(
                PART,
                format!(
                    "{service} mounts {title}, which now means {source} in place of {previous}"
                ),
            )
            .because(
                "`~` is the home of the login user, or that of root whenever sidecar needs sudo",
            )
            .fix("write the absolute path in the Compose file");
            return Some(if is_empty { problem } else { problem.demoted() });
        }
        if !self.is_required(input, local) {
            let is_new_gap = input.is_missing || (is_empty && input.previous_source.is_some());
            let what = format!("{service} gets an empty directory at {title}");
            return (is_new_gap && input.access != Access::Data).then(|| {
                Problem::warning(PART, what).fix("if it needs files there, create them first")
            });
        }
        let problem = Problem::failed(PART, format!("{service} mounts {title}, which is not sent"));
        if input.project_path.is_some() {
            let fix = format!(
                "use `git add`, list it under `include` in sidecar.yaml, or put it into {} on the host",
                host.description.directory
            );
            let mut deletions = host.report.deletions.iter();
            let is_emptied = is_empty && deletions.any(|path| Path::new(path).starts_with(&title));
            return (input.is_missing || is_emptied).then(|| {
                problem
                    .because("it is missing in your checkout, not tracked by Git, or excluded")
                    .fix(fix)
            });
        }
        let problem = problem
            .because("it is outside the directory of sidecar.yaml")
            .fix(format!(
                "create {source} on the host with the content that {service} needs, or move the files into the project"
            ));
        // A service that already runs with an empty directory may not need the files.
        let runs_without = all_inputs(hosts).any(|other| {
            other.is_in_use
                && !other.is_missing
                && other.mount.service == *service
                && other.mount.target == input.mount.target
                && !matches!(other.host_files, HostFiles::Some(_))
        });
        // The same holds for a developer's own settings, such as `~/.aws`.
        let is_personal = title.starts_with("~/.");
        is_empty.then(|| {
            if input.is_missing && !runs_without && !is_personal {
                problem
            } else {
                problem.demoted()
            }
        })
    }

    /// Names the unsent files of a mount that the host lacks, or has with another content.
    fn difference(
        &self,
        session: &mut Session,
        hosts: &[Host],
        input: &Input,
        local: &LocalSource,
    ) -> Option<Problem> {
        // Data differs between machines on purpose.
        let is_data = input.access == Access::Data;
        let is_written =
            |other: &Input| other.is_written && other.project_path == input.project_path;
        if is_data && !input.is_sent && all_inputs(hosts).any(is_written) {
            return None;
        }
        let nested =
            Vec::from_iter(all_inputs(hosts).filter_map(|other| other.project_path.as_deref()));
        let unsent = self.checkout.unsent_in(local, &nested, self.manifest);
        if is_data
            && !input.is_sent
            && unsent
                .iter()
                .any(|file| self.checkout.is_local_data(&join(&local.path, file)))
        {
            return None;
        }
        let fix = match input.project_path {
            Some(_) if is_data => {
                "if this is data of your own containers, list it under `exclude` in sidecar.yaml; to deploy code or build output, list it under `include`"
            }
            Some(_) => {
                "to deploy your version, list it under `include` in sidecar.yaml; if it is data or belongs to the host, list it under `exclude`"
            }
            None => OUTSIDE_FIX,
        };
        difference_warning(
            &differing(session, local, Path::new(&input.mount.source), unsent),
            fix,
        )
    }
}

fn all_inputs(hosts: &[Host]) -> impl Iterator<Item = &Input> {
    hosts.iter().flat_map(|host| &host.report.inputs)
}

fn difference_warning(files: &[String], fix: &str) -> Option<Problem> {
    let what = format!(
        "not sent, and different or missing on the host: {}",
        some_of(files)
    );
    (!files.is_empty()).then(|| Problem::warning(PART, what).fix(fix))
}

/// The titles of those `files` of a source that differ at its `remote` path.
fn differing(
    session: &mut Session,
    local: &LocalSource,
    remote: &Path,
    files: Vec<String>,
) -> Vec<String> {
    if files.is_empty() || session.revision < Revision::V0_7 {
        return Vec::new();
    }
    let request = Request::Identify(files.iter().map(|file| join(remote, file)).collect());
    // The next request reports a broken connection.
    let ids: Vec<Option<String>> = session.ask(&request).unwrap_or_default();
    let differs = |file: &str, id: Option<String>| {
        id.zip(quick_id(&join(&local.path, file)))
            .is_some_and(|(theirs, own)| theirs != own)
    };
    let title = |file| join(Path::new(&local.title), file).display().to_string();
    files
        .iter()
        .zip(ids)
        .filter_map(|(file, id)| differs(file, id).then(|| title(file)))
        .rev()
        .collect()
}

/// An empty `file` stands for the path itself, which then must not end with a slash.
fn join(path: &Path, file: &str) -> PathBuf {
    path.join(file).components().collect()
}

/// Names the files that the builds of a host would get from plain Compose, but not from the sent files.
pub(super) fn build_warnings(
    host: &Host,
    checkout: &Checkout,
    manifest: &Manifest,
    options: &UpOptions,
) -> Vec<Problem> {
    let built = host
        .report
        .services
        .iter()
        .filter(|service| service.is_local && service.is_built && !options.deploy.no_build);
    let warnings = built.filter_map(|service| {
let unsent = checkout.unsent_for_build(&service.name, manifest);
let what = format!("the build of {} does not get {}, which Git does not track", service.name, some_of(&unsent));
(!unsent.is_empty()).then(|| Problem::warning(PART, what).fix("if a COPY needs that, list it under `include` in sidecar.yaml; otherwise add it to .dockerignore"))
});
    warnings.collect()
}

/// Prints the changes that no commit shows.
pub(super) fn announce(hosts: &Hosts, checkout: &Checkout, manifest: &Manifest) {
    for host in &hosts.facts {
        let print = |title: &str, names: &[String], limit| {
            if !names.is_empty() {
                (hosts.reporter.line)(
                    &host.destination,
                    &format!("{title}: {}", at_most(names, limit)),
                );
            }
        };
        print(
            "new or changed files outside Git",
            &checkout.untracked_among(&host.received),
            usize::MAX,
        );
        print(
            "new or changed variables",
            &variables::changed(host, &manifest.environment),
            usize::MAX,
        );
        print("files to delete", &host.report.deletions, DELETIONS_MAX);
        let kept = host
            .report
            .own_files
            .iter()
            .filter(|file| !file.sender.is_empty() && file.sender != checkout.sender());
        let kept = Vec::from_iter(kept.map(|file| format!("{} from {}", file.path, file.sender)));
        print(
            "files of other checkouts that stay in use",
            &kept,
            usize::MAX,
        );
    }
}
