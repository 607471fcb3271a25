//! `sidecar up` in its three phases: [`prepare`], [`join`] and [`run`].

use compose::options::Stage;
use problem::Error;

use super::{hosts::Hosts, moves, preflight, preflight::Checked};
use crate::{
    messages::Request,
    plan::{Joining, Step, UpOptions, moves::image_warnings, rollback::FailedRun, schedule},
    project::Checkout,
};

/// The changes of a run.
#[derive(Debug)]
pub struct Schedule {
    pub joining: Joining,
    pub steps: Vec<Step>,
}

/// Runs the preflight checks, and has the images built. It changes no container.
pub fn prepare(
    hosts: &mut Hosts,
    checkout: &Checkout,
    options: &UpOptions,
) -> Result<Schedule, Error> {
    let Checked { joining, moves } = preflight::all(hosts, checkout, options)?;
    hosts.ask_all(&|_| Request::Prepare, &mut |host, work| host.work = work);
    for host in &hosts.facts {
        hosts.problems.extend(host.own(&host.work.warnings));
    }
    hosts.conclude("no container was changed")?;
    for planned in moves.iter().filter(|_| options.deploy.move_data) {
        (hosts.reporter.problems)(&image_warnings(planned, &hosts.facts));
    }
    let steps = schedule::steps(&hosts.facts, &moves, options);
    Ok(Schedule { joining, steps })
}

/// Joins the hosts to one cluster. Returns the steps, which may change with what the new members learn.
pub fn join(
    hosts: &mut Hosts,
    Schedule { joining, steps }: Schedule,
    project: &str,
    options: &UpOptions,
) -> Result<Vec<Step>, Error> {
    let Some(inviter) = joining.inviter else {
        return Ok(steps);
    };
    // A single host needs an invitation too, which gives it a key.
    for number in 0..joining.joiners.len().max(1) {
        let line = hosts.sessions[inviter]
            .ask(&Request::Invite)
            .map_err(with_host)?;
        if let Some(&joiner) = joining.joiners.get(number) {
            hosts.sessions[joiner]
                .ask::<()>(&Request::Join(line))
                .map_err(with_host)?;
        }
    }
    // A host answers once its restarted agent is ready.
    hosts.describe();
    hosts.conclude("no container was changed")?;
    if joining.joiners.is_empty() {
        return Ok(steps);
    }
    let moves = preflight::after_join(hosts, project, options)?;
    Ok(schedule::steps(&hosts.facts, &moves, options))
}

/// Runs the steps. If one fails, its host rolls it back, and this function rolls back the unconfirmed moves.
pub fn run(hosts: &mut Hosts, steps: &[Step], options: &UpOptions) -> Result<(), Error> {
    for (position, step) in steps.iter().enumerate() {
        let outcome = match step {
            Step::Move(planned) => moves::run(hosts, planned).map_err(with_host),
            Step::Release(stages) => {
                let requests = stages
                    .iter()
                    .map(|(host, stage)| (*host, Request::Release(options.request(stage.clone()))));
                together(hosts, &requests.collect::<Vec<_>>())
            }
        };
        if let Err(mut failure) = outcome {
            let run = FailedRun {
                completed: &steps[..position],
                failed: step,
            };
            let mut sentences = moves::roll_back(hosts, &run, options);
            sentences.extend(Some(failure.problem.remedy).filter(|remedy| !remedy.is_empty()));
            failure.problem.remedy = sentences.join("; ");
            return Err(failure);
        }
    }
    if !options.services.is_empty() {
        return Ok(());
    }
    let last = hosts.facts.iter().map(|host| {
        Request::Finish(options.request(Stage {
            services: host.choice.clone(),
            ..Stage::default()
        }))
    });
    let last: Vec<_> = last.enumerate().collect();
    together(hosts, &last)
}

/// Waits for all hosts. The first failure is returned, and the others are shown.
pub(super) fn together(hosts: &mut Hosts, requests: &[(usize, Request)]) -> Result<(), Error> {
    for (host, request) in requests {
        hosts.sessions[*host].request(request);
    }
    let mut faults = requests
        .iter()
        .filter_map(|(host, _)| hosts.sessions[*host].answer::<()>().err());
    let first = faults.next();
    (hosts.reporter.problems)(&faults.map(|fault| *fault.problem).collect::<Vec<_>>());
    first.map_or(Ok(()), |fault| Err(with_host(fault)))
}

fn with_host(mut fault: Error) -> Error {
    fault.problem.what = format!("{}: {}", fault.problem.part, fault.problem.what);
    fault
}
