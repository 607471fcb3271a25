//! The uploaded files on this host, and the `deploy` child processes that use them.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, io,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use compose::{
    compose_cli::OutputCache,
    deploy::{lock, logs},
    files::{
        Manifest, MountedFileUpdatePhase, ProjectDirectory, ScratchDirectory, Upload,
        content::{blob_id_or_size, make_private_directory},
        keep_state_outside,
        scratch::MIRROR_SUBDIRECTORY,
    },
    options::DeployStageKind,
    project::hooks::ServiceHooks,
};
use deploy_state::{DeployEvent, DesiredDeployState, ProjectRevision};
use problem::Error;
use serde::{Deserialize, Serialize};

use super::{
    description::PROJECTS_DIRECTORY,
    history,
    machine::{MemberAgent, SessionContext},
    observation::ProjectStateSnapshot,
    preflight::PrepareResponse,
};
use crate::{
    messages::{
        HostDescription, HostOnlyFile, HostReport, ImageVariableHistory, RemainingHostDeployWork,
        Request, Service, SessionOptions, StageRequest,
    },
    transport::{Frame, SessionInput},
};

/// The input of a child process that runs the preflight checks or one batch of deploy steps. After
/// a successful batch, the process returns the updated cache of Compose output.
#[derive(Debug, Serialize, Deserialize)]
pub struct StageProcessRequest {
    pub request: StageRequest,
    pub answers: OutputCache,
    /// Whether the user has a terminal; see [`SessionOptions::has_terminal`].
    pub has_terminal: bool,
}

pub(super) struct HostDeployment {
    /// The child process that ran the preflight checks. It stays alive to build the images.
    preflight_child: Option<Child>,
    pub(super) upload: Upload,
    /// The path of a preview that shows the project directory as it will be after the upload. The
    /// preview is inside the scratch directory.
    view: PathBuf,
    /// The login user's home directory.
    pub(super) home: PathBuf,
    /// The services that the preflight check reported.
    services: Vec<Service>,
    is_override_outdated: bool,
    pub(super) compose_cache: OutputCache,
    /// The IDs of the containers to replace; see
    /// [`DeployStage::outdated`](compose::options::DeployStage::outdated).
    outdated: Option<BTreeSet<String>>,
    /// The state of the host and the cluster just before the preflight checks.
    preflight_snapshot: Option<ProjectStateSnapshot>,
    /// Whether the preflight checks found nothing to do on this host, and this session has changed
    /// nothing since.
    is_settled: bool,
    /// The desired state that the build step computed. It is kept here until the deploy begins, and
    /// then sent to the agent.
    desired_state: Option<DesiredDeployState>,
    /// Whether the agent has recorded the desired state.
    pub(super) is_tracked: bool,

    rollout_mark: Option<UnixDatagram>,
    secrets: Vec<String>,
    pub(super) hooks: BTreeMap<String, ServiceHooks>,
}

impl HostDeployment {
    pub(super) fn receive_upload(
        session_options: &SessionOptions,
        host: &HostDescription,
        manifest: Manifest,
        input: &SessionInput,
    ) -> Result<Self, Error> {
        // Include a hash of the host's name, because hosts may share a home directory, as with NFS.
        let name = format!(
            ".sidecar-up-{}-{:x}",
            session_options.project,
            sys::fnv1a(host.name.bytes())
        );
        let scratch = ScratchDirectory::create(Path::new(&session_options.home).join(name))?;

        let upload = Upload::begin(Path::new(&host.directory), scratch, manifest)?;
        let lacking = upload.files_missing_on_host();
        let paths: Vec<_> = lacking
            .iter()
            .map(|entry| upload.path_in_checkout(entry))
            .collect();
        Frame::from_message(&paths).write(&mut io::stdout())?;
        for entry in lacking {
            upload.receive_file(entry, &mut input.stream_reader())?;
        }
        let view = upload.build_preview()?;
        upload
            .scratch
            .mirror_directory(&upload.directory.root.join(&session_options.base))?;
        Ok(Self {
            preflight_child: None,
            home: session_options.home.clone().into(),
            view,
            upload,
            services: Vec::new(),
            is_override_outdated: false,
            compose_cache: OutputCache::default(),
            outdated: None,
            preflight_snapshot: None,
            is_settled: false,
            desired_state: None,
            is_tracked: false,

            rollout_mark: None,
            secrets: Vec::new(),
            hooks: BTreeMap::new(),
        })
    }

    pub(super) async fn run_preflight(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        request: StageRequest,
        host: &HostDescription,
        input: &SessionInput,
    ) -> Result<HostReport, Error> {
        self.is_settled = false;
        self.preflight_snapshot = ProjectStateSnapshot::take(context).await;
        self.upload.commit.clone_from(&request.commit);
        let request_frame = self.stage_request_frame(context, request);
        let child = self.preflight_child.insert(spawn_deploy_child(
            &self.view,
            Some(&self.upload.scratch.path),
        )?);
        input.terminate_child_on_close(child);
        let mut report: HostReport = exchange_with_child(child, &request_frame)?
            .into_message()
            .map_err(|error| self.strip_scratch_paths(error))?;
        let chosen: Vec<_> = report
            .services
            .iter()
            .filter(|service| service.is_local)
            .map(|service| &*service.name)
            .collect();
        let running: Vec<_> = host.services.iter().map(String::as_str).collect();
        // Plan the file changes only in the first preflight check. The check is repeated after the
        // host joins the cluster, but joining does not affect the files.
        if self.services.is_empty() {
            report.conflicts = self
                .upload
                .plan_file_changes(&report.mounts, &chosen, &running);
        }
        report.deletions = self.upload.paths_to_delete().collect();
        report.dropped_includes = self.upload.no_longer_included_paths();
        report
            .mounts
            .retain(|mount| chosen.contains(&&*mount.service));
        let sent = &self.upload.directory.record.manifest;
        report.stored_variables = self
            .upload
            .directory
            .record
            .all_stored_variables()
            .value_hashes();
        let sender = |path| sent.entry(path)?.sender.clone();
        report.own_files = self
            .upload
            .host_only_files()
            .map(|(path, content)| HostOnlyFile {
                path: path.clone(),
                content_id: content.id,
                sender: sender(path).unwrap_or_default(),
            })
            .collect();
        self.services.clone_from(&report.services);
        Ok(report)
    }

    pub(super) fn prepare_images(
        &mut self,
        input: &SessionInput,
    ) -> Result<RemainingHostDeployWork, Error> {
        if self.services.iter().any(|service| service.is_built) {
            self.upload.copy_to_scratch()?;
        }
        let mut child = self.preflight_child.take().ok_or_else(|| {
            io::Error::other("protocol error: a build was requested before the preflight checks")
        })?;
        let response = exchange_with_child(&mut child, &Frame::from_message(&Request::Prepare));
        input.wait_for_child(child)?;
        let PrepareResponse {
            work,
            desired_state,
            secrets,
            hooks,
            answers,
            outdated,
            is_settled,
        } = response?
            .into_message()
            .map_err(|error| self.strip_scratch_paths(error))?;
        self.is_override_outdated = work.is_override_outdated;
        self.desired_state = Some(desired_state);
        self.secrets = secrets;
        self.hooks = hooks;
        self.compose_cache = answers;
        self.outdated = Some(outdated);
        self.is_settled = is_settled;
        Ok(work)
    }

    fn stage_request_frame(
        &self,
        context: &SessionContext<impl MemberAgent>,
        request: StageRequest,
    ) -> Frame {
        Frame::from_message(&StageProcessRequest {
            request,
            answers: self.compose_cache.clone(),
            has_terminal: context.options.has_terminal,
        })
    }

    pub(super) async fn image_history(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        variables: &[String],
    ) -> ImageVariableHistory {
        history::load_image_history(context, &mut self.upload, variables).await
    }

    /// Asks the agent to record this deploy's desired state. Only the first call has an effect.
    pub(super) async fn record_desired_state(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        revision: ProjectRevision,
        hosts: Vec<String>,
    ) {
        if let Some(desired_state) = self.desired_state.take() {
            let (project, revision) = (&context.options.project, Some(revision));
            self.rollout_mark = lock::mark_rollout_in_progress(project);
            self.is_tracked = context
                .agent
                .begin_deploy(
                    project,
                    DesiredDeployState {
                        revision,
                        hosts,
                        ..desired_state
                    },
                )
                .await;
        }
    }

    pub(super) async fn last_log_lines(
        &self,
        context: &SessionContext<impl MemberAgent>,
        id: &str,
    ) -> Vec<String> {
        logs::redact_secrets(logs::last_lines(&context.docker, id).await, &self.secrets)
    }

    /// A service as the preflight checks have reported it.
    pub(super) fn service(&self, name: &str) -> Result<&Service, Error> {
        let found = self.services.iter().find(|service| service.name == name);
        found.ok_or_else(|| Error::msg(format!("the project has no service {name}")))
    }

    /// Returns the content ID that each path will have after the upload. Relative paths start at
    /// the project directory.
    pub(super) fn content_ids_after_upload(&self, paths: &[PathBuf]) -> Vec<Option<String>> {
        let root = &self.upload.directory.root;
        let next = |path: &PathBuf| self.view.join(path.strip_prefix(root).unwrap_or(path));
        paths
            .iter()
            .map(|path| blob_id_or_size(&next(path)))
            .collect()
    }

    /// Removes the scratch directory's prefix from an error, so that it shows the paths that the
    /// user knows.
    fn strip_scratch_paths(&self, mut error: Error) -> Error {
        let view = self.upload.scratch.path.join(MIRROR_SUBDIRECTORY);
        error.problem.cause = error.problem.cause.replace(&*view.to_string_lossy(), "");
        if error.problem.cause.contains("no such file") {
            return error
                .with_remedy("add the missing file to your checkout, or create it on the host");
        }
        error
    }

    /// Writes the uploaded files to the project directory if that has not happened yet, and returns
    /// the directory. This is deferred until the host has something to deploy, so the host keeps
    /// its old files until then.
    pub(super) fn install_uploaded_files(&mut self) -> io::Result<ProjectDirectory> {
        // Keep the parent directory private: secrets are often world-readable, so that a
        // container's user can open them.
        let parent = self.upload.directory.root.parent();
        if let Some(projects) = parent.filter(|parent| parent.ends_with(PROJECTS_DIRECTORY)) {
            make_private_directory(projects)?;
        }
        keep_state_outside(&self.upload.directory.root, &self.home)?;
        self.upload.write_to_project()?;
        ProjectDirectory::open(&self.upload.directory.root)
    }

    pub(super) async fn run_stage(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        mut request: StageRequest,
        input: &SessionInput,
    ) -> Result<(), Error> {
        let directory = self.install_uploaded_files()?;
        if request.stage.kind == DeployStageKind::Remove && self.can_skip_final_stage(context).await
        {
            return Ok(());
        }
        self.is_settled = false;
        self.is_override_outdated = false;
        let outdated = self.outdated.take();
        request.stage.outdated.clone_from(&outdated);
        request.stage.is_tracked = self.is_tracked;
        let mut child = spawn_deploy_child(&directory.root, None)?;
        input.terminate_child_on_close(&child);
        let response = exchange_with_child(&mut child, &self.stage_request_frame(context, request));
        input.wait_for_child(child)?;
        self.compose_cache = response?.into_message()?;
        self.outdated = outdated;
        Ok(())
    }

    /// Whether the last batch of deploy steps can be skipped on this host. It can if the preflight
    /// checks found nothing to do, and neither the host nor the cluster has changed since.
    async fn can_skip_final_stage(&self, context: &SessionContext<impl MemberAgent>) -> bool {
        self.is_settled
            && self.preflight_snapshot.is_some()
            && self.preflight_snapshot == ProjectStateSnapshot::take(context).await
    }

    pub(super) async fn finish_deploy(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        request: &StageRequest,
        input: &SessionInput,
    ) -> Result<(), Error> {
        // Run the last part of a deploy once more, so that the override file is regenerated from
        // the new files.
        if self.upload.has_unwritten_changes() || self.is_override_outdated {
            let mut last = request.clone();
            last.stage.kind = DeployStageKind::Remove;
            self.run_stage(context, last, input).await?;
        }
        self.install_uploaded_files()?
            .update_mounted_files(MountedFileUpdatePhase::Success, None)?;

        let (agent, project) = (&context.agent, &context.options.project);
        if self.is_tracked {
            agent
                .report_deploy_event(project, DeployEvent::Finished)
                .await;
        }
        Ok(())
    }

    /// Tells the agent that the deploy has succeeded, including the final verification of all
    /// services.
    pub(super) async fn report_success(
        &self,
        context: &SessionContext<impl MemberAgent>,
        covers_all_hosts: bool,
    ) {
        if self.is_tracked {
            let event = DeployEvent::Succeeded { covers_all_hosts };
            let project = &context.options.project;
            context.agent.report_deploy_event(project, event).await;
        }
    }
}

impl Drop for HostDeployment {
    /// Closes the check process's stdin and waits for it to exit, since it uses files in the
    /// scratch directory.
    fn drop(&mut self) {
        if let Some(child) = &mut self.preflight_child {
            let _ = child.wait();
        }
    }
}

fn spawn_deploy_child(directory: &Path, scratch: Option<&Path>) -> io::Result<Child> {
    let mut command = Command::new(env::current_exe()?);
    command.arg("deploy-part").args(scratch);
    // Set `PWD` too: Compose derives its paths from it, and many Compose files use `${PWD}`.
    command.current_dir(directory).env("PWD", directory);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
}

fn exchange_with_child(child: &mut Child, request_frame: &Frame) -> io::Result<Frame> {
    let response = request_frame
        .write(child.stdin.as_mut().expect("it is piped"))
        .and_then(|()| Frame::read(child.stdout.as_mut().expect("it is piped")));
    response.map_err(|_| {
        io::Error::other(
            "the deploy process on the host exited unexpectedly; run the command again",
        )
    })
}
