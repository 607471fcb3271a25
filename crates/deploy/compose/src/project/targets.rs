//! Formats and parses [links](crate::plan::links) and their targets.

/// The placeholder for the project name in the override file. Compose interpolates it, so that a
/// project run under another name stays separate even with the same override file.
pub(crate) const PROJECT_NAME_PLACEHOLDER: &str = "${COMPOSE_PROJECT_NAME}";

/// Parses a container link that sidecar generated. Returns its hostname, and the network alias that
/// it points to, without the project suffix. Returns `None` for a user-defined link.
pub(crate) fn parse_generated_link(link: &str, project: &str) -> Option<(String, String)> {
    let (alias, name) = split_link(link);
    Some((name.to_owned(), strip_alias_suffix(alias, project)?))
}

/// Strips the project suffix from a network alias that sidecar generated. Returns `None` for a
/// user-defined alias.
pub(crate) fn strip_alias_suffix(alias: &str, project: &str) -> Option<String> {
    alias
        .strip_suffix(&stand_in_alias_suffix(project))
        .map(str::to_owned)
}

pub(crate) fn link_target_alias(target: &str) -> String {
    target.to_owned() + &stand_in_alias_suffix(PROJECT_NAME_PLACEHOLDER)
}

/// Returns the suffix of the network aliases that sidecar generates for stand-ins. It includes the
/// project name, because projects may share a network.
fn stand_in_alias_suffix(project: &str) -> String {
    format!(".{project}.stand-in")
}

pub(crate) fn hostname_link_target(name: &str) -> String {
    format!("{name}.by-name")
}

/// Splits a Compose link of the form `SERVICE:ALIAS`. For a bare `SERVICE`, the alias is the
/// service's name.
pub(crate) fn split_link(link: &str) -> (&str, &str) {
    link.split_once(':').unwrap_or((link, link))
}
