//! All that can be known before the first change. It fills only a scratch directory on each host.

use std::thread;

use fleet::{
    files::{content, git, manifest::Manifest},
    messages::{Fault, Order, Request},
    plan::{
        Host,
        membership::{self, Joining},
        placement::{self, Move},
    },
    project::{checkout::Checkout, name, references::NameSource},
    transport::{
        frames::{next_chunk, stream},
        ssh::Session,
    },
};
use problem::{Problem, Severity};

use super::{hosts::Hosts, options::Options};
use crate::terminal::Failure;

const UNCHANGED: &str = "nothing was changed";

pub(super) struct Checked {
    pub(super) joining: Joining,
    pub(super) moves: Vec<Move>,
}

/// Prints all faults at once. If it succeeds, no host was dropped.
pub(super) fn all(
    hosts: &mut Hosts,
    checkout: &Checkout,
    options: &Options,
    order: &Order,
) -> Result<Checked, Failure> {
    let (settings, project, wishes) = (
        &checkout.settings,
        &checkout.references.name,
        options.wishes(),
    );
    if settings.name.is_none() {
        hosts.problems.extend(name::conflict_with_shell(checkout));
    }
    take_turn(hosts)?;
    let joining = membership::plan(&hosts.facts, &mut hosts.problems);
    for &host in joining.inviter.iter().chain(&joining.joiners) {
        let outcome = hosts.sessions[host].ask::<()>(&Request::RequireRoot);
        hosts
            .problems
            .extend(outcome.err().map(|fault| *fault.problem));
    }
    if checkout.references.name_source == NameSource::Directory {
        hosts
            .problems
            .extend(placement::namesake(&hosts.facts, project, settings));
    }

    let manifest = checkout.manifest().map_err(Fault::from)?;
    hosts
        .problems
        .extend(checkout.omissions(&manifest).map_err(Fault::from)?);
    send_to_all(hosts, checkout, &manifest);
    placement::choose(&mut hosts.facts, settings, &wishes);
    let request = |host: &Host| {
        Request::Check(Order {
            services: host.choice.clone(),
            subjects: wishes.services.clone(),
            ..order.clone()
        })
    };
    hosts.ask_all(&request, &mut |host, survey| host.survey = survey);
    hosts
        .problems
        .extend(placement::check_names(&hosts.facts, settings, &wishes));
    hosts
        .problems
        .extend(placement::compare_files(&hosts.facts));
    if hosts.facts.len() + options.target.skip.len() >= settings.hosts.len() {
        hosts
            .problems
            .extend(placement::unlisted(&hosts.facts, project));
    }
    for host in &hosts.facts {
        hosts.problems.extend(
            faults_of_files(host, checkout, &manifest, options)
                .iter()
                .map(|fault| host.own(fault)),
        );
    }

    let mut objections = Vec::from_iter(placement::lost_directory(&hosts.facts));
    let mut moves = placement::moves(&hosts.facts, &wishes, &mut objections);
    for one in moves.iter_mut().filter(|_| wishes.moves_data) {
        let obstacles = one.locate(&hosts.facts, &mut |host, place| {
            hosts.sessions[host].ask(&Request::Measure(place.clone()))
        });
        hosts
            .problems
            .extend(obstacles.unwrap_or_else(|fault| vec![*fault.problem]));
    }
    let standing = objections.extract_if(.., |objection| !wishes.may_overrule(objection));
    hosts.problems.extend(standing);
    let may_insist = hosts
        .problems
        .iter()
        .all(|problem| problem.severity == Severity::Warning);
    // The user has decided, and a remedy would read like a refusal.
    let overruled = |objection: Problem| objection.demoted().fix("").run("");
    hosts
        .problems
        .extend(objections.into_iter().map(|objection| {
            if wishes.is_forced {
                overruled(objection)
            } else {
                objection
            }
        }));
    hosts.conclude(&format!(
        "{UNCHANGED}{}",
        if may_insist {
            "; to insist, add --force"
        } else {
            ""
        }
    ))?;
    Ok(Checked { joining, moves })
}

/// All runs lock the hosts in the order of their names, so none waits for another in a circle.
fn take_turn(hosts: &mut Hosts) -> Result<(), Failure> {
    let twins = membership::twins(&hosts.facts);
    if !twins.is_empty() {
        // One machine would wait for itself.
        hosts.problems.extend(twins);
        return hosts.conclude(UNCHANGED);
    }
    let (mut open, mut has_waited) = ((0..hosts.facts.len()).collect::<Vec<_>>(), false);
    while let Some(&next) = open
        .iter()
        .min_by_key(|host| &hosts.facts[**host].description.name)
    {
        has_waited |= hosts.sessions[next].ask::<bool>(&Request::Lock)?;
        open.retain(|host| *host != next);
    }
    if has_waited {
        hosts.describe();
    }
    Ok(())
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

fn send(session: &mut Session, checkout: &Checkout, manifest: &Manifest) -> Result<(), Fault> {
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

fn faults_of_files(
    host: &Host,
    checkout: &Checkout,
    manifest: &Manifest,
    options: &Options,
) -> Vec<Problem> {
    let mut faults = Vec::new();
    for conflict in &host.survey.conflicts {
        let is_settled = (conflict.is_of_other_sender && options.replace_secrets)
            || git::has(&checkout.root, &conflict.id);
        faults.extend((!is_settled).then(|| conflict.problem.clone()));
    }
    for [path, ..] in host.survey.own_files.iter().filter(|[path, _, sender]| {
        *sender == checkout.sender() && !checkout.root.join(path).exists()
    }) {
        let problem = Problem::warning(
            "files",
            format!("{path} is gone here, but stays in use there, since that may be its only copy"),
        );
        faults.push(problem.fix("to end its use, send an empty one"));
    }
    // Docker would mount an empty directory in their place.
    for mount in host.survey.mounts.iter().filter(|mount| mount.is_missing) {
        let own = checkout.root.join(&mount.path);
        if own.is_file()
            || manifest.absent.contains(&mount.path)
            || (!mount.may_be_empty
                && own
                    .read_dir()
                    .is_ok_and(|mut entries| entries.next().is_some()))
        {
            let problem = Problem::failed(
                "files",
                format!("{} mounts {}, which is not sent", mount.service, mount.path),
            )
            .because("it is missing here, not tracked by Git, or excluded");
            faults.push(problem.fix(format!(
                "change that, or put it into {} there",
                host.description.directory
            )));
        }
    }
    faults
}
