//! The images of a release. They are complete before any container is touched.

use std::{collections::BTreeMap, env, io, process::Stdio};

use problem::{Code, Error};

use super::{
    effects::{Ending, Engine as _, ONLY_TASK, Progress},
    engine::DockerEngine,
    record::Record,
    release::Release,
    snapshots,
};
use crate::{
    console::Console,
    engine::{Store, image},
    errors::program_error,
    options::DeployOptions,
};

/// With the containerd store, the default attestation gives each build of the same files another ID, which looks like a release.
const NO_ATTESTATIONS: &str = "BUILDX_NO_DEFAULT_ATTESTATIONS";

/// Builds and pulls the images, except in a dry run.
pub async fn provide(
    engine: &DockerEngine,
    release: &Release<'_>,

    options: &DeployOptions,
    progress: &dyn Progress,
    console: Console,
) -> Result<(), Error> {
    if options.dry_run {
        return Ok(());
    }
    console.warn_if_failed(snapshots::keep_images(&engine.docker, &release.project.name).await);
    let provide = async |action: &[&str], services: &[&str]| {
        if !services.is_empty() {
            progress.begin_with_output(&services.join(", "), action[0]);
            run_compose(engine, action, services).await?;
            progress.end(ONLY_TASK, Ending::Done);
        }
        Ok::<_, Error>(())
    };
    let built = built(release, options);
    let before = image_ids(engine, release, &built).await;
    let outcome = provide(&["build"], &built).await;
    // A failed build may have finished some of its images.
    let after = image_ids(engine, release, &built).await;
    console.warn_if_failed(remove_superseded(engine, before, after).await);
    outcome.map_err(|error| error.problem.coded(Code::BuildFailed))?;
    // By itself, Compose leaves out an image with `pull_policy: missing` that the engine has.
    let mut pull = vec!["pull"];
    pull.extend(options.pull.then_some("--policy=always"));
    provide(&pull, &pulled(engine, release, options).await).await
}

/// The services whose images are built.
pub fn built<'a>(release: &Release<'a>, options: &DeployOptions) -> Vec<&'a str> {
    let services = release.services();
    Vec::from_iter(
        services.filter(|name| !options.no_build && release.service(name).build.is_some()),
    )
}

/// The services whose images are pulled. Call it after the build, which may make the images of other services.
pub async fn pulled<'a>(
    engine: &DockerEngine,
    release: &Release<'a>,
    options: &DeployOptions,
) -> Vec<&'a str> {
    let built = built(release, options);
    let image_of = |name: &str| release.service(name).image.as_deref();
    let (mut pulled, mut if_missing) = (Vec::new(), Vec::new());
    for name in release.services().filter(|name| release.replicas(name) > 0) {
        let Some(image) = image_of(name).filter(|image| *image != image::NAME) else {
            continue;
        };
        let is_made_here = built
            .iter()
            .any(|builder| release.project.builds_image(builder, image));
        match release.service(name).pull_policy.as_str() {
            _ if is_made_here => {}
            "never" => {}
            "" | "missing" | "if_not_present" | "build" if !options.pull => {
                if_missing.push((name, image));
            }
            _ => pulled.push(name),
        }
    }
    for (name, image) in if_missing {
        if engine.docker.image(image).await.is_err() {
            pulled.push(name);
        }
    }
    pulled
}

/// Runs Compose's `build` or `pull`. Its output goes to standard error, and it has no time limit.
async fn run_compose(
    engine: &DockerEngine,
    action: &[&str],
    services: &[&str],
) -> Result<(), Error> {
    let mut command = engine.compose_for_user(action).with(services).command();
    command
        .stdin(Stdio::null())
        .stdout(io::stderr())
        .stderr(io::stderr());
    if env::var_os(NO_ATTESTATIONS).is_none() {
        command.env(NO_ATTESTATIONS, "1");
    }
    let cause = match command.status().await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!("Compose failed ({status}); see its output above"),
        Err(error) => format!("cannot run Compose: {error}"),
    };
    Err(program_error(
        &format!("cannot {} the images, so nothing was changed", action[0]),
        &cause,
    ))
}

/// The ID of the image that a new container of a service would have; `None` if the engine lacks it.
pub(super) async fn image_id(
    engine: &DockerEngine,
    release: &Release<'_>,
    name: &str,
) -> Option<String> {
    let image = engine.docker.image(&release.project.image_name(name)).await;
    Some(image.ok()?.id)
}

async fn image_ids<'a>(
    engine: &DockerEngine,
    release: &Release<'_>,
    services: &[&'a str],
) -> BTreeMap<&'a str, String> {
    let mut ids = BTreeMap::new();
    for name in services {
        ids.extend(image_id(engine, release, name).await.map(|id| (*name, id)));
    }
    ids
}

/// Records the images that a build has superseded, and removes those that earlier builds have. An image that a container still
/// uses is tried again after the next build.
async fn remove_superseded(
    engine: &DockerEngine,
    before: BTreeMap<&str, String>,
    after: BTreeMap<&str, String>,
) -> Result<(), Error> {
    if before == after {
        return Ok(());
    }
    let (docker, project) = (&engine.docker, &engine.project);
    let store = Store::open(docker, project).await?;
    let mut record = Record::read(store.body(), &snapshots::list(docker, project).await?);
    for (service, id) in before {
        if after.get(service) != Some(&id) {
            record
                .superseded_images
                .extend(record.previous_images.insert(service.to_owned(), id));
        }
    }
    for id in std::mem::take(&mut record.superseded_images) {
        let is_previous = record
            .previous_images
            .values()
            .any(|previous| *previous == id);
        let is_garbage = !is_previous
            && docker
                .image(&id)
                .await
                .is_ok_and(|image| !image.is_tagged());
        if is_garbage && docker.remove_unused_image(&id).await.is_err() {
            record.superseded_images.insert(id);
        }
    }
    engine.store(&record).await
}
