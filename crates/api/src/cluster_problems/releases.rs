//! Whether the hosts of a service run the same release. Pure.
//!
//! Two builds of the same source have different IDs, so only their commits can show that they are the same.

use catalog::Timestamp;
use discovery::docker::images::ServiceImage;
use host::text::{abridged, at_most};
use problem::Problem;
use serde::{Deserialize, Serialize};

use crate::{durations::span, schema::ClusterProblems};

/// End of a commit whose checkout has changes.
const DIRTY: &str = "-dirty";
/// Maximum number of services, and of hosts, in a sentence.
const NAMED_MAX: usize = 3;

/// What one host runs of one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Release {
    pub(super) image: ServiceImage,
    pub(super) commit: Option<String>,
    /// `None` if the image has not come by `sidecar deploy`.
    pub(super) deployed: Option<Timestamp>,
}

/// The name of a host, and its release.
pub(super) type OnHost<'a> = (&'a str, &'a Release);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Likeness {
    Same,
    Unknown,
    Different,
}

impl Release {
    fn compare(&self, other: &Self) -> Likeness {
        let (own_image, other_image) = (&self.image, &other.image);
        let is_same_image = own_image.id == other_image.id
            || own_image
                .digests
                .iter()
                .any(|digest| other_image.digests.contains(digest));
        let are_built = own_image.is_built && other_image.is_built;
        match (&self.commit, &other.commit) {
            // A release may change only settings or mounted files.
            (Some(own), Some(other))
                if own.trim_end_matches(DIRTY) != other.trim_end_matches(DIRTY) =>
            {
                Likeness::Different
            }
            _ if is_same_image => Likeness::Same,
            _ if self.is_pulled() && other.is_pulled() => Likeness::Different,
            (Some(own), Some(other)) if own != other => Likeness::Different,
            (Some(own), Some(_)) if own.ends_with(DIRTY) => Likeness::Unknown,
            (Some(_), Some(_)) => Likeness::Same,
            _ if are_built && self.deployed.is_some() == other.deployed.is_some() => {
                Likeness::Unknown
            }
            _ => Likeness::Different,
        }
    }

    /// The image store of containerd also has digests of local builds, whose names usually lack a registry or an owner.
    fn is_pulled(&self) -> bool {
        !self.image.is_built && self.image.digests.iter().any(|digest| digest.contains('/'))
    }

    fn describe(&self, host: &str, now: Timestamp) -> String {
        let mut text = format!("{host} has image {}", self.image.id);
        text.extend(
            self.commit
                .iter()
                .map(|commit| format!(", commit {commit}")),
        );
        text.extend(
            self.deployed
                .map(|at| format!(", deployed {} ago", span(now.since(at)))),
        );
        text
    }
}

/// Adds a warning for each project whose releases differ, and a note for each where that is unknown.
pub(super) fn judge(all: &[OnHost<'_>], now: Timestamp, document: &mut ClusterProblems) {
    let mut services: Vec<(&str, Vec<OnHost<'_>>)> = Vec::new();
    for &(host, release) in all {
        let name = release.image.service.as_str();
        match services.binary_search_by_key(&name, |(name, _)| name) {
            Ok(index) => services[index].1.push((host, release)),
            Err(index) => services.insert(index, (name, vec![(host, release)])),
        }
    }
    for project in services.chunk_by(|left, right| project_of(left.0) == project_of(right.0)) {
        if let Some((names, hosts)) = find(project, Likeness::Different, now) {
            let problem = Problem::warning("release", format!("the releases of {names} differ"))
                .about(project_of(project[0].0))
                .because(hosts)
                .fix("deploy the same release on each of these hosts");
            document.problems.push(problem.into());
        } else if let Some((names, hosts)) = find(project, Likeness::Unknown, now) {
            document.notes.push(format!("the builds of {names} may differ, as they were not deployed from a clean Git commit: {hosts}"));
        }
    }
}

fn project_of(service: &str) -> &str {
    service.rsplit_once('/').unwrap_or_default().0
}

/// Names the services in which a host has this likeness to the latest deploy, and describes those hosts of the first one.
fn find(
    services: &[(&str, Vec<OnHost<'_>>)],
    likeness: Likeness,
    now: Timestamp,
) -> Option<(String, String)> {
    let (mut names, mut description) = (Vec::new(), None);
    for (name, hosts) in services {
        let (latest_host, latest) = hosts.iter().max_by_key(|(_, release)| release.deployed)?;
        let others = hosts
            .iter()
            .filter(|(_, release)| release.compare(latest) == likeness);
        let mut texts: Vec<String> = others
            .map(|(host, release)| release.describe(host, now))
            .collect();
        if !texts.is_empty() {
            texts.insert(0, latest.describe(latest_host, now));
            names.push(*name);
            description.get_or_insert_with(|| abridged(texts, NAMED_MAX).join("; "));
        }
    }
    Some((at_most(names, NAMED_MAX), description?))
}

#[cfg(test)]
mod tests {
    use super::{Likeness::*, *};

    /// `ID ORIGIN DEPLOY`. The origin is `built`, `loaded` or a digest; the deploy is `never`, `no-git` or a commit.
    fn release(words: &str) -> Release {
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
        Release {
            image,
            commit: (!["never", "no-git"].contains(&words[2])).then(|| words[2].into()),
            deployed: (words[2] != "never").then_some(Timestamp::EPOCH),
        }
    }

    #[test]
    fn builds_are_compared_by_commit_and_other_images_by_content() {
        for (left, right, expected) in [
            ("a built c1", "b built c1", Same),
            ("a api@1 c1", "b api@2 c1", Same),
            ("a loaded never", "a loaded c1", Same),
            ("a loaded c1-dirty", "a loaded c1", Same),
            ("a me/api@1 never", "b me/api@1 never", Same),
            ("a built c1", "b built c2", Different),
            ("a loaded c1", "a loaded c2", Different),
            ("a built c1", "b built c1-dirty", Different),
            ("a me/api@1 c1", "b me/api@2 c1", Different),
            ("a loaded never", "b loaded no-git", Different),
            ("a built never", "b built c1", Different),
            ("a built never", "b built never", Unknown),
            ("a built no-git", "b built no-git", Unknown),
            ("a built c1-dirty", "b built c1-dirty", Unknown),
        ] {
            for (own, other) in [(left, right), (right, left)] {
                assert_eq!(
                    release(own).compare(&release(other)),
                    expected,
                    "{own}; {other}"
                );
            }
        }
    }

    #[test]
    fn project_has_one_warning_that_begins_with_the_latest_deploy() {
        let api = ["a built never", "b built c2"].map(release);
        let mut web = api.clone();
        for release in &mut web {
            release.image.service = "shop/web".into();
        }
        let mut document = ClusterProblems::default();
        judge(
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
        expect_test::expect!["the releases of shop/api, shop/web differ: n2 has image b, commit c2, deployed 0 s ago; n1 has image a; deploy the same release on each of these hosts"].assert_eq(&document.problems[0].problem.to_string());
    }
}
