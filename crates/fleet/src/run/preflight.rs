//! All that can be known before the first change. It fills only a scratch directory on each host.

use std::thread;

use compose::{
    files::{Manifest, content, git},
    options::Stage,
    rules::FailedCheck,
};
use problem::{Error, Problem};

use super::hosts::{Hosts, UNCHANGED};
use crate::{
    compat,
    messages::{HostFile, Request, Revision},
    name,
    plan::{Host, Joining, Move, UpOptions, membership, moves, placement, variables},
    project::{Checkout, NameSource},
    transport::{
        Session,
        frames::{next_chunk, stream},
    },
};

pub(super) struct Checked {
    pub(super) joining: Joining,
    pub(super) moves: Vec<Move>,
}

/// Prints all errors at once. If it succeeds, no host was dropped.
pub(super) fn all(
    hosts: &mut Hosts,
    checkout: &Checkout,
    options: &UpOptions,
) -> Result<Checked, Error> {
    let (settings, project) = (&checkout.settings, &checkout.references.name);
    if settings.name.is_none() {
        hosts.problems.extend(name::conflict_with_shell(checkout));
    }
    hosts.lock()?;
    let joining = membership::plan(&hosts.facts, &mut hosts.problems);
    for &host in joining.inviter.iter().chain(&joining.joiners) {
        let outcome = hosts.sessions[host].ask::<()>(&Request::RequireRoot);
        hosts
            .problems
            .extend(outcome.err().map(|error| *error.problem));
    }
    if checkout.references.name_source == NameSource::Directory {
        hosts
            .problems
            .extend(placement::renamed_project(&hosts.facts, project, settings));
    }

    if !settings.environment.is_empty() {
        let outdated = hosts
            .facts
            .iter()
            .filter_map(|host| host.require_v0_7("`environment` in sidecar.yaml"));
        hosts.problems.extend(outdated);
    }
    let manifest = checkout.manifest()?;
    hosts.problems.extend(checkout.omissions(&manifest)?);
    send_to_all(hosts, checkout, &manifest);
    placement::choose(&mut hosts.facts, settings, options);
    request_reports(hosts, options, Revision::default());
    let (facts, problems) = (&hosts.facts, &mut hosts.problems);
    problems.extend(placement::check_names(facts, settings, options));
    problems.extend(placement::compare_files(facts));
    problems.extend(variables::check(
        facts,
        &manifest.environment,
        &checkout.references,
    ));
    let unlisted = placement::unlisted(facts, project);
    if facts.len() + options.skip.len() >= settings.hosts.len() {
        problems.extend(unlisted.clone());
    }
    for host in facts {
        problems.extend(host.own(&file_errors(host, checkout, &manifest, options)));
    }
    if options.deploy.force && options.deploy.move_data && unlisted.is_some() {
        // Such a host cannot be checked again after its join, and would apply `--force` to data that it learns of then.
        for host in joining.joiners.iter().filter_map(|host| facts.get(*host)) {
            problems.extend(host.require_v0_7("joining with both --force and --move-data"));
        }
    }
    problems.extend(placement::empty_starts(facts, options));
    let moves = check_data(hosts, project, options, UNCHANGED)?;
    Ok(Checked { joining, moves })
}

/// Checks again after a join: only now do the new members know the services and data of the cluster.
pub(super) fn after_join(
    hosts: &mut Hosts,
    project: &str,
    options: &UpOptions,
) -> Result<Vec<Move>, Error> {
    request_reports(hosts, options, Revision::V0_7);
    check_data(hosts, project, options, "no container was changed")
}

/// Has the hosts with at least this revision check their part of the deploy.
fn request_reports(hosts: &mut Hosts, options: &UpOptions, revision: Revision) {
    let request = |host: &Host| {
        Request::Check(options.request(Stage {
            services: host.placement.clone(),
            subjects: options.services.clone(),
            ..Stage::default()
        }))
    };
    let is_recent = |host: &Host| host.description.revision >= revision;
    hosts.ask_some(&is_recent, &request, &mut |host, report| {
        {
            host.report = report;
            for check in &mut host.report.failed_checks {
                check.problem.part.clone_from(&host.destination);
                if host.description.revision < Revision::V0_7 {
                    compat::upgrade_check(check);
                }
            }
        };
    });
}

/// Plans the moves, and prints all problems. An error begins with `state`.
fn check_data(
    hosts: &mut Hosts,
    project: &str,
    options: &UpOptions,
    state: &str,
) -> Result<Vec<Move>, Error> {
    let storage = &mut hosts.sessions;
    moves::recognise_shared_storage(&mut hosts.facts, storage);
    let mut failed_checks = Vec::from_iter(placement::lost_directory(&hosts.facts));
    let mut moves = placement::moves(&hosts.facts, options, &mut failed_checks);
    for check in failed_checks.iter_mut().filter(|check| !check.is_warning()) {
        moves::describe_copies(&mut check.problem, &hosts.facts, storage);
    }
    if options.deploy.move_data {
        let problems = moves::preflight(&mut moves, &hosts.facts, project, storage);
        hosts
            .problems
            .extend(problems.unwrap_or_else(|error| vec![*error.problem]));
    }
    let options = &options.deploy;
    let may_pass = |check: &FailedCheck| check.is_warning() || check.may_override(options);
    let may_force = !hosts.has_errors() && failed_checks.iter().all(may_pass);
    let hint = if may_force {
        "; to insist, add --force"
    } else {
        ""
    };
    for check in failed_checks {
        hosts.problems.push(check.into_problem(options));
    }
    hosts.conclude(&format!("{state}{hint}"))?;
    Ok(moves)
}

fn send_to_all(hosts: &mut Hosts, checkout: &Checkout, manifest: &Manifest) {
    let outcomes = thread::scope(|scope| {
        let running: Vec<_> = hosts
            .sessions
            .iter_mut()
            .map(|session| scope.spawn(|| send(session, checkout, manifest)))
            .collect();
        running
            .into_iter()
            .map(|running| running.join().expect("sending does not panic"))
            .collect()
    });
    hosts.drop_failed(outcomes);
}

fn send(session: &mut Session, checkout: &Checkout, manifest: &Manifest) -> Result<(), Error> {
    for path in session.ask::<Vec<String>>(&Request::Offer(manifest.clone()))? {
        // A host gets no other file of this machine.
        manifest.entry(&path).ok_or_else(|| {
            Problem::failed(
                &session.destination,
                format!("it asks for {path:?}, which is no file of the project"),
            )
        })?;
        let mut file = content::open(&checkout.source(&path))?;
        stream(&mut || Ok(next_chunk(&mut file)?), &mut |frame| {
            session.send(frame)
        })?;
    }
    session.answer()
}

fn file_errors(
    host: &Host,
    checkout: &Checkout,
    manifest: &Manifest,
    options: &UpOptions,
) -> Vec<Problem> {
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
    // Docker would mount an empty directory in their place.
    for mount in host.report.mounts.iter().filter(|mount| mount.is_missing) {
        let own = checkout.root.join(&mount.path);
        if own.is_file()
            || manifest.absent.contains(&mount.path)
            || (!mount.may_be_empty
                && own
                    .read_dir()
                    .is_ok_and(|mut entries| entries.next().is_some()))
        {
            let what = format!("{} mounts {}, which is not sent", mount.service, mount.path);
            let problem = Problem::failed("files", what)
                .because("it is missing here, not tracked by Git, or excluded");
            errors.push(problem.fix(format!(
                "change that, or put it into {} there",
                host.description.directory
            )));
        }
    }
    errors
}
