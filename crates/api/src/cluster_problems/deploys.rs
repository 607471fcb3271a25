//! This host's last deploy of each project. A label with the commit would recreate every container in each release. Pure.

use catalog::Timestamp;
use discovery::docker::images::ServiceImage;
use host::files::state_file::{Kind, StateFile};
use serde::{Deserialize, Serialize};

use super::releases::Release;

pub(super) const FILE: StateFile = StateFile {
    name: "deploys.json",
    version: 1,
    bytes_max: 512 << 10,
    kind: Kind::Current,
    loss: "the commit of each project is unknown until its next deploy",
};
/// Maximum number of projects. The oldest deploy is forgotten.
const PROJECTS_MAX: usize = 128;

/// Content of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Deploys {
    /// The newest first.
    deploys: Vec<Deploy>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Deploy {
    /// The name that the project has in Compose.
    pub(super) project: String,
    pub(super) commit: Option<String>,
    pub(super) at: Timestamp,
    /// Short IDs of the images that ran afterwards. Any other has come by another way, and is not of this commit.
    pub(super) images: Vec<String>,
}

impl Deploys {
    pub(super) fn add(&mut self, deploy: Deploy) {
        self.deploys.retain(|other| other.project != deploy.project);
        self.deploys.insert(0, deploy);
        self.deploys.truncate(PROJECTS_MAX);
    }

    pub(super) fn release_of(&self, image: ServiceImage) -> Release {
        let mut deploys = self.deploys.iter();
        let deploy = deploys
            .find(|deploy| deploy.project == image.project && deploy.images.contains(&image.id));
        Release {
            image,
            commit: deploy.and_then(|deploy| deploy.commit.clone()),
            deployed: deploy.map(|deploy| deploy.at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_releases_open_whole() {
        host::released::assert_state_survives(FILE, |directory| {
            let deploys: Deploys = directory.load_json(FILE).unwrap();
            FILE.encode(&deploys)
        });
    }

    #[test]
    fn commit_applies_only_to_the_images_of_the_last_deploy() {
        let mut deploys = Deploys::default();
        for (commit, image) in [("first", "a"), ("second", "b")] {
            deploys.add(Deploy {
                project: "shop".into(),
                commit: Some(commit.into()),
                at: Timestamp::EPOCH,
                images: vec![image.into()],
            });
        }
        for (project, id, commit) in [
            ("shop", "b", Some("second")),
            ("shop", "a", None),
            ("blog", "b", None),
        ] {
            let image = ServiceImage {
                project: project.into(),
                id: id.into(),
                ..ServiceImage::default()
            };
            assert_eq!(deploys.release_of(image).commit.as_deref(), commit);
        }
    }
}
