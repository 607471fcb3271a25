//! Remedies for a failed connect. Pure.
//!
//! One timeout cannot tell a firewall that drops packets from congestion, but congestion passes. So
//! after a timeout, the advice for a closed path is conditional.

/// Beginning of the reason for a connect that timed out. The reports of peers carry only this text,
/// which is the same in all releases.
pub(crate) const TIMEOUT_REASON_PREFIX: &str = "no answer within";

/// Adapts the `remedy` for a closed path to the `reason` why a connect has failed.
pub(crate) fn remedy_for(reason: &str, remedy: &str) -> String {
    if reason.starts_with(TIMEOUT_REASON_PREFIX) {
        remedy_after_timeout(remedy)
    } else {
        remedy.to_owned()
    }
}

/// Adapts the `remedy` for a closed path to a connect that timed out.
pub(crate) fn remedy_after_timeout(remedy: &str) -> String {
    format!("if this lasts, {remedy}")
}
