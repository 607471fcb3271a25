//! The images of a release. They are complete before any container is touched.

use std::{env, io, process::Stdio};

use problem::Error;

use super::{
    effects::{Ending, ONLY_TASK, Progress},
    engine::DockerEngine,
    release::Release,
    snapshots,
};
use crate::{console::Console, engine::image, errors::program_error, options::DeployOptions};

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
    provide(&["build"], &built(release, options)).await?;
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
        Ok(status) => format!("Compose has ended with {status}"),
        Err(error) => format!("cannot run Compose: {error}"),
    };
    Err(program_error(
        &format!("cannot {} the images, so nothing was changed", action[0]),
        &cause,
    ))
}
