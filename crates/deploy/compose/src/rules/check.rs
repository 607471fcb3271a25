//! A failed preflight check, and the ID by which a host remembers that the user has overridden it with `--force`.

use problem::{Problem, Severity};
use serde::{Deserialize, Serialize};
use sys::text::at_most;

use crate::options::DeployOptions;

/// Number of hosts or services that a sentence of version 0.4.0 names.
const RELEASED_NAMED_MAX: usize = 8;

/// A reason to refuse a plan, or to warn. As JSON it is a [`Problem`] with one more key, which version 0.6.0 ignores.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FailedCheck {
    #[serde(default)]
    pub id: CheckId,
    /// The text, which may be reworded. If the check is about data, the subject is the service.
    #[serde(flatten)]
    pub problem: Problem,
}

/// A check with another code or other subjects is a new one, which the user has to override again.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CheckId {
    pub code: Code,
    #[serde(default)]
    pub subjects: Vec<String>,
}

/// The kind of a check, with the meaning of its subjects. Override files store both, so they never change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    NoGossipKey,
    AgentNotReady,
    /// The project, and the hosts of another one with its name.
    #[serde(rename = "stranger")]
    NameConflict,
    /// The project.
    UnseenProject,
    /// `PROJECT/SERVICE`, and the other hosts that run it.
    SecondCopy,
    /// The service, and the host with its data.
    EmptyCopy,
    /// The service, and its home.
    OutdatedCopy,
    /// The service.
    AbandonedData,
    /// The shared thing, the local services and the other ones. Each of the two lists is one subject, with blanks.
    Separation,
    /// The service, the mount source with its data, and its new mount source.
    Relocation,
    /// The service, and the other container.
    SecondWriter,
    /// The project.
    RootlessEngine,
    /// Any other risk to data. No host stores this code.
    DataAtRisk,
    /// A mere warning, or a code of a later version.
    #[default]
    #[serde(other)]
    Other,
}

impl FailedCheck {
    pub(crate) fn new(
        code: Code,
        subjects: impl IntoIterator<Item: Into<String>>,
        problem: Problem,
    ) -> Self {
        let subjects = subjects.into_iter().map(Into::into).collect();
        Self {
            id: CheckId { code, subjects },
            problem,
        }
    }

    pub fn data_at_risk(service: &str, problem: Problem) -> Self {
        Self::new(Code::DataAtRisk, [service], problem.about(service))
    }

    pub fn is_about_data(&self) -> bool {
        matches!(
            self.id.code,
            Code::SecondCopy
                | Code::EmptyCopy
                | Code::OutdatedCopy
                | Code::AbandonedData
                | Code::Relocation
                | Code::SecondWriter
                | Code::DataAtRisk
        )
    }

    pub fn is_warning(&self) -> bool {
        self.problem.severity == Severity::Warning
    }

    /// Whether `--force` would apply. A run that promises to move data never leaves it behind instead.
    pub fn may_override(&self, options: &DeployOptions) -> bool {
        !(options.move_data && self.is_about_data())
    }

    /// The text to print. Once the user has overridden the check, a remedy would read like a refusal.
    pub fn into_problem(self, options: &DeployOptions) -> Problem {
        match options.force && self.may_override(options) {
            true => self.problem.demoted().fix("").run(""),
            false => self.problem,
        }
    }
}

impl From<Problem> for FailedCheck {
    fn from(problem: Problem) -> Self {
        let id = CheckId::default();
        Self { id, problem }
    }
}

impl CheckId {
    /// Whether it has this code and first subject.
    pub fn is(&self, code: Code, subject: &str) -> bool {
        self.code == code && self.subjects.first().is_some_and(|first| first == subject)
    }

    /// The sentence by which version 0.4.0 knows the check; `None` if it lacks the check. Never reword these.
    pub fn released_sentence(&self) -> Option<String> {
        let list = |names: &[String]| at_most(names, RELEASED_NAMED_MAX);
        let words = |names: &str| at_most(names.split(' '), RELEASED_NAMED_MAX);
        Some(match (self.code, &self.subjects[..]) {
            (Code::NoGossipKey, []) => "the agent has no gossip key".to_owned(),
            (Code::AgentNotReady, []) => {
                "the agent may not know the services of the other hosts yet".to_owned()
            }
            (Code::NameConflict, [project, hosts @ ..]) => {
                format!("another project named {project} runs on {}", list(hosts))
            }
            (Code::UnseenProject, [project]) => {
                format!("this guest sees no service of the project {project}")
            }
            (Code::SecondCopy, [service, hosts @ ..]) => {
                format!("{service} already runs on {}", list(hosts))
            }
            (Code::EmptyCopy, [service, host]) => format!("{service} has its data on {host}"),
            (Code::AbandonedData, [service]) => format!("{service} has data on this host"),
            (Code::Separation, [thing, local, remote]) => format!(
                "{} would share {thing} with {}, but not a host",
                words(local),
                words(remote)
            ),
            _ => return None,
        })
    }
}
