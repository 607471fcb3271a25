//! Builds and pulls the images of a deploy, before any container is touched.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
};

use discovery::docker::compose::PROJECT_LABEL;
use docker::Image;
use problem::{Error, Problem, ProblemCode};

use super::{
    build_context, build_log,
    daemon_client::DaemonClient,
    effects::{ActionOutcome, DEFAULT_PROGRESS_TASK, DaemonApi as _, ProgressReporter},
    record::StateForNextDeploy,
    snapshots,
    version::ProjectVersion,
};
use crate::{
    compose_cli::process::CommandLine,
    console::Console,
    daemon::{PlacementStore, image},
    errors::command_error,
    options::DeployOptions,
    output::{BUILD_ACTION, PULL_ACTION},
};

/// Environment variable that disables BuildKit's default attestations. With the containerd image
/// store, attestations give each build of the same files a new image ID, which would look like a
/// new version.
const NO_ATTESTATIONS_ENV_VAR: &str = "BUILDX_NO_DEFAULT_ATTESTATIONS";

/// Builds and pulls the images of a deploy. Does neither in a dry run.
pub async fn build_and_pull(
    daemon: &DaemonClient,
    version: &ProjectVersion<'_>,

    options: &DeployOptions,
    progress: &dyn ProgressReporter,
    console: Console,
) -> Result<(), Error> {
    if options.dry_run {
        return Ok(());
    }
    console.warn_if_failed(snapshots::pin_images(&daemon.docker, &version.project.name).await);
    let provider = ImagePreparer {
        daemon,
        version,
        progress,
        console,
    };
    provider
        .build_images(&services_to_build(version, options))
        .await?;
    if !options.no_build {
        provider.renew_tool_images().await;
    }
    provider.pull_images(options).await?;
    provider.pull_step_images(options).await
}

struct ImagePreparer<'a> {
    daemon: &'a DaemonClient,
    version: &'a ProjectVersion<'a>,
    progress: &'a dyn ProgressReporter,
    console: Console,
}

impl ImagePreparer<'_> {
    async fn build_images(&self, services: &[&str]) -> Result<(), Error> {
        let private =
            build_context::write_build_overrides(self.daemon, self.version.project, services)?;
        self.console
            .warn(private.iter().filter_map(|private| private.warning.clone()));
        let file = private
            .as_ref()
            .map(|private| format!("--file={}", private.file.display()));
        let arguments = Vec::from_iter(file.as_deref().into_iter().chain(["build"]));
        let mut before = BTreeMap::new();
        for name in services {
            let image = self
                .daemon
                .docker
                .inspect_image(&self.version.project.image_name(name))
                .await;
            before.extend(image.map(|image| (*name, image)));
        }
        let outcome = self.run_compose(BUILD_ACTION, &arguments, services).await;
        // Record the build even if it failed, since it may have finished some of its images.
        self.console
            .warn_if_failed(self.prune_superseded(before).await);
        outcome.map_err(|error| error.problem.with_code(ProblemCode::BuildFailed).into())
    }

    /// Builds anew the images that this host has built for services of inactive profiles, since
    /// `docker compose run` would keep using them. The deploy does not depend on them.
    async fn renew_tool_images(&self) {
        let project = self.version.project;
        let active = Vec::from_iter(self.version.services());
        for (name, service) in &project.services {
            let tag = project.image_name(name);
            if service.build.is_some()
                && !active.iter().any(|other| project.builds_image(other, &tag))
                && let Ok(image) = self.daemon.docker.inspect_image(&tag).await
                && image.label(PROJECT_LABEL) == Some(&project.name)
                && !self.was_pulled(&image).await
                && let Err(error) = self.build_images(&[name]).await
            {
                self.progress.end_action(
                    DEFAULT_PROGRESS_TASK,
                    ActionOutcome::Inconclusive("the build failed"),
                );
                let what = format!("cannot build {name}, so it keeps its previous image");
                let cause = match &*error.problem.cause {
                    "" => &error.problem.what,
                    cause => cause,
                };
                self.console
                    .warn([Problem::warning("images", what).with_cause(cause)]);
            }
        }
    }

    /// Pulls the images of `pre_start` steps, by the policy of their services.
    async fn pull_step_images(&self, options: &DeployOptions) -> Result<(), Error> {
        let version = self.version;
        for name in version
            .services()
            .filter(|name| version.replica_count(name) > 0)
        {
            let service = version.service(name);
            let images = service
                .pre_start
                .iter()
                .filter_map(|step| step.get("image")?.as_str());
            for image in BTreeSet::from_iter(images) {
                let is_provided = version.services().any(|other| {
                    version.project.image_name(other) == image
                        || version.project.builds_image(other, image)
                });
                let is_due = options.pull
                    || service.pull_policy == "always"
                    || self.daemon.docker.inspect_image(image).await.is_err();
                if is_due && !is_provided && service.pull_policy != "never" {
                    let line = CommandLine::new(&["docker", "pull", "--", image]);
                    let pulled = self.run_command(PULL_ACTION, image, &line).await;
                    pulled.map_err(|error| error.with_remedy(docker_login_hint()))?;
                }
            }
        }
        Ok(())
    }

    /// Records the images that this build superseded, and removes those superseded by earlier
    /// builds.
    async fn prune_superseded(&self, before: BTreeMap<&str, Image>) -> Result<(), Error> {
        let daemon = self.daemon;
        let mut replaced = Vec::new();
        for (name, old) in before {
            if let Some(new) = image_id(daemon, self.version, name)
                .await
                .filter(|new| *new != old.id)
            {
                replaced.push((name, old, new));
            }
        }
        if replaced.is_empty() {
            return Ok(());
        }
        let mut record = load_record(daemon).await?;
        for (name, old, new) in replaced {
            if let Some(tag) = &self.version.service(name).image {
                let is_known = record
                    .overwritten_tags
                    .get(tag)
                    .is_some_and(|id| *id == old.id || *id == new);
                if is_known || self.was_pulled(&old).await {
                    record.overwritten_tags.insert(tag.clone(), new);
                    self.console.warn((!is_known).then(|| {
                        Problem::warning(
                            "images",
                            format!("the build has replaced the registry's {tag} on this host"),
                        )
                        .with_remedy("to deploy the registry's image instead, add --no-build")
                    }));
                }
            }
            record
                .superseded_images
                .extend(record.previous_images.insert(name.to_owned(), old.id));
        }
        remove_superseded_images(daemon, &mut record).await;
        daemon.store_record(&record).await
    }

    /// Whether an image came from a registry. Normally only pulled images have a digest. With the
    /// containerd store, built images have one too, and are recognised by Compose's project label
    /// instead.
    async fn was_pulled(&self, image: &Image) -> bool {
        let has_digest = image.repo_digests.iter().flatten().next().is_some();
        let has_classic_store = async || {
            self.daemon
                .docker
                .daemon_info()
                .await
                .is_ok_and(|info| !info.has_containerd_store())
        };
        has_digest && (image.label(PROJECT_LABEL).is_none() || has_classic_store().await)
    }

    async fn pull_images(&self, options: &DeployOptions) -> Result<(), Error> {
        // Without `--policy=always`, Compose skips existing images that have
        // `pull_policy: missing`.
        const PULL_ALWAYS_ARGS: &[&str] = &["pull", "--policy=always"];
        let services = services_to_pull(self.daemon, self.version, options).await;
        let outcome = self
            .run_compose(
                PULL_ACTION,
                if options.pull {
                    PULL_ALWAYS_ARGS
                } else {
                    &["pull"]
                },
                &services,
            )
            .await;
        outcome.map_err(|error| error.with_remedy(docker_login_hint()))?;
        if !options.no_build {
            return Ok(());
        }
        // Warn about images that are still missing: Compose ignores a failed pull if it could build
        // the image instead.
        for name in services {
            if image_id(self.daemon, self.version, name).await.is_none() {
                let warning =
                    Problem::warning("images", format!("cannot pull the image of {name}"));
                self.console
                    .warn([warning.with_remedy(docker_login_hint())]);
            }
        }
        let tags = load_record(self.daemon).await?.overwritten_tags;
        // Pull again the tags that a local build has overwritten. If that fails, the built image
        // can still run, so the failure only causes the warning below.
        if self
            .run_compose(
                PULL_ACTION,
                PULL_ALWAYS_ARGS,
                &self.overwritten_services(&tags).await,
            )
            .await
            .is_err()
        {
            self.progress
                .end_action(DEFAULT_PROGRESS_TASK, ActionOutcome::Failed);
        }
        for name in self.overwritten_services(&tags).await {
            let what = format!(
                "{name} keeps the image that was built on this host, because the pull did not replace it"
            );
            self.console
                .warn([Problem::warning("images", what).with_remedy(docker_login_hint())]);
        }
        Ok(())
    }

    /// Returns the services whose pulled image is still overwritten by a local build, and that
    /// allow a pull. `tags` maps each overwritten tag to the ID of the built image.
    async fn overwritten_services(&self, tags: &BTreeMap<String, String>) -> Vec<&str> {
        let mut services = Vec::new();
        for name in self
            .version
            .services()
            .filter(|name| self.version.replica_count(name) > 0)
        {
            let service = self.version.service(name);
            if let Some(built) = service.image.as_ref().and_then(|tag| tags.get(tag))
                && service.pull_policy != "never"
                && image_id(self.daemon, self.version, name).await.as_ref() == Some(built)
            {
                services.push(name);
            }
        }
        services
    }

    /// Runs Compose's `build` or `pull`.
    async fn run_compose(
        &self,
        action: &str,
        arguments: &[&str],
        services: &[&str],
    ) -> Result<(), Error> {
        if services.is_empty() {
            return Ok(());
        }
        // Warn about unset variables only outside `sidecar up`. That command has already warned
        // about them, naming only those that are safe to print.
        if self.version.plan.stage.is_none() && !self.version.project.unset_variables.is_empty() {
            let warning =
                Problem::warning("variables", "the project uses a variable that is not set");
            self.console.warn([
                warning.with_remedy("to see its name, run `docker compose config --quiet`")
            ]);
        }
        let line = self.daemon.compose_command(arguments).with_args(services);
        self.run_command(action, &services.join(", "), &line).await
    }

    async fn run_command(
        &self,
        action: &str,
        subject: &str,
        line: &CommandLine,
    ) -> Result<(), Error> {
        self.progress
            .begin_action(DEFAULT_PROGRESS_TASK, subject, action);
        let mut command = line.to_command();

        if env::var_os(NO_ATTESTATIONS_ENV_VAR).is_none() {
            command.env(NO_ATTESTATIONS_ENV_VAR, "1");
        }
        let cause =
            match build_log::run_with_buffered_output(command, self.progress, self.console).await {
                Ok(status) if status.success() => {
                    self.progress
                        .end_action(DEFAULT_PROGRESS_TASK, ActionOutcome::Done);
                    return Ok(());
                }
                Ok(status) => format!("Compose failed ({status}); see its output above"),
                Err(error) => format!("cannot run Compose: {error}"),
            };
        Err(command_error(
            &format!("cannot {action} the images, so nothing was changed"),
            &cause,
        ))
    }
}

/// Returns a hint to run `docker login` as the user who runs the deploy. The user matters because
/// logins are per user, and some deploys run as root.
fn docker_login_hint() -> String {
    let login = match (rustix::process::geteuid().is_root(), env::var("USER")) {
        (true, _) if env::var_os("SUDO_USER").is_some() => {
            "`sudo docker login`, since this deploy runs as root,".to_owned()
        }
        (true, _) => "`docker login` as root".to_owned(),
        (false, Ok(user)) => format!("`docker login` as {user}"),
        (false, Err(_)) => "`docker login` without sudo".to_owned(),
    };
    format!("if the registry has denied access, run {login} on the host")
}

/// The services whose images are built.
pub fn services_to_build<'a>(
    version: &ProjectVersion<'a>,
    options: &DeployOptions,
) -> Vec<&'a str> {
    let services = version.services();
    Vec::from_iter(
        services.filter(|name| !options.no_build && version.service(name).build.is_some()),
    )
}

/// The services whose images are pulled. Call this after the build, because a build may also create
/// the image that another service uses.
pub async fn services_to_pull<'a>(
    daemon: &DaemonClient,
    version: &ProjectVersion<'a>,
    options: &DeployOptions,
) -> Vec<&'a str> {
    let built = services_to_build(version, options);
    let image_of = |name: &str| version.service(name).image.as_deref();
    let (mut pulled, mut if_missing) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for name in version
        .services()
        .filter(|name| version.replica_count(name) > 0)
    {
        let Some(image) = image_of(name).filter(|image| *image != image::STAND_IN_IMAGE) else {
            continue;
        };
        let is_made_here = built
            .iter()
            .any(|builder| version.project.builds_image(builder, image));
        match version.service(name).pull_policy.as_str() {
            _ if is_made_here => {}
            "never" => {}
            "" | "missing" | "if_not_present" | "build" if !options.pull => {
                if_missing.entry(image).or_default().push(name);
            }
            _ => pulled.push(name),
        }
    }
    for (image, users) in if_missing {
        if daemon.docker.inspect_image(image).await.is_err() {
            pulled.extend(users);
        }
    }
    pulled
}

/// The ID of the image that a new container of a service would use; `None` if Docker does not have
/// it.
pub(super) async fn image_id(
    daemon: &DaemonClient,
    version: &ProjectVersion<'_>,
    name: &str,
) -> Option<String> {
    let image = daemon
        .docker
        .inspect_image(&version.project.image_name(name))
        .await;
    Some(image.ok()?.id)
}

async fn load_record(daemon: &DaemonClient) -> Result<StateForNextDeploy, Error> {
    let store = PlacementStore::open(&daemon.docker, &daemon.project).await?;
    Ok(StateForNextDeploy::read(
        store.stored_placement_body(),
        &snapshots::list_snapshots(&daemon.docker, &daemon.project).await?,
    ))
}

/// Removes the old images that later builds have superseded. If a container still uses one, its
/// removal is tried again after the next build.
///
/// Also updates the list of tags whose pulled image was overwritten by a local build: a tag is
/// dropped from it once it no longer points to the built image.
async fn remove_superseded_images(daemon: &DaemonClient, record: &mut StateForNextDeploy) {
    let docker = &daemon.docker;
    for (tag, id) in std::mem::take(&mut record.overwritten_tags) {
        if docker
            .inspect_image(&tag)
            .await
            .is_ok_and(|image| image.id == id)
        {
            record.overwritten_tags.insert(tag, id);
        }
    }
    for id in std::mem::take(&mut record.superseded_images) {
        let is_previous = record
            .previous_images
            .values()
            .any(|previous| *previous == id);
        let is_garbage = !is_previous
            && docker
                .inspect_image(&id)
                .await
                .is_ok_and(|image| !image.is_tagged());
        if is_garbage && docker.remove_unused_image(&id).await.is_err() {
            record.superseded_images.insert(id);
        }
    }
}
