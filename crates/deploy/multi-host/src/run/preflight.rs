//! The preflight checks, which run before the first change. They write only to a scratch directory
//! on each host.

use compose::{
    files::{Manifest, git},
    options::DeployStage,
    rules::FailedCheck,
};
use problem::{Error, Problem};

use super::{
    comparison::{self, CheckoutMountComparer},
    files,
    hosts::{Hosts, NOTHING_CHANGED_MESSAGE},
};
use crate::{
    messages::Request,
    name,
    plan::{
        DataMove, Host, JoinPlan, RunStep, UpOptions, data,
        inputs::ReadOnlyMountCopy,
        membership, placement, schedule, variables,
        versions::{VersionComparison, VersionComparisonInputs},
    },
    project::{Checkout, ProjectNameSource},
};

pub(super) struct PreflightResult {
    pub(super) join_plan: JoinPlan,
    /// The checksum of the uploaded files.
    pub(super) checksum: String,
    pub(super) transfers: PlannedDataTransfers,
    pub(super) versions: VersionComparison,
    /// Warnings about files that builds will lack.
    pub(super) build_warnings: Vec<Problem>,
}

/// The copies and moves between hosts.
pub(super) struct PlannedDataTransfers {
    pub(super) copies: Vec<ReadOnlyMountCopy>,
    pub(super) moves: Vec<DataMove>,
}

impl PlannedDataTransfers {
    /// Orders the run's steps. Copies of read-only files between hosts come first, since they cause
    /// no downtime.
    pub(super) fn into_run_steps(self, hosts: &[Host], options: &UpOptions) -> Vec<RunStep> {
        let copies = self.copies.into_iter().map(RunStep::Copy);
        copies
            .chain(schedule::schedule_steps(hosts, &self.moves, options))
            .collect()
    }
}

/// Runs all preflight checks, and prints all errors at once. If this succeeds, `hosts` still
/// contains every host, since none has failed a request.
pub(super) fn run_preflight_checks(
    hosts: &mut Hosts,
    checkout: &Checkout,
    options: &UpOptions,
) -> Result<PreflightResult, Error> {
    let (settings, project) = (&checkout.settings, &checkout.references.name);
    if settings.name.is_none() {
        hosts
            .problems
            .extend(name::shell_project_name_error(checkout));
    }
    hosts.acquire_project_locks()?;
    let join_plan = membership::plan_cluster_joins(&hosts.facts, &mut hosts.problems);
    for &host in join_plan.inviter.iter().chain(&join_plan.joiners) {
        let outcome = hosts.sessions[host].call::<()>(&Request::RequireRoot);
        hosts
            .problems
            .extend(outcome.err().map(|error| *error.problem));
    }
    if checkout.references.name_source == ProjectNameSource::Directory {
        hosts.problems.extend(placement::check_no_other_name(
            &hosts.facts,
            project,
            settings,
        ));
    }

    let manifest = checkout.build_manifest()?;
    hosts.problems.extend(checkout.unsent_problems(&manifest)?);
    files::upload_project(hosts, checkout, &manifest);
    placement::assign_placements(&mut hosts.facts, settings, options);
    request_reports(hosts, options);
    if placement::drop_moved_services(&mut hosts.facts, project) {
        request_reports(hosts, options);
    }
    let versions = compare_versions(hosts, checkout, &manifest, options);
    let (facts, problems) = (&hosts.facts, &mut hosts.problems);
    let wrong_names = placement::check_service_names(facts, settings, options);
    problems.extend_from_slice(&wrong_names);
    problems.extend(placement::check_same_files(facts));
    problems.extend(files::submodules_problem(facts, checkout, &manifest)?);
    problems.extend(versions.mismatch.clone());
    problems.extend(variables::forwarded_variable_problems(
        facts,
        &manifest.environment,
        &checkout.references,
    ));
    let unlisted = placement::hosts_outside_run_warning(facts, project);
    if facts.len() + options.skip.len() >= settings.hosts.len() {
        problems.extend(unlisted.clone());
    }

    for host in facts {
        problems.extend(
            host.tag_problems_with_host(&files::unresolved_conflicts(host, checkout, options)),
        );
    }
    problems.extend(placement::check_stateful_data(facts, options));
    let build_warnings = comparison::unsent_build_warnings(facts, checkout, &manifest, options);
    problems.extend_from_slice(&build_warnings);
    let comparison = CheckoutMountComparer {
        checkout,
        manifest: &manifest,
        options,
    };
    let failed_checks = comparison.compare_mounts(hosts);
    if !wrong_names.is_empty() {
        // Stop here, or the data checks would complain about an assignment of services to hosts
        // that the user did not intend.
        hosts.flush_problems(NOTHING_CHANGED_MESSAGE)?;
    }
    let transfers = plan_transfers(
        hosts,
        project,
        options,
        failed_checks,
        NOTHING_CHANGED_MESSAGE,
    )?;
    files::print_changes_outside_git(hosts, checkout, &manifest);
    Ok(PreflightResult {
        checksum: manifest.checksum(),
        join_plan,
        transfers,
        versions,
        build_warnings,
    })
}

/// Asks the hosts for their earlier deploys, and compares this run with them.
fn compare_versions(
    hosts: &mut Hosts,
    checkout: &Checkout,
    manifest: &Manifest,
    options: &UpOptions,
) -> VersionComparison {
    let image_variables = &checkout.references.image_variables;
    hosts.call_all(
        &|_| Request::ImageHistory(image_variables.keys().cloned().collect()),
        &mut |host, history| host.image_history = history,
    );
    let run = VersionComparisonInputs {
        hosts: &hosts.facts,
        options,
        shell: &manifest.environment,
        image_variables,
        is_behind: &|commit| git::is_head_behind(&checkout.root, commit),
    };
    run.compare_with_past_deploys()
}

/// Repeats the preflight checks after a join: only now do the new members know the services and
/// data of the cluster.
pub(super) fn rerun_after_join(
    hosts: &mut Hosts,
    project: &str,
    options: &UpOptions,
) -> Result<PlannedDataTransfers, Error> {
    request_reports(hosts, options);
    plan_transfers(
        hosts,
        project,
        options,
        Vec::new(),
        "no container was changed",
    )
}

/// Asks each host to run the preflight checks for its part of the deploy.
fn request_reports(hosts: &mut Hosts, options: &UpOptions) {
    let request = |host: &Host| {
        Request::Check(options.stage_request(DeployStage {
            services: host.placement.clone(),
            subjects: options.services.clone(),
            ..DeployStage::default()
        }))
    };
    hosts.call_all(&request, &mut |host, report| {
        host.report = report;
        for check in &mut host.report.failed_checks {
            check.problem.part.clone_from(&host.destination);
        }
    });
}

/// Plans the data moves and copies between hosts, and prints all problems found so far. If there
/// are errors, the returned error message begins with `state`, which says what has been changed so
/// far.
fn plan_transfers(
    hosts: &mut Hosts,
    project: &str,
    options: &UpOptions,
    mut failed_checks: Vec<FailedCheck>,
    state: &str,
) -> Result<PlannedDataTransfers, Error> {
    let plan = data::plan_data_transfers(&hosts.facts, project, options, &mut hosts.sessions);
    failed_checks.extend(plan.failed_checks);
    hosts.problems.extend(plan.problems);
    let options = &options.deploy;
    let may_pass = |check: &FailedCheck| check.is_warning() || check.can_be_forced(options);
    let may_force = !hosts.has_errors() && failed_checks.iter().all(may_pass);
    let hint = if may_force {
        "; fix the errors above, or use --force to continue anyway"
    } else {
        ""
    };
    for check in failed_checks {
        hosts.problems.push(check.into_problem(options));
    }
    hosts.flush_problems(&format!("{state}{hint}"))?;
    Ok(PlannedDataTransfers {
        copies: plan.copies,
        moves: plan.moves,
    })
}
