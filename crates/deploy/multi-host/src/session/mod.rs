//! `sidecar session`: the hidden command that `up`, `down`, `ps`, `logs` and `exec` run on a host
//! over SSH. It responds to the requests in [`messages`](crate::messages), one at a time.
//!
//! The preflight checks run in a child process (module `preflight`), and so does each *stage*, a
//! batch of deploy steps for this host (module `deployment`). When the connection ends, the child
//! process rolls back its current step. A service that was stopped for a data move then starts
//! again (module `departure`).

mod abort_move;
mod backup;
mod commands;
mod containers;
mod data;
mod departure;
mod deployment;
mod description;
mod digest;
mod down;
mod history;
mod inputs;
mod logs;
pub mod machine;
mod observation;
pub mod preflight;
mod preview;
mod privileges;
mod removal;
mod report;
mod storage;

use std::{
    io::{self, Write as _},
    os::unix::{net::UnixDatagram, process::CommandExt as _},
    process::Command,
    thread,
};

use compose::{console::Console, deploy::lock, files::privileged::sudo_self_command};
use deploy_state::ServiceStatus;
use problem::{CommandExitCode, Error};
use serde::Serialize;

pub use self::deployment::StageProcessRequest;
use self::{
    data::ReceivedMountData,
    departure::ServicesStoppedForMove,
    deployment::HostDeployment,
    down::HostTeardown,
    logs::LogFollowers,
    machine::{MemberAgent, SessionContext},
    storage::SharedStorageProbe,
};
use crate::{
    messages::{DataMount, HostDescription, Request, SessionOptions},
    transport::{
        Frame, SessionInput,
        frames::{HELLO_LINE_PREFIX, PROTOCOL_VERSION},
    },
};

/// The state of a session. Fields are dropped in this order, so the scratch directory is gone
/// before the lock is released.
#[derive(Default)]
struct SessionState {
    description: HostDescription,
    deployment: Option<HostDeployment>,
    departures: ServicesStoppedForMove,
    received: Vec<ReceivedMountData>,
    probe: Option<SharedStorageProbe>,
    teardown: Option<HostTeardown>,
    followers: Option<LogFollowers>,
    lock: Option<UnixDatagram>,
}

/// Handles requests until the connection closes. `encoded_options` is the argument of `sidecar
/// session`.
pub async fn run(
    encoded_options: &str,
    agent: impl MemberAgent,
    console: Console,
) -> Result<CommandExitCode, Error> {
    // Another session has delegated a single file operation to root.
    if let Ok(operation) = sys::json::decode(encoded_options) {
        compose::files::perform_operation(&operation, &mut io::stdin())?;
        return Ok(CommandExitCode::Ok);
    }
    let mut context = SessionContext {
        options: SessionOptions::decode(encoded_options)?,
        docker: compose::daemon::docker_client(),
        agent,
        console,
    };
    let opened = privileges::describe_or_escalate(&mut context).await;
    if context.options.docker.is_empty() || context.options.marks_output {
        writeln!(io::stdout(), "\n{HELLO_LINE_PREFIX}{PROTOCOL_VERSION}")?;
    }
    if !context.options.docker.is_empty() {
        opened?;
        let error = Command::new("docker").args(&context.options.docker).exec();
        return Err(Error::msg(format!("cannot run docker: {error}")));
    }
    reply(
        &opened
            .as_ref()
            .map_or_else(Frame::from_error, Frame::from_message),
    );
    let Ok(description) = opened else {
        return Ok(CommandExitCode::No);
    };
    let input = SessionInput::from_stdin();
    let mut state = SessionState {
        description,
        ..SessionState::default()
    };
    // A frame that is not a message is left over from a failed stream, and ends the session.
    while let Some(frame @ Frame::Message(_)) = input.next() {
        let response = match frame.into_message() {
            Ok(request) => state.handle_request(request, &context, &input).await,
            Err(unknown) => Err(unknown),
        };
        reply(&response.unwrap_or_else(|error| Frame::from_error(&error)));
    }
    state.departures.restart_unmoved_services(&context).await?;
    Ok(CommandExitCode::Ok)
}

/// Sends a response. Errors are ignored: if the connection is closed, the next read ends the
/// session.
fn reply(frame: &Frame) {
    let _ = frame.write(&mut io::stdout());
}

impl SessionState {
    async fn handle_request(
        &mut self,
        request: Request,
        context: &SessionContext<impl MemberAgent>,
        input: &SessionInput,
    ) -> Result<Frame, Error> {
        let (encoded_options, docker, agent) = (&context.options, &context.docker, &context.agent);
        let (project, host, departures) = (
            &encoded_options.project,
            &self.description,
            &mut self.departures,
        );
        let path_of = async |mount: &DataMount| data::mount_host_path(docker, mount).await;
        let too_early =
            || Error::msg("protocol error: the request came before the files or the teardown plan");
        let deployment = self.deployment.as_mut().ok_or_else(too_early);
        let teardown = self.teardown.as_ref().ok_or_else(too_early);
        match request {
            Request::Describe => {
                self.description = description::describe_host(context).await?;
                return Ok(Frame::from_message(&self.description));
            }
            Request::Lock => return Ok(Frame::from_message(&self.acquire_lock(context, input))),
            Request::Offer(manifest) => {
                description::check_upload_root(encoded_options, host, &manifest, docker).await?;
                self.deployment = Some(HostDeployment::receive_upload(
                    encoded_options,
                    host,
                    manifest,
                    input,
                )?);
            }
            Request::Check(request) => {
                return to_frame(
                    deployment?
                        .run_preflight(context, request, host, input)
                        .await,
                );
            }
            Request::Identify(paths) => {
                return Ok(Frame::from_message(
                    &deployment?.content_ids_after_upload(&paths),
                ));
            }
            Request::Prepare => return to_frame(deployment?.prepare_images(input)),
            Request::RequireRoot => privileges::require_sudo("to join the hosts into a cluster")?,
            Request::Invite => return to_frame(commands::run_invite(&mut sudo_self_command()?)),
            Request::Join(line) => {
                commands::run_join(&mut sudo_self_command()?, &line, context.console)?;
            }
            Request::Begin { revision, hosts } => {
                deployment?
                    .record_desired_state(context, revision, hosts)
                    .await;
            }
            Request::RunStage(request) => deployment?.run_stage(context, request, input).await?,
            Request::Finish(request) => deployment?.finish_deploy(context, &request, input).await?,
            // If the agent did not record this deploy's desired state, return no statuses, because
            // they would describe an earlier deploy.
            Request::Compare
                if deployment
                    .as_ref()
                    .is_ok_and(|deployment| !deployment.is_tracked) =>
            {
                return Ok(Frame::from_message(&Vec::<ServiceStatus>::new()));
            }
            Request::Compare => return to_frame(agent.compare_with_desired_state(project).await),
            Request::LastLines(id) => {
                return Ok(Frame::from_message(
                    &deployment?.last_log_lines(context, &id).await,
                ));
            }
            Request::Measure(mount) => {
                let mut usage = data::measure_mount(deployment?, &mount, &path_of(&mount).await?)?;
                usage.tasks = compose::daemon::tasks_writing_to(docker, &mount.source).await?;
                return Ok(Frame::from_message(&usage));
            }
            Request::Digest(mount) => {
                return to_frame(digest::compute_mount_digest(
                    &path_of(&mount).await?,
                    &deployment?.upload,
                ));
            }
            Request::ImageHistory(names) => {
                return Ok(Frame::from_message(
                    &deployment?.image_history(context, &names).await,
                ));
            }
            Request::RecordSuccess {
                deploy,
                is_complete,
                covers_all_hosts,
            } => {
                let deployment = deployment?;
                deployment.report_success(context, covers_all_hosts).await;
                history::record_successful_deploy(
                    &deployment.upload,
                    &deployment.compose_cache,
                    deploy,
                    is_complete,
                )?;
            }
            Request::Stop(services) => departures.stop(context, deployment?, &services).await?,
            Request::Send(mount) => {
                let checksum = storage::send_archive(&path_of(&mount).await?, input)?;
                departures
                    .require_no_task(docker, &host.name, &mount)
                    .await?;
                return Ok(Frame::from_message(&checksum));
            }
            Request::Receive(mount) => {
                let received = data::receive_copy(context, deployment?, mount, input).await?;
                let response = Frame::from_message(&received.checksum);
                self.received.push(received);
                return Ok(response);
            }
            Request::MoveHome(host) => departures.hand_over_home_to(&host, agent).await?,
            Request::CreateProbe(mount) => {
                let probe = SharedStorageProbe::create(&path_of(&mount).await?)?;
                return Ok(Frame::from_message(&self.probe.insert(probe).name));
            }
            Request::FindProbe(mount, name) => {
                return to_frame(SharedStorageProbe::exists(&path_of(&mount).await?, &name));
            }
            Request::RemoveProbe => self.probe = None,
            Request::AbortMove(names) => {
                return to_frame(
                    abort_move::stop_if_unwritten(context, deployment?, &self.received, &names)
                        .await,
                );
            }
            Request::RevertMove(names) => {
                return to_frame(departures.revert_move(context, &host.name, &names).await);
            }
            Request::PlanTeardown {
                removes_volumes,
                declarations,
            } => {
                let teardown =
                    HostTeardown::plan(context, host, removes_volumes, declarations).await?;
                return Ok(Frame::from_message(
                    self.teardown.insert(teardown).teardown_plan(),
                ));
            }
            Request::RemoveServices(names) => {
                let warnings = teardown?.removal.remove_services(&names).await?;
                context.console.warn(warnings);
            }
            Request::FinishTeardown => teardown?.finish_teardown(context).await?,
            Request::Logs(flags, names) => {
                commands::run_compose_logs(project, &flags, &names, input).await?;
            }
            Request::FollowLogs(selection) => {
                let followers = match &mut self.followers {
                    Some(followers) => followers,
                    none => none.insert(LogFollowers::start(docker, project, selection).await?),
                };
                return to_frame(followers.poll_events(docker).await);
            }
        }
        Ok(Frame::from_message(&()))
    }

    /// Waits for the project's lock, and returns whether another run held it.
    fn acquire_lock(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        input: &SessionInput,
    ) -> bool {
        let (name, mut has_waited) = (lock::lock_name("up", &context.options.project), false);
        while !input.is_closed() {
            if let Ok(lock) = lock::try_lock(&name) {
                self.lock = lock;
                break;
            }
            if !has_waited {
                (context.console.line)("… wait for another `sidecar up` of this project");
            }
            has_waited = true;
            thread::sleep(lock::LOCK_RETRY_INTERVAL);
        }
        has_waited
    }
}

fn to_frame(response: Result<impl Serialize, impl Into<Error>>) -> Result<Frame, Error> {
    Ok(Frame::from_message(&response.map_err(Into::into)?))
}
