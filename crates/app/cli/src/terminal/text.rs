//! Formatting for terminals: sanitised text from the network, ages and durations. No I/O.

pub(crate) use api::durations::{format_age, format_millis};
use problem::printable::escape_and_truncate;
pub(crate) use problem::printable::escape_message as printable_message;
pub(crate) use sys::text::format_timestamp_millis;

/// Maximum number of characters printed from one untrusted text. A name from the network could
/// otherwise be as long as a whole catalog record.
const UNTRUSTED_TEXT_CHARS_MAX: usize = 400;
/// Maximum number of names that a message lists before it only counts the rest.
const ABBREVIATED_LIST_NAMES_MAX: usize = 5;

/// Escapes all characters that could move a cursor, change colours, or hide or reorder text, such
/// as `\u{1b}`. The result is on one line and of bounded length.
pub(crate) fn escape_for_terminal(text: &str) -> String {
    escape_and_truncate(text, UNTRUSTED_TEXT_CHARS_MAX)
}

/// Like [`escape_for_terminal`], for a whole line of a program's log. Keeps tabs, and strips the
/// escape sequences that colour or erase text. The states of a progress bar, separated by carriage
/// returns, are joined with spaces.
pub(crate) fn escape_log_line(line: &str) -> String {
    let mut parts = line.split("\u{1b}[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let after_numbers =
            part.trim_start_matches(|char: char| char.is_ascii_digit() || ";?".contains(char));
        let after_sequence = after_numbers.strip_prefix(|char: char| char.is_ascii_alphabetic());
        plain += after_sequence.unwrap_or(part);
    }
    let states = Vec::from_iter(plain.split('\r').filter(|state| !state.is_empty()));
    let columns: Vec<_> = states
        .join(" ")
        .split('\t')
        .map(|column| escape_and_truncate(column, usize::MAX))
        .collect();
    columns.join("\t")
}

/// Escapes the control characters that JSON allows in strings (DEL and C1). They occur only in
/// strings, so the document keeps its meaning.
pub(crate) fn escape_json_for_terminal(document: &str) -> String {
    let mut escaped = String::with_capacity(document.len());
    for char in document.chars() {
        if char.is_control() && !matches!(char, '\n' | '\t' | '\r') {
            escaped.push_str(&format!("\\u{:04x}", u32::from(char)));
        } else {
            escaped.push(char);
        }
    }
    escaped
}

/// Lists the first few names, escaped for the terminal, followed by the number of names that were
/// left out.
pub(crate) fn abbreviated_list(names: &[String]) -> String {
    sys::text::format_list_up_to(
        names.iter().map(|name| escape_for_terminal(name)),
        ABBREVIATED_LIST_NAMES_MAX,
    )
}

/// Formats a number with two or more significant digits.
pub(crate) fn format_number(value: f64) -> String {
    match value {
        0.0 | 10.0.. => format!("{value:.0}"),
        1.0.. => format!("{value:.1}"),
        0.01.. => format!("{value:.2}"),
        _ => "<0.01".to_owned(),
    }
}

/// Returns the abbreviated fingerprints, separated by commas.
pub(crate) fn format_short_fingerprints(fingerprints: &[String]) -> String {
    let short = |text: &String| {
        String::from_iter(text.chars().take(catalog::Fingerprint::SHORT_HEX_DIGITS))
    };
    Vec::from_iter(fingerprints.iter().map(short)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_loses_its_control_sequences() {
        // Compose 2.26 begins each line with the first of these escape sequences.
        let line = "\u{1b}[2Kdb-1 | \u{1b}[1;31mfailed\u{1b}[0m\tin 2 s";
        assert_eq!(escape_log_line(line), "db-1 | failed\tin 2 s");
    }

    #[test]
    fn control_characters_are_escaped() {
        for (text, expected) in [
            ("web", "web"),
            ("grün 網路", "grün 網路"),
            ("\u{1b}]0;pwned\u{7}", r"\u{1b}]0;pwned\u{7}"),
            ("a\nb\rc\td", r"a\nb\rc\td"),
            ("\u{9b}31m", r"\u{9b}31m"),
            ("\u{7f}", r"\u{7f}"),
            ("ab\u{202e}cd", r"ab\u{202e}cd"),
            ("a\u{200b}b", r"a\u{200b}b"),
        ] {
            assert_eq!(escape_for_terminal(text), expected);
        }
        assert_eq!(
            escape_for_terminal(&"x".repeat(1000)).chars().count(),
            UNTRUSTED_TEXT_CHARS_MAX + 1
        );
    }

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let document = "{\n  \"a\": \"\u{9b}31m \u{7f} \\u001b ü\"\n}";
        let escaped = escape_json_for_terminal(document);
        assert!(!escaped.contains(['\u{9b}', '\u{7f}']));
        let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        assert_eq!(value(&escaped), value(document));
    }

    #[test]
    fn ages_use_the_largest_unit() {
        let now = "2026-02-03T12:00:00Z";
        for (then, expected) in [
            ("2026-02-03T11:59:58.5Z", "1 s"),
            ("2026-02-03T12:00:09Z", "0 s"),
            ("2026-02-03T11:59:00Z", "60 s"),
            ("2026-02-03T11:50:00Z", "10 min"),
            ("2026-02-03T05:00:00Z", "7 h"),
            ("2025-02-03T12:00:00Z", "365 d"),
            ("0001-01-01T00:00:00Z", "-"),
            ("soon", "-"),
        ] {
            assert_eq!(format_age(then, now), expected, "{then}");
        }
        assert_eq!(format_millis(3.7), "4 ms");
        assert_eq!(format_millis(86_400_000.0), "24 h");
    }

    proptest::proptest! {
        #[test]
        fn printable_text_has_no_control_character(text in "\\PC{0,20}|.{0,20}|[\\x00-\\xff]{0,20}") {
            proptest::prop_assert!(!escape_for_terminal(&text).chars().any(|char| char.is_control() || problem::printable::is_unicode_format_char(char)));
        }
    }
}
