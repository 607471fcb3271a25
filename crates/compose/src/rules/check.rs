//! An objection to a plan, and the identity by which an override file remembers that the user has overruled it. Pure.

use host::text::at_most;
use problem::Problem;
use serde::{Deserialize, Serialize};

/// Number of hosts or services that a sentence of version 0.4.0 names.
const RELEASED_NAMED_MAX: usize = 8;

/// Reason to refuse a plan.
#[derive(Debug, Clone)]
pub struct FailedCheck {
    pub id: CheckId,
    /// Its text, which may be reworded.
    pub problem: Problem,
}

/// An objection with another code or other subjects is a new one, on which the user has to decide again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CheckId {
    pub code: Code,
    #[serde(default)]
    pub subjects: Vec<String>,
}

/// Kind of an objection, with the meaning of its subjects. Override files store both, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    NoGossipKey,
    AgentNotReady,
    /// The project, and the hosts of another one with its name.
    Stranger,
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
    /// The service, the place with its data, and its new place.
    Relocation,
    /// The service, and the other container.
    SecondWriter,
    /// The project.
    RootlessEngine,
    /// A code of a later version.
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
}

impl CheckId {
    /// Whether it has this code and first subject.
    pub(crate) fn is(&self, code: Code, subject: &str) -> bool {
        self.code == code && self.subjects.first().is_some_and(|first| first == subject)
    }

    /// The sentence by which version 0.4.0 knows the objection; `None` if it has no such objection. Never reword these.
    pub(crate) fn released_sentence(&self) -> Option<String> {
        let list = |names: &[String]| at_most(names, RELEASED_NAMED_MAX);
        let words = |names: &str| at_most(names.split(' '), RELEASED_NAMED_MAX);
        Some(match (self.code, &self.subjects[..]) {
            (Code::NoGossipKey, []) => "the agent has no gossip key".to_owned(),
            (Code::AgentNotReady, []) => {
                "the agent may not know the services of the other hosts yet".to_owned()
            }
            (Code::Stranger, [project, hosts @ ..]) => {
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
