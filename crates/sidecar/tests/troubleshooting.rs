//! Checks that `docs/troubleshooting.md` has a row for every warning, and no row for a message that does not exist.
//!
//! The messages are extracted from the sources. A row begins with a message up to its first colon, semicolon or
//! bracket, with `…` for variable parts.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// Enumerations with display texts that are log messages, or causes that operators look up.
const SPOKEN: [(&str, &str); 11] = [
    ("discovery/src/docker/client.rs", "EngineError"),
    ("discovery/src/docker/labels.rs", "LabelWarning"),
    ("discovery/src/static_file.rs", "StaticError"),
    ("discovery/src/static_file.rs", "StaticRemark"),
    ("health/src/check.rs", "Notice"),
    ("keys/src/key_file.rs", "KeyFileError"),
    ("api/src/api_tokens.rs", "TokenFileError"),
    ("proxy/src/builtin/status.rs", "ListenError"),
    ("proxy/src/kernel/error.rs", "KernelError"),
    ("sidecar/src/proxy_worker/driver.rs", "DriverError"),
    ("proxy/src/haproxy/error.rs", "HaproxyError"),
];

fn crates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Collects the sources of the program, without tests and simulators.
fn sources(dir: &Path, found: &mut Vec<String>) {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if ["tests", "tests.rs", "sim"].contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            sources(&path, found);
        } else if name.ends_with(".rs") {
            let text = read(&path);
            let code = text.split("\n#[cfg(test)]\nmod tests {").next();
            found.push(code.unwrap_or_default().to_owned());
        }
    }
}

/// Returns the value and the length of the string literal that begins after this quote.
fn literal(code: &str) -> (String, usize) {
    let (mut value, mut at) = (String::new(), 0);
    let next = |at: &mut usize| {
        let char = code[*at..].chars().next().expect("a string has an end");
        *at += char.len_utf8();
        char
    };
    loop {
        match next(&mut at) {
            '"' => return (value, at),
            '\\' => match next(&mut at) {
                '\n' => at = code.len() - code[at..].trim_start().len(),
                'n' => value.push('\n'),
                escaped => value.push(escaped),
            },
            char => value.push(char),
        }
    }
}

/// Returns the first string argument after this bracket that is not the value of a field.
fn message(code: &str) -> Option<String> {
    let (mut depth, mut at, mut before) = (1, 0, ' ');
    while depth > 0 {
        let char = code[at..].chars().next()?;
        at += char.len_utf8();
        match char {
            '"' => {
                let (value, length) = literal(&code[at..]);
                if depth == 1 && before != '=' {
                    return Some(value);
                }
                at += length;
            }
            '/' if code[at..].starts_with('/') => at += code[at..].find('\n')?,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
        if !char.is_whitespace() {
            before = char;
        }
    }
    None
}

/// Returns the messages of all macro calls or attributes that start with `opening`.
fn messages<'a>(code: &'a str, opening: &'a str) -> impl Iterator<Item = String> + 'a {
    let calls = code.match_indices(opening);
    calls.filter_map(move |(at, _)| message(&code[at + opening.len()..]))
}

/// Formats a message as in the page: `…` for placeholders, and only the beginning.
fn beginning(message: &str) -> String {
    let mut text = String::new();
    let mut depth = 0;
    for char in message.replace("{{", "(").replace("}}", ")").chars() {
        match char {
            '{' => depth += 1,
            '}' => {
                depth -= 1;
                text.push('…');
            }
            char if depth == 0 => text.push(char),
            _ => {}
        }
    }
    while text.contains("… …") {
        text = text.replace("… …", "…");
    }
    let ends = ["; ", ": ", " ("].iter().filter_map(|it| text.find(it));
    let end = ends.min().unwrap_or(text.len());
    text[..end].to_owned()
}

/// Returns all log messages that an operator may look up.
fn said() -> BTreeSet<String> {
    let mut code = Vec::new();
    for part in [
        "sidecar",
        "api",
        "cluster",
        "discovery",
        "dns",
        "health",
        "history",
        "keys",
        "memberlist",
        "net",
        "proxy",
        "routes",
    ] {
        sources(&crates().join(part).join("src"), &mut code);
    }
    let warnings = code
        .iter()
        .flat_map(|code| messages(code, "warn!(").chain(messages(code, "error!(")));
    let agent = read(&crates().join("sidecar/src/agent.rs"));
    let causes = SPOKEN.iter().flat_map(|(file, name)| {
        let text = read(&crates().join(file));
        let (_, body) = text
            .split_once(&format!("enum {name} {{"))
            .unwrap_or_else(|| panic!("{file} has no {name}"));
        let body = body.split("\n}").next().unwrap_or_default();
        messages(body, "#[error(").collect::<Vec<_>>()
    });
    let all = warnings.chain(messages(&agent, "bail!(")).chain(causes);
    let all = all.map(|it| beginning(&it));
    // Skip messages that consist only of another message.
    all.filter(|it| it.chars().any(char::is_alphabetic))
        .collect()
}

/// Returns the first cells of the tables of messages.
fn catalogued(text: &str) -> BTreeSet<String> {
    let mut entries = BTreeSet::new();
    let mut is_inside = false;
    for line in text.lines() {
        is_inside = line.starts_with("| log line |") || (is_inside && line.starts_with('|'));
        let cell = line.strip_prefix("| `").filter(|_| is_inside);
        if let Some((message, _)) = cell.and_then(|it| it.split_once("` |")) {
            assert!(entries.insert(message.to_owned()), "twice: {message}");
        }
    }
    entries
}

#[test]
fn documented_warnings_match_the_sources() {
    let said = said();
    assert!(
        said.len() > 100,
        "the sources cannot be read as they used to: {said:#?}"
    );
    let entries = catalogued(&read(&crates().join("../docs/troubleshooting.md")));
    let missing: Vec<_> = said.difference(&entries).collect();
    let stale: Vec<_> = entries.difference(&said).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "docs/troubleshooting.md lacks {missing:#?}\nand has rows without a message: {stale:#?}"
    );
}

#[test]
fn messages_are_extracted_from_fields_and_continued_lines() {
    let code = r#"
        warn!(%error, remedy = "none", "cannot do {what} \
             here: {error}");
        warn!(seen = f("inner"), // "a comment"
            "{} of {{it}}", 1);
    "#;
    let found: Vec<String> = messages(code, "warn!(").map(|it| beginning(&it)).collect();
    assert_eq!(found, ["cannot do … here", "… of"]);
}
