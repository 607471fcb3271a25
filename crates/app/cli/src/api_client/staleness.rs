//! Warning for the readers of an agent that no changes reach.

use api::schema::Overview;

use crate::terminal::output::tell;

/// Warns on standard error, if that applies.
pub(crate) fn warn(overview: &Overview) {
    if let Some(stale) = overview.status.staleness() {
        tell(&stale.to_string());
    }
}

/// Adds `"stale":true` to a JSON object with other keys, if that applies. Programs do not read standard error.
pub(crate) fn marked(document: &str, overview: &Overview) -> String {
    match overview.status.staleness() {
        Some(_) => document.replacen('{', r#"{"stale":true,"#, 1),
        None => document.to_owned(),
    }
}
