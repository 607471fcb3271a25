//! The warnings about labels of images, with their fixes. Pure.

use docker::Container;
use problem::{Problem, shell_quote};
use sys::text::format_list_up_to;

use super::{
    super::labels::{CHECK_ARGS_LABEL, redacted_excerpt},
    RepositoryPattern,
};

const TRUSTED_IMAGES_VARIABLE: &str = "SIDECAR_TRUSTED_IMAGES";
/// Maximum number of labels or images that a warning names.
const LISTED_NAMES_MAX: usize = 4;

/// The labels that were removed from a container because they come from its image.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::docker) struct IgnoredLabels {
    /// The repository of the image.
    pub(super) repository: String,
    /// Names and values of the service labels.
    pub(super) service: Vec<(String, String)>,
    /// Whether the command of the health check was removed.
    pub(in crate::docker) has_command: bool,
}

impl IgnoredLabels {
    pub(super) fn problem(&self, container: &Container, trusted: &[RepositoryPattern]) -> Problem {
        let shown =
            |(label, value): &(String, String)| redacted_excerpt(&format!("{label}={value}"));
        let mut labels = Vec::from_iter(self.service.iter().map(shown));
        let (effect, alternative) = match self.has_command {
            true => {
                // The command may hold a password, so only the label is named.
                labels.insert(0, CHECK_ARGS_LABEL.to_owned());
                (
                    "is not routed, because its image's labels may not run a command on the host",
                    "its own HealthCheckArgs (an empty one with HealthCheck=Tcp),",
                )
            }
            false => (
                "has labels from its image, which are ignored",
                "a service name or port that differs from the image's,",
            ),
        };
        let (subject, repository) = (container.name_with_short_id(), &*self.repository);
        let patterns = trusted.iter().map(RepositoryPattern::as_str);
        let value = Vec::from_iter(patterns.chain([repository])).join(",");
        Problem::warning("docker", format!("container {subject} {effect}"))
            .with_subject(subject)
            .with_cause(format!(
                "the image {repository} sets {}",
                format_list_up_to(&labels, LISTED_NAMES_MAX)
            ))
            .with_remedy(format!(
                "give the container {alternative} or SidecarDiscover=false; if you trust \
                 the image, restart the agent with this setting"
            ))
            .with_command(format!("{TRUSTED_IMAGES_VARIABLE}={}", shell_quote(&value)))
    }
}

/// The warning about images that the daemon does not describe.
pub(super) fn undescribed_problem(repositories: &[&str], cause: &str) -> Problem {
    let what =
        "cannot inspect images, so their labels count like those of containers, even commands";
    let names = format_list_up_to(repositories, LISTED_NAMES_MAX);
    Problem::warning("docker", what)
        .with_cause(format!("{names}: {cause}"))
        .with_remedy(
            "let a socket proxy admit GET /images/ID/json, as docker/engine-filter.cfg does; \
             recreate a container whose image was deleted",
        )
}
