//! Merges the reports of a problem that several hosts share, so that it is printed once.

use std::collections::BTreeMap;

use problem::Problem;

/// Merges equal problems into one that lists all their hosts, and sorts warnings before errors.
///
/// `directories` maps each host to its project directory. Problems that differ only in that
/// directory count as equal, and the merged problem then has relative paths.
pub(super) fn merge_equal_problems(
    problems: Vec<Problem>,
    directories: &BTreeMap<String, String>,
) -> Vec<Problem> {
    let mut groups = Vec::<ProblemGroup>::new();
    for problem in problems {
        let relative = with_relative_paths(problem.clone(), directories);
        let text = relative.to_string();
        let group = groups
            .iter_mut()
            .find(|group| group.shown.severity == problem.severity && group.relative_text == text);
        let Some(group) = group else {
            groups.push(ProblemGroup {
                relative_text: text,
                hosts: vec![problem.part.clone()],
                shown: problem,
            });
            continue;
        };
        if group.shown.to_string() != problem.to_string() {
            group.shown = relative;
        }
        if !group.hosts.contains(&problem.part) {
            group.hosts.push(problem.part);
        }
    }
    groups.sort_by_key(|group| group.shown.severity);
    let merged = groups.into_iter().map(|mut group| {
        group.shown.part = group.hosts.join(", ");
        group.shown
    });
    merged.collect()
}

/// The reports of one problem.
struct ProblemGroup {
    /// The text that all reports share once their paths are relative.
    relative_text: String,
    hosts: Vec<String>,
    /// The wording to print.
    shown: Problem,
}

fn with_relative_paths(mut problem: Problem, directories: &BTreeMap<String, String>) -> Problem {
    if let Some(directory) = directories.get(&problem.part) {
        for text in [&mut problem.what, &mut problem.cause] {
            *text = text.replace(&format!(" {directory}/"), " ./");
        }
    }
    problem
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_relative_only_if_the_hosts_differ_in_them() {
        let directories = [("a", "/srv/shop"), ("b", "/srv/shop"), ("c", "/opt/shop")]
            .map(|(host, directory)| (host.to_owned(), directory.to_owned()));
        let problems = vec![
            Problem::failed("a", "cannot read /srv/shop/.env"),
            Problem::failed("b", "cannot read /srv/shop/.env"),
            Problem::failed("b", "cannot read /srv/shop/.env"),
            Problem::warning("a", "nothing is in /srv/shop/data"),
            Problem::warning("c", "nothing is in /opt/shop/data"),
            Problem::warning("b", "nothing is in /srv/shop/data"),
        ];
        assert_eq!(
            merge_equal_problems(problems, &directories.into()),
            [
                Problem::warning("a, c, b", "nothing is in ./data"),
                Problem::failed("a, b", "cannot read /srv/shop/.env"),
            ]
        );
    }
}
