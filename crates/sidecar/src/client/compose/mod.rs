//! `sidecar compose`: writes an override file with which Compose runs some services of a project on this host, and
//! stand-ins for the others.
//!
//! This file has the flags and the order of the steps, and `report` the output. The steps are in the crate `compose`.

mod report;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use api::{
    schema::{Instances, Local, Overview, StandInDirectory},
    selection::similar,
};
use clap::Args;
use compose::{
    addresses::Addresses,
    choice::Choice,
    coverage,
    files::{Draft, Files, OverrideFile},
    guards, image,
    objection::Objection,
    override_file,
    plan::{ClusterFacts, Plan},
    programs::{self, Compose, LocalContainer, Validated},
    project::Project,
    store::{self, Store},
    volumes,
};
use discovery::SourceName;
use host::text::some_of;
use problem::Problem;

use super::{Exit, Failure, Output, address::Connection, api::Agent, finding, home, output::tell};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Services to run on this host; default: those of the last call.
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Run only stand-ins, as for a reverse proxy of another project.
    #[arg(long, conflicts_with = "services")]
    none: bool,
    /// Remove the override file and the stored choice, so that Compose runs all services here.
    #[arg(long, conflicts_with_all = ["services", "none"])]
    off: bool,
    /// Go on although data may be split or left behind, as for a restore.
    #[arg(long)]
    force: bool,
    /// Compose file, as for docker compose.
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Name of the project, as for docker compose.
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// File with variables, as for docker compose.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Profile that you switch on, as for docker compose.
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

impl Options {
    /// Whether the call repeats the last choice.
    fn is_repetition(&self) -> bool {
        self.services.is_empty() && !self.none
    }
}

impl From<compose::Failure> for Failure {
    fn from(failure: compose::Failure) -> Self {
        match failure {
            compose::Failure::Usage(text) => Self::usage(text),
            compose::Failure::Failed(problem) => Self::of(Exit::No, *problem),
        }
    }
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let compose = Compose::find(options.project_name.as_deref(), &options.env_file).await?;
    let files = Files::find(&options.file, &compose.variables(Path::new(".")).await)?;
    let mut project = compose.read(&files.of_user).await?;
    let target = files.override_of(&project.name)?;
    if options.off {
        return turn_off(&project, &target, &files, &compose, output).await;
    }
    // A mistake in the arguments and a missing agent have exit codes of their own, also without an engine.
    let engine = tokio::try_join!(
        programs::containers(&project.name),
        Store::open(&project.name)
    );
    let previous = match &engine {
        Ok((containers, store)) => store::last_choice(
            target.previous.clone(),
            store.choice()?,
            &project,
            containers,
        ),
        Err(_) => target.previous.clone(),
    };
    let previous = previous.as_ref();
    let services = chosen(options, &project, previous)?;
    let agent = Agent::of(&options.connection)?;
    let (cluster, directory) = ask_agent(&agent, options.force).await?;
    let (containers, store) = engine?;
    programs::describe_networks(&mut project).await;
    let directory = programs::host_path(&directory).await?;
    warn(volumes::find_data(&mut project, &services, previous, &containers).await?)?;
    let profiles = profiles(options, previous);
    let active = compose.active(&project, &files, &profiles).await;
    let kept_tools = coverage::switch_on(&mut project, &active, &services, previous, &containers);

    let mut plan = Plan::new(&project, services, previous, &cluster, &containers);
    plan.choice.profiles = Some(profiles);
    plan.choice.kept_tools = kept_tools;
    plan.choice
        .kept_tools
        .retain(|name| plan.tools.contains(name.as_str()));
    let is_passed = coverage::is_passed(&target, &files, &plan.previous, &containers);
    plan.choice.is_passed = is_passed && files.needs_flag(&target);
    plan.choice.was_listed =
        files.is_listed(&target) || (plan.previous.was_listed && !containers.is_empty());
    if options.is_repetition() {
        let earlier = &plan.previous.services | &plan.previous.missing;
        plan.choice.missing = &earlier - &plan.choice.services;
    }
    let mut planned = containers.clone();
    let strays = planned.extract_if(.., |container| coverage::is_stray(&plan, container));
    warn(strays.map(|stray| coverage::stray_warning(&plan, &stray)))?;
    warn(coverage::other_projects(&plan))?;
    weigh_objections(&mut plan, &planned, options.force)?;
    let check = async |text: &str| checked_draft(text, &target, &files, &compose).await;
    let kept = override_file::render(&plan, &directory);
    let (mut checked, ()) = tokio::try_join!(check(&kept), image::provide())?;
    if !containers.is_empty() {
        let hashes = compose.hashes(&checked.1).await;
        plan.foresee(hashes.as_ref().unwrap_or(&BTreeMap::new()));
        warn_if_failed(hashes.map(drop))?;
    }
    Addresses::of(&plan).check()?;
    let text = override_file::render(&plan, &directory);
    if text != kept {
        // Both drafts have the same path.
        drop(checked);
        checked = check(&text).await?;
    }
    let (draft, meant) = checked;
    // Before the file: with the service in it, a repetition would no longer move the home.
    let decisions = move_homes(&agent, &plan).await?;
    draft.put_in_place()?;
    warn_if_failed(store.save(&plan, &files.of_user[0]).await)?;
    // The project as a `docker compose up` after `&&` gets it. If Compose fails, the file counts as unread.
    let seen = compose.read(&options.file).await.ok();
    let seen = seen.as_ref().unwrap_or(&project);
    let displacement = files.displacement(&target);
    let is_read = displacement.is_none() && coverage::is_read(seen, &meant.project);
    warn(displacement.clone())?;

    output.table(&report::table(&plan))?;
    output.lines(&report::notes(&plan))?;
    output.lines(&decisions)?;
    output.lines(&report::next_steps(
        &plan, &target, &files, &compose, is_read,
    ))?;
    let mut services = project.services.keys();
    if displacement.is_some() && !is_passed && services.any(|name| plan.data_host(name).is_some()) {
        return Err(Failure::no(
            "`up` would apply the choice of another project",
        ));
    }
    let unplanned = coverage::unplanned_data(&plan, seen);
    if is_read || is_passed || unplanned.is_empty() {
        return Ok(Exit::Ok);
    }
    Err(Failure::no(format!(
        "set COMPOSE_FILE first, or add `-f {}` to the files of this command too: without that file, Compose would start {} \
         here, with data that other hosts do not see",
        target.path.display(),
        some_of(unplanned, report::NAMED_MAX)
    )))
}

/// Writes the text under a temporary name, and has Compose read the project with it.
async fn checked_draft<'a>(
    text: &str,
    target: &'a OverrideFile,
    files: &Files,
    compose: &Compose,
) -> Result<(Draft<'a>, Validated), compose::Failure> {
    let draft = target.draft(text, files)?;
    let with_draft = [&files.of_user[..], std::slice::from_ref(&draft.path)].concat();
    Ok((draft, compose.validate(&with_draft).await?))
}

fn warn(problems: impl IntoIterator<Item = Problem>) -> Result<(), Failure> {
    let mut errors = Output::stderr();
    for problem in problems {
        errors.lines(&[finding::line(&problem.demoted().into(), &errors)])?;
    }
    Ok(())
}

/// For a step without which the override file is still right.
fn warn_if_failed(outcome: Result<(), compose::Failure>) -> Result<(), Failure> {
    warn(outcome.err().map(|failure| *Failure::from(failure).problem))
}

/// Returns the profiles that the user passes to Compose. A call without services repeats those of the last one.
fn profiles(options: &Options, previous: Option<&Choice>) -> BTreeSet<String> {
    let is_repeated = options.is_repetition() && options.profile.is_empty();
    match previous.filter(|_| is_repeated) {
        Some(previous) => previous.profiles.clone().unwrap_or_default(),
        None => options.profile.iter().cloned().collect(),
    }
}

/// Prints the new objections. They end the command, unless the user insists.
fn weigh_objections(
    plan: &mut Plan<'_>,
    containers: &[LocalContainer],
    is_forced: bool,
) -> Result<(), Failure> {
    let objections = guards::objections(plan, containers);
    let is_new = |objection: &&Objection| !plan.previous.has_overruled(&objection.id);
    let new = Vec::from_iter(objections.iter().filter(is_new));
    for objection in &new {
        let problem = if is_forced {
            objection.problem.clone().demoted()
        } else {
            objection.problem.clone()
        };
        let mut errors = Output::stderr();
        errors.lines(&[finding::line(&problem.into(), &errors)])?;
    }
    if !new.is_empty() && !is_forced {
        return Err(Failure::no("nothing was changed; to insist, add --force"));
    }
    for objection in objections {
        plan.choice.overrule(objection.id);
    }
    plan.accept_copies();
    Ok(())
}

/// Makes this host the home of the services that move here. Returns the report.
async fn move_homes(agent: &Agent, plan: &Plan<'_>) -> Result<Vec<String>, Failure> {
    let (cluster, mut lines) = (plan.cluster, Vec::new());
    for (name, reason) in plan.new_homes() {
        let service = plan.project.qualified(name);
        let change = home::choose(agent, &service, &cluster.hostname, reason).await?;
        lines.extend(home::report(&change.read()?, &cluster.instances));
    }
    Ok(lines)
}

/// Returns the services that the user wants on this host.
fn chosen(
    options: &Options,
    project: &Project,
    previous: Option<&Choice>,
) -> Result<BTreeSet<String>, Failure> {
    let names = Vec::from_iter(project.services.keys().map(String::as_str));
    let expected = format!("project {} has {}", project.name, names.join(", "));
    if options.is_repetition() {
        let previous = previous.ok_or_else(|| {
            Failure::usage(format!("name the services to run on this host; {expected}"))
        })?;
        let (kept, gone): (BTreeSet<_>, BTreeSet<_>) = previous
            .services
            .iter()
            .cloned()
            .partition(|name| project.services.contains_key(name));
        for name in gone {
            tell(&format!("the project no longer has the service {name}"));
        }
        return Ok(kept);
    }
    let prefix = format!("{}/", project.name);
    let known = |word: &String| {
        let name = word.strip_prefix(&prefix).unwrap_or(word);
        if names.contains(&name) {
            return Ok(name.to_owned());
        }
        Err(Failure::usage(match similar(name, &names).first() {
            Some(meant) => format!("unknown service {word:?}; did you mean {meant}?"),
            None => format!("unknown service {word:?}; {expected}"),
        }))
    };
    options.services.iter().map(known).collect()
}

async fn ask_agent(
    agent: &Agent,
    is_forced: bool,
) -> Result<(ClusterFacts, StandInDirectory), Failure> {
    let overview: Overview = agent.read("/api/v2/overview").await?;
    let Some(directory) = overview.proxy.stand_ins else {
        let problem = match overview.guest {
            Some(_) => Problem::failed("guest", "this guest cannot serve stand-ins")
                .because(
                    "another `sidecar connect` has its state directory, or that is not writable",
                )
                .fix("restart it alone, or with another SIDECAR_STATE_DIR"),
            None => Problem::failed("agent", "the agent cannot serve stand-ins")
                .because("it has no state directory, or is older than this command")
                .fix("restart it with this version and a writable SIDECAR_STATE_DIR"),
        };
        return Err(Failure::of(Exit::No, problem));
    };
    let all: Instances = agent.read("/api/v2/instances").await?;
    // The agent sees the end of a job only in Docker.
    let has_locks = directory.locks && {
        let local: Local = agent.read("/api/v2/local").await?;
        local.sources.contains_key(SourceName::Docker.as_str())
    };
    let cluster = ClusterFacts {
        has_locks,
        hostname: overview.hostname,
        is_guest: overview.guest.is_some(),
        status: overview.status,
        instances: all.instances,
        // The meaning of `--force` depends on whether the home still works.
        homes: home::homes(agent, is_forced).await?,
    };
    Ok((cluster, directory))
}

/// Needs no agent, which may be uninstalled already.
async fn turn_off(
    project: &Project,
    target: &OverrideFile,
    files: &Files,
    compose: &Compose,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = Store::open(&project.name).await;
    let was_stored = store.as_ref().is_ok_and(|store| !store.is_empty());
    warn_if_failed(async { store?.clear().await }.await)?;
    if target.previous.is_none() {
        output.lines([match was_stored {
            true => "Removed this host's choice. The project has no file of sidecar compose.",
            false => "This project has no file of sidecar compose.",
        }])?;
        return Ok(Exit::Ok);
    }
    target.remove()?;
    output.lines(&report::after_removal(target, files, compose))?;
    Ok(Exit::Ok)
}
