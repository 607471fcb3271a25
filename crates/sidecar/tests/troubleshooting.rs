//! Checks that `docs/guides/troubleshooting.md` lists symptoms, and repeats no text of a problem or
//! a log line: those would differ after the next change of the program.

mod workspace;

use std::{collections::BTreeSet, fs, path::Path};

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Collects the sources of the program, without tests and simulators.
fn sources(dir: &Path, codes: &mut Vec<String>) {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if ["tests", "tests.rs", "sim"].contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            sources(&path, codes);
        } else if name.ends_with(".rs") {
            let text = read(&path);
            let code = text.split("\n#[cfg(test)]\nmod tests {").next();
            codes.push(code.unwrap_or_default().to_owned());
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

/// Formats a message with `…` for placeholders, and only the beginning.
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
    let ends = ["; ", ": ", " ("].map(|separator| text.find(separator));
    let end = ends.into_iter().flatten().min().unwrap_or(text.len());
    text[..end].to_owned()
}

#[test]
fn page_repeats_no_message() {
    let mut code = Vec::new();
    for directory in workspace::crates() {
        sources(&directory.join("src"), &mut code);
    }
    let calls = ["warn!(", "error!(", "let what = format!("];
    let texts = code
        .iter()
        .flat_map(|code| calls.into_iter().flat_map(|call| messages(code, call)));
    let texts: BTreeSet<String> = texts.map(|text| beginning(&text)).collect();
    assert!(texts.len() > 50, "too few messages are found: {texts:#?}");
    let page =
        read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/guides/troubleshooting.md"));
    let is_repeated = |text: &&String| text.split(' ').count() > 2 && page.contains(*text);
    assert_eq!(Vec::from_iter(texts.iter().filter(is_repeated)), [""; 0]);
}

#[test]
fn messages_are_extracted_from_fields_and_continued_lines() {
    let code = r#"
        warn!(%error, remedy = "none", "cannot do {what} \
             here: {error}");
        warn!(seen = f("inner"), // "a comment"
            "{} of {{it}}", 1);
    "#;
    let beginnings = Vec::from_iter(messages(code, "warn!(").map(|message| beginning(&message)));
    assert_eq!(beginnings, ["cannot do … here", "… of"]);
}
