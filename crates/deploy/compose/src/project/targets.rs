//! The written form of [links](crate::plan::links) and of their targets.

/// Compose fills this in, so that a project under another name stays separate even with this file.
pub(crate) const PROJECT_VARIABLE: &str = "${COMPOSE_PROJECT_NAME}";

/// Returns the name and the target of a container's link; `None` for a link of the user.
pub(crate) fn parse_link(link: &str, project: &str) -> Option<(String, String)> {
    let (alias, name) = sides(link);
    Some((name.to_owned(), parse_alias(alias, project)?))
}

/// Returns the target that an alias is; `None` for an alias of the user.
pub(crate) fn parse_alias(alias: &str, project: &str) -> Option<String> {
    alias.strip_suffix(&suffix(project)).map(str::to_owned)
}

pub(crate) fn alias(target: &str) -> String {
    target.to_owned() + &suffix(PROJECT_VARIABLE)
}

/// Projects may share a network.
fn suffix(project: &str) -> String {
    format!(".{project}.stand-in")
}

pub(crate) fn by_name(name: &str) -> String {
    format!("{name}.by-name")
}

/// Splits `OTHER:NAME` or `OTHER`.
pub(crate) fn sides(link: &str) -> (&str, &str) {
    link.split_once(':').unwrap_or((link, link))
}
