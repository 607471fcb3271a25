//! `sidecar deploy`: brings this host's part of a Compose project to a new release, without a failed call.
//!
//! This file has the flags and the preparation, which changes no container. `compose::deploy` decides the steps and carries
//! them out, with the `local_agent`. `progress` and `report` have the output.

pub(super) mod commit;
mod local_agent;
mod progress;
mod report;

use std::{
    cell::{Cell, RefCell},
    io,
    num::NonZeroUsize,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use clap::Args;
use compose::{
    deploy::{
        effects::{Ending, Progress as _},
        engine::DockerEngine,
        images::{self, Policy},
        release::{Release, Step},
        rollout::Rollout,
        snapshots, survey,
    },
    engine::{self, image},
};
use host::text::{some_of, values::parse_duration};
use problem::Problem;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use self::{
    local_agent::LocalAgent,
    progress::{ONLY_TASK, Printer},
};
use super::{
    compose::{
        ProjectOptions,
        preparation::{Facts, Source, warn, warn_if_failed},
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
    /// Also replace these services, as after a change of a mounted file, or run these jobs.
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',')]
    recreate: Vec<String>,
    /// Also pull the images that this host has already.
    #[arg(long)]
    pull: bool,
    /// Build nothing; pull the images of services with a `build` too.
    #[arg(long)]
    no_build: bool,
    /// Run no jobs, as for a rollback whose migration rejects the newer schema.
    #[arg(long)]
    no_jobs: bool,
    /// Number of independent services to replace at a time; default: as many as the free memory holds.
    #[arg(long, value_name = "NUMBER")]
    parallel: Option<NonZeroUsize>,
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

/// What decides the effect of Ctrl-C or SIGTERM.
#[derive(Debug, Default)]
struct Interruption {
    /// Until then no container is touched, so the command ends at once.
    has_begun_steps: Cell<bool>,
    /// Whether the present step is being undone. Another signal ends the command at once.
    is_requested: Cell<bool>,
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
    let (progress, interruption) = (Printer::new(output), Interruption::default());
    let mut deploy = Box::pin(deploy(options, &progress, &interruption));
    let outcome = loop {
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            outcome = &mut deploy => break outcome,
            never = progress.refresh() => match never {},
        }
        if !interruption.has_begun_steps.get() {
            break Err(Failure::no("interrupted; no container was changed"));
        }
        if interruption.is_requested.get() {
            break Err(Failure::no(
                "interrupted in the middle of a step; repeat the command to repair that",
            ));
        }
        progress.warn("undoing the present step; a second signal ends the command at once");
        interruption.is_requested.set(true);
    };
    progress.fail_all();
    outcome
}

async fn deploy(
    options: &Options,
    progress: &Printer<'_>,
    interruption: &Interruption,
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
    let commit = files.of_user[0].parent().and_then(commit::of_directory);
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
    let engine = DockerEngine::new(docker, compose, &project.name, &files.with(draft.path()));
    let policy = Policy {
        builds: !options.no_build,
        pulls_always: options.pull,
    };
    if !options.dry_run {
        warn_if_failed(snapshots::keep_images(docker, &project.name).await);
        provide_images(&engine, &release, policy, progress).await?;
    }
    let mut changes = survey::changes(&engine, &release, &options.recreate).await?;
    changes.removes_orphans = options.remove_orphans;
    changes.skips_jobs = options.no_jobs;
    changes.parallel = options.parallel;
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

    interruption.has_begun_steps.set(true);
    let rollout = Rollout {
        release,
        engine: &DockerEngine::new(docker, compose, &project.name, &files.with(&target.path)),
        agent: &LocalAgent {
            api: &facts.agent,
            hostname: &facts.cluster.hostname,
        },
        progress,
        changes: RefCell::new(changes),
        timeout: options.timeout,
        watch: options.watch,
        is_interrupted: &interruption.is_requested,
        is_unconfirmed: Cell::new(false),
    };
    let exit = roll_out(&rollout, &steps, &facts, progress).await?;
    commit::note(&facts.agent, &project.name, commit.as_deref()).await;
    Ok(exit)
}

/// Runs the steps, and reports their outcome.
async fn roll_out(
    rollout: &Rollout<'_, DockerEngine, LocalAgent<'_>>,
    steps: &[Step<'_>],
    facts: &Facts,
    progress: &Printer<'_>,
) -> Result<Exit, Failure> {
    let (release, docker) = (&rollout.release, &facts.source.docker);
    let outcome = rollout.run(steps).await.map_err(Failure::from);
    if !steps.is_empty() {
        // The user's own build may come before the next run.
        warn_if_failed(snapshots::keep_images(docker, &release.project.name).await);
        warn_if_failed(snapshots::release_images(docker).await);
    }
    let Err(failure) = outcome else {
        progress.lines(&[report::summary(release, steps, progress.began.elapsed())]);
        return Ok(if rollout.is_unconfirmed.get() {
            Exit::Unrouted
        } else {
            Exit::Ok
        });
    };
    if let Ok(containers) = engine::containers(docker, &release.project.name).await {
        let instances = facts
            .agent
            .instances()
            .await
            .map(|all| all.instances)
            .unwrap_or_default();
        warn(report::direct_callers(release, &containers));
        progress.table(&report::versions(
            release,
            &containers,
            &rollout.changes.borrow().outdated,
            &instances,
        ));
    }
    if failure.exit == Exit::Unhealthy {
        progress.lines(&[report::UP_INSTALLS_IT.to_owned()]);
    }
    Err(failure)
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

/// Reads the project once no other deploy of it runs on this host. The lock is a socket that carries no data.
async fn lock_project(
    options: &Options,
    progress: &Printer<'_>,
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
    progress.begin(
        ONLY_TASK,
        &source.project.name,
        "wait for another deploy on this host",
    );
    progress.detail(
        ONLY_TASK,
        &format!("`ss -xp | grep {name}` names its process"),
    );
    while is_taken(&lock) {
        sleep(LOCK_INTERVAL).await;
        lock = bind();
    }
    progress.end(ONLY_TASK, Ending::Done);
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
    engine: &DockerEngine,
    release: &Release<'_>,
    policy: Policy,
    progress: &Printer<'_>,
) -> Result<(), Failure> {
    let provide = async |action: &[&str], services: &[&str]| {
        if !services.is_empty() {
            progress.begin_with_output(&services.join(", "), action[0]);
            images::provide(engine, action, services).await?;
            progress.end(ONLY_TASK, Ending::Done);
        }
        Ok::<_, Failure>(())
    };
    provide(&["build"], &images::built(release, policy)).await?;
    provide(
        policy.pull(),
        &images::pulled(engine, release, policy).await,
    )
    .await
}
