//! Checks of the sources: the folders of crates form layers, and modules have no unexplained import
//! cycles.
//!
//! Each folder is a graph of its direct children, and a child includes everything below it. The
//! folder's own file only assembles the children, so it is no node. A name that it re-exports
//! counts for the child that defines the name. Cargo prevents cycles between crates.

mod workspace;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// The accepted cycles, as `folder: children`, each with its reason.
const ACCEPTED_CYCLES: &[(&str, &str)] = &[
    (
        "catalog: departed host_digest json snapshot",
        "A snapshot holds the digests of its hosts and the departed hosts. Outlines and JSON are computed from a \
         snapshot, and departed hosts decode their records with that JSON.",
    ),
    (
        "drivers/haproxy: counters reconciliation runtime",
        "A mode reads the counters before a reload, and the counters need the pools and the worker of runtime mode.",
    ),
    (
        "memberlist/driver: core streams",
        "The core starts the streams, and each stream queues work for the core, which owns the node.",
    ),
    (
        "proxy/builtin/http: h1 h2",
        "`h1/bridge.rs` serves clients of HTTP/2 from endpoints of HTTP/1.1, and needs the internals of both.",
    ),
    (
        "proxy/builtin/http/h2: client endpoint",
        "The client starts an attempt, and the endpoint writes the response to that client without generics.",
    ),
];

/// The segments of a path. Absolute paths begin with the directory of their crate.
type Segments = Vec<String>;

/// The children of one folder, each with the siblings that it imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// One source file, without its tests and comments.
struct Module {
    code: String,
    /// The absolute paths that it names.
    paths: Vec<Segments>,
}

type Modules = BTreeMap<Segments, Module>;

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

/// Parses the path or `use` tree at the start of `text` into `paths`, and returns the text after
/// it.
fn parse_tree<'a>(text: &'a str, prefix: &[String], paths: &mut Vec<Segments>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = parse_tree(rest, prefix, paths);
            let end = rest.find([',', '}']).expect("a closed group");
            if rest[end..].starts_with('}') {
                return &rest[end + 1..];
            }
            rest = &rest[end + 1..];
        }
    }
    let segment = if text.starts_with('*') {
        "*"
    } else {
        word(text)
    };
    if segment.is_empty() {
        return text;
    }
    let path = [prefix, &[segment.to_owned()]].concat();
    let rest = &text[segment.len()..];
    match rest.strip_prefix("::") {
        Some(tail) if !tail.starts_with('<') => parse_tree(tail, &path, paths),
        _ => {
            paths.push(path);
            rest
        }
    }
}

/// Returns the paths in `use` declarations, and those elsewhere that begin with `crate` or `super`.
fn named_paths(code: &str) -> Vec<Segments> {
    let mut paths = Vec::new();
    for start in ["use ", "crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            let before = &code[..at];
            let is_inside =
                before.ends_with(|char: char| char.is_alphanumeric() || "_:".contains(char));
            if is_inside || before.ends_with("use ") || before.ends_with("(in ") {
                continue;
            }
            parse_tree(code[at..].trim_start_matches("use "), &[], &mut paths);
        }
    }
    paths
}

/// Makes a path used in `module` absolute. A path into another crate ends up below `module`, where
/// it does not count as an import.
fn absolute(module: &[String], path: Segments) -> Segments {
    let mut absolute = module.to_vec();
    for segment in path {
        match segment.as_str() {
            "crate" => absolute.truncate(1),
            "super" => absolute.truncate((absolute.len() - 1).max(1)),
            "self" => {}
            _ => absolute.push(segment),
        }
    }
    absolute
}

fn without_tests_and_comments(text: &str) -> String {
    let is_test_module = |line: &&str| line.ends_with("mod tests {");
    let lines = text.lines().take_while(|line| !is_test_module(line));
    let code: Vec<&str> = lines
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    code.join("\n")
}

fn read_modules() -> Modules {
    let mut files = Vec::new();
    for directory in workspace::crates() {
        let mut own = Vec::new();
        sources(&directory.join("src"), &["tests", "fuzz"], &mut own);
        files.extend(
            own.into_iter()
                .map(|file| (directory.with_file_name(""), file)),
        );
    }
    let mut modules = Modules::new();
    for (area, file) in files {
        let inside = file.strip_prefix(area).expect("it is inside");
        let name: Segments = inside
            .with_extension("")
            .iter()
            .map(|part| part.to_string_lossy().into_owned())
            .filter(|part| !["src", "lib", "mod"].contains(&part.as_str()))
            .collect();
        let text = fs::read_to_string(&file).expect("a readable source");
        let code = without_tests_and_comments(&text);
        let paths = named_paths(&code).into_iter();
        let paths = paths.map(|path| absolute(&name, path)).collect();
        modules.insert(name, Module { code, paths });
    }
    modules
}

fn defines(module: &Module, name: &str) -> bool {
    let keywords = [
        "struct ", "enum ", "trait ", "type ", "const ", "static ", "fn ",
    ];
    // Items of the module itself are not indented.
    let mut items = module.code.lines().filter(|line| !line.starts_with(' '));
    items.any(|line| {
        let mut rests = keywords
            .iter()
            .filter_map(|keyword| line.split_once(keyword));
        rests.any(|(_, rest)| word(rest) == name)
    })
}

/// Returns the module that defines the item at `path`. It follows re-exports, unless they rename
/// the item.
fn definer<'a>(modules: &'a Modules, path: &[String]) -> &'a Segments {
    let mut prefixes = (1..=path.len()).rev().map(|length| &path[..length]);
    let (name, module) = prefixes
        .find_map(|prefix| modules.get_key_value(prefix))
        .expect("the root of a crate");
    let Some(item) = path.get(name.len()).filter(|item| *item != "*") else {
        return name;
    };
    if defines(module, item) {
        return name;
    }
    for import in &module.paths {
        let (last, source) = import.split_last().expect("a path has segments");
        let Some(source_module) = modules.get(source).filter(|_| source != name) else {
            continue;
        };
        if last == item || (last == "*" && defines(source_module, item)) {
            return definer(modules, &[source, &path[name.len()..]].concat());
        }
    }
    name
}

/// Returns the graph of each folder.
fn graphs(modules: &Modules) -> BTreeMap<String, Graph> {
    let mut graphs = BTreeMap::<String, Graph>::new();
    for (importer, module) in modules {
        for path in &module.paths {
            let imported = definer(modules, path);
            // The paths do not differ if one module contains the other.
            let Some(fork) = importer.iter().zip(imported).position(|(a, b)| a != b) else {
                continue;
            };
            let graph = graphs.entry(importer[..fork].join("/")).or_default();
            let siblings = graph.entry(importer[fork].clone()).or_default();
            siblings.insert(imported[fork].clone());
        }
    }
    graphs
}

/// Returns the children that `child` imports, directly or through others.
fn reachable<'a>(graph: &'a Graph, child: &'a str) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![child];
    while let Some(next) = pending.pop() {
        for sibling in graph.get(next).into_iter().flatten() {
            if reached.insert(sibling.as_str()) {
                pending.push(sibling);
            }
        }
    }
    reached
}

/// Returns the strongly connected components of more than one child.
fn cycles(graph: &Graph) -> BTreeSet<Vec<&str>> {
    let mut cycles = BTreeSet::new();
    for child in graph.keys() {
        let mut members = Vec::from_iter(reachable(graph, child));
        members.retain(|member| reachable(graph, member).contains(child.as_str()));
        if !members.is_empty() {
            cycles.insert(members);
        }
    }
    cycles
}

/// Returns the imports within a cycle, one line for each member.
fn describe(graph: &Graph, members: &[&str]) -> String {
    let mut text = String::new();
    for member in members {
        let mut siblings: Vec<&str> = graph[*member].iter().map(String::as_str).collect();
        siblings.retain(|sibling| members.contains(sibling));
        text += &format!("  {member} imports {}\n", siblings.join(", "));
    }
    text
}

#[test]
fn crates_depend_only_on_their_own_area_and_earlier_ones() {
    let crates = workspace::crates();
    let layer = |directory: &Path| {
        let mut areas = workspace::AREAS.iter();
        let position = areas.position(|area| directory.with_file_name("").ends_with(area));
        position.unwrap_or(workspace::AREAS.len())
    };
    let mut dependencies = 0;
    for user in &crates {
        let manifest = fs::read_to_string(user.join("Cargo.toml")).expect("a manifest");
        for name in manifest
            .lines()
            .filter(|line| line.contains("workspace"))
            .filter_map(|line| line.split(['.', ' ']).next())
        {
            if let Some(used) = crates.iter().find(|directory| directory.ends_with(name)) {
                dependencies += 1;
                assert!(layer(used) <= layer(user), "{user:?} depends on {used:?}");
            }
        }
    }
    assert!(dependencies > 100, "{dependencies} dependencies");
}

#[test]
fn import_cycles_are_the_accepted_ones() {
    let modules = read_modules();
    assert!(modules.len() > 400, "{} modules", modules.len());
    let mut unseen: BTreeSet<&str> = ACCEPTED_CYCLES.iter().map(|(cycle, _)| *cycle).collect();
    let mut faults = Vec::new();
    for (folder, graph) in graphs(&modules) {
        for members in cycles(&graph) {
            let cycle = format!("{folder}: {}", members.join(" "));
            if !unseen.remove(cycle.as_str()) {
                let imports = describe(&graph, &members);
                faults.push(format!(
                    "New cycle:\n{imports}Remove it, or add to ACCEPTED_CYCLES:\n    ({cycle:?}, \"REASON\"),"
                ));
            }
        }
    }
    for cycle in unseen {
        faults.push(format!(
            "No longer a cycle; remove from ACCEPTED_CYCLES: {cycle:?}"
        ));
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n\n"));
}

#[test]
fn grouped_and_parent_imports_are_parsed() {
    let code = "use crate::{a::{self, b as c}, d,};\nuse super::super::e::*;\nlet x = crate::f::g::<u8>();";
    let module = ["root", "parent", "child"].map(str::to_owned);
    let paths = named_paths(code).into_iter();
    let paths: Vec<String> = paths
        .map(|path| absolute(&module, path).join("/"))
        .collect();
    assert_eq!(
        paths,
        ["root/a", "root/a/b", "root/d", "root/e/*", "root/f/g"]
    );
}

#[test]
fn nested_cycles_are_found_through_re_exports() {
    let mut modules = Modules::new();
    for (name, code) in [
        ("root", ""),
        (
            "root/folder",
            "pub use a::A;\npub use b::*;\npub struct Shared;",
        ),
        ("root/folder/a", "pub struct A;"),
        ("root/folder/a/inner", "use crate::folder::B;"),
        ("root/folder/b", "use super::{A, Shared};\npub struct B;"),
        ("root/folder/c", "use super::{A, Shared};"),
    ] {
        let name: Segments = name.split('/').map(str::to_owned).collect();
        let paths = named_paths(code).into_iter();
        let paths = paths.map(|path| absolute(&name, path)).collect();
        let code = code.to_owned();
        modules.insert(name, Module { code, paths });
    }
    let graphs = graphs(&modules);
    assert_eq!(Vec::from_iter(cycles(&graphs["root/folder"])), [["a", "b"]]);
}
