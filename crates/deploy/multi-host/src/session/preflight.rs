//! The preflight checks and the build on a host, in a child process of the session that runs in the
//! scratch directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use compose::{
    compose_cli::OutputCache,
    console::Console,
    daemon::image,
    data::{data_warnings::find_data_warnings, homes::record_forced_copies},
    deploy::{ProjectVersion, effects::ProgressReporter, images, inspect, logs},
    image_check,
    invocation::Invocation,
    lost_values::find_lost_values,
    notes,
    override_file::renewal::mark_outdated_stand_ins,
    preparation::{ClusterClient, PlanInputs, ProjectSource},
    project::hooks::ServiceHooks,
};
use deploy_state::DesiredDeployState;
use problem::{CommandExitCode, Error};
use serde::{Deserialize, Serialize};

use super::{containers, inputs::MountInspector, preview, report};
use crate::{
    messages::{HostReport, RemainingHostDeployWork, Request},
    name,
    transport::Frame,
};

/// The second response of the preflight child process, which it sends after building the images.
/// The session passes only `work` on to the laptop.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct PrepareResponse {
    pub(super) work: RemainingHostDeployWork,
    #[serde(rename = "goal")]
    pub(super) desired_state: DesiredDeployState,
    /// The values to hide in logs.
    pub(super) secrets: Vec<String>,
    pub(super) hooks: BTreeMap<String, ServiceHooks>,
    pub(super) answers: OutputCache,
    /// The IDs of the containers that are to be replaced.
    pub(super) outdated: BTreeSet<String>,
    /// Whether the deploy has nothing left to change on this host: the containers, the override
    /// file and the stored list of services assigned to the host are already in their final state.
    pub(super) is_settled: bool,
}

/// Runs the checks, and responds with a report. If the session continues, builds and pulls the
/// images, and responds with the remaining work.
pub async fn run(
    scratch: &Path,
    invocation: &Invocation,
    agent: &impl ClusterClient,
    progress: &dyn ProgressReporter,
    console: Console,
) -> Result<CommandExitCode, Error> {
    let options = &invocation.options;
    let mut source = ProjectSource::find(invocation).await?;
    let directory = source.sent.clone().ok_or_else(|| {
        Error::msg(
            "the Compose file is outside the directory of sidecar.yaml; move sidecar.yaml next to \
             it",
        )
    })?;
    if !options.no_build {
        preview::check_build_contexts(scratch, &directory, &source.project)?;
    }
    let reads_override = source.files.is_read_by_default(&source.target);
    let other_name =
        name::plain_compose_warning(&directory.root, &directory.record.manifest, reads_override);
    let files = source.files.file_names();
    let found = source
        .files
        .user_files
        .iter()
        .chain(&source.files.variables);
    let found_files = found.map(|path| path.display().to_string()).collect();
    let unset_variables = source.project.unset_variables.clone();
    let override_text = source.target.installed_text().unwrap_or_default();
    let exposes_secret = source.target.exposes_secret();
    let (user_files, files_directory) = (
        source.files.user_files.clone(),
        source.files.directory.clone(),
    );
    let mut mounts = preview::replace_with_preview(scratch, &directory, &mut source)?;
    let facts = PlanInputs::gather(source, invocation, agent, console).await?;
    facts.require_deploy_support()?;
    let (mut plan, review) = facts.plan_and_check(invocation)?;
    let inspector = MountInspector::new(&facts.source.docker, &plan, scratch, &directory)?;
    for mount in &mut mounts {
        mount.in_use_since = inspector.first_mounted_at(mount);
    }
    let mut report = report::host_report_from_plan(&plan);
    report.inputs = inspector.inspect_all().await;
    // The host stores which failed checks the user has overridden, and the names of the Compose
    // files. If either has changed, the deploy must run on this host to store it, even if no
    // container changes.
    let has_overrides = !review.failed_checks.is_empty() || plan.previous.files != files;
    let mut failed_checks = review.failed_checks;
    failed_checks.retain(|check| !plan.previous.was_failed_check_forced(&check.id));
    failed_checks.extend(find_data_warnings(&plan));
    let other_files = plan.previous.changed_files_warning(&files).map(|warning| {
        warning.with_remedy(
            "if that is a mistake, list the previous files under `files` and `env_files` in \
             sidecar.yaml",
        )
    });
    let named = invocation.stage().map_or(&[][..], |stage| &stage.subjects);
    let is_named = |name: &str| named.is_empty() || named.iter().any(|other| other == name);
    let deployed = plan
        .service_names()
        .filter(|name| is_named(name) && plan.is_in_running_project(name));
    let mut deployed = Vec::from_iter(deployed);
    let lost = find_lost_values(
        &facts.source,
        &plan,
        &deployed,
        &user_files,
        &files_directory,
    )
    .await;
    deployed.retain(|name| !lost.contains_key(*name));
    failed_checks.extend(lost.into_values().map(Into::into));
    let warnings = review
        .warnings
        .into_iter()
        .chain(other_name)
        .chain(other_files)
        .chain(
            deployed
                .iter()
                .filter_map(|name| notes::lost_env_or_image_warning(&plan, name)),
        );
    failed_checks.extend(warnings.map(|warning| warning.into_warning().into()));
    record_forced_copies(&mut plan);
    mark_outdated_stand_ins(&mut plan, options.renew_stand_ins);
    let (draft, meant) = facts.write_draft_override(&mut plan).await?;
    send_response(&Frame::from_message(&HostReport {
        mounts,
        failed_checks,
        unset_variables,
        found_files,
        ..report
    }))?;
    Frame::read(&mut io::stdin())?.into_message::<Request>()?;

    let version = ProjectVersion {
        plan: &plan,
        project: &meant,
    };
    let daemon = facts.source.daemon_client(draft.path());
    if !options.dry_run {
        image::ensure_stand_in_image(&facts.source.docker).await?;
    }
    images::build_and_pull(&daemon, &version, options, progress, console).await?;
    image_check::require_same_data_paths(&facts.source.docker, &plan, is_named, options, console)
        .await?;
    let mut changes = inspect::collect_deploy_changes(&daemon, &version, options).await?;
    let mut outdated = changes.outdated.clone();
    // Move the containers named by `--recreate` from `outdated` to `work.restarted`. A deploy may
    // visit this host several times, and would otherwise recreate them on every visit.
    for container in plan
        .containers
        .iter()
        .filter(|container| options.recreate.contains(&container.service))
    {
        outdated.remove(&container.id);
    }
    let steps = version.plan_steps(&mut changes);
    let desired_state = version.desired_state(&steps, &changes, named);
    let mut work = report::pending_work_from_steps(&version, &steps);
    work.has_more |= facts.source.target.previous.is_none();
    work.restarted = changes.outdated.difference(&outdated).cloned().collect();
    work.images = containers::moving_images(&facts.source.docker, &plan).await;
    work.data_variables = containers::moving_data_variables(&facts.source.docker, &plan).await;
    work.warnings = notes::deploy_warnings(&version, &changes);
    work.stops = version.stop_first_services(&steps);
    work.stops.retain(|stop| is_named(&stop.service));
    let has_work = !steps.is_empty() || work.has_more || has_overrides || changes.was_interrupted();
    let secrets = logs::collect_secrets(plan.project);
    let hooks = version.hooks_by_service(&changes);
    let notes = notes::notes_for_up_command(&plan, is_named);
    work.warnings.extend(notes.warnings);
    work.notes = notes.routine;
    work.is_override_outdated |= exposes_secret;
    let prepared = PrepareResponse {
        work,
        desired_state,
        secrets,
        hooks,
        answers: invocation.compose_cache.borrow().clone(),
        outdated: changes.outdated,
        is_settled: !has_work && facts.is_plan_already_applied(plan, &override_text),
    };
    send_response(&Frame::from_message(&prepared))?;
    Ok(CommandExitCode::Ok)
}

fn send_response(frame: &Frame) -> Result<(), Error> {
    Ok(frame.write(&mut io::stdout())?)
}
