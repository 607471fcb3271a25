//! Checks that each variable has the same value on all hosts, and reports those that do not.

use compose::files::ForwardedVariables;
use problem::Problem;
use sys::text::format_list_up_to;

use super::facts::Host;
use crate::project::ComposeReferences;

const PROBLEM_CATEGORY: &str = "variables";

pub(crate) fn forwarded_variable_problems(
    hosts: &[Host],
    shell: &ForwardedVariables,
    references: &ComposeReferences,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, value) in &shell.0 {
        let has_stored = |host: &&Host| host.report.stored_variables.contains_key(name);
        problems.extend(match (value.as_deref(), hosts.iter().find(has_stored)) {
            (None, Some(holder)) => stored_mismatch_error(name, holder, hosts)
                .or_else(|| unset_in_path_warning(name, references)),
            (None, None) if !references.defined_variables.contains(name) => {
                let what = format!(
                    "{name} is not set in this shell, and no host has a value from an earlier \
                     deploy"
                );
                Some(
                    Problem::warning(PROBLEM_CATEGORY, what)
                        .with_remedy("set it, or remove it from `environment` in sidecar.yaml"),
                )
            }
            // Warn about a value that has become empty, because CI systems turn a missing secret
            // into an empty string.
            (Some(""), _)
                if hosts
                    .iter()
                    .any(|host| changed_variables(host, shell).contains(name)) =>
            {
                let what = format!("{name} is empty in this shell, and is deployed empty");
                Some(
                    Problem::warning(PROBLEM_CATEGORY, what)
                        .with_remedy("if that is a mistake, set it and run the command again"),
                )
            }
            _ => None,
        });
    }
    for host in hosts {
        problems
            .extend(host.tag_problems_with_host(&unset_variable_warnings(host, shell, references)));
    }
    problems
}

/// Returns the names of the forwarded variables whose value in this shell differs from the value
/// that the host has stored.
pub(crate) fn changed_variables(host: &Host, shell: &ForwardedVariables) -> Vec<String> {
    let mut digests = shell.value_hashes();
    digests.retain(|name, digest| host.report.stored_variables.get(name) != Some(digest));
    digests.into_keys().collect()
}

/// Returns the forwarded variables that are unset in this shell, and for which the host reuses a
/// stored value.
pub(crate) fn reused_variables(
    host: &Host,
    shell: &ForwardedVariables,
    references: &ComposeReferences,
) -> Vec<String> {
    let stored = shell
        .unset_names()
        .filter(|name| host.report.stored_variables.contains_key(*name));
    let describe = |name: &String| match references.defined_variables.contains(name) {
        true => format!("{name} (overrides .env)"),
        false => name.clone(),
    };
    stored.map(describe).collect()
}

/// Returns an error if the hosts do not all have the same stored value for a variable. They can
/// differ because a new host has no value, or because a failed deploy reached only some hosts.
fn stored_mismatch_error(name: &str, holder: &Host, hosts: &[Host]) -> Option<Problem> {
    let stored = |host: &Host| host.report.stored_variables.get(name).copied();
    let is_used = |host: &&Host| !host.placement.is_empty() || stored(host).is_some();
    let other = hosts
        .iter()
        .filter(is_used)
        .find(|host| stored(host) != stored(holder))?;
    let relation = if stored(other).is_some() {
        "has a different stored value than"
    } else {
        "lacks the value stored on"
    };
    let what = format!(
        "{name} is not set in this shell, and {} {relation} {}",
        other.destination, holder.destination
    );
    Some(
        Problem::failed(PROBLEM_CATEGORY, what)
            .with_remedy(format!("export {name}, and run the command again")),
    )
}

/// Warns if a variable that is unset in this shell appears in a file's path. The hosts use their
/// stored value and never send it back, so this machine cannot tell which file is meant.
fn unset_in_path_warning(name: &str, references: &ComposeReferences) -> Option<Problem> {
    let what = format!(
        "{name} selects an env file or secret, but is not set in this shell, so changes to that \
         file may not be uploaded"
    );
    references.path_variables.contains(name).then(|| {
        Problem::warning(PROBLEM_CATEGORY, what).with_remedy(format!("set {name} for each run"))
    })
}

/// Passes on Compose's warnings about unset variables, taking care not to reveal secrets. In an env
/// file, Compose may mistake the part of a password after a `$` for a variable, and such a name
/// must not be printed.
fn unset_variable_warnings(
    host: &Host,
    shell: &ForwardedVariables,
    references: &ComposeReferences,
) -> Vec<Problem> {
    let is_variable = |name: &&String| {
        references.used_variables.contains(*name)
            || references.profile_variables.contains_key(*name)
    };
    let is_idle = |name: &String| {
        host.report
            .services
            .iter()
            .any(|service| service.name == *name && !service.is_active && !service.is_local)
    };
    let is_needed = |name: &&String| {
        references.used_variables.contains(*name)
            || !references.profile_variables[*name].iter().all(is_idle)
    };
    let unlisted = host
        .report
        .unset_variables
        .iter()
        .filter(|name| !shell.0.contains_key(*name));
    let (mut names, fragments): (Vec<_>, Vec<_>) = unlisted.partition(is_variable);
    names.retain(is_needed);
    let mut warnings = Vec::new();
    if !names.is_empty() {
        let subject = match names[..] {
            [name] => format!("the {name} variable is"),
            _ => format!(
                "the variables {} are",
                format_list_up_to(&names, names.len())
            ),
        };
        let warning = Problem::warning(
            PROBLEM_CATEGORY,
            format!("{subject} not set, so Compose uses an empty string"),
        );
        warnings.push(warning.with_remedy(
            "put values into .env, or list shell variables under `environment` in sidecar.yaml",
        ));
    }
    if !fragments.is_empty() {
        let warning = Problem::warning(
            PROBLEM_CATEGORY,
            "an env file refers to a variable that is not set",
        );
        warnings
            .push(warning.with_remedy("if a value contains a literal $, put it in single quotes"));
    }
    warnings
}
