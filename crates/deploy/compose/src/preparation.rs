//! The pipeline from the user's Compose files to the override file.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
};

use api_types::{
    DockerDaemonIdentity, HomeChangeResponse, ProjectInventory, StandInMountDirectory,
};
use catalog::HomeReason;
use docker::DockerClient;
use problem::{Error, Problem};
use sys::files::draft::DraftFile;

use super::invocation::Invocation;
use crate::{
    compose_cli::{
        ComposeCli, ComposeFiles, ComposeVariables, OverrideFile, output_cache::file_fingerprint,
    },
    console::Console,
    daemon::{self, PlacementStore, store, volumes},
    data::{
        data_warnings::find_data_warnings,
        homes::{record_forced_copies, services_gaining_home},
        local::record_mounts,
    },
    deploy::DaemonClient,
    errors::DockerErrorContext as _,
    files::{Manifest, ProjectDirectory},
    options::DeployOptions,
    override_file::{
        self, addresses::StandInAddresses, recreation::plan_recreations,
        renewal::mark_outdated_stand_ins, unmanaged,
    },
    plan::{ClusterFacts, Placement, Plan},
    preflight,
    project::{LocalContainer, Project},
    rules::{FailedCheck, PreflightCheckCode},
};

/// Requests to this host's agent about the cluster. Services are identified by their cluster-wide
/// names.
#[allow(async_fn_in_trait, reason = "a command runs in one task")]
pub trait ClusterClient {
    async fn docker_daemon_identity(&self) -> Result<DockerDaemonIdentity, Error>;
    /// Fetches the cluster's state. With `probes_homes`, the agent also checks whether the hosts
    /// that hold the services' data still respond.
    async fn fetch_cluster_facts(
        &self,
        probes_homes: bool,
    ) -> Result<(ClusterFacts, StandInMountDirectory), Error>;
    async fn fetch_inventories(&self, project: &str) -> Result<ProjectInventory, Error>;
    async fn set_data_home(
        &self,
        service: &str,
        host: &str,
        reason: HomeReason,
        force: bool,
    ) -> Result<HomeChangeResponse, Error>;
}

/// The user's project, and the location of its override file.
#[derive(Debug)]
pub struct ProjectSource {
    pub docker: DockerClient,
    pub compose: ComposeCli,
    pub files: ComposeFiles,
    pub project: Project,
    pub target: OverrideFile,
    /// The project directory, if `sidecar up` uploaded the project.
    pub sent: Option<ProjectDirectory>,
}

/// The failed checks and warnings for a plan.
#[derive(Debug)]
pub struct PreflightReport {
    pub failed_checks: Vec<FailedCheck>,
    pub warnings: Vec<Problem>,
}

/// All inputs of a plan, from Compose, Docker and the agent.
#[derive(Debug)]
pub struct PlanInputs {
    pub source: ProjectSource,
    pub console: Console,
    pub cluster: ClusterFacts,
    /// The path of the stand-in directory, as the Docker daemon sees it.
    directory: String,
    containers: Vec<LocalContainer>,
    store: PlacementStore,
    previous: Option<Placement>,
    services: BTreeSet<String>,
    http: BTreeSet<String>,
    profiles: BTreeSet<String>,
    kept_tools: BTreeSet<String>,
}

impl ProjectSource {
    pub async fn find(invocation: &Invocation) -> Result<Self, Error> {
        // In a directory uploaded by `sidecar up`, omitted flags default to the values from
        // sidecar.yaml.
        let here = ProjectDirectory::find_enclosing(Path::new("."), None)?;
        if let Some(here) = &here {
            invocation
                .compose_cache
                .borrow_mut()
                .load_persisted_entries(&here.record.compose_answers);
        }
        let flagged_name = invocation.project_name.as_deref();
        let is_selected = |sent: &Manifest| {
            invocation.files.is_empty() && flagged_name.is_none_or(|name| name == sent.project)
        };
        let nothing_uploaded = Manifest::default();
        let uploaded = here
            .as_ref()
            .map(|here| &here.record.manifest)
            .filter(|manifest| is_selected(manifest))
            .unwrap_or(&nothing_uploaded);
        let or_uploaded = |flagged: &[PathBuf], recorded: &[String]| {
            if flagged.is_empty() {
                recorded.iter().map(PathBuf::from).collect()
            } else {
                flagged.to_vec()
            }
        };
        let name =
            flagged_name.or_else(|| Some(&*uploaded.project).filter(|name| !name.is_empty()));
        let mut environment = uploaded.environment.clone();
        // If a user typed the command on this host, that shell's variables override the stored
        // ones. Under `sidecar up`, the variables of the SSH session do not.
        if invocation.stage().is_none() {
            environment.0.retain(|name, _| env::var_os(name).is_none());
        }
        let env_files = or_uploaded(&invocation.env_files, &uploaded.env_files);
        let mut compose = ComposeCli::find_installed(
            name,
            &env_files,
            &environment,
            invocation.compose_cache.clone(),
        )
        .await?;
        compose.inputs = invocation
            .stage()
            .map(|_| config_file_fingerprints(uploaded));
        let variables = compose
            .query_variables(Path::new("."), &ComposeVariables::FILE_SELECTOR_VARIABLES)
            .await;
        let files =
            ComposeFiles::find(&or_uploaded(&invocation.files, &uploaded.files), &variables)?;
        let mut project = compose.read_project(&files.user_files).await?;
        let mut target = files.find_override_file(&project.name)?;
        let stored_variables = Vec::from_iter(uploaded.environment.0.keys().cloned());
        let sent = ProjectDirectory::find_enclosing(&files.absolute_directory(), here)?;
        let sent = sent.filter(|sent| sent.record.manifest.project == project.name);
        project.has_explicit_name = match &sent {
            Some(sent) => sent.record.manifest.has_explicit_name,
            None => {
                flagged_name.is_some() || variables.sets_project_name() || files.sets_project_name()
            }
        };
        let source_variables = |section: &serde_json::Value| {
            let entries = section.as_object().into_iter().flatten();
            Vec::from_iter(
                entries.filter_map(|(_, entry)| Some(entry["environment"].as_str()?.to_owned())),
            )
        };
        let mut confidential = source_variables(&project.secrets);
        confidential.extend(stored_variables);
        let config_variables = source_variables(&project.configs);
        let wanted = Vec::from_iter(
            confidential
                .iter()
                .chain(&config_variables)
                .map(String::as_str),
        );
        // Compose also reads the `.env` beside the first file.
        let directory = match &sent {
            Some(sent) if files.absolute_directory() != sent.root => files.absolute_directory(),
            _ => PathBuf::from("."),
        };
        let variables = compose.query_variables(&directory, &wanted).await;
        project.confidential_values = confidential
            .iter()
            .filter_map(|name| variables.get(name))
            .collect();
        if let Some(sent) = &sent {
            project.add_labels_from_upload(sent, |name| variables.get(name));
            target.keep_out(&project.confidential_values, &sent.root);
        }
        Ok(Self {
            docker: daemon::docker_client(),
            compose,
            files,
            project,
            target,
            sent,
        })
    }

    /// Returns a [`DaemonClient`] whose Compose commands use this override file.
    pub fn daemon_client(&self, file: &Path) -> DaemonClient {
        DaemonClient {
            project: self.project.name.clone(),
            docker: self.docker.clone(),
            compose: self
                .compose
                .command_with_files(&self.files.user_files_followed_by(file)),
            upload_directory: self.sent.as_ref().map(|sent| sent.root.clone()),
            override_file: self.target.path.clone(),
            hashes_dependencies: self.compose.hashes_dependencies,
        }
    }

    /// The Compose command prefix that reads the override file, for hints to the user.
    pub fn compose_command_prefix(&self) -> String {
        let flagged = if self.files.needs_file_flag(&self.target) {
            self.files.user_files_followed_by(&self.target.path)
        } else {
            Vec::new()
        };
        self.compose.display_prefix(&flagged)
    }
}

impl PlanInputs {
    /// Collects the inputs of a plan from Compose, Docker and the agent.
    pub async fn gather(
        mut source: ProjectSource,
        invocation: &Invocation,
        agent: &impl ClusterClient,
        console: Console,
    ) -> Result<Self, Error> {
        let ProjectSource {
            docker,
            compose,
            files,
            project,
            target,
            ..
        } = &mut source;
        require_same_daemon(docker, agent).await?;
        // Report Docker errors last. Invalid arguments and a missing agent have their own exit
        // codes, which must be returned even when Docker is down.
        let query_daemon = async {
            let containers = daemon::list_project_containers(docker, &project.name).await?;
            Ok((
                containers,
                PlacementStore::open(docker, &project.name).await?,
            ))
        };
        let from_daemon: Result<_, Error> = query_daemon.await;
        let previous = match &from_daemon {
            Ok((containers, store)) => store::last_placement(
                target.previous.clone(),
                store.placement()?,
                project,
                containers,
            ),
            Err(_) => target.previous.clone(),
        };
        let last = previous.as_ref();
        let services = invocation.selected_services(project, last, console)?;
        let http = invocation.http_mode_services(project, last)?;
        // The effect of `--force` depends on whether the host with a service's data still responds,
        // so probe those hosts.
        let (mut cluster, directory) = agent.fetch_cluster_facts(invocation.options.force).await?;
        let (containers, store) = from_daemon?;
        // A Docker socket proxy may reject this request.
        cluster.daemon = docker
            .daemon_info()
            .await
            .unwrap_or_default()
            .daemon_variant();
        let has_instance = |name: &str| {
            let mut instances = cluster.instances_of(project.cluster_wide_name(name));
            instances.any(|instance| !instance.is_removed_by_live_host())
        };
        let may_have_finished = project.services.iter().any(|(name, service)| {
            service.profiles.is_empty()
                && !services.contains(name)
                && !project.is_job(name)
                && project.may_run_to_completion(name)
                && !has_instance(name)
        });
        let has_lost_home = last.iter().flat_map(|last| &last.services).any(|name| {
            let home = cluster.homes.for_service(&project.cluster_wide_name(name));
            home.is_some_and(|home| {
                home.host != cluster.hostname && home.reason == HomeReason::Command
            })
        });
        if may_have_finished
            || has_lost_home
            || last.is_none_or(|last| !services.is_subset(&last.services))
        {
            cluster.inventories = agent.fetch_inventories(&project.name).await?;
        }
        daemon::add_external_subnets(docker, project).await;
        let directory = daemon::stand_in_dir_on_host(docker, &directory).await?;
        console.warn(
            volumes::scan_mounts_for_data(
                docker,
                project,
                &services,
                last,
                &containers,
                invocation.stage(),
            )
            .await?,
        );
        let profiles = invocation.effective_profiles(last);
        compose.profiles.clone_from(&profiles);
        let active = compose.active_services(project, files, &profiles).await;
        let kept_tools =
            unmanaged::mark_profile_services(project, &active, &services, last, &containers);
        Ok(Self {
            source,
            console,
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

    /// Fails if the agent does not support deploys. A guest has no instances, so it needs no such
    /// support.
    pub fn require_deploy_support(&self) -> Result<(), Error> {
        if self.cluster.has_locks || self.cluster.is_guest {
            return Ok(());
        }
        let problem = Problem::failed(
            "agent",
            "the running sidecar agent does not support deploys",
        )
        .with_cause("it does not watch Docker")
        .with_remedy("restart the agent with this version, and with `docker` in SIDECAR_DISCOVERY");
        Err(problem.into())
    }

    /// Builds the plan, which decides for each service whether it runs on this host or gets a
    /// stand-in. Fails if the plan would lose a service's data or split it across hosts.
    pub fn plan(&self, invocation: &Invocation) -> Result<Plan<'_>, Error> {
        let (mut plan, mut report) = self.plan_and_check(invocation)?;
        let (options, console) = (&invocation.options, self.console);
        if plan.stage.is_some() {
            // `sidecar up` has already checked where the services will finally run, and printed the
            // warnings. Partway through the deploy, services that share files may be on different
            // hosts for a while, so drop a failed `Separation` check. Keep it only if the user has
            // overridden it, so that the override is recorded.
            report.failed_checks.retain(|FailedCheck { id, .. }| {
                id.code != PreflightCheckCode::Separation
                    || options.force
                    || plan.previous.was_failed_check_forced(id)
            });
            require_passed_or_forced(&mut plan, report.failed_checks, options, console)?;
        } else {
            console.warn(plan.previous.changed_files_warning(&plan.placement.files));
            console.warn(report.warnings);
            require_passed_or_forced(&mut plan, report.failed_checks, options, console)?;
            console.warn(
                find_data_warnings(&plan)
                    .into_iter()
                    .map(|warning| warning.problem),
            );
        }
        record_mounts(&mut plan);
        mark_outdated_stand_ins(&mut plan, invocation.options.renew_stand_ins);
        Ok(plan)
    }

    /// Builds the plan and runs the preflight checks, without printing anything.
    pub fn plan_and_check(
        &self,
        invocation: &Invocation,
    ) -> Result<(Plan<'_>, PreflightReport), Error> {
        let source = &self.source;
        let (files, project, target) = (&source.files, &source.project, &source.target);
        let (previous, containers) = (self.previous.as_ref(), &self.containers);
        let services = self.services.clone();
        let stage = invocation.stage().cloned();
        let mut plan = Plan::for_stage(
            project,
            services,
            previous,
            &self.cluster,
            containers,
            stage,
        );
        plan.unfinished_copies = services_with_unfinished_copies(&plan, self.source.sent.as_ref());
        preflight::check_podman_links(&plan)?;
        preflight::check_labels(&plan)?;
        plan.placement.directory = files.absolute_directory().to_str().map(str::to_owned);
        plan.placement.sets_name = self.source.sent.is_some();
        plan.placement.files = files.file_names();
        plan.placement.http.clone_from(&self.http);
        if !invocation.resets_http_mode() {
            plan.inherit_http_mode();
        }
        plan.placement.profiles = Some(self.profiles.clone());
        let is_tool = |name: &&String| plan.tools.contains(name.as_str());
        plan.placement.kept_tools = self.kept_tools.iter().filter(is_tool).cloned().collect();
        let is_passed = unmanaged::user_passes_override(target, files, &plan.previous, containers);
        plan.placement.is_passed = is_passed && files.needs_file_flag(target);
        plan.placement.was_listed = files.is_in_compose_file_variable(target)
            || (plan.previous.was_listed && !containers.is_empty());
        if invocation.reuses_selection() {
            let earlier = &plan.previous.services | &plan.previous.missing;
            plan.placement.missing = &earlier - &plan.placement.services;
        }
        let mut planned = containers.clone();
        let strays = planned.extract_if(.., |container| {
            unmanaged::is_stateful_duplicate(&plan, container)
        });
        let mut warnings: Vec<_> = strays
            .map(|stray| unmanaged::duplicate_warning(&plan, &stray))
            .collect();
        planned.retain(|container| {
            !invocation.options.remove_orphans || project.services.contains_key(&container.service)
        });
        warnings.extend(unmanaged::similar_project_warnings(&plan));
        let failed_checks = preflight::failed_checks(&plan, &planned);
        let report = PreflightReport {
            failed_checks,
            warnings,
        };
        Ok((plan, report))
    }

    /// Decides which containers keep their settings, and writes the override file under a temporary
    /// name.
    pub async fn write_draft_override(
        &self,
        plan: &mut Plan<'_>,
    ) -> Result<(DraftFile, Project), Error> {
        let kept = override_file::render_override_file(plan, &self.directory);
        let checked = self.write_validated_override(&kept).await?;
        if !self.containers.is_empty() {
            let hashes = self.source.compose.config_hashes(&checked.1).await;
            plan_recreations(plan, hashes.as_ref().unwrap_or(&BTreeMap::new()));
            self.console.warn_if_failed(hashes.map(drop));
        }
        StandInAddresses::assign(plan).require_enough()?;
        let text = override_file::render_override_file(plan, &self.directory);
        if text == kept {
            return Ok(checked);
        }
        // Delete the first draft file now, because the second one is written to the same path.
        drop(checked);
        self.write_validated_override(&text).await
    }

    /// Writes the override file under a temporary name, and validates it with Compose.
    async fn write_validated_override(&self, text: &str) -> Result<(DraftFile, Project), Error> {
        let (source, files) = (&self.source, &self.source.files);
        let draft = source.target.write_temporary_copy(text, files)?;
        let validated = source
            .compose
            .validate_override(files, draft.path(), text)
            .await?;
        Ok((draft, validated))
    }

    /// Whether this plan is already in effect, so that [`PlanInputs::persist_plan`]
    /// would change nothing. `plan` comes from the preflight checks, and `installed` is the text of
    /// the current override file.
    pub fn is_plan_already_applied(&self, mut plan: Plan<'_>, installed: &str) -> bool {
        record_mounts(&mut plan);
        // Ignore the fields that depend on where the Compose files are, since the preflight checks
        // read them from a scratch directory.
        let (next, previous) = (&mut plan.placement, &plan.previous);
        next.directory.clone_from(&previous.directory);
        next.files.clone_from(&previous.files);
        next.is_passed = previous.is_passed;
        next.was_listed = previous.was_listed;

        let has_copies = self
            .source
            .sent
            .iter()
            .any(|sent| !sent.record.copies.is_empty());
        override_file::render_override_file(&plan, &self.directory) == installed
            && self.store.has_stored_placement_of(&plan)
            && services_gaining_home(&plan).is_empty()
            && !has_copies
    }

    /// Records the plan in the cluster, the override file and Docker. Returns the services whose
    /// home (the host recorded as holding their data) is now this host.
    pub async fn persist_plan(
        &self,
        plan: &Plan<'_>,
        draft: DraftFile,
        agent: &impl ClusterClient,
    ) -> Result<Vec<HomeChangeResponse>, Error> {
        // Record the services' new homes before writing the override file. Once the file lists a
        // service, a retry after a failure would count as a repeated deploy, and a repeated deploy
        // never changes a home.
        let mut moved = Vec::new();
        for (name, reason) in services_gaining_home(plan) {
            let (service, host) = (plan.project.cluster_wide_name(name), &self.cluster.hostname);
            moved.push(agent.set_data_home(&service, host, reason, false).await?);
        }
        if let Some(mut sent) = self.source.sent.clone() {
            sent.mark_moved_data_in_use(&plan.placement.services)?;
        }
        self.source.target.replace_with(draft)?;
        for (container, policy) in plan.policies_to_restore() {
            let restored = self
                .source
                .docker
                .set_restart_policy(&container.id, &policy)
                .await;
            let what = format!("cannot restore the restart policy of {}", container.name);
            self.console.warn_if_failed(restored.context(what));
        }
        // Reopen the store, because a build may have updated it since the facts were gathered.
        let store = PlacementStore::open(&self.source.docker, &plan.project.name).await;
        let save = async { store?.save(plan, &self.source.files.user_files[0]).await };
        self.console.warn_if_failed(save.await);
        Ok(moved)
    }
}

/// Returns the fingerprints of an upload's Compose files and env files, including those that only
/// the host has.
fn config_file_fingerprints(manifest: &Manifest) -> Vec<String> {
    let sent = manifest
        .entries
        .iter()
        .filter(|entry| entry.is_setting)
        .map(|entry| &entry.path);
    sent.chain(&manifest.absent)
        .filter_map(|path| file_fingerprint(Path::new(path)))
        .collect()
}

/// Fails if `docker` and the agent use different Docker daemons. Passes if the agent does not
/// report its daemon.
pub async fn require_same_daemon(
    docker: &DockerClient,
    agent: &impl ClusterClient,
) -> Result<(), Error> {
    if let Ok(DockerDaemonIdentity { identity }) = agent.docker_daemon_identity().await {
        daemon::require_matching_daemon(docker, &identity).await?;
    }
    Ok(())
}

/// Fails if a preflight check has failed and is not overridden, either by `--force` in this run or
/// in an earlier deploy. Prints the failed checks that no earlier deploy overrode, and records the
/// overridden ones for later deploys.
fn require_passed_or_forced(
    plan: &mut Plan<'_>,
    failed_checks: Vec<FailedCheck>,
    options: &DeployOptions,
    console: Console,
) -> Result<(), Error> {
    let is_new = |check: &&FailedCheck| !plan.previous.was_failed_check_forced(&check.id);
    let new = Vec::from_iter(failed_checks.iter().filter(is_new));
    // A data check that passed in the preflight checks of `sidecar up` can fail here, if the
    // cluster has changed since then.
    let would_leave_data = !new.iter().all(|check| check.can_be_forced(options));
    let is_forced = options.force && !would_leave_data;
    // `sidecar up` has already printed the checks that it overrides.
    for &check in new.iter().filter(|_| !is_forced || plan.stage.is_none()) {
        (console.problem)(check.clone().into_problem(options));
    }
    if would_leave_data {
        return Err(Error::msg(
            "the deploy stopped, because a service would lose its data; see the error above",
        ));
    }
    if !new.is_empty() && !is_forced {
        return Err(Error::msg(
            "nothing was changed; fix the errors above, or use --force to continue anyway",
        ));
    }
    for check in failed_checks {
        plan.placement.record_check_overridden(check.id);
    }
    record_forced_copies(plan);
    Ok(())
}

/// The services for which a move left an unfinished copy on this host. Once a service has run on a
/// copy, the copy counts as real data.
fn services_with_unfinished_copies<'a>(
    plan: &Plan<'_>,
    sent: Option<&'a ProjectDirectory>,
) -> Vec<&'a str> {
    let has_run = |name: &str| {
        plan.previous.services.contains(name)
            || plan.containers_of(name).any(|own| !own.is_stand_in)
    };
    let copies = sent.iter().flat_map(|sent| &sent.record.copies);
    let services = copies.map(|copy| copy.service.as_str());
    services.filter(|name| !has_run(name)).collect()
}
