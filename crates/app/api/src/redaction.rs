//! Redacts the arguments and output of health checks for remote clients without a token. No I/O.
//!
//! A check's command line, header or URL may hold a password. Errors, check output and suggested
//! fixes may repeat that password in any form, so searching for it would be unreliable. Instead,
//! every text that derives from a check is replaced as a whole. Each function that returns such a
//! text takes a [`ClientTrustLevel`].

use health::{CheckResultReport, CheckStatus};
use problem::Problem;

/// Placeholder for redacted text.
pub(crate) const REDACTED_PLACEHOLDER: &str = "(hidden without the API token)";

/// The kind of API client, which determines whether a response is redacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientTrustLevel {
    /// A client on this host, or a client with a token.
    Operator,
    /// Any other client.
    Anonymous,
}

impl ClientTrustLevel {
    /// Returns the status of a health check, redacted as far as this kind of client requires.
    pub(crate) fn redact_health_check(self, check: &CheckStatus) -> CheckStatus {
        if self == Self::Operator {
            return check.clone();
        }
        // List every field, so that adding one forces a decision about redacting it.
        CheckStatus {
            service: check.service.clone(),
            kind: check.kind.clone(),
            args: if check.args.is_empty() {
                ""
            } else {
                REDACTED_PLACEHOLDER
            }
            .to_owned(),
            notices: Vec::new(),
            interval_ms: check.interval_ms,
            timeout_ms: check.timeout_ms,
            rise: check.rise,
            fall: check.fall,
            status: check.status,
            in_a_row: check.in_a_row,
            last: check.last.as_ref().map(|last| CheckResultReport {
                healthy: last.healthy,
                at: last.at.clone(),
                ended: last.ended,
                took: last.took,
                summary: last.verdict.clone(),
                verdict: last.verdict.clone(),
                output: String::new(),
            }),
            damped: check.damped.clone(),
        }
    }

    /// Returns `problem`, redacted as far as this kind of client requires.
    pub(crate) fn redact_problem(self, problem: Problem) -> Problem {
        let (Self::Anonymous, Some(headline)) = (self, &problem.headline) else {
            return problem;
        };
        Problem {
            severity: problem.severity,
            code: problem.code,
            ..Problem::failed(&problem.part, &**headline)
                .with_subject(&problem.subject)
                .with_remedy(
                    "to see the cause and the fix, send the API token, or \
                     run `sidecar doctor` on its host",
                )
        }
    }
}
