//! A failed preflight check, and the ID by which a host remembers that the user has overridden it
//! with `--force`.

use problem::{Problem, Severity};
use serde::{Deserialize, Serialize};
use sys::text::format_list_up_to;

use crate::options::DeployOptions;

/// Version 0.4.0 identifies an overridden check by a sentence that describes it. This is the
/// maximum number of hosts or services that such a sentence lists.
const LEGACY_NAMES_MAX: usize = 8;

/// A failed preflight check: a reason to refuse a plan, or to warn about it. It is serialised as a
/// [`Problem`] with one additional key for `id`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FailedCheck {
    #[serde(default)]
    pub id: PreflightCheckId,
    /// The message, which may be reworded between versions. For a data check, its subject is the
    /// service.
    #[serde(flatten)]
    pub problem: Problem,
}

/// Identifies a failed check by its kind (`code`) and the things that it concerns (`subjects`). If
/// either changes, the user has to override the check again.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PreflightCheckId {
    pub code: PreflightCheckCode,
    #[serde(default)]
    pub subjects: Vec<String>,
}

/// The kind of a check. Each variant documents its [`PreflightCheckId::subjects`]. Override files
/// store codes and subjects, so neither may ever change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PreflightCheckCode {
    NoGossipKey,
    AgentNotReady,
    /// Another project in the cluster has the same name. Subjects: the project, and the hosts of
    /// the other project.
    #[serde(rename = "stranger")]
    NameConflict,
    /// A guest sees none of the project's services in the cluster. Subject: the project.
    UnseenProject,
    /// A stateful service would run here while other hosts run it too. Subjects: `PROJECT/SERVICE`,
    /// and those hosts.
    SecondCopy,
    /// A service would start here without its data. Subjects: the service, and the host that should
    /// have the data.
    EmptyCopy,
    /// A service would start on an old copy of its data. Subjects: the service, and its home (the
    /// host that holds its current data).
    OutdatedCopy,
    /// A service would leave its data on this host behind. Subject: the service.
    AbandonedData,
    /// Services that share a mount or namespace would run on different hosts. Subjects: the shared
    /// mount or namespace, the local services, and the remote ones. Each list of services is one
    /// space-separated subject.
    Separation,
    /// A service would mount a different volume or directory than the one with its data. Subjects:
    /// the service, the mount source with its data, and its new mount source.
    Relocation,
    /// Another container already uses the service's data. Subjects: the service, and the other
    /// container.
    SecondWriter,
    /// Docker is rootless, so the agent may be unable to route traffic to the containers. Subject:
    /// the project.
    RootlessEngine,
    /// Any other risk to data. No host stores this code.
    DataAtRisk,
    /// A check that only warns, or an unknown code from a later version.
    #[default]
    #[serde(other)]
    Other,
}

impl FailedCheck {
    pub(crate) fn new(
        code: PreflightCheckCode,
        subjects: impl IntoIterator<Item: Into<String>>,
        problem: Problem,
    ) -> Self {
        let subjects = subjects.into_iter().map(Into::into).collect();
        Self {
            id: PreflightCheckId { code, subjects },
            problem,
        }
    }

    pub fn data_at_risk(service: &str, problem: Problem) -> Self {
        Self::new(
            PreflightCheckCode::DataAtRisk,
            [service],
            problem.with_subject(service),
        )
    }

    pub fn is_data_loss_check(&self) -> bool {
        matches!(
            self.id.code,
            PreflightCheckCode::SecondCopy
                | PreflightCheckCode::EmptyCopy
                | PreflightCheckCode::OutdatedCopy
                | PreflightCheckCode::AbandonedData
                | PreflightCheckCode::Relocation
                | PreflightCheckCode::SecondWriter
                | PreflightCheckCode::DataAtRisk
        )
    }

    pub fn is_warning(&self) -> bool {
        self.problem.severity == Severity::Warning
    }

    /// Whether `--force` can override this check. Together with `--move-data`, `--force` never
    /// overrides a data check, because that would leave behind data that the user asked to move.
    pub fn can_be_forced(&self, options: &DeployOptions) -> bool {
        !(options.move_data && self.is_data_loss_check())
    }

    /// Converts the check into the problem to print. If `--force` overrides the check, the problem
    /// becomes a warning and loses its suggested fix, which would make it read like an error.
    pub fn into_problem(self, options: &DeployOptions) -> Problem {
        match options.force && self.can_be_forced(options) {
            true => self.problem.into_warning().with_remedy("").with_command(""),
            false => self.problem,
        }
    }
}

impl From<Problem> for FailedCheck {
    fn from(problem: Problem) -> Self {
        let id = PreflightCheckId::default();
        Self { id, problem }
    }
}

impl PreflightCheckId {
    /// Whether the check has this code and first subject.
    pub fn has_code_and_subject(&self, code: PreflightCheckCode, subject: &str) -> bool {
        self.code == code && self.subjects.first().is_some_and(|first| first == subject)
    }

    /// Returns the sentence by which version 0.4.0 identifies this check in its list of overridden
    /// checks, or `None` if that version lacks the check. Never reword these sentences.
    pub fn legacy_sentence(&self) -> Option<String> {
        let list = |names: &[String]| format_list_up_to(names, LEGACY_NAMES_MAX);
        let words = |names: &str| format_list_up_to(names.split(' '), LEGACY_NAMES_MAX);
        Some(match (self.code, &self.subjects[..]) {
            (PreflightCheckCode::NoGossipKey, []) => "the agent has no gossip key".to_owned(),
            (PreflightCheckCode::AgentNotReady, []) => {
                "the agent may not know the services of the other hosts yet".to_owned()
            }
            (PreflightCheckCode::NameConflict, [project, hosts @ ..]) => {
                format!("another project named {project} runs on {}", list(hosts))
            }
            (PreflightCheckCode::UnseenProject, [project]) => {
                format!("this guest sees no service of the project {project}")
            }
            (PreflightCheckCode::SecondCopy, [service, hosts @ ..]) => {
                format!("{service} already runs on {}", list(hosts))
            }
            (PreflightCheckCode::EmptyCopy, [service, host]) => {
                format!("{service} has its data on {host}")
            }
            (PreflightCheckCode::AbandonedData, [service]) => {
                format!("{service} has data on this host")
            }
            (PreflightCheckCode::Separation, [thing, local, remote]) => format!(
                "{} would share {thing} with {}, but not a host",
                words(local),
                words(remote)
            ),
            _ => return None,
        })
    }
}
