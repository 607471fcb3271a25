//! Converts the result of a health check to the form that is shown to operators.

use std::time::Duration;

use tokio::time::Instant;

use super::CheckOutcome;
use crate::{check::CheckPlan, probe::ProbeFailure, status::CheckResultReport};
use discovery::rfc3339_from_now;

/// Maximum length of an instance's output that is shown, in bytes.
const SHOWN_OUTPUT_BYTES_MAX: usize = 1024;

/// Builds the operator-facing record of a check result, including the known cause of a failure.
pub(super) fn build_report(
    outcome: &CheckOutcome,
    plan: &CheckPlan,
    now: Instant,
) -> CheckResultReport {
    let has_answered = outcome
        .result
        .as_ref()
        .is_err_and(ProbeFailure::got_server_response);
    let (summary, output) = match (&outcome.result, plan.failure_cause(has_answered)) {
        (Ok(success), _) => (success.summary.clone(), success.output.as_str()),
        (Err(failure), None) => (failure.to_string(), failure.output()),
        // The result of a check at a wrong address says nothing about the instance.
        (Err(_), Some(cause)) if plan.cause.is_some() => (cause.to_string(), ""),
        (Err(failure), Some(cause)) => (format!("{failure}; {cause}"), failure.output()),
    };
    CheckResultReport {
        healthy: outcome.result.is_ok(),
        at: rfc3339_from_now(Duration::ZERO),
        ended: now,
        took: outcome.took,
        summary,
        verdict: match &outcome.result {
            Ok(success) => success.summary.clone(),
            Err(failure) => failure.summary_without_secrets(),
        },
        output: truncate_check_output(output).to_owned(),
    }
}

fn truncate_check_output(text: &str) -> &str {
    &text[..text.floor_char_boundary(SHOWN_OUTPUT_BYTES_MAX)]
}
