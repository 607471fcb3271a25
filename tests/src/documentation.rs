//! Parser for the documentation: pages, command blocks, links and headings.
//!
//! A comment right before a block holds facts that a reader takes from the surrounding text, separated by semicolons:
//! the host of the commands (default: the first one, or `every host`), `stays` for a program that keeps running,
//! `says TEXT` for expected output, `ends CODE` for the exit code, and `file PATH` for the content of a file:
//! `<!-- test: web-02; says hello -->`.
//!
//! A tutorial's output is compared line by line; see [`Block::matches_output`]. Its commands run
//! once, unless the comment has `repeats`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Component, Path, PathBuf},
};

/// Root directory of the project.
pub fn project_root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests
        .parent()
        .expect("the path is in the project")
        .to_owned()
}

/// One Markdown file.
#[derive(Debug)]
pub struct Page {
    /// Its path in the project, such as `docs/start/tutorial.md`.
    pub name: String,
    /// Its content.
    pub text: String,
}

/// A fenced block.
#[derive(Debug)]
pub struct Block {
    /// Line of the page at which it begins.
    pub line: usize,
    /// The info string after the fence; empty when there is none.
    pub language: String,
    /// Its content.
    pub text: String,
    /// Parsed comment before the block.
    pub note: Note,
}

/// Instructions of the comment before a block.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Note {
    /// Host of the commands, if one is named.
    pub host: Option<String>,
    /// Whether the commands run on all hosts.
    pub everywhere: bool,
    /// Whether the program keeps running.
    pub stays: bool,
    /// Whether the commands only read, and may be repeated until they give the output.
    pub repeats: bool,
    /// Texts that the output must contain.
    pub says: Vec<String>,
    /// Expected exit code.
    pub ends: i32,
    /// Path of the file with this content.
    pub file: Option<String>,
}

impl Page {
    /// Reads a page.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn read(name: &str) -> Self {
        let path = project_root().join(name);
        let text =
            fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Self {
            name: name.to_owned(),
            text,
        }
    }

    /// The README and all pages below `docs`.
    pub fn all() -> Vec<Self> {
        let root = project_root();
        let mut names = vec!["README.md".to_owned()];
        let mut directories = vec![root.join("docs")];
        while let Some(directory) = directories.pop() {
            let entries = fs::read_dir(&directory).expect("the directory is readable");
            for path in entries.flatten().map(|entry| entry.path()) {
                if path.is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "md") {
                    let name = path
                        .strip_prefix(&root)
                        .expect("the path is in the project");
                    names.push(name.display().to_string());
                }
            }
        }
        names.sort();
        names.iter().map(|name| Self::read(name)).collect()
    }

    /// Lines with their numbers, and whether they belong to a block. Fences do.
    fn lines(&self) -> impl Iterator<Item = (usize, &str, bool)> {
        let mut is_within = false;
        self.text.lines().enumerate().map(move |(index, line)| {
            let is_fence = line.starts_with("```");
            let in_block = is_within || is_fence;
            is_within ^= is_fence;
            (index + 1, line, in_block)
        })
    }

    /// Its fenced blocks, in order.
    ///
    /// # Panics
    /// When a comment before a block has an unknown instruction; see this module's documentation.
    pub fn blocks(&self) -> Vec<Block> {
        let mut blocks: Vec<Block> = Vec::new();
        let mut is_open = false;
        let mut before = "";
        for (line, content, in_block) in self.lines() {
            if let Some(language) = content.strip_prefix("```") {
                if !is_open {
                    let note = before.strip_prefix("<!-- test: ");
                    let note = note.and_then(|comment| comment.strip_suffix(" -->"));
                    blocks.push(Block {
                        line,
                        language: language.to_owned(),
                        text: String::new(),
                        note: note.map_or_else(Note::default, Note::parse),
                    });
                }
                is_open = !is_open;
            } else if in_block && let Some(block) = blocks.last_mut() {
                block.text.push_str(content);
                block.text.push('\n');
            }
            before = content;
        }
        blocks
    }

    /// The fenced blocks below one heading, up to the next one of the same level.
    ///
    /// # Panics
    /// When there is no such heading; and as [`Page::blocks`].
    pub fn section(&self, heading: &str) -> Vec<Block> {
        let level = heading
            .split(' ')
            .next()
            .expect("a heading begins with its level");
        let mut lines = self.text.lines().zip(1..);
        let from = lines.find(|(line, _)| *line == heading);
        let (_, from) = from.unwrap_or_else(|| panic!("{} has no {heading:?}", self.name));
        let next = format!("{level} ");
        let to = lines.find(|(line, _)| line.starts_with(&next));
        let to = to.map_or(usize::MAX, |(_, line)| line);
        let mut blocks = self.blocks();
        blocks.retain(|block| (from..to).contains(&block.line));
        blocks
    }

    /// Anchors of the headings, by the rules of common forges.
    pub fn anchors(&self) -> BTreeSet<String> {
        let mut seen = BTreeMap::<String, usize>::new();
        let mut anchors = BTreeSet::new();
        for (_, line, in_block) in self.lines() {
            let title = line.trim_start_matches('#');
            if in_block || !line.starts_with('#') || !title.starts_with(' ') {
                continue;
            }
            let title = title.trim().to_lowercase();
            let kept = title
                .chars()
                .filter(|char| char.is_alphanumeric() || " -_".contains(*char));
            let anchor: String = kept
                .map(|char| if char == ' ' { '-' } else { char })
                .collect();
            let count = seen.entry(anchor.clone()).or_default();
            anchors.insert(match count {
                0 => anchor,
                _ => format!("{anchor}-{count}"),
            });
            *count += 1;
        }
        anchors
    }

    /// Inline code in the text, without blocks.
    pub fn code(&self) -> Vec<&str> {
        let lines = self.lines().filter(|(.., in_block)| !in_block);
        lines
            .flat_map(|(_, line, _)| line.split('`').skip(1).step_by(2))
            .collect()
    }

    /// Links within the project: line, path from the project's root, and anchor.
    pub fn links(&self) -> Vec<(usize, PathBuf, Option<String>)> {
        let directory = Path::new(&self.name).parent().expect("a page has a name");
        let mut links = Vec::new();
        for (number, line, in_block) in self.lines() {
            let ends = line.split("](").skip(1).filter(|_| !in_block);
            for target in ends.filter_map(|rest| rest.split(')').next()) {
                if target.contains("://") {
                    continue;
                }
                let (path, heading) = match target.split_once('#') {
                    Some((path, heading)) => (path, Some(heading.to_owned())),
                    None => (target, None),
                };
                let path = match path {
                    "" => PathBuf::from(&self.name),
                    path => tidied(&directory.join(path)),
                };
                links.push((number, path, heading));
            }
        }
        links
    }
}

/// Resolves `..` in a path.
fn tidied(path: &Path) -> PathBuf {
    let mut tidy = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(tidy.pop()),
            part => tidy.push(part),
        }
    }
    tidy
}

impl Note {
    fn parse(text: &str) -> Self {
        let mut note = Self::default();
        for part in text.split("; ") {
            match part.split_once(' ') {
                None if part == "stays" => note.stays = true,
                None if part == "repeats" => note.repeats = true,
                None => note.host = Some(part.to_owned()),
                Some(("every", "host")) => note.everywhere = true,
                Some(("says", output)) => note.says.push(output.to_owned()),
                Some(("ends", code)) => note.ends = code.parse().expect("an exit code"),
                Some(("file", path)) => note.file = Some(path.to_owned()),
                Some(_) => panic!("unknown instruction {part:?}"),
            }
        }
        note
    }
}

impl Block {
    /// Commands of the block; `None` when it has none. In a `console` block, commands follow `$` and output follows the
    /// commands.
    pub fn script(&self) -> Option<String> {
        match self.language.as_str() {
            "sh" => Some(self.text.clone()),
            "console" => {
                let lines = self.text.lines();
                let typed = lines.filter_map(|line| line.strip_prefix("$ "));
                Some(typed.map(|line| format!("{line}\n")).collect())
            }
            _ => None,
        }
    }

    /// Whether a real output has the lines that this block shows between its commands, and no others.
    ///
    /// A line `…` stands for any number of lines, and `…` at the end of a line for any rest. The width of blanks does not
    /// count, and neither do the values that differ between runs: IDs, fingerprints, times of day and durations.
    pub fn matches_output(&self, output: &str) -> bool {
        let printed = self.text.lines().filter(|line| !line.starts_with("$ "));
        // A release adds such a line for each step that is slow, after the name of the host.
        let real = output.lines().filter(|line| !line.contains("  … "));
        lines_match(
            &Vec::from_iter(printed.map(with_wildcards)),
            &Vec::from_iter(real.map(with_wildcards)),
        )
    }

    /// Header rows of tables in its output, with single blanks between the columns.
    pub fn table_headers(&self) -> Vec<String> {
        let lines = self.text.lines().map(words);
        let is_head = |line: &String| {
            let mut words = line.split(' ');
            let is_name =
                |word: &str| word.len() > 1 && word.chars().all(|char| char.is_uppercase());
            line.contains(' ') && words.all(is_name)
        };
        lines.filter(is_head).collect()
    }
}

fn lines_match(printed: &[String], real: &[String]) -> bool {
    let Some((line, rest)) = printed.split_first() else {
        return real.is_empty();
    };
    if line == "…" {
        return (0..=real.len()).any(|skipped| lines_match(rest, &real[skipped..]));
    }
    let is_same = |first: &String| match line.strip_suffix('…') {
        Some(beginning) => first.starts_with(beginning),
        None => first == line,
    };
    real.first().is_some_and(is_same) && lines_match(rest, &real[1..])
}

/// Replaces the values that differ between runs by the names `ID`, `TIME` and `DURATION`.
fn with_wildcards(line: &str) -> String {
    let mut masked: Vec<&str> = Vec::new();
    for word in line.split_whitespace() {
        let bare = word.trim_matches(['(', ')', ',', '.']);
        let follows_number = masked
            .last()
            .is_some_and(|last| last.parse::<f64>().is_ok());
        let name = match bare {
            "s" | "min" if follows_number => {
                masked.pop();
                "DURATION"
            }
            // The age of a contact that has no time yet.
            "now" => "DURATION",
            _ if bare.len() >= 8 && bare.chars().all(|char| char.is_ascii_hexdigit()) => "ID",
            _ if bare.starts_with("20") && bare.ends_with('Z') => "TIME",
            _ => word,
        };
        masked.push(name);
    }
    masked.join(" ")
}

/// Replaces each run of whitespace by a single blank.
pub(crate) fn words(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_may_differ_only_in_omissions_and_wildcards() {
        let block = Block {
            line: 1,
            language: "console".to_owned(),
            text: "$ one\n…\nrelease 1  at 3f2a9c0d77e1 in 0.8 s\nWrote …\n".to_owned(),
            note: Note::default(),
        };
        let output = "release 1 at c47d18e0b5a2 in 2 min\nWrote a file\n";
        assert!(block.matches_output(output));
        assert!(block.matches_output(&format!("a\nb\n{output}")));
        assert!(!block.matches_output(&format!("{output}a\n")));
        assert!(!block.matches_output(&output.replace("release 1", "release 2")));
        assert!(!block.matches_output(""));
    }

    #[test]
    fn parses_anchors_links_and_blocks() {
        let text = "# A `page`, of ours\n[x](y.md#z) [w](https://a/b)\n<!-- test: web-02; stays; says a, b -->\n\
                    ```console\n$ one \\\n$ two\nNAME  STATE\n# no heading\n```\n## Twice\n## Twice\n";
        let page = Page {
            name: "docs/a.md".to_owned(),
            text: text.to_owned(),
        };
        assert_eq!(page.code(), ["page"]);
        let anchors = ["a-page-of-ours", "twice", "twice-1"].map(str::to_owned);
        assert_eq!(page.anchors(), anchors.into());
        assert_eq!(
            page.links(),
            [(2, PathBuf::from("docs/y.md"), Some("z".to_owned()))]
        );
        let blocks = page.blocks();
        assert_eq!(blocks.len(), 1);
        assert_eq!(blocks[0].line, 4);
        assert_eq!(blocks[0].script().as_deref(), Some("one \\\ntwo\n"));
        assert_eq!(blocks[0].table_headers(), ["NAME STATE"]);
        let note = Note {
            host: Some("web-02".to_owned()),
            stays: true,
            says: vec!["a, b".to_owned()],
            ..Note::default()
        };
        assert_eq!(blocks[0].note, note);
    }
}
