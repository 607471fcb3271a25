//! `sidecar session`: the hidden command that `up`, `down`, `ps`, `logs` and `exec` run on a host. It answers `fleet::messages`.
//!
//! It works on one request at a time, and blocks meanwhile. Containers are changed by `deploy`, in a process of its own (`parts`).
//! When the connection ends, that one undoes its step, and a service that was stopped for a move starts again (`departure`).

mod arrival;
mod containers;
mod data;
mod departure;
mod deployment;
mod description;
mod down;
pub mod member;
pub mod preflight;
mod preview;
mod privileges;
mod programs;
mod removal;
mod report;

use std::{
    io::{self, Write as _},
    os::unix::{net::UnixDatagram, process::CommandExt as _},
    process::Command,
    thread,
};

use compose::{console::Console, deploy::lock};
use docker::DockerClient;
use problem::{Error, Exit, Problem};

use self::{
    data::Received, departure::Departures, deployment::Deployment, down::Down, member::Member,
};
use crate::{
    data::Probe,
    messages::{Description, Opening, Place, Request},
    transport::{
        Frame, Inbox,
        frames::{GREETING, PROTOCOL},
    },
};

/// The fields end in this order, so the scratch directory is gone before the next run begins.
struct Session {
    opening: Opening,
    docker: DockerClient,
    console: Console,
    inbox: Inbox,
    description: Description,
    deployment: Option<Deployment>,
    departures: Departures,
    received: Vec<Received>,
    probe: Option<Probe>,
    down: Option<Down>,
    lock: Option<UnixDatagram>,
}

/// Answers requests until the connection ends. `opening` is the argument of the command.
pub async fn run(opening: &str, agent: &impl Member, console: Console) -> Result<Exit, Error> {
    let mut opening = Opening::decode(opening)?;
    let docker = compose::engine::docker();
    let opened = privileges::describe_with_access(&mut opening, &docker, agent).await;
    if !opening.docker.is_empty() {
        opened?;
        return Err(Error::msg(format!(
            "cannot run docker: {}",
            Command::new("docker").args(&opening.docker).exec()
        )));
    }
    writeln!(io::stdout(), "\n{GREETING}{PROTOCOL}")?;
    reply(&opened.as_ref().map_or_else(Frame::of_error, Frame::of));
    let Ok(description) = opened else {
        return Ok(Exit::No);
    };
    let mut session = Session {
        opening,
        docker,
        console,
        inbox: Inbox::of_stdin(),
        description,
        deployment: None,
        departures: Departures::default(),
        received: Vec::new(),
        probe: None,
        down: None,
        lock: None,
    };
    // The rest of a stream that has failed is no request, and ends the session.
    while let Some(frame @ Frame::Message(_)) = session.inbox.next() {
        let answer = match frame.message() {
            Ok(request) => session.answer(request, agent).await,
            Err(unknown) => Err(unknown),
        };
        reply(&answer.unwrap_or_else(|fault| Frame::of_error(&fault)));
    }
    session
        .departures
        .resume(&session.docker, agent, console)
        .await?;
    Ok(Exit::Ok)
}

/// If the connection has ended, so has the input.
fn reply(frame: &Frame) {
    let _ = frame.write(&mut io::stdout());
}

impl Session {
    async fn answer(&mut self, request: Request, agent: &impl Member) -> Result<Frame, Error> {
        let (inbox, project) = (&self.inbox, &self.opening.project);
        let (docker, hostname) = (&self.docker, &self.description.name);
        let path_of = async |place: &Place| data::path_of(docker, place).await;
        let console = self.console;
        let done = |()| Frame::of(&());
        let deployment = self
            .deployment
            .as_mut()
            .ok_or_else(|| Problem::failed("up", "the host has not got the files"));
        let down = self
            .down
            .as_ref()
            .ok_or_else(|| Problem::failed("down", "the teardown is not planned"));
        Ok(match request {
            Request::Describe => {
                self.description = description::describe(&self.opening, docker, agent).await?;
                Frame::of(&self.description)
            }
            Request::Lock => Frame::of(&self.take_turn()),
            Request::Offer(manifest) => {
                description::check_root(&self.opening, &self.description, &manifest, &self.docker)
                    .await?;
                self.deployment = Some(Deployment::receive(
                    &self.opening,
                    &self.description,
                    manifest,
                    inbox,
                )?);
                done(())
            }
            Request::Check(request) => {
                Frame::of(&deployment?.check(&request, &self.description, inbox)?)
            }
            Request::Prepare => Frame::of(&deployment?.prepare(inbox)?),
            Request::RequireRoot => privileges::require_sudo("to join the hosts").map(done)?,
            Request::Invite => Frame::of(&programs::invite(&mut privileges::as_root()?)?),
            Request::Join(line) => {
                programs::join(&mut privileges::as_root()?, &line, console).map(done)?
            }
            Request::Release(request) => deployment?.release(&request, inbox).map(done)?,
            Request::Finish(request) => {
                deployment?.finish(&request, inbox)?;
                agent.note_deploy(project, request.commit.as_deref()).await;
                done(())
            }
            Request::Measure(place) => Frame::of(&data::measure(
                deployment?,
                &place,
                &path_of(&place).await?,
            )?),
            Request::Stop(services) => {
                let stop = self
                    .departures
                    .stop(docker, deployment?, project, &services);
                console.warn(stop.await?);
                done(())
            }
            Request::Send(place) => Frame::of(&crate::data::send(&path_of(&place).await?, inbox)?),
            Request::Receive(place) => {
                let received = data::receive(docker, deployment?, place, inbox).await?;
                let answer = Frame::of(&received.checksum);
                self.received.push(received);
                answer
            }
            Request::MoveHome(host) => self.departures.move_home(&host, agent).await.map(done)?,
            Request::CreateProbe(place) => Frame::of(
                &self
                    .probe
                    .insert(Probe::create(&path_of(&place).await?)?)
                    .name,
            ),
            Request::FindProbe(place, name) => {
                Frame::of(&Probe::exists(&path_of(&place).await?, &name)?)
            }
            Request::RemoveProbe => {
                self.probe = None;
                done(())
            }
            Request::AbortMove(services) => Frame::of(
                &arrival::abort(
                    docker,
                    deployment?,
                    &self.received,
                    project,
                    agent,
                    &services,
                )
                .await?,
            ),
            Request::RevertMove(services) => Frame::of(
                &self
                    .departures
                    .revert(docker, project, hostname, agent, &services)
                    .await?,
            ),
            Request::PlanTeardown { removes_volumes } => {
                let down = Down::plan(
                    docker,
                    &self.opening,
                    &self.description,
                    removes_volumes,
                    agent,
                )
                .await?;
                Frame::of(self.down.insert(down).teardown())
            }
            Request::RemoveServices(services) => {
                console.warn(down?.removal.remove_services(&services).await?);
                done(())
            }
            Request::FinishTeardown => down?
                .finish(agent, console, docker, &self.opening)
                .await
                .map(done)?,
            Request::Logs(flags, services) => programs::logs(project, &flags, &services, inbox)
                .await
                .map(done)?,
        })
    }

    /// Returns whether another run came first.
    fn take_turn(&mut self) -> bool {
        let (name, mut has_waited) = (lock::name("up", &self.opening.project), false);
        while !self.inbox.is_closed() {
            if let Ok(lock) = lock::try_take(&name) {
                self.lock = lock;
                break;
            }
            if !has_waited {
                (self.console.line)("… wait for another `sidecar up` of this project");
            }
            has_waited = true;
            thread::sleep(lock::INTERVAL);
        }
        has_waited
    }
}
