//! Checks that every statement of `ACCEPTANCE.md` names a test, and that the test exists.

use std::fs;

use blackbox::project;

const TABLES: &str = include_str!("../../ACCEPTANCE.md");

/// The statement and the tests of each row.
fn rows() -> Vec<(&'static str, &'static str)> {
    let rows = TABLES.lines().filter_map(|line| {
        let cells = line.strip_prefix("| ")?.strip_suffix(" |")?;
        cells.rsplit_once(" | ")
    });
    let is_heading = |(_, tests): &(&str, &str)| ["Test", "---"].contains(tests);
    rows.filter(|row| !is_heading(row)).collect()
}

#[test]
fn every_statement_has_a_test_that_exists() {
    let rows = rows();
    assert!(rows.len() > 100, "only {} rows are found", rows.len());
    let mut missing = Vec::new();
    for (statement, tests) in rows {
        let names = Vec::from_iter(tests.split('`').skip(1).step_by(2));
        assert!(!names.is_empty(), "{statement:?} names no test");
        missing.extend(names.into_iter().filter(|name| !exists(name)));
    }
    assert_eq!(missing, [""; 0]);
}

/// `name` is `FILE::TEST`, with a path that begins at `crates/` or else is below `tests/tests`.
fn exists(name: &str) -> bool {
    let Some((file, test)) = name.split_once("::") else {
        return false;
    };
    let directory = if file.starts_with("crates/") {
        ""
    } else {
        "tests/tests"
    };
    let source = fs::read_to_string(project().join(directory).join(file)).unwrap_or_default();
    source.contains(&format!("fn {test}("))
}
