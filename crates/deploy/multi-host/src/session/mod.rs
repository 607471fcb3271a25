//! `sidecar session`: the hidden command that `up`, `down`, `ps`, `logs` and `exec` run on a host.
//! It responds to [`messages`](crate::messages).
//!
//! It works on one request at a time, and blocks meanwhile. The `deployment` runs the `preflight` checks and each stage in a child
//! process. When the connection ends, that process rolls back its step, and a service that was stopped for a move starts again
//! (`departure`).

mod arrival;
mod backup;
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
mod programs;
mod removal;
mod report;
mod storage;

use std::{
    io::{self, Write as _},
    os::unix::{net::UnixDatagram, process::CommandExt as _},
    process::Command,
    thread,
};

use compose::{console::Console, deploy::lock, files::privileged::as_root};
use deploy_state::ServiceStatus;
use problem::{Error, Exit};
use serde::Serialize;

pub use self::deployment::PartRequest;
use self::{
    data::Received,
    departure::Departures,
    deployment::Deployment,
    down::Down,
    logs::Followers,
    machine::{Machine, Member},
    storage::Probe,
};
use crate::{
    messages::{DataMount, Description, Opening, Request},
    transport::{
        Frame, Inbox,
        frames::{GREETING, PROTOCOL},
    },
};

/// The state of a session. Fields are dropped in this order, so the scratch directory is gone
/// before the lock is released.
#[derive(Default)]
struct State {
    description: Description,
    deployment: Option<Deployment>,
    departures: Departures,
    received: Vec<Received>,
    probe: Option<Probe>,
    down: Option<Down>,
    followers: Option<Followers>,
    lock: Option<UnixDatagram>,
}

/// Handles requests until the connection closes. `opening` is the command's encoded argument.
pub async fn run(opening: &str, agent: impl Member, console: Console) -> Result<Exit, Error> {
    // Another session has delegated a single file operation to root.
    if let Ok(operation) = sys::json::decode(opening) {
        compose::files::perform(&operation, &mut io::stdin())?;
        return Ok(Exit::Ok);
    }
    let mut machine = Machine {
        opening: Opening::decode(opening)?,
        docker: compose::engine::docker(),
        agent,
        console,
    };
    let opened = privileges::describe_with_access(&mut machine).await;
    if machine.opening.docker.is_empty() || machine.opening.marks_output {
        writeln!(io::stdout(), "\n{GREETING}{PROTOCOL}")?;
    }
    if !machine.opening.docker.is_empty() {
        opened?;
        let error = Command::new("docker").args(&machine.opening.docker).exec();
        return Err(Error::msg(format!("cannot run docker: {error}")));
    }
    reply(&opened.as_ref().map_or_else(Frame::of_error, Frame::of));
    let Ok(description) = opened else {
        return Ok(Exit::No);
    };
    let inbox = Inbox::of_stdin();
    let mut state = State {
        description,
        ..State::default()
    };
    // Any other frame is the rest of a failed stream, and ends the session.
    while let Some(frame @ Frame::Message(_)) = inbox.next() {
        let answer = match frame.message() {
            Ok(request) => state.answer(request, &machine, &inbox).await,
            Err(unknown) => Err(unknown),
        };
        reply(&answer.unwrap_or_else(|error| Frame::of_error(&error)));
    }
    state.departures.resume(&machine).await?;
    Ok(Exit::Ok)
}

/// Sends a response. Errors are ignored: if the connection is closed, the next read ends the
/// session.
fn reply(frame: &Frame) {
    let _ = frame.write(&mut io::stdout());
}

impl State {
    async fn answer(
        &mut self,
        request: Request,
        machine: &Machine<impl Member>,
        inbox: &Inbox,
    ) -> Result<Frame, Error> {
        let (opening, docker, agent) = (&machine.opening, &machine.docker, &machine.agent);
        let (project, host, departures) =
            (&opening.project, &self.description, &mut self.departures);
        let path_of = async |mount: &DataMount| data::path_of(docker, mount).await;
        let too_early =
            || Error::msg("protocol error: the request came before the files or the teardown plan");
        let deployment = self.deployment.as_mut().ok_or_else(too_early);
        let down = self.down.as_ref().ok_or_else(too_early);
        match request {
            Request::Describe => {
                self.description = description::describe(machine).await?;
                return Ok(Frame::of(&self.description));
            }
            Request::Lock => return Ok(Frame::of(&self.acquire_lock(machine, inbox))),
            Request::Offer(manifest) => {
                description::check_root(opening, host, &manifest, docker).await?;
                self.deployment = Some(Deployment::receive(opening, host, manifest, inbox)?);
            }
            Request::Check(request) => {
                return framed(deployment?.check(machine, request, host, inbox).await);
            }
            Request::Identify(paths) => return Ok(Frame::of(&deployment?.identify(&paths))),
            Request::Prepare => return framed(deployment?.prepare(inbox)),
            Request::RequireRoot => privileges::require_sudo("to join the hosts into a cluster")?,
            Request::Invite => return framed(programs::invite(&mut as_root()?)),
            Request::Join(line) => programs::join(&mut as_root()?, &line, machine.console)?,
            Request::Begin { revision, hosts } => deployment?.begin(machine, revision, hosts).await,
            Request::Release(request) => deployment?.release(machine, request, inbox).await?,
            Request::Finish(request) => deployment?.finish(machine, &request, inbox).await?,
            // Without tracking, the agent's record would belong to an earlier deploy.
            Request::Compare
                if deployment
                    .as_ref()
                    .is_ok_and(|deployment| !deployment.is_tracked) =>
            {
                return Ok(Frame::of(&Vec::<ServiceStatus>::new()));
            }
            Request::Compare => return framed(agent.compare(project).await),
            Request::LastLines(id) => {
                return Ok(Frame::of(&deployment?.last_lines(machine, &id).await));
            }
            Request::Measure(mount) => {
                return framed(data::measure(deployment?, &mount, &path_of(&mount).await?));
            }
            Request::Digest(mount) => {
                return framed(digest::of(&path_of(&mount).await?, &deployment?.upload));
            }
            Request::ImageHistory(names) => {
                return Ok(Frame::of(&deployment?.image_history(machine, &names).await));
            }
            Request::RecordSuccess {
                deploy,
                is_complete,
                covers_all_hosts,
            } => {
                let deployment = deployment?;
                deployment.note_success(machine, covers_all_hosts).await;
                history::record_success(
                    &deployment.upload,
                    &deployment.answers,
                    deploy,
                    is_complete,
                )?;
            }
            Request::Stop(services) => departures.stop(machine, deployment?, &services).await?,
            Request::Send(mount) => return framed(storage::send(&path_of(&mount).await?, inbox)),
            Request::Receive(mount) => {
                let received = data::receive(machine, deployment?, mount, inbox).await?;
                let answer = Frame::of(&received.checksum);
                self.received.push(received);
                return Ok(answer);
            }
            Request::MoveHome(host) => departures.move_home(&host, agent).await?,
            Request::CreateProbe(mount) => {
                let probe = Probe::create(&path_of(&mount).await?)?;
                return Ok(Frame::of(&self.probe.insert(probe).name));
            }
            Request::FindProbe(mount, name) => {
                return framed(Probe::exists(&path_of(&mount).await?, &name));
            }
            Request::RemoveProbe => self.probe = None,
            Request::AbortMove(names) => {
                return framed(arrival::abort(machine, deployment?, &self.received, &names).await);
            }
            Request::RevertMove(names) => {
                return framed(departures.revert(machine, &host.name, &names).await);
            }
            Request::PlanTeardown {
                removes_volumes,
                declarations,
            } => {
                let down = Down::plan(machine, host, removes_volumes, declarations).await?;
                return Ok(Frame::of(self.down.insert(down).teardown()));
            }
            Request::RemoveServices(names) => {
                let warnings = down?.removal.remove_services(&names).await?;
                machine.console.warn(warnings);
            }
            Request::FinishTeardown => down?.finish(machine).await?,
            Request::Logs(flags, names) => programs::logs(project, &flags, &names, inbox).await?,
            Request::FollowLogs(selection) => {
                let followers = match &mut self.followers {
                    Some(followers) => followers,
                    none => none.insert(Followers::start(docker, project, selection).await?),
                };
                return framed(followers.update(docker).await);
            }
        }
        Ok(Frame::of(&()))
    }

    /// Waits for the project's lock, and returns whether another run held it.
    fn acquire_lock(&mut self, machine: &Machine<impl Member>, inbox: &Inbox) -> bool {
        let (name, mut has_waited) = (lock::name("up", &machine.opening.project), false);
        while !inbox.is_closed() {
            if let Ok(lock) = lock::try_take(&name) {
                self.lock = lock;
                break;
            }
            if !has_waited {
                (machine.console.line)("… wait for another `sidecar up` of this project");
            }
            has_waited = true;
            thread::sleep(lock::INTERVAL);
        }
        has_waited
    }
}

fn framed(answer: Result<impl Serialize, impl Into<Error>>) -> Result<Frame, Error> {
    Ok(Frame::of(&answer.map_err(Into::into)?))
}
