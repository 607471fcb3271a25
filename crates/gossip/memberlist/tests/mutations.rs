//! Checks that the planted bugs of `mutations/mutants.toml` still fit the sources. `mutations/run`
//! takes too long for the test suite, so a rename would otherwise break it unnoticed.

use std::{fs, path::Path};

#[test]
fn each_planted_bug_matches_exactly_one_place() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let text = fs::read_to_string(root.join("mutations/mutants.toml")).unwrap();
    let file: toml::Table = text.parse().unwrap();
    for mutant in file["mutant"].as_array().unwrap() {
        let field = |key: &str| mutant[key].as_str().unwrap();
        let source = fs::read_to_string(root.join("src").join(field("file"))).unwrap();
        let places = source.matches(field("search")).count();
        assert_eq!(places, 1, "{}", field("name"));
    }
}
