//! Checks that the planted bugs of `mutations/mutants.toml` still fit the sources. `mutations/run`
//! takes too long for the test suite, so a rename would otherwise break it unnoticed.

use std::{fs, path::Path};

use toml::Value;

/// Returns the file and the search text of each edit that plants the bug.
fn edits(mutant: &Value) -> Vec<(&Value, &Value)> {
    let mut edits = vec![(&mutant["file"], &mutant["search"])];
    if let Some(more) = mutant.get("also") {
        let more = more.as_array().expect("`also` is a list").iter();
        edits.extend(more.map(|edit| (&edit[0], &edit[1])));
    }
    edits
}

#[test]
fn each_planted_bug_matches_exactly_one_place() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let text = fs::read_to_string(root.join("mutations/mutants.toml")).unwrap();
    let table: toml::Table = text.parse().unwrap();
    for mutant in table["mutant"].as_array().unwrap() {
        for (file, search) in edits(mutant) {
            let path = root.join("src").join(file.as_str().unwrap());
            let source = fs::read_to_string(path).unwrap();
            let places = source.matches(search.as_str().unwrap()).count();
            assert_eq!(places, 1, "{:?}", mutant["name"]);
        }
    }
}
