//! The two ends of a move of data.
//!
//! The old host names the new home. So it knows by itself whether its copy has to start again, whenever the connection ends.

use std::{io, path::PathBuf};

use catalog::HomeReason;
use fleet::{
    data,
    files::tree::below,
    messages::{Description, Extent, Fault, Place},
    transport::inbox::Inbox,
};

use super::{description::agent, parts::Parts, programs::docker};
use crate::terminal::{Exit, Failure, output::tell};

/// The services that this session has stopped, by their names in the cluster, each with its containers.
#[derive(Default)]
pub(super) struct Stopped {
    services: Vec<(String, Vec<String>)>,
    /// The host that may have become their home.
    successor: Option<String>,
}

impl Stopped {
    pub(super) fn stop(
        &mut self,
        parts: &Parts,
        project: &str,
        host: &Description,
        names: &[String],
    ) -> io::Result<()> {
        for service in parts
            .services
            .iter()
            .filter(|service| names.contains(&service.name))
        {
            let own = host.containers.iter().filter(|container| {
                container.project == project
                    && container.service == service.name
                    && container.is_running
            });
            self.services.push((
                service.qualified.clone(),
                own.map(|container| container.name.clone()).collect(),
            ));
        }
        self.on_containers("stop")
    }

    pub(super) async fn move_home(&mut self, host: &str) -> Result<(), Failure> {
        let (agent, mut is_confirmed) = (agent()?, true);
        self.successor = Some(host.to_owned());
        for (service, _) in &self.services {
            let change = agent
                .choose_home(service, host, HomeReason::Move, true)
                .await?
                .read()?;
            is_confirmed &= change.unconfirmed.iter().all(|other| other != host);
        }
        *self = Self::default();
        if !is_confirmed {
            return Err(Failure::new(
                Exit::Unconfirmed,
                format!(
                    "{host} has the data, but has not confirmed that it is the home; repeat the command"
                ),
            ));
        }
        Ok(())
    }

    /// Starts those whose home has not moved.
    pub(super) async fn resume(&mut self) -> Result<(), Fault> {
        if let Some(successor) = &self.successor {
            let homes = agent()?.homes(false).await?.unwrap_or_default();
            self.services.retain(|(service, _)| {
                homes.of(service).is_none_or(|home| home.host != *successor)
            });
        }
        self.on_containers("start")?;
        for container in self.services.iter().flat_map(|(_, containers)| containers) {
            tell(&format!(
                "! {container} runs here again, since its data has not moved"
            ));
        }
        Ok(())
    }

    fn on_containers(&self, action: &str) -> io::Result<()> {
        let mut words = vec![action];
        words.extend(
            self.services
                .iter()
                .flat_map(|(_, containers)| containers)
                .map(String::as_str),
        );
        if words.len() > 1 {
            docker(&words)?;
        }
        Ok(())
    }
}

pub(super) fn measure(parts: &Parts, place: &Place) -> io::Result<Extent> {
    let (path, directory) = (path_of(place)?, &parts.upload.directory);
    let root = directory
        .root
        .canonicalize()
        .unwrap_or_else(|_| directory.root.clone());
    if root.starts_with(&path) {
        let name = &place.service;
        return Err(io::Error::other(format!(
            "{name} may write to the whole project, which is not moved; mount that with :ro, or set `{name}: {{data: false}}`"
        )));
    }
    let mut extent = data::measure(&path)?;
    let is_of_project =
        below(&root, &path).is_some_and(|path| parts.upload.has_only_project(&path));
    extent.is_of_project = extent.has_data && is_of_project;
    if is_of_project || directory.record.copies.contains(&copy(place)) {
        extent.has_data = false;
        extent.free_bytes += extent.used_bytes;
    }
    Ok(extent)
}

pub(super) fn send(place: &Place, inbox: &Inbox) -> Result<String, Fault> {
    data::send(&path_of(place)?, inbox)
}

pub(super) fn receive(parts: &mut Parts, place: &Place, inbox: &Inbox) -> Result<String, Fault> {
    // Builds and other releases have taken time since the check.
    if measure(parts, place)?.has_data {
        return Err(Failure::no(format!("{} has got data since the check", place.source)).into());
    }
    let mut directory = parts.install()?;
    if !directory.record.copies.contains(&copy(place)) {
        directory.record.copies.push(copy(place));
        directory.save()?;
    }
    if is_volume(place) {
        let mut words = vec!["volume", "create"];
        words.extend(place.labels.iter().flat_map(|label| ["--label", label]));
        words.extend(["--", &place.source]);
        docker(&words)?;
    }
    data::receive(&path_of(place)?, inbox)
}

fn copy(place: &Place) -> [String; 2] {
    [place.service.clone(), place.source.clone()]
}

fn is_volume(place: &Place) -> bool {
    !place.source.starts_with('/')
}

/// A volume that does not exist gets a path on the disk that it would be on.
fn path_of(place: &Place) -> io::Result<PathBuf> {
    let name = &place.source;
    if !is_volume(place) {
        return Ok(name.into());
    }
    if !docker(&["volume", "ls", "--quiet"])?
        .lines()
        .any(|volume| volume == name)
    {
        return Ok([
            &docker(&["info", "--format={{.DockerRootDir}}"])?,
            "volumes",
            name,
        ]
        .iter()
        .collect());
    }
    let described = docker(&[
        "volume",
        "inspect",
        "--format={{.Driver}} {{len .Options}} {{.Mountpoint}}",
        "--",
        name,
    ])?;
    let path = described
        .strip_prefix("local 0 ")
        .map(PathBuf::from)
        .filter(|path| path.is_dir());
    path.ok_or_else(|| io::Error::other(format!("the volume {name} has a driver or options; move its data yourself, and use --force in place of --move-data")))
}
