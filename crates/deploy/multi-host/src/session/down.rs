//! This host's part of `sidecar down`.

use std::{
    env,
    path::{Path, PathBuf},
};

use compose::{
    daemon::{PlacementStore, list_volumes},
    deploy::snapshots,
    files::{ProjectDirectory, STATE_DIRECTORY},
    invocation::Invocation,
    preparation::ProjectSource,
    project::{Project, contents::is_empty_bind},
    rules::teardown::{VolumeDeclaration, VolumeDeclarations, VolumeName},
};
use deploy_state::DeployEvent;
use discovery::docker::compose::PROJECT_LABEL;
use docker::DockerClient;
use problem::{Error, Problem};

use super::{
    description::default_project_directory,
    machine::{MemberAgent, SessionContext},
    removal::{ProjectRemoval, VolumeRemovalPolicy},
};
use crate::{
    messages::{HostDescription, SessionOptions, TeardownPlan},
    project::{ComposeReferences, SidecarYamlSettings},
};

pub(super) struct HostTeardown {
    pub(super) removal: ProjectRemoval,
    /// The deployed project's files; `None` if they are gone or unreadable.
    source: Option<ProjectSource>,
    removes_volumes: bool,
}

impl HostTeardown {
    pub(super) async fn plan(
        context: &SessionContext<impl MemberAgent>,
        host: &HostDescription,
        removes_volumes: bool,
        of_checkout: Option<VolumeDeclarations>,
    ) -> Result<Self, Error> {
        let (options, docker, agent) = (&context.options, &context.docker, &context.agent);
        let mut source = load_deployed_project(options, host).await;
        let project = source
            .as_mut()
            .map(|source| std::mem::take(&mut source.project))
            .unwrap_or_default();
        let services: Vec<_> = project
            .services
            .keys()
            .map(|name| project.cluster_wide_name(name))
            .collect();
        let files = Vec::from_iter(of_checkout.into_iter().chain(deployed_volumes(
            options,
            host,
            source.is_ok().then_some(&project),
        )));
        let volumes = if removes_volumes {
            VolumeRemovalPolicy::Delete(&files)
        } else {
            VolumeRemovalPolicy::Keep
        };
        let mut removal = ProjectRemoval::plan(docker, &options.project, project, volumes).await?;
        let teardown = &mut removal.teardown;
        if let Err(error) = &source
            && !(teardown.services.is_empty() && teardown.volumes.is_empty())
        {
            let what = format!(
                "cannot read the Compose file in {}, so sidecar finds what to remove by the \
                 project's Docker labels",
                host.directory
            );
            teardown
                .warnings
                .push(Problem::warning("down", what).with_cause(error));
        }
        // Match by the `PROJECT/` prefix too, in order to find services that are no longer in the
        // Compose file.
        let is_own = |name: &String| {
            services.contains(name)
                || name
                    .split_once('/')
                    .is_some_and(|(project, _)| project == options.project)
        };
        if let Ok(all) = agent.instances().await {
            let running = all
                .into_iter()
                .filter(|instance| is_own(&instance.name) && !instance.is_tombstone());
            teardown
                .members
                .extend(running.map(|instance| instance.hostname));
        }
        if removes_volumes {
            let homes = agent.homes().await?.homes;
            for home in homes.into_iter().filter(|home| is_own(&home.service)) {
                // Keep the home record of a service whose data is on a skipped host, since that
                // data stays too.
                teardown
                    .homes
                    .extend((home.host == host.name).then_some(home.service));
                teardown.members.push(home.host);
            }
        }
        Ok(Self {
            removal,
            source: source.ok(),
            removes_volumes,
        })
    }

    pub(super) fn teardown_plan(&self) -> &TeardownPlan {
        &self.removal.teardown
    }

    pub(super) async fn finish_teardown(
        &self,
        context: &SessionContext<impl MemberAgent>,
    ) -> Result<(), Error> {
        // Report that the command covered all hosts, even if it skipped some. The skipped hosts no
        // longer belong to the project either.
        let succeeded = DeployEvent::Succeeded {
            covers_all_hosts: true,
        };
        for event in [DeployEvent::Withdrawn, succeeded] {
            let project = &context.options.project;
            context.agent.report_deploy_event(project, event).await;
        }
        self.removal.remove_remaining().await?;
        let released = snapshots::unpin_images(&context.docker).await;
        context.console.warn_if_failed(released);
        if self.removes_volumes {
            self.shrink_placement(&context.docker, &context.options)
                .await?;
        }
        for service in &self.teardown_plan().homes {
            context.agent.forget_home(service).await?;
        }
        Ok(())
    }

    /// After `down --volumes`, trims the host's stored record of the project's services. It keeps
    /// only what a later `up` needs to find the project's directory and its bind mounts.
    async fn shrink_placement(
        &self,
        docker: &DockerClient,
        options: &SessionOptions,
    ) -> Result<(), Error> {
        let store = PlacementStore::open(docker, &options.project).await?;
        let in_file = self
            .source
            .as_ref()
            .and_then(|source| source.target.previous.clone());
        let Some(placement) = store.placement()?.or(in_file) else {
            return Ok(());
        };
        let remaining = list_volumes(docker, &[]).await?;
        let placement = placement.retain_with_data(&remaining, is_empty_bind);
        // Keep the override file: it sets the project name, so that plain Compose does not act on
        // the project named in the Compose file.
        if let Some(ProjectSource { target, files, .. }) = &self.source
            && target.previous.is_some()
        {
            target.replace_with(target.write_temporary_copy(
                &(placement.override_file_header() + "services: {}\n"),
                files,
            )?)?;
        }
        let is_default = |directory: &String| {
            Path::new(directory).starts_with(default_project_directory(options))
        };
        // Keep the host's stored record of the project's services while the project has a volume.
        // Without that record, other hosts would mistake the volume for the current data of a
        // project run by plain Compose.
        let has_volume = remaining
            .iter()
            .any(|volume| volume.label(PROJECT_LABEL) == Some(&options.project));
        if !has_volume
            && placement.services.is_empty()
            && placement.directory.as_ref().is_none_or(is_default)
        {
            Ok(store.clear().await?)
        } else {
            Ok(store.store_without_records(&placement).await?)
        }
    }
}

/// Loads the project from the files that were last deployed to this host. The laptop's checkout may
/// have changed since then.
async fn load_deployed_project(
    options: &SessionOptions,
    host: &HostDescription,
) -> Result<ProjectSource, Error> {
    env::set_current_dir(working_directory(options, host))?;
    ProjectSource::find(&Invocation::for_project(&options.project)).await
}

fn working_directory(options: &SessionOptions, host: &HostDescription) -> PathBuf {
    let root = Path::new(&host.directory);
    if root.join(STATE_DIRECTORY).exists() {
        root.to_owned()
    } else {
        root.join(&options.base)
    }
}

/// Returns the volumes that the deployed Compose files declare, by parsing those files and merging
/// in `project`. `project` is Compose's own output. It has the exact volume names, but omits
/// volumes that no service mounts, and is `None` if even one env file is missing.
fn deployed_volumes(
    options: &SessionOptions,
    host: &HostDescription,
    project: Option<&Project>,
) -> Option<VolumeDeclarations> {
    let root = working_directory(options, host);
    let mut settings = SidecarYamlSettings::default();
    settings.name = Some(options.project.clone());
    if let Ok(directory) = ProjectDirectory::open(&root) {
        settings.files = directory.record.manifest.files;
        settings.env_files = directory.record.manifest.env_files;
    }
    let parsed = ComposeReferences::find(&root, &settings, &|_| true)
        .ok()
        .map(|references| references.volumes);
    let Some(project) = project else {
        return parsed;
    };
    let mut volumes = parsed.unwrap_or_default().volumes;
    for (key, volume) in &project.volumes {
        let name = volume
            .name
            .clone()
            .map_or(VolumeName::Derived, VolumeName::Fixed);
        volumes.insert(
            key.clone(),
            VolumeDeclaration {
                name,
                is_external: volume.external,
            },
        );
    }
    Some(VolumeDeclarations {
        volumes,
        is_incomplete: false,
    })
}
