//! Checks of the sources: no import cycles between the top-level modules of a crate, and no variables named after
//! nothing. Cargo prevents cycles between crates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

type Imports = BTreeMap<String, BTreeSet<String>>;

/// Collects the Rust files below `dir`, except in files and directories with these stems.
fn sources(dir: &Path, skipped: &[&str], files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a directory of sources").flatten() {
        let path = entry.path();
        if skipped
            .iter()
            .any(|stem| path.with_extension("").ends_with(stem))
        {
            continue;
        } else if path.is_dir() {
            sources(&path, skipped, files);
        } else if path.extension() == Some("rs".as_ref()) {
            files.push(path);
        }
    }
}

fn word(text: &str) -> &str {
    let text = text.trim_start();
    let end = text.find(|char: char| !char.is_alphanumeric() && char != '_');
    &text[..end.unwrap_or(text.len())]
}

/// Returns the first path segment after each `prefix`, including those in a group `{a::b, c}`.
fn named<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (at, _) in code.match_indices(prefix) {
        let before = code[..at].chars().next_back();
        if before.is_some_and(|char| char.is_alphanumeric() || "_:".contains(char)) {
            continue;
        }
        let Some(group) = code[at + prefix.len()..].strip_prefix('{') else {
            names.push(word(&code[at + prefix.len()..]));
            continue;
        };
        let (mut depth, mut is_start) = (1, true);
        for (at, char) in group.char_indices() {
            if std::mem::take(&mut is_start) {
                names.push(word(&group[at..]));
            }
            match char {
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' => is_start = depth == 1,
                _ => {}
            }
            if depth == 0 {
                break;
            }
        }
    }
    names
}

/// Returns the imports between top-level modules.
fn imports(crate_sources: &Path) -> Imports {
    let mut files = Vec::new();
    sources(crate_sources, &["tests"], &mut files);
    let mut imports = Imports::new();
    for file in files {
        let inside = file.strip_prefix(crate_sources).expect("it is inside");
        let parts: Vec<String> = inside
            .iter()
            .map(|part| part.to_string_lossy().trim_end_matches(".rs").to_owned())
            .collect();
        let text = fs::read_to_string(&file).expect("a readable source");
        let code = text.split("#[cfg(test)]\nmod tests {").next();
        let code = code.unwrap_or_default();
        let code = code.split("#[cfg(all(test").next().unwrap_or_default();
        let code: Vec<&str> = code
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect();
        let code = code.join("\n");
        let depth = parts.len() - usize::from(parts.last().is_some_and(|part| part == "mod"));
        let mut names = named(&code, "crate::");
        names.extend(named(&code, &"super::".repeat(depth)));
        let own = imports.entry(parts[0].clone()).or_default();
        let others = names.into_iter().filter(|name| *name != parts[0]);
        own.extend(others.map(str::to_owned));
    }
    // The root assembles the modules.
    imports.remove("lib");
    imports.remove("main");
    imports
}

/// Removes modules that import none of the others, until only cycles are left, and the modules that import them.
fn cycles(mut imports: Imports) -> Imports {
    loop {
        let names: BTreeSet<String> = imports.keys().cloned().collect();
        imports
            .values_mut()
            .for_each(|imported| imported.retain(|name| names.contains(name)));
        let before = imports.len();
        imports.retain(|_, imported| !imported.is_empty());
        if imports.len() == before {
            return imports;
        }
    }
}

#[test]
fn modules_have_no_import_cycles() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut seen = 0;
    for entry in fs::read_dir(crates).expect("the crates").flatten() {
        let imports = imports(&entry.path().join("src"));
        seen += imports.len();
        let cycles = cycles(imports);
        assert!(cycles.is_empty(), "{:?}: {cycles:#?}", entry.file_name());
    }
    assert!(seen > 100, "{seen} modules");
}

#[test]
fn grouped_and_parent_imports_are_parsed() {
    let code = "use crate::{a::{b, c}, d};\nuse super::super::e;\nlet x = crate::f::g();";
    assert_eq!(named(code, "crate::"), ["a", "d", "f"]);
    assert_eq!(named(code, "super::super::"), ["e"]);
}

/// Clippy's `disallowed_names` skips tests.
#[test]
fn variables_are_named_after_their_content() {
    let name = r"[(&]*(mut )?(it|told|shown|held|said|asked)\b";
    let pattern = format!(r"(\b(let|for) (Some|Ok|Err)?|[(, ]\|)(\(?\w+, )*{name}");
    let binding = regex::Regex::new(&pattern).expect("a pattern");
    let (root, mut files) = (Path::new(env!("CARGO_MANIFEST_DIR")), Vec::new());
    for dir in ["..", "../../tests"] {
        sources(&root.join(dir), &["target"], &mut files);
    }
    assert!(files.len() > 500, "{} files", files.len());
    let mut bindings = Vec::new();
    for file in files {
        let source = fs::read_to_string(&file).expect("a readable source");
        // Comments and literals are prose.
        let code = source
            .lines()
            .filter_map(|line| line.split(['/', '"']).next());
        let lines = code.filter(|line| binding.is_match(line));
        bindings.extend(lines.map(|line| format!("{}: {line}", file.display())));
    }
    assert!(bindings.is_empty(), "{}", bindings.join("\n"));
}
