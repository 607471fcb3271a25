//! Parser for the syntax of systemd's `EnvironmentFile=`. No I/O.
//!
//! The syntax differs from a shell's: there is no `export`, no expansion and no comment after a
//! value, `;` also begins a comment, and quotes count only at the beginning of a value or after
//! other quotes. A comment that ends with a backslash continues on the next line, as in systemd
//! before version 254.

use std::{iter::Peekable, ops::RangeInclusive, str::Chars};

const BLANKS: [char; 2] = [' ', '\t'];
const LINE_ENDS: [char; 2] = ['\n', '\r'];

/// A comment, assignment or other text in the file. It begins on its own line and may span several.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct EnvFileEntry {
    /// The entry's line numbers, counted from 1.
    pub(super) lines: RangeInclusive<usize>,
    pub(super) content: EnvFileEntryContent,
}

/// The content of an entry. It does not implement `Debug`, because even the name may be a secret if
/// the user pasted one without `VARIABLE=`.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum EnvFileEntryContent {
    Comment,
    /// A line without `=`.
    Text,
    /// A `name=value` line. systemd ignores it unless [`is_variable_name`] accepts the name.
    Assignment {
        name: String,
        value: String,
    },
}

pub(super) fn is_variable_name(text: &str) -> bool {
    let is_part = |char: char| char.is_ascii_alphanumeric() || char == '_';
    text.starts_with(|char: char| !char.is_ascii_digit()) && text.chars().all(is_part)
}

/// Parses an environment file into its entries, in file order. If a name is assigned twice, both
/// entries are returned, and systemd uses the later one.
pub(super) fn parse(text: &str) -> Vec<EnvFileEntry> {
    let mut scanner = Scanner {
        chars: text.chars().peekable(),
        line: 1,
    };
    let mut entries = Vec::new();
    while let Some(&first) = scanner.chars.peek() {
        let first_line = scanner.line;
        let content = match first {
            ' ' | '\t' | '\n' | '\r' => {
                scanner.next();
                continue;
            }
            '#' | ';' => scanner.scan_comment(),
            _ => scanner.scan_assignment(),
        };
        let lines = first_line..=scanner.line;
        entries.push(EnvFileEntry { lines, content });
    }
    entries
}

struct Scanner<'a> {
    chars: Peekable<Chars<'a>>,
    line: usize,
}

impl Scanner<'_> {
    fn next(&mut self) -> Option<char> {
        let char = self.chars.next()?;
        self.line += usize::from(char == '\n');
        Some(char)
    }

    /// Returns the next character, unless the line ends.
    fn next_in_line(&mut self) -> Option<char> {
        self.chars.next_if(|char| !LINE_ENDS.contains(char))
    }

    fn scan_comment(&mut self) -> EnvFileEntryContent {
        while let Some(char) = self.next_in_line() {
            if char == '\\' {
                self.next();
            }
        }
        EnvFileEntryContent::Comment
    }

    fn scan_assignment(&mut self) -> EnvFileEntryContent {
        let mut name = String::new();
        while let Some(char) = self.next_in_line() {
            if char == '=' && !name.is_empty() {
                let name = name.trim_end_matches(BLANKS).to_owned();
                let value = self.scan_value();
                return EnvFileEntryContent::Assignment { name, value };
            }
            name.push(char);
        }
        EnvFileEntryContent::Text
    }

    fn scan_value(&mut self) -> String {
        let mut value = String::new();
        while let Some(char) = self.next_in_line() {
            match char {
                ' ' | '\t' => {}
                '\'' | '"' => self.scan_quoted(char, &mut value),
                _ => self.scan_unquoted(char, &mut value),
            }
        }
        value
    }

    /// Appends the text up to the closing quote, or up to the end of the file.
    fn scan_quoted(&mut self, quote: char, value: &mut String) {
        while let Some(char) = self.next().filter(|char| *char != quote) {
            if char != '\\' || quote == '\'' {
                value.push(char);
                continue;
            }
            match self.next() {
                None | Some('\n') => {}
                Some(escaped @ ('"' | '\\' | '`' | '$')) => value.push(escaped),
                Some(other) => value.extend(['\\', other]),
            }
        }
    }

    /// Appends the rest of the line and its continuations, without the blanks at the end.
    fn scan_unquoted(&mut self, first: char, value: &mut String) {
        let mut length = value.len();
        let mut next = Some(first);
        while let Some(char) = next {
            match char {
                '\\' => value.extend(self.next().filter(|char| !LINE_ENDS.contains(char))),
                _ => value.push(char),
            }
            if !BLANKS.contains(&char) {
                length = value.len();
            }
            next = self.next_in_line();
        }
        value.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignments(text: &str) -> Vec<String> {
        let entries = parse(text).into_iter();
        let assignments = entries.filter_map(|entry| match entry.content {
            EnvFileEntryContent::Assignment { name, value } if is_variable_name(&name) => {
                Some(format!("{:?} {name}={value}", entry.lines))
            }
            _ => None,
        });
        assignments.collect()
    }

    /// `tests/tests/remedies/settings_file.rs` checks the parsed values against a real systemd.
    #[test]
    fn assignments_have_their_lines() {
        let text = "\u{feff}A=1\r\n# B=2 \\\nC=3\n; D=4\nexport E=5\n F = a \\\n b # c \r\nG='x\ny'\nH=\"open\nI=9";
        assert_eq!(
            assignments(text),
            ["6..=7 F=a  b # c", "8..=9 G=x\ny", "10..=11 H=open\nI=9"]
        );
    }

    proptest::proptest! {
        #[test]
        fn entries_lie_within_any_text(text in "[A=#; \t\r\n'\"\\\\é]{0,40}") {
            let lines = text.split('\n').count();
            proptest::prop_assert!(parse(&text).iter().all(|entry| *entry.lines.end() <= lines));
        }
    }
}
