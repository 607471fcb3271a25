//! `sidecar deploy`: brings this host's part of a Compose project to a new release, without a failed call.
//!
//! This file has the flags and the preparation, which changes no container. `compose::deploy` decides the steps. `rollout`
//! carries them out, with `replacement`, `job`, `health`, `trial` and `routing`. `progress` and `report` have the output.

mod health;
mod job;
mod progress;
mod replacement;
mod report;
mod rollout;
mod routing;
mod trial;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use clap::Args;
use compose::{
    deploy::{
        engine::Engine,
        forecast,
        images::{self, Policy},
        release::Release,
        snapshots::{self, Snapshot},
        steps::Changes,
    },
    engine::image,
};
use host::text::{some_of, values::parse_duration};
use problem::Problem;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use self::{progress::Progress, rollout::Rollout};
use super::{
    compose::{
        ProjectOptions,
        preparation::{Facts, Source, warn},
        report as choice_report,
    },
    drain::duration_up_to,
};
use crate::terminal::{Exit, Failure, Output};

/// Longest time that a flag may name.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Pause between two attempts to get the lock of the project.
const LOCK_INTERVAL: Duration = Duration::from_millis(500);
/// Characters of a project's name that fit into the name of a socket.
const LOCK_NAME_CHARS: usize = 80;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    project: ProjectOptions,
    /// Print the steps, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Also replace these services, as after a change of a mounted file.
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',')]
    recreate: Vec<String>,
    /// Also pull the images that this host has already.
    #[arg(long)]
    pull: bool,
    /// Build nothing; pull the images of services with a `build` too.
    #[arg(long)]
    no_build: bool,
    /// Remove services that the project no longer has, or that no host would run.
    #[arg(long)]
    remove_orphans: bool,
    /// Time for a new container to become healthy; default: 60s, or the time of its healthcheck.
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| duration_up_to(DURATION_MAX, text))]
    timeout: Option<Duration>,
    /// Time for which it has to stay healthy; default: 5s, or its update_config.monitor.
    #[arg(long, value_name = "DURATION", value_parser = watch_time)]
    watch: Option<Duration>,
}

fn watch_time(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Some(Duration::ZERO) => Ok(Duration::ZERO),
        _ => duration_up_to(DURATION_MAX, text),
    }
}

/// The effect of Ctrl-C or SIGTERM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    /// No container has been touched, so the command ends at once.
    Harmless,
    /// The present step would have to be undone.
    Possible,
    /// The next wait fails, which undoes the step.
    Requested,
    /// The step is being undone. Another signal ends the command at once.
    Honoured,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let listen = |kind| {
        signal(kind).map_err(|error| Failure::no(format!("cannot listen for signals: {error}")))
    };
    let (mut interrupt, mut terminate) = (
        listen(SignalKind::interrupt())?,
        listen(SignalKind::terminate())?,
    );
    // A release goes on when its `ssh` connection breaks.
    let _hangup = listen(SignalKind::hangup())?;
    let (progress, interruption) = (Progress::new(output), Cell::new(Interruption::Harmless));
    let mut deploy = Box::pin(deploy(options, &progress, &interruption));
    let outcome = loop {
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            outcome = &mut deploy => break outcome,
            never = progress.refresh() => match never {},
        }
        match interruption.get() {
            Interruption::Harmless => {
                break Err(Failure::no("interrupted; no container was changed"));
            }
            Interruption::Possible => {
                progress.note("undoing the present step; a second signal ends the command at once");
                interruption.set(Interruption::Requested);
            }
            Interruption::Requested | Interruption::Honoured => {
                break Err(Failure::no(
                    "interrupted in the middle of a step; repeat the command to repair that",
                ));
            }
        }
    };
    progress.fail();
    outcome
}

async fn deploy(
    options: &Options,
    progress: &Progress<'_>,
    interruption: &Cell<Interruption>,
) -> Result<Exit, Failure> {
    let (source, _lock) = lock_project(options, progress).await?;
    let facts = Facts::gather(source, &options.project).await?;
    let Source {
        docker,
        compose,
        files,
        target,
        project,
    } = &facts.source;
    require_locks(&facts)?;
    let mut plan = facts.plan(&options.project, options.remove_orphans)?;
    // The next `sidecar compose` must not conclude from the new containers that the user passes the file.
    plan.choice.was_listed = true;
    let provide_image = async {
        if options.dry_run {
            Ok(())
        } else {
            Ok(image::provide(docker).await?)
        }
    };
    let ((draft, meant), ()) = tokio::try_join!(facts.draft(&mut plan), provide_image)?;
    let release = Release {
        plan: &plan,
        project: &meant.project,
    };
    check_services(&release, options)?;
    let engine = Engine::new(docker, compose, &project.name, &files.with(draft.path()));
    let policy = Policy {
        builds: !options.no_build,
        pulls_always: options.pull,
    };
    if !options.dry_run {
        provide_images(&engine, &release, policy, progress).await?;
    }
    let (outdated, snapshots) = tokio::try_join!(
        forecast::outdated(&engine, &release),
        snapshots::list(&engine)
    )?;
    let mut changes = changes(&release, outdated, &snapshots, options);
    let steps = release.steps(&mut changes);

    warn(report::warnings(&release, &changes));
    if options.dry_run || !options.project.is_repetition() {
        progress.table(&choice_report::table(&plan));
        progress.lines(&choice_report::notes(&plan));
    } else {
        progress.lines(&choice_report::cautions(&plan));
    }
    if options.dry_run {
        let (built, pulled) = (
            images::built(&release, policy),
            images::pulled(&engine, &release, policy).await,
        );
        progress.lines(&report::plan(&release, &steps, &built, &pulled));
        return Ok(Exit::Ok);
    }
    progress.lines(&facts.commit(&plan, draft).await?);
    if target.previous.is_none() && files.needs_flag(target) {
        progress.lines(&[report::unread_file(target)]);
    }

    interruption.set(Interruption::Possible);
    let rollout = Rollout {
        release,
        engine: Engine::new(docker, compose, &project.name, &files.with(&target.path)),
        agent: &facts.agent,
        progress,
        interruption,
        outdated: RefCell::new(changes.outdated),
        snapshots,
        timeout: options.timeout,
        watch: options.watch,
        is_unconfirmed: Cell::new(false),
    };
    rollout.run(&steps).await
}

/// Refuses to remove the last instance of a service unasked, and to recreate one of another host.
fn check_services(release: &Release<'_>, options: &Options) -> Result<(), Failure> {
    let abandoned = release.abandoned();
    if !abandoned.is_empty() && !options.remove_orphans {
        return Err(Failure::of(Exit::No, report::abandonment(&abandoned)));
    }
    let (local, mut named) = (&release.plan.local, options.recreate.iter());
    if let Some(name) = named.find(|name| !local.contains(name.as_str())) {
        let local = some_of(local, choice_report::NAMED_MAX);
        return Err(Failure::usage(format!(
            "--recreate {name:?}: expected a service of this host: {local}"
        )));
    }
    Ok(())
}

/// Adds the flags, and the work of a killed run, to the containers that Compose would replace.
fn changes(
    release: &Release<'_>,
    mut outdated: BTreeSet<String>,
    snapshots: &[Snapshot],
    options: &Options,
) -> Changes {
    let containers = release.plan.containers.iter();
    let named = containers.filter(|container| options.recreate.contains(&container.service));
    outdated.extend(named.map(|container| container.id.clone()));
    let unfinished = snapshots.iter().map(|snapshot| snapshot.service.clone());
    Changes {
        outdated,
        unfinished: unfinished.collect(),
        removes_orphans: options.remove_orphans,
    }
}

/// Reads the project once no other deploy of it runs on this host. The lock is a socket that carries no data.
async fn lock_project(
    options: &Options,
    progress: &Progress<'_>,
) -> Result<(Source, Option<UnixDatagram>), Failure> {
    let source = Source::find(&options.project).await?;
    let name = format!("sidecar-deploy-{:.LOCK_NAME_CHARS$}", source.project.name);
    let bind = || {
        SocketAddr::from_abstract_name(&name).and_then(|address| UnixDatagram::bind_addr(&address))
    };
    let is_taken = |outcome: &io::Result<_>| matches!(outcome, Err(error) if error.kind() == io::ErrorKind::AddrInUse);
    if options.dry_run {
        return Ok((source, None));
    }
    let mut lock = bind();
    if !is_taken(&lock) {
        return Ok((source, lock.ok()));
    }
    progress.begin(&source.project.name, "wait for another deploy on this host");
    progress.detail(&format!("`ss -xp | grep {name}` names its process"));
    while is_taken(&lock) {
        sleep(LOCK_INTERVAL).await;
        lock = bind();
    }
    progress.end();
    // The other one has written the override file.
    Ok((Source::find(&options.project).await?, lock.ok()))
}

/// A guest has no instances, so it needs nothing of the agent.
fn require_locks(facts: &Facts) -> Result<(), Failure> {
    if facts.cluster.has_locks || facts.cluster.is_guest {
        return Ok(());
    }
    let problem = Problem::failed("agent", "the agent cannot follow a deploy")
        .because("it is older than this command, or does not watch Docker")
        .fix("restart it with this version, and with `docker` in SIDECAR_DISCOVERY");
    Err(Failure::of(Exit::No, problem))
}

async fn provide_images(
    engine: &Engine,
    release: &Release<'_>,
    policy: Policy,
    progress: &Progress<'_>,
) -> Result<(), Failure> {
    let provide = async |action: &str, services: &[&str]| {
        if !services.is_empty() {
            progress.begin_with_output(&services.join(", "), action);
            images::provide(engine, action, services).await?;
            progress.end();
        }
        Ok::<_, Failure>(())
    };
    provide("build", &images::built(release, policy)).await?;
    provide("pull", &images::pulled(engine, release, policy).await).await
}
