//! `sidecar compose`: writes a Compose override file that runs only some of a project's services on
//! this host. Each other service is replaced by a stand-in, a container that forwards to the hosts
//! that run the service.
//!
//! The submodule `options` has the flags and `report` the output; `sidecar deploy` shares both.
//! `compose::preparation` does the work.

mod options;
pub(super) mod report;

use clap::Args;
use compose::{
    compose_cli::ComposeFileSelection,
    daemon::{PlacementStore, image},
    files::MountedFileUpdatePhase,
    image_check, notes,
    options::DeployOptions,
    override_file::{recreation::plan_dependent_recreations, unmanaged},
    preparation::{self, PlanInputs, ProjectSource},
};
use deploy_state::DeployEvent;
use multi_host::session::machine::MemberAgent as _;
use problem::{CommandExitCode, Error, Problem};
use sys::text::format_list;

pub(super) use self::options::ProjectPlacementOptions;
use super::{home, local_host::STDERR_CONSOLE};
use crate::terminal::Output;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    project: ProjectPlacementOptions,
    /// Remove the override file and the stored service list, so that Compose runs all services on
    /// this host.
    #[arg(long, conflicts_with_all = ["services", "none", "http"])]
    off: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let invocation = &options
        .project
        .to_deploy_invocation(DeployOptions::default());
    let connection = &options.project.connection;
    let source = ProjectSource::find(invocation).await?;
    if options.off {
        preparation::require_same_daemon(&source.docker, connection).await?;
        connection
            .report_deploy_event(&source.project.name, DeployEvent::Withdrawn)
            .await;
        return remove_override_file(&source, output).await;
    }
    let inputs = PlanInputs::gather(source, invocation, connection, STDERR_CONSOLE).await?;
    let ProjectSource {
        docker,
        compose,
        files,
        project,
        target,
        ..
    } = &inputs.source;
    let mut plan = inputs.plan(invocation)?;
    image_check::require_same_data_paths(
        docker,
        &plan,
        |_| true,
        &invocation.options,
        STDERR_CONSOLE,
    )
    .await?;
    let provide_image = async { image::ensure_stand_in_image(docker).await };
    let ((draft, meant), ()) =
        tokio::try_join!(inputs.write_draft_override(&mut plan), provide_image)?;
    let moved = inputs.persist_plan(&plan, draft, connection).await?;
    // Tell the agent to stop comparing this project with its last deploy: from now on, the user
    // starts and stops the containers with plain Compose.
    connection
        .report_deploy_event(&project.name, DeployEvent::Withdrawn)
        .await;
    // If `sidecar up` has sent files for the containers to mount, install them now. The labels in
    // the override file refer to these files, and plain Compose would not install them.
    if let Some(mut sent) = inputs.source.sent.clone() {
        sent.update_mounted_files(MountedFileUpdatePhase::Start, None)?;
    }
    let is_passed = unmanaged::user_passes_override(target, files, &plan.previous, plan.containers);
    // Read the project as the user's next `docker compose up` would, to find out whether Compose
    // picks up the override file. If Compose fails, assume that it does not.
    let seen = compose
        .read_project(if invocation.files.is_empty() {
            files.files_needing_file_flag()
        } else {
            &invocation.files
        })
        .await
        .ok();
    let seen = seen.as_ref().unwrap_or(project);
    let displacement = files.shadowed_override_warning(target);
    let is_read = displacement.is_none() && unmanaged::compose_reads_override(seen, &meant);
    STDERR_CONSOLE.warn(displacement.clone());
    STDERR_CONSOLE.warn(unmanaged::unplaced_profile_warning(&plan));
    if compose.hashes_dependencies {
        plan_dependent_recreations(&mut plan, &meant);
    }

    output.write_table(&report::placement_table(&plan))?;
    output.write_lines(&notes::plan_notes(
        &plan,
        &inputs.source.compose_command_prefix(),
    ))?;
    for change in &moved {
        output.write_lines(&home::home_change_lines(change, &inputs.cluster.instances))?;
    }
    output.write_lines(&report::usage_instructions(&plan, &inputs.source, is_read))?;
    let mut services = project.services.keys();
    if displacement.is_some()
        && !is_passed
        && services.any(|name| plan.remote_host_with_data(name).is_some())
    {
        return Err(Error::msg(
            "`docker compose up` would use the override file of another project; see the warning \
             above",
        ));
    }
    let unplanned = unmanaged::stray_stateful_services(&plan, seen);
    if is_read || is_passed || unplanned.is_empty() {
        return Ok(CommandExitCode::Ok);
    }
    let (path, services) = (target.path.display(), format_list(unplanned));
    let risk = format!(
        "without {path}, Compose would start {services} on this host too, with separate data"
    );
    // Compose may not pick up the override file. That is normally an error, but only a warning if
    // the Compose files were given with `-f`. A script that uses `-f` here also passes its files to
    // Compose, and this command cannot see whether the override file is among them.
    if files.selection == ComposeFileSelection::Flags {
        STDERR_CONSOLE.warn([Problem::warning("compose", risk)
            .with_remedy(format!("add `-f {path}` to every `docker compose` command"))]);
        return Ok(CommandExitCode::Ok);
    }
    Err(Error::msg(format!(
        "{risk}; set COMPOSE_FILE as shown above, or pass the files with -f to both `sidecar \
         compose` and `docker compose`"
    )))
}

/// Implements `--off`: removes the override file and the stored list of this host's services. Needs
/// no agent, which may already be uninstalled.
async fn remove_override_file(
    source: &ProjectSource,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let (project, target) = (&source.project, &source.target);
    let store = PlacementStore::open(&source.docker, &project.name).await;
    let was_stored = store.as_ref().is_ok_and(|store| !store.is_empty());
    STDERR_CONSOLE.warn_if_failed(async { store?.clear().await }.await);
    let Some(placement) = &target.previous else {
        output.write_lines([match was_stored {
            true => {
                "Removed the stored list of this host's services. The project has no override \
                 file from `sidecar compose`."
            }
            false => "This project has no override file from `sidecar compose`.",
        }])?;
        return Ok(CommandExitCode::Ok);
    };
    target.remove()?;
    for (name, service) in &project.services {
        if service.is_stateful() && placement.stand_ins.contains_key(name) {
            let risk = format!(
                "{name} runs on another host, and `docker compose up` would start it on this host \
                 with old data or none"
            );
            STDERR_CONSOLE.warn([Problem::warning("data", risk)
                .with_remedy("to run it on this host, copy its data first")]);
        }
    }
    output.write_lines(&report::removal_instructions(source))?;
    Ok(CommandExitCode::Ok)
}
