//! The steps from the user's files to the override file, in their order.

use std::collections::{BTreeMap, BTreeSet};

use api::schema::{EngineIdentity, Inventories, StandInDirectory};
use compose::{
    data::guards,
    engine::{
        self,
        store::{self, Store},
        volumes,
    },
    override_file::{self, addresses::Addresses, coverage},
    plan::{ClusterFacts, Plan, choice::Choice, objection::Objection},
    programs::{
        Compose, Validated,
        files::{Files, OverrideFile},
    },
    project::{Project, container::LocalContainer},
};
use discovery::SourceName;
use docker::{DockerClient, EngineKind};
use host::files::draft::Draft;
use problem::{Finding, Problem};

use super::options::ProjectOptions;
use crate::{
    api_client::agent::Agent,
    commands::home,
    terminal::{Exit, Failure, Output, finding},
};

/// The user's project, and the place of its override file.
pub(in crate::commands) struct Source {
    pub(in crate::commands) docker: DockerClient,
    pub(in crate::commands) compose: Compose,
    pub(in crate::commands) files: Files,
    pub(in crate::commands) project: Project,
    pub(in crate::commands) target: OverrideFile,
}

/// All that a plan is made of.
pub(in crate::commands) struct Facts {
    pub(in crate::commands) source: Source,
    pub(in crate::commands) agent: Agent,
    pub(in crate::commands) cluster: ClusterFacts,
    /// The engine's path of the directory for stand-ins.
    directory: String,
    containers: Vec<LocalContainer>,
    store: Store,
    previous: Option<Choice>,
    services: BTreeSet<String>,
    http: BTreeSet<String>,
    profiles: BTreeSet<String>,
    kept_tools: BTreeSet<String>,
}

impl Source {
    pub(in crate::commands) async fn find(options: &ProjectOptions) -> Result<Self, Failure> {
        let (compose, variables) =
            Compose::find(options.project_name.as_deref(), &options.env_file).await?;
        let files = Files::find(&options.file, &variables)?;
        let project = compose.read(&files.of_user).await?;
        let target = files.override_of(&project.name)?;
        Ok(Self {
            docker: engine::docker(),
            compose,
            files,
            project,
            target,
        })
    }
}

impl Facts {
    /// Asks the engine and the agent.
    pub(in crate::commands) async fn gather(
        mut source: Source,
        options: &ProjectOptions,
    ) -> Result<Self, Failure> {
        let Source {
            docker,
            compose,
            files,
            project,
            target,
        } = &mut source;
        require_own_engine(docker, options).await?;
        // A mistake in the arguments and a missing agent have exit codes of their own, also without an engine.
        let ask_engine = async {
            let containers = engine::containers(docker, &project.name).await?;
            Ok((containers, Store::open(docker, &project.name).await?))
        };
        let engine: Result<_, compose::Failure> = ask_engine.await;
        let previous = match &engine {
            Ok((containers, store)) => store::last_choice(
                target.previous.clone(),
                store.choice()?,
                project,
                containers,
            ),
            Err(_) => target.previous.clone(),
        };
        let last = previous.as_ref();
        let (services, http) = (options.chosen(project, last)?, options.http(project, last)?);
        let agent = Agent::of(&options.connection)?;
        let (mut cluster, directory) = ask_agent(&agent, options.force).await?;
        let (containers, store) = engine?;
        // A filter in front of the socket may refuse this request.
        cluster.engine = docker.info().await.unwrap_or_default().kind();
        if last.is_none_or(|last| !services.is_subset(&last.services)) {
            cluster.inventories = agent.inventories(&project.name).await?.unwrap_or_default();
        }
        engine::describe_networks(docker, project).await;
        let directory = engine::host_path(docker, &directory).await?;
        warn(volumes::find_data(docker, project, &services, last, &containers).await?);
        let profiles = options.profiles(last);
        let active = compose.active(project, files, &profiles).await;
        let kept_tools = coverage::switch_on(project, &active, &services, last, &containers);
        Ok(Self {
            source,
            agent,
            cluster,
            directory,
            containers,
            store,
            previous,
            services,
            http,
            profiles,
            kept_tools,
        })
    }

    /// Gives each service its role. Fails if that would lose or split data.
    pub(in crate::commands) fn plan(
        &self,
        options: &ProjectOptions,
        removes_orphans: bool,
    ) -> Result<Plan<'_>, Failure> {
        let Source {
            files,
            project,
            target,
            ..
        } = &self.source;
        let (previous, containers) = (self.previous.as_ref(), &self.containers);
        let mut plan = Plan::new(
            project,
            self.services.clone(),
            previous,
            &self.cluster,
            containers,
        );
        plan.check_links()?;
        plan.check_ingresses()?;
        plan.choice.http.clone_from(&self.http);
        if !options.clears_http() {
            plan.inherit_modes();
        }
        plan.choice.profiles = Some(self.profiles.clone());
        plan.choice.kept_tools.clone_from(&self.kept_tools);
        plan.choice
            .kept_tools
            .retain(|name| plan.tools.contains(name.as_str()));
        let is_passed = coverage::is_passed(target, files, &plan.previous, containers);
        plan.choice.is_passed = is_passed && files.needs_flag(target);
        plan.choice.was_listed =
            files.is_listed(target) || (plan.previous.was_listed && !containers.is_empty());
        if options.is_repetition() {
            let earlier = &plan.previous.services | &plan.previous.missing;
            plan.choice.missing = &earlier - &plan.choice.services;
        }
        let mut planned = containers.clone();
        let strays = planned.extract_if(.., |container| coverage::is_stray(&plan, container));
        warn(strays.map(|stray| coverage::stray_warning(&plan, &stray)));
        planned.retain(|container| {
            !removes_orphans || project.services.contains_key(&container.service)
        });
        warn(coverage::other_projects(&plan));
        weigh_objections(&mut plan, &planned, options.force)?;
        warn(plan.doubts());
        plan.remember_usages();
        plan.renew_stand_ins(options.renew_stand_ins);
        Ok(plan)
    }

    /// Decides which containers keep their settings, and writes the file under a temporary name.
    pub(in crate::commands) async fn draft(
        &self,
        plan: &mut Plan<'_>,
    ) -> Result<(Draft, Validated), Failure> {
        let kept = override_file::render(plan, &self.directory);
        let checked = self.checked_draft(&kept).await?;
        if !self.containers.is_empty() {
            let hashes = self.source.compose.hashes(&checked.1).await;
            plan.foresee(hashes.as_ref().unwrap_or(&BTreeMap::new()));
            warn_if_failed(hashes.map(drop));
        }
        Addresses::of(plan).check()?;
        let text = override_file::render(plan, &self.directory);
        if text == kept {
            return Ok(checked);
        }
        // Both drafts have the same path.
        drop(checked);
        Ok(self.checked_draft(&text).await?)
    }

    /// Writes the text under a temporary name, and has Compose read the project with it.
    async fn checked_draft(&self, text: &str) -> Result<(Draft, Validated), compose::Failure> {
        let Source {
            compose,
            files,
            target,
            ..
        } = &self.source;
        let draft = target.draft(text, files)?;
        let validated = compose.validate(&files.with(draft.path())).await?;
        Ok((draft, validated))
    }

    /// Records the plan in the cluster, the file and the engine. Returns the report on moved homes.
    pub(in crate::commands) async fn commit(
        &self,
        plan: &Plan<'_>,
        draft: Draft,
    ) -> Result<Vec<String>, Failure> {
        // Before the file: with the service in it, a repetition would no longer move the home.
        let decisions = move_homes(&self.agent, plan).await?;
        self.source.target.replace_with(draft)?;
        warn_if_failed(self.store.save(plan, &self.source.files.of_user[0]).await);
        Ok(decisions)
    }
}

/// Fails if `docker` and the agent mean different engines. An agent that does not say is no failure here.
pub(super) async fn require_own_engine(
    docker: &DockerClient,
    options: &ProjectOptions,
) -> Result<(), Failure> {
    if let Ok(agent) = Agent::of(&options.connection)
        && let Ok(EngineIdentity { identity }) = agent.engine().await
    {
        engine::require_engine(docker, &identity).await?;
    }
    Ok(())
}

/// Write errors are ignored: the work must not end with success before it is done.
pub(in crate::commands) fn warn(problems: impl IntoIterator<Item = Problem>) {
    let mut errors = Output::stderr();
    for problem in problems {
        let _ = errors.lines(&[finding::line(&problem.demoted().into(), &errors)]);
    }
}

/// For a step without which the result is still right.
pub(in crate::commands) fn warn_if_failed(outcome: Result<(), compose::Failure>) {
    warn(outcome.err().map(|failure| *Failure::from(failure).problem));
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
        let problem = objection.problem.clone();
        let finding = if is_forced {
            // The user has decided, and a remedy would read like a refusal.
            Finding {
                fix: None,
                command: None,
                ..problem.demoted().into()
            }
        } else {
            problem.into()
        };
        let mut errors = Output::stderr();
        errors.lines(&[finding::line(&finding, &errors)])?;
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
        let change = agent
            .choose_home(&service, &cluster.hostname, reason, false)
            .await?;
        lines.extend(home::report(&change.read()?, &cluster.instances));
    }
    Ok(lines)
}

async fn ask_agent(
    agent: &Agent,
    is_forced: bool,
) -> Result<(ClusterFacts, StandInDirectory), Failure> {
    let overview = agent.overview().await?;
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
    let all = agent.instances().await?;
    // The agent sees the end of a job only in Docker.
    let has_locks = directory.locks && {
        let local = agent.local().await?;
        local.sources.contains_key(SourceName::Docker.as_str())
    };
    let cluster = ClusterFacts {
        has_locks,
        engine: EngineKind::default(),
        hostname: overview.hostname,
        is_guest: overview.guest.is_some(),
        status: overview.status,
        instances: all.instances,
        inventories: Inventories::default(),
        // The meaning of `--force` depends on whether the home still works.
        homes: agent.homes(is_forced).await?,
    };
    Ok((cluster, directory))
}
