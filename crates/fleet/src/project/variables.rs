//! The variables of env files, as far as they decide the name of a project and the paths of its files. Pure.

use compose::files::names::value_in;

/// Replaces `$NAME`, `${NAME}` and `${NAME:-default}`. Returns `None` if only a host can know the result.
pub(super) fn interpolate(text: &str, variables: &str) -> Option<String> {
    let Some((before, rest)) = text.split_once('$') else {
        return Some(text.to_owned());
    };
    let (value, rest) = if let Some(rest) = rest.strip_prefix('$') {
        ("$".to_owned(), rest)
    } else {
        let (expression, rest) = match rest.strip_prefix('{') {
            Some(braced) => braced.split_once('}')?,
            None => split_name(rest),
        };
        (
            evaluate(expression, variables).filter(|value| !value.contains('$'))?,
            rest,
        )
    };
    Some(format!("{before}{value}{}", interpolate(rest, variables)?))
}

fn evaluate(expression: &str, variables: &str) -> Option<String> {
    let (name, modifier) = split_name(expression);
    let value =
        value_in(variables, name).filter(|value| !(value.is_empty() && modifier.starts_with(':')));
    match modifier.trim_start_matches(':').split_at_checked(1) {
        _ if name == "PWD" => Some(".".to_owned()),
        Some(("-", default)) => value.or_else(|| Some(default.to_owned())),
        Some(("?", _)) | None => value,
        Some(_) => None,
    }
}

/// The names of the variables in a text.
pub(super) fn names(text: &str) -> impl Iterator<Item = &str> {
    let uses = text.split("$$").flat_map(|part| part.split('$').skip(1));
    uses.map(|rest| split_name(rest.trim_start_matches('{')).0)
        .filter(|name| !name.is_empty())
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_')
            .unwrap_or(text.len()),
    )
}
