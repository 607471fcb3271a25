//! An instance that passes its health check, but does worse than its peers.

use problem::{Problem, shell_quote};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An instance that does worse than the other instances of its service, as this host's proxy sees
/// them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct InstanceFault {
    /// Host of the instance.
    pub host: String,
    /// ID of the instance.
    pub id: String,
    /// How it does worse.
    pub kind: FaultKind,
}

/// The way in which an instance does worse than the others.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// Connections to it keep failing.
    Unreachable,
    /// It fails more calls, and is avoided.
    Errors,
    /// It fails more calls, but keeps its share: a deploy is judging it, or avoidance is off.
    SparedErrors,
    /// It responds far later, and is avoided.
    Slowness,
    /// It declines every call, as with status 404 or 429.
    Declines,
    /// A kind that a later version has added.
    #[serde(other)]
    Other,
}

impl InstanceFault {
    /// The part of the problems that this type reports. Their subject is the service.
    pub const PROBLEM_PART: &str = "calls";

    /// Describes the fault in the same words on every host, so that `status` lists it once.
    pub fn problem(&self, service: &str) -> Problem {
        let what = match self.kind {
            FaultKind::Unreachable => "accepts no connections",
            FaultKind::Errors | FaultKind::SparedErrors => "fails more calls than the others",
            FaultKind::Slowness => "responds far later than the others",
            FaultKind::Declines => "declines every call, while the others serve theirs",
            FaultKind::Other => "does worse than the others",
        };
        let cause = match self.kind {
            FaultKind::SparedErrors => {
                "it passes its health check, and is not avoided for its errors"
            }
            FaultKind::Declines => {
                "it passes its health check, but responds with a status such as 404, 429 or UNIMPLEMENTED"
            }
            _ => {
                "it passes its health check; the proxy avoids it while the others can take its calls"
            }
        };
        let Self { host, id, .. } = self;
        Problem::warning(
            Self::PROBLEM_PART,
            format!("{service}: instance {id} on {host} {what}"),
        )
        .with_subject(service)
        .with_cause(cause)
        .with_remedy("read its logs; for its address and its check")
        .with_command(format!("sidecar explain {}", shell_quote(service)))
    }
}
