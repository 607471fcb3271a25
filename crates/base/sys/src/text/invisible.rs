//! Invisible characters, which people paste from web pages and chats. Pure.
//!
//! They are trimmed from both ends of a text. In the middle they are an error, reported with its
//! position: the text would look like a known name, yet denote a different service, host or
//! setting.

use std::fmt;

use problem::printable::is_unicode_format_char;

/// An invisible character in a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvisibleChar {
    /// Position in the text, in characters from 1.
    pub position: usize,
    pub char: char,
}

impl fmt::Display for InvisibleChar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (position, code) = (self.position, u32::from(self.char));
        write!(f, "character {position} is invisible (U+{code:04X})")
    }
}

/// Whether a character is a format character, or a blank outside ASCII, such as a non-breaking
/// space.
pub fn is_invisible(char: char) -> bool {
    is_unicode_format_char(char) || (!char.is_ascii() && char.is_whitespace())
}

/// Removes blanks and invisible characters at both edges.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|char: char| char.is_whitespace() || is_invisible(char))
}

/// Returns the first invisible character.
pub fn find(text: &str) -> Option<InvisibleChar> {
    let mut chars = (1..).zip(text.chars());
    let (position, char) = chars.find(|(_, char)| is_invisible(*char))?;
    Some(InvisibleChar { position, char })
}

/// Rejects invisible characters in a configuration file, except in comments (a `#` at the start of
/// a word).
///
/// # Errors
/// Returns the first invisible character and its line number, counted from 1.
pub fn reject_outside_comments(text: &str) -> Result<(), (usize, InvisibleChar)> {
    for (number, line) in (1..).zip(text.lines()) {
        let Some(invisible) = find(line) else {
            continue;
        };
        let before = line.chars().take(invisible.position - 1);
        let before: String = before.collect();
        if !before.starts_with('#') && !before.contains(" #") {
            return Err((number, invisible));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_trimmed_and_found_inside() {
        for (text, trimmed, expected) in [
            ("web", "web", None),
            ("größe 1", "größe 1", None),
            ("\u{feff}web\u{200b}", "web", None),
            (" \u{a0}web \u{a0}", "web", None),
            ("w\u{200b}eb", "w\u{200b}eb", Some((2, '\u{200b}'))),
            ("ü\u{a0}b", "ü\u{a0}b", Some((2, '\u{a0}'))),
        ] {
            assert_eq!(trim(text), trimmed);
            let inside = find(trim(text)).map(|invisible| (invisible.position, invisible.char));
            assert_eq!(inside, expected, "{text:?}");
        }
        let message = find("w\u{a0}").unwrap().to_string();
        assert_eq!(message, "character 2 is invisible (U+00A0)");
    }

    #[test]
    fn invisible_characters_are_allowed_in_comments_only() {
        for text in ["a: b\n", "#\u{a0}note\na: b #\u{a0}note", ""] {
            assert_eq!(reject_outside_comments(text), Ok(()), "{text:?}");
        }
        let (line, invisible) = reject_outside_comments("a:\n\u{a0}\u{a0}b: c").unwrap_err();
        assert_eq!((line, invisible.position), (2, 1));
        assert!(reject_outside_comments("a: b\u{200b} # note").is_err());
    }
}
