//! Checks of the pages that need no host: all names in them exist, and no command is missing.

use std::{collections::BTreeSet, fs, process::Command};

use blackbox::{Page, project_root, sidecar};
use serde_json::Value;

use super::ASIDE;

/// Pages whose commands a test of this folder, or `compose::tutorial`, runs.
const FOLLOWED: &[&str] = &[
    "README.md",
    "docs/discovery/dns.md",
    "docs/discovery/drains.md",
    "docs/discovery/labels.md",
    "docs/guides/hosts.md",
    "docs/guides/laptops.md",
    "docs/guides/monitoring.md",
    "docs/guides/production.md",
    "docs/guides/troubleshooting.md",
    "docs/integrations/haproxy-and-envoy.md",
    "docs/integrations/migration.md",
    "docs/reference/api.md",
    "docs/reference/commands.md",
    "docs/reference/docker.md",
    "docs/reference/measurements.md",
    "docs/reference/proxy.md",
    "docs/reference/security.md",
    "docs/reference/settings.md",
    "docs/start/compose-tutorial.md",
    "docs/start/install.md",
    "docs/start/tutorial.md",
];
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
                FOLLOWED.contains(&page.name.as_str()),
                "{} has commands: run them in a test, and add the page to FOLLOWED",
                page.name
            );
        }
    }
    assert!(unused.is_empty(), "no page has {unused:?}");
}

#[test]
fn links_resolve() {
    let mut dead = Vec::new();
    let mut pages = Page::all();
    pages.extend(["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(Page::read));
    for page in &pages {
        for (line, path, heading) in page.links() {
            let at = project_root().join(&path);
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

/// The words of a text that may be names of variables.
fn capitalised_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|char: char| !(char.is_ascii_uppercase() || char.is_ascii_digit() || char == '_'))
}

#[test]
fn every_variable_is_known_to_the_program() {
    let help = Command::new(sidecar()).args(["help", "variables"]).output();
    let mut known = String::from_utf8(help.unwrap().stdout).unwrap();
    // The help has only the agent's settings. `crates/sidecar/tests/released.rs` shows that these are still read.
    for release in fs::read_dir(project_root().join("tests/vectors/released")).unwrap() {
        let list = release.unwrap().path().join("variables");
        known += &fs::read_to_string(list).unwrap_or_default();
    }
    let known = BTreeSet::from_iter(capitalised_words(&known));
    for page in Page::all() {
        for word in capitalised_words(&page.text) {
            // This one belongs to the build scripts.
            let is_ours =
                word != "SIDECAR_BIN" && PREFIXES.iter().any(|prefix| word.starts_with(prefix));
            // `SIDECAR_HAPROXY_…` stands for all variables with this prefix.
            let is_known = match word.ends_with('_') {
                true => known.iter().any(|name| name.starts_with(word)),
                false => known.contains(word),
            };
            assert!(!is_ours || is_known, "{}: {word}", page.name);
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
