//! Checks whether all hosts of a service run the same version (image and revision). No I/O.
//!
//! Building the same source twice gives two different image IDs. So locally built images are
//! compared by their revision, not by their ID.

use catalog::Timestamp;
use deploy_state::{DeployRecord, ProjectRevision, ServiceStatus};
use discovery::docker::images::ServiceImage;
use problem::Problem;
use serde::{Deserialize, Serialize};
use sys::text::{format_list_up_to, truncate_list};

use crate::{durations::format_duration, schema::ClusterProblems};

/// Maximum number of services, and of hosts, named in one message.
const NAMES_PER_MESSAGE_MAX: usize = 3;

/// The image and revision of a service on one host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ServiceVersion {
    pub(super) image: ServiceImage,
    #[serde(flatten)]
    pub(super) revision: ProjectRevision,
    /// When the service's project was last deployed.
    pub(super) deployed: Option<Timestamp>,
}

/// The name of a host, and its version.
pub(super) type HostVersion<'a> = (&'a str, &'a ServiceVersion);

impl ServiceVersion {
    /// Describes a running image, together with the revision and the time of the deploy that
    /// started it.
    pub(super) fn new(
        image: ServiceImage,
        records: &[DeployRecord],
        statuses: &[ServiceStatus],
    ) -> Self {
        let record = records
            .iter()
            .find(|record| record.project == image.project);
        let status = statuses
            .iter()
            .find(|status| status.qualified == image.service);
        let revision = match status.and_then(|status| status.running().next()) {
            Some(container) => container.revision.clone(),
            None => record
                .map(|record| record.revision_of_image(&image.id))
                .unwrap_or_default(),
        };
        Self {
            image,
            revision,
            deployed: record.map(|record| record.at),
        }
    }

    fn differs_from(&self, other: &Self) -> bool {
        let (own_image, other_image) = (&self.image, &other.image);
        let is_same_image = own_image.id == other_image.id
            || own_image
                .digests
                .iter()
                .any(|digest| other_image.digests.contains(digest));
        let is_unmanaged = |version: &Self| !version.image.is_built && !version.revision.is_known();
        // If both images were pulled from a registry, require the same image and not just the same
        // revision. A tag such as `latest` may have moved between the two pulls.
        let must_be_same_image = (self.is_pulled_from_registry()
            && other.is_pulled_from_registry())
            || is_unmanaged(self)
            || is_unmanaged(other);
        self.revision.differs_from(&other.revision) || (must_be_same_image && !is_same_image)
    }

    /// Returns whether the image was pulled from a registry.
    ///
    /// Having a digest is not enough, because containerd's image store gives local builds one too.
    /// So the digest must also contain a `/`, as in `registry/image` or `owner/image`. The digests
    /// of local builds usually have none.
    fn is_pulled_from_registry(&self) -> bool {
        !self.image.is_built && self.image.digests.iter().any(|digest| digest.contains('/'))
    }

    fn describe(&self, host: &str, now: Timestamp) -> String {
        let mut text = format!("{host} has image {}", self.image.id);
        if self.revision.is_known() {
            text += &format!(", revision {}", self.revision);
        }
        text.extend(
            self.deployed
                .map(|at| format!(", deployed {} ago", format_duration(now.since(at)))),
        );
        text
    }
}

/// Adds a warning to `document` for each project in which hosts run different versions of the same
/// service.
pub(super) fn add_mismatch_warnings(
    all: &[HostVersion<'_>],
    now: Timestamp,
    document: &mut ClusterProblems,
) {
    let mut services: Vec<(&str, Vec<HostVersion<'_>>)> = Vec::new();
    for &(host, version) in all {
        let name = version.image.service.as_str();
        match services.binary_search_by_key(&name, |(name, _)| name) {
            Ok(index) => services[index].1.push((host, version)),
            Err(index) => services.insert(index, (name, vec![(host, version)])),
        }
    }
    for project in services.chunk_by(|left, right| project_of(left.0) == project_of(right.0)) {
        if let Some((names, hosts)) = describe_mismatches(project, now) {
            let problem = Problem::warning(
                "release",
                format!("hosts run different versions of {names}"),
            )
            .with_subject(project_of(project[0].0))
            .with_cause(hosts)
            .with_remedy("deploy the same version on each of these hosts");
            document.problems.push(problem.into());
        }
    }
}

fn project_of(service: &str) -> &str {
    service.rsplit_once('/').unwrap_or_default().0
}

/// Describes the services for which some host runs a version (an image and revision) other than the
/// most recently deployed one. Returns two texts. The first lists the names of these services. The
/// second says, for the first of them only, which version each host runs.
fn describe_mismatches(
    services: &[(&str, Vec<HostVersion<'_>>)],
    now: Timestamp,
) -> Option<(String, String)> {
    let (mut names, mut description) = (Vec::new(), None);
    for (name, hosts) in services {
        let (latest_host, latest) = hosts.iter().max_by_key(|(_, version)| version.deployed)?;
        let others = hosts
            .iter()
            .filter(|(_, version)| version.differs_from(latest));
        let mut texts: Vec<String> = others
            .map(|(host, version)| version.describe(host, now))
            .collect();
        if !texts.is_empty() {
            texts.insert(0, latest.describe(latest_host, now));
            names.push(*name);
            description
                .get_or_insert_with(|| truncate_list(texts, NAMES_PER_MESSAGE_MAX).join("; "));
        }
    }
    Some((
        format_list_up_to(names, NAMES_PER_MESSAGE_MAX),
        description?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `ID ORIGIN DEPLOY`. The origin is `built`, `loaded` or a digest; the deploy is
    /// `never`, `no-git` or a commit.
    fn version(words: &str) -> ServiceVersion {
        let words: Vec<_> = words.split(' ').collect();
        let image = ServiceImage {
            service: "shop/api".into(),
            project: "shop".into(),
            id: words[0].into(),
            digests: words[1]
                .contains('@')
                .then(|| words[1].into())
                .into_iter()
                .collect(),
            is_built: words[1] == "built",
        };
        ServiceVersion {
            image,
            revision: ProjectRevision {
                commit: (!["never", "no-git"].contains(&words[2])).then(|| words[2].into()),
                checksum: None,
            },
            deployed: (words[2] != "never").then_some(Timestamp::EPOCH),
        }
    }

    #[test]
    fn builds_are_compared_by_commit_and_other_images_by_content() {
        for (left, right, expected) in [
            ("a built c1", "b built c1", false),
            ("a api@1 c1", "b api@2 c1", false),
            ("a loaded never", "a loaded c1", false),
            ("a loaded c1-dirty", "a loaded c1", false),
            ("a me/api@1 never", "b me/api@1 never", false),
            ("a built c1", "b built c2", true),
            ("a loaded c1", "a loaded c2", true),
            ("a me/api@1 c1", "b me/api@2 c1", true),
            ("a loaded never", "b loaded no-git", true),
            ("a built never", "b built c1", false),
            ("a built never", "b built never", false),
            ("a built no-git", "b built no-git", false),
            ("a built c1-dirty", "b built c1-dirty", false),
        ] {
            for (own, other) in [(left, right), (right, left)] {
                assert_eq!(
                    version(own).differs_from(&version(other)),
                    expected,
                    "{own}; {other}"
                );
            }
        }
    }

    #[test]
    fn project_has_one_warning_that_begins_with_the_latest_deploy() {
        let api = ["a loaded never", "b built c2"].map(version);
        let mut web = api.clone();
        for version in &mut web {
            version.image.service = "shop/web".into();
        }
        let mut document = ClusterProblems::default();
        add_mismatch_warnings(
            &[
                ("n1", &web[0]),
                ("n1", &api[0]),
                ("n2", &api[1]),
                ("n2", &web[1]),
            ],
            Timestamp::EPOCH,
            &mut document,
        );
        assert_eq!(document.problems.len(), 1);
        expect_test::expect!["hosts run different versions of shop/api, shop/web: n2 has image b, revision c2, deployed 0 \
                              s ago; n1 has image a; deploy the same version on each of these hosts"].assert_eq(&document.problems[0].problem.to_string());
    }
}
