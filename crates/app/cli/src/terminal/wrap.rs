//! Wraps text for terminals, at word boundaries and with a hanging indent. Shell commands are
//! wrapped so that they can still be pasted. No I/O.

use unicode_width::UnicodeWidthChar as _;

/// Marker at the start of a paragraph that is a shell command. External text cannot contain it, as
/// control characters are escaped.
pub(crate) const SHELL_COMMAND_MARKER: char = '\u{1}';
/// Line ending that makes a shell continue the command on the next line.
const SHELL_LINE_CONTINUATION: &str = " \\";

/// Wraps `item` into lines of at most `width` columns. A line is wider only if it holds a single
/// long word. If `width` is `usize::MAX`, the text is returned unchanged.
///
/// Each paragraph after the first starts a new line at the hanging indent. Text between backticks
/// stays on one line if it fits. Otherwise it is broken like a shell command (see
/// [`SHELL_COMMAND_MARKER`]): between shell words, with a backslash.
pub(crate) fn wrap_to_width(item: &str, width: usize) -> String {
    if width == usize::MAX || (display_width(item) <= width && !item.contains('\n')) {
        return item.to_owned();
    }
    let mut filler = LineFiller {
        text: String::new(),
        indent: hanging_indent(item, width),
        width,
    };
    for (index, paragraph) in item.split('\n').enumerate() {
        if index > 0 {
            filler.start_line(0);
        }
        match paragraph.strip_prefix(SHELL_COMMAND_MARKER) {
            Some(command) => filler.push_command(command),
            None => filler.push_prose(paragraph),
        }
    }
    filler.text
}

/// Returns the width of a text on a terminal. Colour sequences have none. A control character
/// counts as one column.
pub(crate) fn display_width(text: &str) -> usize {
    let mut pieces = text.split('\u{1b}');
    let plain = pieces.next();
    let coloured = pieces.filter_map(|piece| Some(piece.split_once('m')?.1));
    let chars = plain.into_iter().chain(coloured).flat_map(str::chars);
    chars.map(|char| char.width().unwrap_or(1)).sum()
}

/// Returns the indent for an item's continuation lines:
/// - If the item has a second column (after two spaces) that starts in the left half, they align
///   with that column.
/// - If the item is indented by four or more columns, they keep its indent.
/// - Otherwise they are indented two columns more than the item.
fn hanging_indent(item: &str, width: usize) -> usize {
    let start_of = |rest: &str| display_width(&item[..item.len() - rest.trim_start().len()]);
    let second = item.trim_start().split_once("  ");
    let second = second.map(|(_, rest)| start_of(rest));
    match (second, start_of(item)) {
        (Some(second), _) if second <= width / 2 => second,
        (_, first @ 0..4) => first + 2,
        (_, first) => first,
    }
}

/// Fills lines word by word. Each word includes the space that follows it.
struct LineFiller {
    text: String,
    indent: usize,
    width: usize,
}

impl LineFiller {
    fn push_prose(&mut self, paragraph: &str) {
        let has_pairs = paragraph.matches('`').count().is_multiple_of(2);
        let mut is_quoted = false;
        let words = paragraph.split_inclusive(|char| {
            is_quoted ^= has_pairs && char == '`';
            char == ' ' && !is_quoted
        });
        for word in words {
            let needed = display_width(word.trim_end());
            let is_long_command =
                word.trim_end().contains(' ') && self.indent + needed > self.width;
            if !self.fits_on_line(needed) {
                self.start_line(if is_long_command { 0 } else { needed });
            }
            if is_long_command {
                self.push_command(word);
            } else {
                self.text.push_str(word);
            }
        }
    }

    fn push_command(&mut self, command: &str) {
        for (index, word) in shell_words(command).enumerate() {
            let needed = display_width(word.trim_end()) + SHELL_LINE_CONTINUATION.len();
            if !self.fits_on_line(needed) && word != " " {
                self.text.extend((index > 0).then_some('\\'));
                self.start_line(needed);
            }
            self.text.push_str(word);
        }
    }

    fn fits_on_line(&self, needed: usize) -> bool {
        let line = self.text.rsplit('\n').next().unwrap_or_default();
        needed == 0 || display_width(line) + needed <= self.width
    }

    /// Ends the current line unless it is blank, and indents the next one. The indent is reduced if
    /// necessary to leave `needed` columns free.
    fn start_line(&mut self, needed: usize) {
        self.text.truncate(self.text.trim_end().len());
        self.text.extend((!self.text.is_empty()).then_some('\n'));
        let indent = self.indent.min(self.width.saturating_sub(needed));
        self.text.push_str(&" ".repeat(indent));
    }
}

/// Splits a command after each space at which a line continuation may be inserted. Splitting stops
/// at a comment, or at a command substitution inside double quotes (which may contain quotes of its
/// own); the rest is then one word.
fn shell_words(command: &str) -> impl Iterator<Item = &str> {
    let (mut quote, mut is_escaped, mut previous) = (None, false, ' ');
    command.split_inclusive(move |char| {
        let before = std::mem::replace(&mut previous, char);
        match (quote, before, char) {
            _ if std::mem::take(&mut is_escaped) => {}
            (None, _, ' ') => return true,
            (None | Some('"'), _, '\\') => is_escaped = true,
            (None, _, '\'' | '"') => quote = Some(char),
            (None, ' ', '#') | (Some('"'), '$', '(') | (Some('"'), _, '`') => quote = Some('\n'),
            _ if quote == Some(char) => quote = None,
            _ => {}
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use proptest::prelude::*;
    use sys::subprocess::shell_words;

    use super::*;

    #[test]
    fn items_are_broken_at_words_with_a_hanging_indent() {
        let items = [
            "fits as it is:    30 columns  ",
            "sidecar: cannot reach the agent: connection refused",
            "\u{1b}[31m✗\u{1b}[0m port  it is closed for all hosts\n→ stop it:\n\u{1}kill 7",
            "      description of the flag in the line above",
            "see http://a-long-name.example:80/ and http://a-longer-name.example:8080/health",
            "all settings are listed by `sidecar help variables`, one ` is text `",
            "run `sidecar drain cccc1111 --timeout 10m0s --addr 10.0.0.2` there",
            "網路網路網路網路 網路網路網路網路",
        ];
        let lines = items.map(|item| wrap_to_width(item, 30).trim_end().replace('\u{1b}', "^"));
        expect![[r#"
            fits as it is:    30 columns
            sidecar: cannot reach the
              agent: connection refused
            ^[31m✗^[0m port  it is closed for all
                    hosts
                    → stop it:
                    kill 7
                  description of the flag
                  in the line above
            see
            http://a-long-name.example:80/
              and
            http://a-longer-name.example:8080/health
            all settings are listed by
              `sidecar help variables`,
              one ` is text `
            run
              `sidecar drain cccc1111 \
              --timeout 10m0s --addr \
              10.0.0.2` there
            網路網路網路網路
              網路網路網路網路"#]]
        .assert_eq(&lines.join("\n"));
    }

    #[test]
    fn wide_characters_count_twice_and_combining_ones_not_at_all() {
        let texts = ["網路", "e\u{301}", "ｱ", "✓ → …", "\u{1b}[31m✗\u{1b}[0m"];
        assert_eq!(texts.map(display_width), [4, 1, 1, 5, 1]);
    }

    #[test]
    fn quotes_comments_and_nested_substitutions_are_not_broken() {
        for (command, words) in [
            (r#"a 'b \' "c \" d" e\  f"#, 5),
            (r#"a "$(b "c d")" e"#, 2),
            ("a b#c # d e", 3),
        ] {
            assert_eq!(shell_words(command).count(), words, "{command}");
        }
    }

    proptest! {
        #[test]
        fn wrapped_command_keeps_its_shell_words(
            words in prop::collection::vec(r#"[a-c '"\\$#`]{0,8}"#, 1..20),
            width in 1_usize..100,
        ) {
            let item = format!("step  text\n{SHELL_COMMAND_MARKER}{}", shell_words::join(&words));
            let text = wrap_to_width(&item, width);
            let (_, command) = text.split_once("text\n").unwrap();
            prop_assert_eq!(shell_words::split(&command.replace("\\\n", "")).unwrap(), words);
            prop_assert!(width < 40 || text.lines().all(|line| display_width(line) <= width), "{text}");
        }
    }
}
