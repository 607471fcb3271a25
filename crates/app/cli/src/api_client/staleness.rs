//! Warns the user if the agent's catalog may be stale because it receives no updates.

use api::schema::Overview;

use crate::terminal::output::print_to_stderr;

/// Prints a warning on standard error if the agent's catalog may be stale.
pub(crate) fn warn_if_catalog_stale(overview: &Overview) {
    if let Some(stale) = overview.status.staleness_warning() {
        print_to_stderr(&stale.to_string());
    }
}

/// Adds `"stale":true` to `document`, a non-empty JSON object, if the agent's catalog may be stale.
/// Scripts need this field because they do not see the warning on standard error.
pub(crate) fn mark_json_if_catalog_stale(document: &str, overview: &Overview) -> String {
    match overview.status.staleness_warning() {
        Some(_) => document.replacen('{', r#"{"stale":true,"#, 1),
        None => document.to_owned(),
    }
}
