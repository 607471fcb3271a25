//! Interpolates Compose variables, as far as needed to find the project name and the paths of its
//! files.

use std::collections::{BTreeMap, BTreeSet};

use compose::files::names::env_file_value;

/// Maximum depth of variables that refer to other variables.
const INTERPOLATION_DEPTH_MAX: usize = 8;

/// The variables that Compose will see on the hosts, for interpolating strings as it would.
#[derive(Default)]
pub(super) struct ComposeVariableScope {
    /// The variables that are forwarded from this shell, as listed under `environment` in
    /// sidecar.yaml, with their values.
    pub(super) forwarded: BTreeMap<String, String>,
    /// The text of the env files.
    pub(super) env_files: String,
}

impl ComposeVariableScope {
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.resolve_variable(name, 0).flatten()
    }

    /// Replaces `$NAME`, `${NAME}` and the forms with `-`, `+` and `?`. Returns `None` if only a
    /// host can know the result.
    pub(super) fn interpolate(&self, text: &str) -> Option<String> {
        self.interpolate_at_depth(text, 0)
    }

    fn interpolate_at_depth(&self, mut text: &str, depth: usize) -> Option<String> {
        let mut expanded = String::new();
        while let Some((before, rest)) = text.split_once('$') {
            let expression;
            (expression, text) = match rest.split_at_checked(1)? {
                ("$", rest) => ("$", rest),
                ("{", braced) => split_at_closing_brace(braced)?,
                _ => split_variable_name(rest),
            };
            expanded += before;
            expanded += &self.evaluate(expression, depth + 1)?;
        }
        Some(expanded + text)
    }

    fn evaluate(&self, expression: &str, depth: usize) -> Option<String> {
        let (name, modifier) = split_variable_name(expression);
        let value = self
            .resolve_variable(name, depth)?
            .filter(|value| !(value.is_empty() && modifier.starts_with(':')));
        match modifier.trim_start_matches(':').split_at_checked(1) {
            _ if expression == "$" => Some("$".to_owned()),
            _ if name == "PWD" => Some(".".to_owned()),
            _ if name == "HOME" => Some("~".to_owned()),
            Some(("-", default)) => value.or_else(|| self.interpolate_at_depth(default, depth)),
            Some(("+", other)) => value.map_or_else(
                || Some(String::new()),
                |_| self.interpolate_at_depth(other, depth),
            ),
            Some(("?", _)) | None => value,
            Some(_) => None,
        }
    }

    /// Looks up a variable. The outer `None` means an unknown value, and the inner one an unset
    /// variable.
    fn resolve_variable(&self, name: &str, depth: usize) -> Option<Option<String>> {
        if depth > INTERPOLATION_DEPTH_MAX {
            return None;
        }
        if let Some(value) = self.forwarded.get(name) {
            return Some(Some(value.clone()));
        }
        let mut lines = Vec::from_iter(self.env_files.lines());
        let Some(definition) = lines
            .iter()
            .rposition(|line| env_file_value(line, name).is_some())
        else {
            return Some(None);
        };
        // A definition such as `STAGE=${STAGE:-prod}` must not refer to itself.
        let value = env_file_value(lines.remove(definition), name)?;
        let rest = Self {
            forwarded: self.forwarded.clone(),
            env_files: lines.join("\n"),
        };
        rest.interpolate_at_depth(&value, depth).map(Some)
    }

    /// The variables on which a text depends, directly or through the env files.
    pub(super) fn referenced_variables(&self, text: &str) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        let mut open = vec![text.to_owned()];
        while let Some(text) = open.pop() {
            for name in variable_names(&text) {
                if found.insert(name.to_owned()) {
                    open.extend(env_file_value(&self.env_files, name));
                }
            }
        }
        found
    }
}

fn split_at_closing_brace(text: &str) -> Option<(&str, &str)> {
    let mut open = 1;
    text.split_once(|char| {
        open += i32::from(char == '{') - i32::from(char == '}');
        open == 0
    })
}

/// Whether `text` is a valid variable name.
pub(super) fn is_variable_name(text: &str) -> bool {
    !text.is_empty() && split_variable_name(text).1.is_empty()
}

/// The names of the variables in a text.
pub(super) fn variable_names(text: &str) -> impl Iterator<Item = &str> {
    let uses = text.split("$$").flat_map(|part| part.split('$').skip(1));
    uses.map(|rest| split_variable_name(rest.trim_start_matches('{')).0)
        .filter(|name| !name.is_empty())
}

pub(super) fn split_variable_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_')
            .unwrap_or(text.len()),
    )
}
