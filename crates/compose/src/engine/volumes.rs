//! The look into the volumes and directories of a project on this host.

use std::{collections::BTreeSet, time::SystemTime};

use catalog::Timestamp;
use discovery::docker::compose::PROJECT;
use docker::{DockerClient, within};
use problem::{Error, Problem};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    engine,
    engine::image,
    errors::cause_of,
    plan,
    plan::Choice,
    programs::process::TIMEOUT,
    project::{
        Contents, Files, LocalContainer, Place, Project, Scan, Usage, contents,
        contents::{archive_has_data, has_only_logs, is_named_for_logs},
    },
};

/// Path of a volume in the container through which it is read.
const MOUNT: &str = "/volume";

/// Gives a project its scan. Returns a warning for each volume that cannot be read, and so counts as filled.
pub async fn find_data(
    docker: &DockerClient,
    project: &mut Project,
    chosen: &BTreeSet<String>,
    previous: Option<&Choice>,
    containers: &[LocalContainer],
) -> Result<Vec<Problem>, Error> {
    let usages = plan::usages(previous, containers);
    let mut scan = Scan {
        at: Some(SystemTime::now().into()),
        contents: Vec::new(),
        log_directories: log_directories(project, &usages),
        strangers: strangers(docker, project, chosen, containers).await,
    };
    let mut doubtful = Vec::new();
    for place in places(project, chosen, previous, &usages) {
        match &place {
            Place::Path(_) => look_into_path(project, place, &usages, &mut scan),
            // A look takes a container, so it is not spent on a volume that stays where it is.
            _ if stays(project, &place, containers) => {
                scan.contents.push((place, Files::Data.into()));
            }
            _ => doubtful.push(place),
        }
    }
    let seeks_spares = previous.is_none() && containers.is_empty();
    let warnings =
        look_into_volumes(docker, &project.name, doubtful, seeks_spares, &mut scan).await?;
    project.scan = scan;
    Ok(warnings)
}

/// The places that the rule on data may ask about: first the present ones, then those of the file. Pure.
pub(crate) fn places(
    project: &Project,
    chosen: &BTreeSet<String>,
    previous: Option<&Choice>,
    usages: &[Usage],
) -> Vec<Place> {
    let is_concerned = |name: &String| {
        chosen.contains(name) || previous.is_none_or(|previous| previous.services.contains(name))
    };
    let services = project
        .services
        .iter()
        .filter(|(name, _)| is_concerned(name));
    let planned = services
        .flat_map(|(_, service)| service.data_mounts())
        .filter_map(|mount| mount.place.clone());
    let present = usages.iter().filter(|usage| !usage.is_former);
    let next = present
        .clone()
        .filter_map(|usage| project.next_place(&usage.service, usage));
    let mut places = Vec::new();
    for place in present
        .map(|usage| usage.place.clone())
        .chain(next)
        .chain(planned)
    {
        if !places.contains(&place) {
            places.push(place);
        }
    }
    places
}

/// Finds the log directories that services leave behind, as when each version is deployed from a directory of its own.
fn log_directories(project: &Project, usages: &[Usage]) -> Vec<Place> {
    let is_left_with_logs = |usage: &&Usage| {
        let Place::Path(path) = &usage.place else {
            return false;
        };
        !usage.is_former
            && project.next_place(&usage.service, usage).as_ref() != Some(&usage.place)
            && (is_named_for_logs(path) || is_named_for_logs(usage.path.as_ref()))
            && has_only_logs(path)
    };
    usages
        .iter()
        .filter(is_left_with_logs)
        .map(|usage| usage.place.clone())
        .collect()
}

/// Whether containers have run on a place, and all of them keep it.
fn stays(project: &Project, place: &Place, containers: &[LocalContainer]) -> bool {
    let mut usages = plan::usages(None, containers);
    usages.retain(|usage| usage.place == *place);
    !usages.is_empty()
        && usages
            .iter()
            .all(|usage| project.next_place(&usage.service, usage).as_ref() == Some(place))
}

/// The containers of other projects that may use a place which is new to a chosen service.
async fn strangers(
    docker: &DockerClient,
    project: &Project,
    chosen: &BTreeSet<String>,
    containers: &[LocalContainer],
) -> Vec<(String, Usage)> {
    let mounts = chosen
        .iter()
        .flat_map(|name| project.services[name].data_mounts());
    let new = mounts.filter(|mount| {
        mount
            .place
            .as_ref()
            .is_some_and(|place| !stays(project, place, containers))
    });
    let paths: Vec<_> = new
        .map(|mount| mount.target.trim_end_matches('/'))
        .collect();
    let mut strangers = Vec::new();
    if paths.is_empty() {
        return strangers;
    }
    // Trouble with the containers of others must not stop this project.
    for other in engine::containers_with_mounts(docker, &paths)
        .await
        .unwrap_or_default()
    {
        if containers.iter().all(|own| own.id != other.id) {
            strangers.extend(
                other
                    .usages
                    .into_iter()
                    .map(|usage| (other.name.clone(), usage)),
            );
        }
    }
    strangers
}

/// A next place that lacks a written file of this one counts as empty, whatever a checkout has put there. Its own entry comes
/// later, and so is never read.
fn look_into_path(project: &Project, place: Place, usages: &[Usage], scan: &mut Scan) {
    let Place::Path(path) = &place else { return };
    let own = usages.iter().filter(|usage| usage.place == place);
    let others = scan
        .strangers
        .iter()
        .map(|(_, usage)| usage)
        .filter(|usage| usage.place == place);
    let (contents, written) = contents::of_path(
        path,
        own.clone().chain(others).map(|usage| usage.since).min(),
    );
    for next in own
        .filter(|usage| !usage.is_former)
        .filter_map(|usage| project.next_place(&usage.service, usage))
    {
        if let (Place::Path(directory), Some(file)) = (&next, &written)
            && directory != path
            && directory.is_dir()
            && matches!(directory.join(file).try_exists(), Ok(false))
        {
            scan.contents.push((next, Files::None.into()));
        }
    }
    scan.contents.push((place, contents));
}

/// If it `seeks_spares`, it also looks into the project's volumes that the file no longer has.
async fn look_into_volumes(
    docker: &DockerClient,
    project: &str,
    wanted: Vec<Place>,
    seeks_spares: bool,
    scan: &mut Scan,
) -> Result<Vec<Problem>, Error> {
    let mut warnings = Vec::new();
    if wanted.is_empty() {
        return Ok(warnings);
    }
    let mut has_image = false;
    for volume in &engine::list_volumes(docker, &[]).await? {
        let (name, shows_use) = (&volume.name, volume.label(PROJECT) == Some(project));
        let place = match wanted.iter().find(|place| matches!(place, Place::Volume(other) | Place::Anonymous(other) if other == name)) {
            Some(place) => place.clone(),
            None if shows_use && seeks_spares => Place::Volume(name.to_owned()),
            None => continue,
        };
        if !has_image {
            image::provide(docker).await?;
            has_image = true;
        }
        let made = time_of_volume(docker, name).await;
        let has_data = volume_has_data(docker, name).await;
        let files = if has_data == Ok(false) {
            Files::None
        } else {
            Files::Data
        };
        warnings.extend(has_data.err().map(|cause| {
            Problem::warning("compose", format!("cannot look into {place}"))
                .because(cause)
                .fix("make sure that it has the data")
        }));
        scan.contents.push((
            place,
            Contents {
                files,
                shows_use,
                made,
            },
        ));
    }
    Ok(warnings)
}

/// The time at which a volume was filled. A user who cannot open its files learns only that of its creation.
async fn time_of_volume(docker: &DockerClient, name: &str) -> Option<Timestamp> {
    let volume = docker.volume(name).await.ok()?;
    let created = volume.created_at.filter(|time| !time.is_empty())?;
    let path = volume.mountpoint.filter(|path| !path.is_empty())?;
    let (contents, _) = contents::of_path(path.as_ref(), None);
    contents.made.or_else(|| created.parse().ok())
}

/// Only root can open the engine's files, but every user of the engine can copy from a container. That one never starts.
async fn volume_has_data(docker: &DockerClient, volume: &str) -> Result<bool, String> {
    let settings = json!({
        "Image": image::NAME,
        "Cmd": [image::PROGRAM],
        "Labels": { "SidecarDiscover": "false" },
        "HostConfig": { "NetworkMode": "none", "Binds": [format!("{volume}:{MOUNT}:ro,nocopy")] },
    });
    let cause = |error| cause_of(&error);
    let id = within(TIMEOUT, docker.create("", settings))
        .await
        .map_err(cause)?;
    // The copy ends at the first file.
    let copy = async {
        let archive = docker.archive(&id, MOUNT).await.map_err(cause)?;
        archive_has_data(archive)
            .await
            .map_err(|error| error.to_string())
    };
    let outcome = timeout(TIMEOUT, copy).await;
    within(TIMEOUT, docker.remove(&id)).await.map_err(cause)?;
    let outcome = outcome.map_err(|_| format!("docker cp has not ended within {TIMEOUT:?}"))?;
    outcome.map_err(|error| format!("docker cp has failed: {error}"))
}
