//! `sidecar up` in its three phases: [`prepare`], [`join`] and [`run`].

use compose::options::Stage;
use problem::{Code, Error};

use super::{
    hosts::{Hosts, with_host},
    moves,
    preflight::{self, Checked},
};
use crate::{
    messages::Request,
    plan::{
        Joining, RunStep, UpOptions,
        moves::{image_warnings, redirections},
        rollback::FailedRun,
    },
    project::Checkout,
};

/// The changes of a run.
#[derive(Debug)]
pub struct RunPlan {
    pub joining: Joining,
    pub steps: Vec<RunStep>,
}

/// Runs the preflight checks, and has the images built. It changes no container.
pub fn prepare(
    hosts: &mut Hosts,
    checkout: &Checkout,
    options: &UpOptions,
) -> Result<RunPlan, Error> {
    let Checked {
        joining,
        transfers,
        build_warnings,
    } = preflight::all(hosts, checkout, options)?;
    hosts.ask_all(&|_| Request::Prepare, &mut |host, work| host.work = work);
    // The output of the build has pushed the warning off the screen.
    if let Some(warning) = build_warnings.first() {
        for error in hosts
            .problems
            .iter_mut()
            .filter(|error| error.code == Some(Code::BuildFailed))
        {
            error.remedy = warning.to_string();
        }
    }
    for host in &hosts.facts {
        hosts.problems.extend(host.own(&host.work.warnings));
    }
    hosts.conclude("no container was changed")?;
    for planned in transfers.moves.iter().filter(|_| options.deploy.move_data) {
        hosts.problems.extend(image_warnings(planned, &hosts.facts));
        let refusals = redirections(planned, &hosts.facts).into_iter();
        hosts.problems.extend(refusals.map(|check| check.problem));
    }
    hosts.conclude("no container was changed")?;
    let steps = transfers.schedule(&hosts.facts, options);
    Ok(RunPlan { joining, steps })
}

/// Joins the hosts to one cluster. Returns the steps, which may change with what the new members learn.
pub fn join(
    hosts: &mut Hosts,
    RunPlan { joining, steps }: RunPlan,
    project: &str,
    options: &UpOptions,
) -> Result<Vec<RunStep>, Error> {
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
    let transfers = preflight::after_join(hosts, project, options)?;
    Ok(transfers.schedule(&hosts.facts, options))
}

/// Runs the steps. If one fails, its host rolls it back, and this function rolls back the unconfirmed moves.
pub fn run(hosts: &mut Hosts, steps: &[RunStep], options: &UpOptions) -> Result<(), Error> {
    for (position, step) in steps.iter().enumerate() {
        let outcome = match step {
            RunStep::Copy(planned) => moves::copy_input(hosts, planned).map_err(with_host),
            RunStep::Move(planned) => moves::run(hosts, planned).map_err(with_host),
            RunStep::Release(stages) => {
                let requests = stages
                    .iter()
                    .map(|(host, stage)| (*host, Request::Release(options.request(stage.clone()))));
                together(hosts, &requests.collect::<Vec<_>>())
            }
        };
        if let Err(mut error) = outcome {
            let run = FailedRun {
                completed: &steps[..position],
                failed: step,
            };
            let mut sentences = moves::roll_back(hosts, &run, options);
            sentences.extend(Some(error.problem.remedy).filter(|remedy| !remedy.is_empty()));
            error.problem.remedy = sentences.join("; ");
            return Err(error);
        }
    }
    if !options.services.is_empty() {
        return Ok(());
    }
    let last = hosts.facts.iter().map(|host| {
        Request::Finish(options.request(Stage {
            services: host.placement.clone(),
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
    let mut errors = requests
        .iter()
        .filter_map(|(host, _)| hosts.sessions[*host].answer::<()>().err());
    let first = errors.next();
    (hosts.reporter.problems)(&errors.map(|error| *error.problem).collect::<Vec<_>>());
    first.map_or(Ok(()), |error| Err(with_host(error)))
}
