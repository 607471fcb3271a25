//! Checks of the pages that need no host: all names in them exist, and no command is missing.

use std::{collections::BTreeSet, fs, process::Command};

use blackbox::{Page, project, sidecar};
use serde_json::Value;

use super::ASIDE;

/// Allowed info strings of fenced blocks.
const LANGUAGES: &[&str] = &[
    "sh",
    "console",
    "json",
    "yaml",
    "conf",
    "ini",
    "dockerfile",
    "text",
];
/// Prefixes of variables of this program, and of those that it took over from Go Sidecar.
const PREFIXES: &[&str] = &[
    "SIDECAR_",
    "HAPROXY_",
    "HAPROXYAPI_",
    "ENVOY_",
    "K8S_",
    "DOCKER_",
    "SERVICES_",
    "STATIC_",
    "LISTENERS_",
];

#[test]
fn quoted_figures_are_those_of_the_measurements() {
    let measured = Page::read("docs/reference/measurements.md").text;
    let page = Page::read("README.md");
    let rows = page
        .text
        .lines()
        .filter(|line| line.starts_with(['|', '-']));
    let words = rows.flat_map(str::split_whitespace);
    let words = Vec::from_iter(words.map(|word| word.trim_end_matches(['.', ','])));
    let is_figure = |pair: &&[&str]| ["MB", "MiB", "ms", "%", "B/s", "kB/s"].contains(&pair[1]);
    let figures: Vec<&[&str]> = words.windows(2).filter(is_figure).collect();
    assert!(!figures.is_empty(), "the README quotes no figure");
    for figure in figures {
        let figure = figure.join(" ");
        assert!(measured.contains(&format!(" {figure}")), "{figure}");
    }
}

#[test]
fn pages_are_named_after_their_titles() {
    for page in Page::all().iter().filter(|page| page.name != "README.md") {
        let title = page.text.lines().next().unwrap_or_default();
        let name = title
            .trim_start_matches("# ")
            .to_lowercase()
            .replace(' ', "-");
        assert!(
            page.name.ends_with(&format!("/{name}.md")),
            "{}: {title}",
            page.name
        );
    }
}

#[test]
fn readme_links_every_page() {
    let links = Page::read("README.md").links();
    for page in Page::all() {
        let is_linked = links
            .iter()
            .any(|(_, path, _)| path.as_os_str() == &*page.name);
        assert!(
            is_linked || page.name.ends_with("README.md"),
            "{}",
            page.name
        );
    }
}

/// An agent that is started without its join line leaves its cluster.
#[test]
fn agents_are_started_with_the_join_line() {
    let is_start = |line: &&str| {
        let mut command = line.split_whitespace().filter(|word| !word.contains('='));
        command.next() == Some("sidecar") && matches!(command.next(), None | Some("&"))
    };
    let mut starts = 0;
    for page in Page::all() {
        let blocks = page.blocks().into_iter();
        for script in blocks.filter_map(|block| block.script()) {
            for line in script.lines().filter(is_start) {
                starts += 1;
                // Go Sidecar cannot be a member of a private cluster.
                let is_beside_go = page.name == "docs/integrations/migration.md";
                assert!(
                    is_beside_go || line.contains("SIDECAR_JOIN=…"),
                    "{}: {line}",
                    page.name
                );
            }
        }
    }
    assert!(starts > 4, "only {starts} starts are found");
}

#[test]
fn blocks_match_their_language() {
    for page in Page::all() {
        for block in page.blocks() {
            let at = format!("{}:{}", page.name, block.line);
            assert!(
                LANGUAGES.contains(&block.language.as_str()),
                "{at}: {:?}",
                block.language
            );
            match block.language.as_str() {
                "json" => {
                    let read = serde_json::from_str::<Value>(&block.text);
                    assert!(read.is_ok(), "{at}: {read:?}");
                }
                "text" => {
                    let is_typed =
                        |line: &str| line.starts_with("$ ") || line.starts_with("sidecar ");
                    assert!(
                        !block.text.lines().any(is_typed),
                        "{at}: commands are `sh` or `console`"
                    );
                }
                _ => {}
            }
        }
    }
}

#[test]
fn every_command_is_tested_or_exempt() {
    let here = fs::read_to_string(project().join("tests/tests/documentation/mod.rs")).unwrap();
    // Calls with a page's name follow the list `ASIDE`.
    let calls = here
        .split("ASIDE: &")
        .nth(1)
        .and_then(|rest| rest.split_once("];"))
        .unwrap()
        .1;
    let others = ["compose/tutorial.rs", "documentation/set_ups.rs"];
    let others =
        others.map(|file| fs::read_to_string(project().join("tests/tests").join(file)).unwrap());
    let calls = calls.to_owned() + &others.concat();
    let mut unused = ASIDE.to_vec();
    for page in Page::all() {
        let commands = page.blocks().into_iter().filter_map(|block| block.script());
        let commands: Vec<String> = commands.collect();
        let entry = |script: &String| {
            (
                &*page.name,
                script.lines().next().unwrap_or_default().to_owned(),
            )
        };
        let is_aside = |script: &String| {
            ASIDE
                .iter()
                .any(|(name, line, _)| (*name, line.to_string()) == entry(script))
        };
        unused.retain(|(name, line, _)| {
            commands
                .iter()
                .all(|script| (*name, line.to_string()) != entry(script))
        });
        if !commands.iter().all(is_aside) {
            assert!(
                calls.contains(&format!("\"{}\"", page.name)),
                "no test follows {}",
                page.name
            );
        }
    }
    assert!(unused.is_empty(), "no page has {unused:?}");
    for (_, line, reason) in ASIDE {
        if let Some((file, test)) = reason.split_once("::") {
            let source = fs::read_to_string(project().join("tests/tests").join(file)).unwrap();
            assert!(
                source.contains(&format!("\nfn {test}() {{")),
                "{line}: there is no {reason}"
            );
        }
    }
}

#[test]
fn links_resolve() {
    let mut dead = Vec::new();
    let mut pages = Page::all();
    pages.extend(["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(Page::read));
    for page in &pages {
        for (line, path, heading) in page.links() {
            let at = project().join(&path);
            let name = path.display().to_string();
            let leads = match heading {
                None => at.exists(),
                Some(heading) => at.is_file() && Page::read(&name).anchors().contains(&heading),
            };
            if !leads {
                dead.push(format!("{}:{line} to {name}", page.name));
            }
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
}

#[test]
fn every_variable_is_known_to_the_program() {
    let sources = [
        "app/config/src/variables.rs",
        "app/haproxy-api/src/settings.rs",
    ]
    .map(|name| fs::read_to_string(project().join("crates").join(name)).expect(name));
    let sources = sources.concat();
    for page in Page::all() {
        let is_part =
            |char: char| char.is_ascii_uppercase() || char.is_ascii_digit() || char == '_';
        for word in page.text.split(|char| !is_part(char)) {
            // This one belongs to the build scripts.
            let is_ours =
                word != "SIDECAR_BIN" && PREFIXES.iter().any(|prefix| word.starts_with(prefix));
            // `SIDECAR_HAPROXY_…` stands for all variables with this prefix.
            let quoted = match word.ends_with('_') {
                true => format!("\"{word}"),
                false => format!("\"{word}\""),
            };
            assert!(
                !is_ours || sources.contains(&quoted),
                "{}: {word}",
                page.name
            );
        }
    }
}

/// Command lines of the program in the running text, and in blocks that no test runs.
fn mentioned(page: &Page) -> Vec<String> {
    let aside = ASIDE.iter().filter(|(name, ..)| *name == page.name);
    let lines = page
        .code()
        .into_iter()
        .chain(aside.map(|(_, line, _)| *line));
    // Skip syntax descriptions with choices or placeholders.
    let is_whole = |line: &&str| line.starts_with("sidecar ") && !line.contains(['[', '|', '…']);
    lines.filter(is_whole).map(str::to_owned).collect()
}

#[test]
fn inline_commands_are_valid() {
    let program = sidecar();
    let lines: BTreeSet<String> = Page::all().iter().flat_map(mentioned).collect();
    assert!(lines.len() > 10, "{lines:?}");
    for line in lines {
        // Only the first of several commands, without redirections.
        let own = line.split(['&', '>', ';']).next().unwrap_or_default();
        let mut command = Command::new(&program);
        command.args(own.split_whitespace().skip(1));
        command.args((!own.starts_with("sidecar help")).then_some("--help"));
        let output = command.output().expect("the program starts");
        let error = String::from_utf8_lossy(&output.stderr);
        // `sidecar exec` takes `--help` as a part of its command, and goes on to look for the project.
        let is_parsed = output.status.success() || error.contains("there is no sidecar.yaml");
        assert!(is_parsed, "{line:?}: {error}");
    }
}
