//! The phases of a deploy: locking the project, planning, providing the images, inspecting the
//! containers, and the rollout.

use std::{
    cell::{Cell, RefCell},
    os::unix::net::UnixDatagram,
};

use compose::{
    daemon::{self, image},
    deploy::{
        DaemonClient, DeployChanges, DeployStep, ProjectVersion, Rollout,
        effects::{ActionOutcome, DEFAULT_PROGRESS_TASK, ProgressReporter as _},
        images, inspect, lock, snapshots,
    },
    files::git,
    image_check,
    invocation::Invocation,
    notes,
    options::DeployOptions,
    output::StopFirstNotice,
    preparation::{PlanInputs, ProjectSource},
};
use deploy_state::{DesiredDeployState, ProjectRevision};
use multi_host::session::machine::MemberAgent as _;
use problem::{CommandExitCode, Error};
use sys::text::format_list;
use tokio::time::sleep;

use super::{progress::ProgressPrinter, report, signals::DeployInterruptState};
use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient, rollout::RolloutAgent},
    commands::{
        compose::report as compose_report, home, local_host::STDERR_CONSOLE,
        step_log::DeployOutcome,
    },
};

pub(super) async fn deploy(
    invocation: &Invocation,
    connection: &ConnectionFlags,
    progress: &ProgressPrinter<'_>,
    interruption: &DeployInterruptState,
) -> Result<CommandExitCode, Error> {
    let options = &invocation.options;
    let (source, _lock) = lock_and_read_project(invocation, progress).await?;
    let inputs = PlanInputs::gather(source, invocation, connection, STDERR_CONSOLE).await?;
    let (source, stage) = (&inputs.source, invocation.stage());
    inputs.require_deploy_support()?;
    // Do not look up the Git commit if `sidecar up` sent the files: they do not come from this
    // host's checkout.
    let commit = source
        .sent
        .is_none()
        .then(|| git::current_commit(&source.files.absolute_directory()));
    let mut plan = inputs.plan(invocation)?;
    // Record that this deploy itself passes the override file to Compose. The new containers will
    // list that file among their Compose files. Without the record, the next `sidecar compose`
    // would see that list, and wrongly conclude that the user passes the file to Compose too.
    plan.placement.was_listed = true;
    let provide_image = async {
        if options.dry_run {
            Ok(())
        } else {
            Ok(image::ensure_stand_in_image(&source.docker).await?)
        }
    };
    let ((draft, meant), ()) =
        tokio::try_join!(inputs.write_draft_override(&mut plan), provide_image)?;
    let version = ProjectVersion {
        plan: &plan,
        project: &meant,
    };
    let daemon = source.daemon_client(draft.path());
    // Skip these checks if this run is only one part (a stage) of a `sidecar up`. That command has
    // already run them on all hosts, and printed the warnings.
    if stage.is_none() {
        validate_service_selection(&version, options)?;
        images::build_and_pull(&daemon, &version, options, progress, STDERR_CONSOLE).await?;
        image_check::require_same_data_paths(
            &source.docker,
            &plan,
            |_| true,
            options,
            STDERR_CONSOLE,
        )
        .await?;
    }
    let mut changes = inspect::collect_deploy_changes(&daemon, &version, options).await?;
    changes
        .outdated
        .extend(stage.iter().flat_map(|stage| stage.restarted.clone()));
    changes.stage = stage.cloned();
    let steps = version.plan_steps(&mut changes);
    if stage.is_none() {
        print_plan(&version, &changes, source, invocation, progress);
    }
    if options.dry_run {
        let built = images::services_to_build(&version, options);
        let pulled = images::services_to_pull(&daemon, &version, options).await;
        progress.print_lines(&report::dry_run_lines(&version, &steps, &built, &pulled));
        return Ok(CommandExitCode::Ok);
    }
    if stage.is_none() {
        for (_, text) in StopFirstNotice::summarize_by_reason(&version.stop_first_services(&steps))
        {
            progress.note(&text);
        }
    }
    for change in inputs.persist_plan(&plan, draft, connection).await? {
        // Tell the user that a service's data is now on another host, unless `sidecar up` is moving
        // that data. In that case, `sidecar up` has already reported the new host.
        let mut moving = stage.iter().flat_map(|stage| &stage.moving);
        if !moving.any(|name| version.qualified_name(name) == change.service) {
            progress.print_lines(&home::home_change_lines(&change, &inputs.cluster.instances));
        }
    }
    if source.target.previous.is_none() && source.files.needs_file_flag(&source.target) {
        progress.print_lines(&[report::ignored_override_notice(&source.target)]);
    }

    let project = &source.project.name;
    let _mark = lock::mark_rollout_in_progress(project);
    let is_tracked = match stage {
        Some(stage) => stage.is_tracked,
        None if inputs.cluster.is_guest => false,
        None => {
            let revision = commit.clone().map(|commit| ProjectRevision {
                commit,
                checksum: None,
            });
            connection
                .begin_deploy(
                    project,
                    DesiredDeployState {
                        revision,
                        ..version.desired_state(&steps, &changes, &[])
                    },
                )
                .await
        }
    };
    interruption.has_begun_steps.set(true);
    let rollout = Rollout {
        version,
        daemon: &source.daemon_client(&source.target.path),
        agent: &RolloutAgent {
            api: &AgentClient::from_connection(connection)?,
            hostname: &inputs.cluster.hostname,
        },
        progress,
        changes: RefCell::new(changes),
        is_interrupted: &interruption.is_requested,
        has_unconfirmed_route: Cell::new(false),
        is_tracked,
    };
    roll_out(&rollout, &steps, &inputs, progress).await
}

fn print_plan(
    version: &ProjectVersion<'_>,
    changes: &DeployChanges,
    source: &ProjectSource,
    invocation: &Invocation,
    progress: &ProgressPrinter<'_>,
) {
    STDERR_CONSOLE.warn(notes::deploy_warnings(version, changes));
    STDERR_CONSOLE.warn(report::unplaced_warning(
        version,
        &source
            .compose
            .display_sidecar_command("deploy", source.files.files_needing_file_flag()),
    ));
    if invocation.options.dry_run || !invocation.reuses_selection() {
        progress.print_table(&compose_report::placement_table(version.plan));
        progress.print_lines(&notes::plan_notes(
            version.plan,
            &source.compose_command_prefix(),
        ));
    } else {
        progress.print_lines(&notes::notes_for_unchanged_placement(version.plan));
    }
}

/// Runs the steps of the deploy, and prints their outcome.
async fn roll_out(
    rollout: &Rollout<'_, DaemonClient, RolloutAgent<'_>>,
    steps: &[DeployStep<'_>],
    inputs: &PlanInputs,
    progress: &ProgressPrinter<'_>,
) -> Result<CommandExitCode, Error> {
    let (version, docker) = (&rollout.version, &inputs.source.docker);
    let outcome = rollout.run(steps).await;
    progress.finish(DeployOutcome::from_result(&outcome));
    if !steps.is_empty() {
        // Give the containers' images an extra tag, so that Docker keeps them. Their current tags
        // are not enough: the user may run a build before the next deploy, which moves those tags
        // to new images.
        STDERR_CONSOLE.warn_if_failed(snapshots::pin_images(docker, &version.project.name).await);
        STDERR_CONSOLE.warn_if_failed(snapshots::unpin_images(docker).await);
    }
    let is_whole = rollout.changes.borrow().stage.is_none();
    let Err(error) = outcome else {
        if is_whole {
            progress.print_lines(&[report::summary_line(
                version,
                steps,
                progress.began.elapsed(),
            )]);
        }
        return Ok(if rollout.has_unconfirmed_route.get() {
            CommandExitCode::Unrouted
        } else {
            CommandExitCode::Ok
        });
    };
    if let Ok(containers) = daemon::list_project_containers(docker, &version.project.name).await {
        STDERR_CONSOLE.warn(report::mixed_containers_warning(version, &containers));
        // Print the table of services only for a complete deploy. `sidecar up` splits a deploy into
        // stages, each a separate run of this code that does not know what the earlier runs have
        // replaced. So `sidecar up` prints the table itself.
        if is_whole {
            let instances = rollout
                .agent
                .api
                .fetch_instances()
                .await
                .map(|all| all.instances)
                .unwrap_or_default();

            progress.print_table(&report::versions_table(
                version,
                &containers,
                &rollout.changes.borrow().outdated,
                &instances,
            ));
        }
    }
    if error.exit == CommandExitCode::Unhealthy && is_whole {
        progress.print_lines(&[report::PLAIN_COMPOSE_WARNING.to_owned()]);
    }
    Err(error)
}

/// Rejects two mistakes in the selection of services:
///
/// - The deploy would remove a service from the last host that runs it, and `--remove-orphans` was
///   not given.
/// - `--recreate` names a service that this host does not run.
fn validate_service_selection(
    version: &ProjectVersion<'_>,
    options: &DeployOptions,
) -> Result<(), Error> {
    let abandoned = version.services_losing_last_host();
    if !abandoned.is_empty() && !options.remove_orphans {
        return Err(Error::new(
            CommandExitCode::No,
            report::last_instance_error(&abandoned),
        ));
    }
    let (local, mut named) = (&version.plan.local, options.recreate.iter());
    if let Some(name) = named.find(|name| !local.contains(name.as_str())) {
        let local = format_list(local);
        return Err(Error::usage(format!(
            "cannot recreate {name:?}: this host runs only {local}"
        )));
    }
    Ok(())
}

/// Acquires the lock that allows one deploy of the project at a time on this host, waiting if
/// necessary. Returns the project's source and the lock. A dry run takes no lock.
async fn lock_and_read_project(
    invocation: &Invocation,
    progress: &ProgressPrinter<'_>,
) -> Result<(ProjectSource, Option<UnixDatagram>), Error> {
    let source = ProjectSource::find(invocation).await?;
    let name = lock::lock_name("deploy", &source.project.name);
    if invocation.options.dry_run {
        return Ok((source, None));
    }
    if let Ok(lock) = lock::try_lock(&name) {
        return Ok((source, lock));
    }
    progress.begin_action(
        DEFAULT_PROGRESS_TASK,
        &source.project.name,
        "wait for another deploy on this host",
    );
    progress.show_waiting_reason(
        DEFAULT_PROGRESS_TASK,
        &format!("to find its process, run `ss -xp | grep {name}`"),
    );
    let lock = loop {
        sleep(lock::LOCK_RETRY_INTERVAL).await;
        if let Ok(lock) = lock::try_lock(&name) {
            break lock;
        }
    };
    progress.end_action(DEFAULT_PROGRESS_TASK, ActionOutcome::Done);
    // Read the project again: the deploy that held the lock has rewritten the override file.
    Ok((ProjectSource::find(invocation).await?, lock))
}
