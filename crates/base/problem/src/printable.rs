//! Escaping of text from the network, so that it cannot control a terminal. Pure.

/// Maximum length of a message with cause and remedy, or of a command, in characters.
const MESSAGE_CHARS_MAX: usize = 4000;

/// Like [`escape_and_truncate`], with a length limit large enough for a message with cause and
/// remedy.
pub fn escape_message(text: &str) -> String {
    escape_and_truncate(text, MESSAGE_CHARS_MAX)
}

/// Escapes all characters that could move a cursor, change colours, or hide or reorder text.
pub fn escape_and_truncate(text: &str, chars_max: usize) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (index, char) in text.chars().enumerate() {
        if index == chars_max {
            escaped.push('…');
            break;
        }
        if char.is_control() || is_unicode_format_char(char) {
            escaped.extend(char.escape_default());
        } else {
            escaped.push(char);
        }
    }
    escaped
}

/// Whether a character hides or reorders others (Unicode's format characters).
pub fn is_unicode_format_char(char: char) -> bool {
    matches!(
        char,
        '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e007f}'
    )
}
