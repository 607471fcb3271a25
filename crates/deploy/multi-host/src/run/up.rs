//! `sidecar up` in its three phases: [`prepare_deploy`], [`join_hosts_into_cluster`]
//! and [`run`].

use std::collections::BTreeSet;

use compose::{
    options::{DeployStage, DeployStageKind},
    output::StopFirstNotice,
    rules::verification::VerificationScope,
};
use deploy_state::ProjectRevision;
use problem::{CommandExitCode, Error, Problem, ProblemCode};

use super::{
    hosts::{Hosts, prefix_error_with_host},
    moves,
    preflight::{self, PreflightResult},
    verify,
};
use crate::{
    messages::{RemainingHostDeployWork, Request},
    plan::{
        JoinPlan, RunStep, UpOptions,
        already_failing::AlreadyFailingServices,
        moves::{check_data_paths, image_mismatch_warnings},
        readers::LeavingReader,
        rollback::FailedRun,
        versions::VersionComparison,
    },
    project::Checkout,
};

/// The planned changes of one `sidecar up`.
#[derive(Debug)]
pub struct DeployRunPlan {
    pub revision: ProjectRevision,
    pub join_plan: JoinPlan,
    pub steps: Vec<RunStep>,
    pub versions: VersionComparison,
    pub leaving_readers: Vec<LeavingReader>,
}

/// Runs the preflight checks and builds the images, without changing any container.
pub fn prepare_deploy(
    hosts: &mut Hosts,
    checkout: &Checkout,
    options: &UpOptions,
) -> Result<DeployRunPlan, Error> {
    let PreflightResult {
        checksum,
        join_plan,
        transfers,
        versions,
        build_warnings,
    } = preflight::run_preflight_checks(hosts, checkout, options)?;
    hosts.call_all(&|_| Request::Prepare, &mut |host, work| host.work = work);
    // Attach the warning about missing build files to each build error, because the build output
    // has scrolled the warning off the screen.
    if let Some(warning) = build_warnings.first() {
        for error in hosts
            .problems
            .iter_mut()
            .filter(|error| error.code == Some(ProblemCode::BuildFailed))
        {
            *error = error.clone().with_remedy(warning.to_string());
        }
    }
    for host in &hosts.facts {
        hosts
            .problems
            .extend(host.tag_problems_with_host(&host.work.warnings));
    }
    hosts.flush_problems("no container was changed")?;
    for planned in transfers.moves.iter().filter(|_| options.deploy.move_data) {
        hosts
            .problems
            .extend(image_mismatch_warnings(planned, &hosts.facts));
        let failed_checks = check_data_paths(planned, &hosts.facts).into_iter();
        hosts
            .problems
            .extend(failed_checks.map(|check| check.into_problem(&options.deploy)));
    }
    hosts.flush_problems("no container was changed")?;
    print_pending_work_notes(hosts);
    let steps = transfers.into_run_steps(&hosts.facts, options);
    let revision = ProjectRevision {
        commit: options.commit.clone(),
        checksum: Some(checksum),
    };
    Ok(DeployRunPlan {
        revision,
        join_plan,
        steps,
        versions,
        leaving_readers: LeavingReader::find_all(&hosts.facts),
    })
}

/// Prints each informational note once, for all hosts to which it applies.
fn print_pending_work_notes(hosts: &Hosts) {
    let show = |text: &str, applies: &dyn Fn(&RemainingHostDeployWork) -> bool| {
        let concerned = hosts.facts.iter().filter(|host| applies(&host.work));
        hosts.reporter.print_note(
            &Vec::from_iter(concerned.map(|host| &*host.destination)).join(", "),
            text,
        );
    };
    let works = || hosts.facts.iter().map(|host| &host.work);
    for note in BTreeSet::from_iter(works().flat_map(|work| &work.notes)) {
        show(note, &|work| work.notes.contains(note));
    }
    for (reason, text) in StopFirstNotice::summarize_by_reason(works().flat_map(|work| &work.stops))
    {
        show(&text, &|work| {
            work.stops.iter().any(|stop| stop.reason == reason)
        });
    }
}

/// Joins the hosts into one cluster. Then plans the steps again, because the new members now know
/// the cluster's services and data.
pub fn join_hosts_into_cluster(
    hosts: &mut Hosts,
    DeployRunPlan {
        join_plan, steps, ..
    }: &mut DeployRunPlan,
    project: &str,
    options: &UpOptions,
) -> Result<(), Error> {
    let Some(inviter) = join_plan.inviter else {
        return Ok(());
    };
    // Create an invitation even if no host joins, because that gives a lone host its cluster key.
    for number in 0..join_plan.joiners.len().max(1) {
        let line = hosts.sessions[inviter]
            .call(&Request::Invite)
            .map_err(prefix_error_with_host)?;
        if let Some(&joiner) = join_plan.joiners.get(number) {
            hosts.sessions[joiner]
                .call::<()>(&Request::Join(line))
                .map_err(prefix_error_with_host)?;
        }
    }
    // Each host responds only once its restarted agent is ready.
    hosts.refresh_descriptions();
    hosts.flush_problems("no container was changed")?;
    if join_plan.joiners.is_empty() {
        return Ok(());
    }
    let transfers = preflight::rerun_after_join(hosts, project, options)?;
    *steps = transfers.into_run_steps(&hosts.facts, options);
    Ok(())
}

/// Runs the deploy's steps, and verifies the result.
///
/// If a step fails, its host rolls it back, and this function rolls back the data moves whose
/// services have not passed their health checks. If the failed step belongs to a service that was
/// already failing before the deploy, the other services' steps still run, and the error is
/// returned afterwards.
pub fn run(
    hosts: &mut Hosts,
    DeployRunPlan {
        revision,
        steps,
        versions,
        ..
    }: &DeployRunPlan,
    options: &UpOptions,
) -> Result<(), Error> {
    verify::record_desired_state(hosts, revision)?;
    let mut failing = AlreadyFailingServices::new(&verify::fetch_statuses(hosts)?, steps);
    let deferred = run_steps(hosts, &failing.split_steps(steps), &mut failing, options)?;
    if deferred.is_none() && options.services.is_empty() {
        send_final_stages(hosts, options)?;
    }
    if !failing.is_empty() {
        // Some services were already failing before the deploy. Give the others their full timeout
        // to become stable, so that the final summary can report on them.
        verify::wait_until_stable(hosts, VerificationScope::Placed, options)?;
    }
    let outcome = deferred.map_or_else(
        || verify::wait_until_stable(hosts, VerificationScope::All, options),
        Err,
    );
    if let Err(error) = outcome {
        let statuses = verify::last_reported_statuses(&hosts.facts);
        if error.exit == CommandExitCode::Unhealthy && failing.other_services_succeeded(&statuses) {
            return Err(error.prepend_to_remedy("the other services were deployed"));
        }
        return Err(error);
    }
    verify::show_restart_warnings(hosts);
    record_successful_deploy(hosts, versions, options);
    Ok(())
}

/// Runs the deploy's steps. The failure of a service that was already failing before the deploy
/// does not stop the other steps, and the last such failure is returned as `Ok(Some(_))`.
fn run_steps(
    hosts: &mut Hosts,
    steps: &[RunStep],
    failing: &mut AlreadyFailingServices,
    options: &UpOptions,
) -> Result<Option<Error>, Error> {
    let mut deferred: Option<Error> = None;
    for (position, step) in steps.iter().enumerate() {
        if failing.should_skip(step) {
            continue;
        }
        let checked = services_to_verify(step).map_or(Ok(()), |scope| {
            verify::wait_until_stable(hosts, scope, options)
        });
        let failed = checked.is_ok().then_some(step);
        let Err(error) = checked.and_then(|()| run_step(hosts, step, options)) else {
            continue;
        };
        // Only one error can be returned, so print the earlier one now.
        if let Some(earlier) = deferred.take() {
            (hosts.reporter.problem)(*earlier.problem);
        }
        if failed.is_some() && error.exit == CommandExitCode::Unhealthy && failing.give_up_on(step)
        {
            deferred = Some(error);
            continue;
        }
        let run = FailedRun {
            completed: &steps[..position],
            failed,
        };
        return Err(error.prepend_to_remedy(&moves::roll_back(hosts, &run, options).join("; ")));
    }
    Ok(deferred)
}

/// Adds the deploy to each host's history. The deploy has already succeeded, so a failure to record
/// it is only a warning.
fn record_successful_deploy(hosts: &mut Hosts, versions: &VersionComparison, options: &UpOptions) {
    let request = || Request::RecordSuccess {
        deploy: versions.this_deploy.clone(),
        is_complete: options.services.is_empty() && options.skip.is_empty(),
        covers_all_hosts: options.skip.is_empty(),
    };
    let requests = Vec::from_iter((0..hosts.facts.len()).map(|host| (host, request())));
    if let Err(error) = request_in_parallel(hosts, &requests) {
        let warning = Problem::warning(
            "variables",
            "cannot record this deploy for a later rollback",
        );
        (hosts.reporter.problem)(warning.with_cause(error));
    }
}

/// Returns the services to verify before a step that may retire old containers.
fn services_to_verify(step: &RunStep) -> Option<VerificationScope<'static>> {
    match step {
        RunStep::Copy(_) => None,
        RunStep::Move(_) => Some(VerificationScope::Crashes),
        RunStep::Stages(stages) => match stages.first()?.1.kind {
            DeployStageKind::Start | DeployStageKind::Check => None,
            DeployStageKind::Rollout => Some(VerificationScope::Crashes),
            DeployStageKind::Remove => Some(VerificationScope::Placed),
        },
    }
}

fn run_step(hosts: &mut Hosts, step: &RunStep, options: &UpOptions) -> Result<(), Error> {
    hosts
        .interruption
        .set_current_deploy_step(Some(step), &hosts.facts);
    let outcome = match step {
        RunStep::Copy(planned) => {
            moves::copy_read_only_mount(hosts, planned).map_err(prefix_error_with_host)
        }
        RunStep::Move(planned) => {
            moves::execute_data_move(hosts, planned).map_err(prefix_error_with_host)
        }
        RunStep::Stages(stages) => {
            let requests = stages.iter().map(|(host, stage)| {
                (
                    *host,
                    Request::RunStage(options.stage_request(stage.clone())),
                )
            });
            request_in_parallel(hosts, &requests.collect::<Vec<_>>())
        }
    };
    hosts
        .interruption
        .set_current_deploy_step(None, &hosts.facts);
    outcome
}

fn send_final_stages(hosts: &mut Hosts, options: &UpOptions) -> Result<(), Error> {
    let last = hosts.facts.iter().map(|host| {
        Request::Finish(options.stage_request(DeployStage {
            services: host.placement.clone(),
            ..DeployStage::default()
        }))
    });
    let last: Vec<_> = last.enumerate().collect();
    request_in_parallel(hosts, &last)
}

/// Sends the requests in parallel, and waits for all hosts. Returns the first failure, and prints
/// the others.
pub(super) fn request_in_parallel(
    hosts: &mut Hosts,
    requests: &[(usize, Request)],
) -> Result<(), Error> {
    for (host, request) in requests {
        hosts.sessions[*host].send_request(request);
    }
    let mut errors = requests
        .iter()
        .filter_map(|(host, _)| hosts.sessions[*host].read_response::<()>().err());
    let first = errors.next();
    let others = errors.map(|error| *error.problem).collect();
    hosts.print_problems(others);
    first.map_or(Ok(()), |error| Err(prefix_error_with_host(error)))
}
