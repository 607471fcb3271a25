//! The volumes of a project that hold data on this host.

use std::{collections::BTreeSet, io, process::Stdio};

use problem::Problem;
use tokio::{process::Command, time::timeout};

use crate::{
    Failure,
    choice::Choice,
    contents::archive_has_data,
    image,
    process::{TIMEOUT, run},
    programs::{self, LocalContainer},
    project::Project,
};

/// Path of a volume in the container through which it is read.
const MOUNT: &str = "/volume";

/// Notes the mounts of a project in which this host has data. Returns a warning for each volume that cannot be read, and so
/// counts as filled.
pub async fn find_data(
    project: &mut Project,
    chosen: &BTreeSet<String>,
    previous: Option<&Choice>,
    containers: &[LocalContainer],
) -> Result<Vec<Problem>, Failure> {
    let listed = programs::volumes().await?;
    let mut filled = Vec::from_iter(listed.lines());
    // A look takes a container, so it is spent only on services that come or go, or have no container.
    let is_settled = |name: &String| {
        chosen.contains(name)
            && previous.is_some_and(|previous| previous.services.contains(name))
            && containers
                .iter()
                .any(|container| container.service == *name && !container.is_stand_in)
    };
    let earlier = previous.into_iter().flat_map(|previous| &previous.services);
    let services = chosen
        .iter()
        .chain(earlier)
        .filter(|name| !is_settled(name));
    let mut doubtful = BTreeSet::from_iter(services.flat_map(|name| project.data_volumes(name)));
    doubtful.retain(|volume| filled.contains(volume));
    if !doubtful.is_empty() {
        image::provide().await?;
    }
    let mut warnings = Vec::new();
    for volume in doubtful {
        match volume_has_data(volume).await {
            Ok(true) => {}
            Ok(false) => filled.retain(|other| *other != volume),
            Err(cause) => warnings.push(
                Problem::warning("compose", format!("cannot look into the volume {volume}"))
                    .because(cause)
                    .fix("make sure that it has the data"),
            ),
        }
    }
    project.find_data(&filled);
    Ok(warnings)
}

/// Only root can open the engine's files, but every user of the engine can copy from a container. That one never starts.
async fn volume_has_data(volume: &str) -> Result<bool, String> {
    let mount = format!("--volume={volume}:{MOUNT}:ro,nocopy");
    let create = [
        "docker",
        "create",
        "--network=none",
        "--label=SidecarDiscover=false",
        &mount,
        image::NAME,
        image::PROGRAM,
    ];
    let id = run(&create, &[]).await?;
    let outcome = timeout(TIMEOUT, copy_has_data(id.trim())).await;
    run(&["docker", "rm", id.trim()], &[]).await?;
    let outcome = outcome.map_err(|_| format!("docker cp has not ended within {TIMEOUT:?}"))?;
    outcome.map_err(|error| format!("docker cp has failed: {error}"))
}

/// Ends the copy at the first file.
async fn copy_has_data(container: &str) -> io::Result<bool> {
    let mut copy = Command::new("docker")
        .args(["cp", &format!("{container}:{MOUNT}"), "-"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let archive = copy.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    archive_has_data(archive).await
}
