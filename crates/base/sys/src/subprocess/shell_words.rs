//! Splits the command lines of `External` health checks into arguments, as a POSIX shell does. No
//! I/O.
//!
//! Quotes and backslashes mean the same as in `sh`. No shell runs, so there are no variables,
//! globs, pipes or comments; a command that needs them must use `sh -c '…'`. Go Sidecar splits at
//! every space and does not support quotes; command lines without quotes mean the same to both.

/// An incomplete command line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// A quote that is not closed.
    #[error(
        "the quote {quote} at character {position} is not closed; write \
         \\{quote} for a literal one"
    )]
    UnclosedQuote {
        /// The quote character: `'` or `"`.
        quote: char,
        /// Position of the opening quote in characters, from 1.
        position: usize,
    },
    /// The last character is a backslash that quotes nothing.
    #[error(
        "the last character is a backslash with nothing to quote; write \\\\ for a literal one"
    )]
    TrailingBackslash,
}

/// Splits a command line into arguments. A blank line yields no arguments, and `''` yields an empty
/// argument.
pub fn split(line: &str) -> Result<Vec<String>, SplitError> {
    Ok(parse_words(line)?
        .into_iter()
        .map(|word| word.text)
        .collect())
}

/// The first word of `line` that has a meaning only to a shell, such as `||`, `2>&1` or `$HOME`.
pub fn find_shell_syntax(line: &str) -> Option<String> {
    let words = parse_words(line).ok()?;
    let syntax = words.into_iter().find(|word| word.is_shell_syntax());
    syntax.map(|word| word.text)
}

/// Joins arguments into a shell command line, quoting them where necessary.
pub fn join(words: &[String]) -> String {
    let words: Vec<String> = words
        .iter()
        .map(|word| problem::shell_quote(word))
        .collect();
    words.join(" ")
}

#[derive(Debug, Default)]
struct ShellWord {
    text: String,
    /// Whether any part of the word was quoted.
    is_quoted: bool,
}

impl ShellWord {
    fn is_shell_syntax(&self) -> bool {
        if self.is_quoted {
            return false;
        }
        let text = self.text.as_str();
        let is_operator = text.starts_with("||")
            || text.starts_with("&&")
            || ["|", "&"].contains(&text)
            || text.ends_with(';');
        let target = text
            .trim_start_matches(|char: char| char.is_ascii_digit() || char == '&')
            .strip_prefix(['<', '>'])
            .map(|rest| rest.trim_start_matches('>'));
        let is_redirection =
            target.is_some_and(|path| path.is_empty() || path.starts_with(['/', '&']));
        let is_name = |char: char| char.is_ascii_uppercase() || "_({".contains(char);
        let mut expansions = text.split('$').skip(1);
        let is_expansion = text.contains('`') || expansions.any(|rest| rest.starts_with(is_name));
        is_operator || is_redirection || is_expansion
    }
}

fn parse_words(line: &str) -> Result<Vec<ShellWord>, SplitError> {
    let mut words = Vec::new();
    let mut word: Option<ShellWord> = None;
    let mut chars = line.chars().enumerate();
    while let Some((at, char)) = chars.next() {
        match char {
            ' ' | '\t' | '\n' | '\r' => words.extend(word.take()),
            '\'' | '"' => {
                let inner = read_quoted(char, at + 1, &mut chars)?;
                let word = word.get_or_insert_default();
                word.text.push_str(&inner);
                word.is_quoted = true;
            }
            '\\' => match chars.next() {
                // A backslash before a newline continues the line.
                Some((_, '\n')) => {}
                Some((_, plain)) => {
                    let word = word.get_or_insert_default();
                    word.text.push(plain);
                    word.is_quoted = true;
                }
                None => return Err(SplitError::TrailingBackslash),
            },
            _ => word.get_or_insert_default().text.push(char),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Reads quoted text up to the closing quote. Inside double quotes, a backslash escapes only the
/// characters that a shell treats specially there.
fn read_quoted(
    quote: char,
    position: usize,
    chars: &mut impl Iterator<Item = (usize, char)>,
) -> Result<String, SplitError> {
    let unclosed = || SplitError::UnclosedQuote { quote, position };
    let mut text = String::new();
    loop {
        let (_, char) = chars.next().ok_or_else(unclosed)?;
        if char == quote {
            return Ok(text);
        }
        if char != '\\' || quote == '\'' {
            text.push(char);
            continue;
        }
        match chars.next().ok_or_else(unclosed)?.1 {
            '\n' => {}
            special @ ('"' | '\\' | '$' | '`') => text.push(special),
            plain => text.extend(['\\', plain]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_as_in_a_shell() {
        for (line, words) in [
            ("", &[][..]),
            (" \t\n", &[]),
            ("a", &["a"]),
            (
                "/bin/check  -H\t10.0.0.1 ",
                &["/bin/check", "-H", "10.0.0.1"],
            ),
            ("/bin/sh -c 'exit 0'", &["/bin/sh", "-c", "exit 0"]),
            ("a 'b \"c\" \\' d", &["a", "b \"c\" \\", "d"]),
            (r#"a "b 'c' \" \\ \$x \n""#, &["a", r#"b 'c' " \ $x \n"#]),
            (r"a\ b \'c\' \\", &["a b", "'c'", r"\"]),
            ("a'b'\"c\"d", &["abcd"]),
            ("'' a \"\"", &["", "a", ""]),
            ("a \\\n b \"c\\\nd\"", &["a", "b", "cd"]),
            (
                "$HOME * # ; | >x ~",
                &["$HOME", "*", "#", ";", "|", ">x", "~"],
            ),
            ("ü 'ö ä'", &["ü", "ö ä"]),
        ] {
            assert_eq!(split(line).unwrap(), words, "{line}");
        }
    }

    #[test]
    fn unclosed_quotes_are_reported_with_their_position() {
        for (line, quote, position) in [
            ("it's", '\'', 3),
            ("a \"b", '"', 3),
            ("a \"b\\", '"', 3),
            ("a '\\' '", '\'', 7),
        ] {
            let error = SplitError::UnclosedQuote { quote, position };
            assert_eq!(split(line), Err(error), "{line}");
        }
        assert_eq!(split("a \\"), Err(SplitError::TrailingBackslash));
        let error = split("it's").unwrap_err().to_string();
        assert_eq!(
            error,
            "the quote ' at character 3 is not closed; write \\' for a literal one"
        );
    }

    #[test]
    fn unquoted_shell_syntax_is_detected() {
        for (line, syntax) in [
            ("curl -sf http://:80/ || exit 1", Some("||")),
            ("curl -sf http://:80/ ||exit 1", Some("||exit")),
            ("test -e /run/a && test -e /run/b", Some("&&")),
            ("ps | grep web", Some("|")),
            ("true; true", Some("true;")),
            ("/bin/check > /dev/null", Some(">")),
            ("/bin/check >/dev/null", Some(">/dev/null")),
            ("/bin/check 2>&1", Some("2>&1")),
            ("/bin/check &>/dev/null", Some("&>/dev/null")),
            ("/bin/check -H $HOST", Some("$HOST")),
            ("/bin/check -H $(hostname)", Some("$(hostname)")),
            ("/bin/check `hostname`", Some("`hostname`")),
            ("sh -c 'curl -sf http://:80/ || exit 1'", None),
            (r"find /run -exec test -e {} \;", None),
            ("curl http://:80/?a=1&b=2", None),
            ("/bin/check -w >5 -r ^ok$ '$HOME'", None),
            ("it's", None),
        ] {
            assert_eq!(find_shell_syntax(line).as_deref(), syntax, "{line}");
        }
    }

    proptest::proptest! {
        #[test]
        fn split_never_panics(line in "[ -~\\s]{0,40}|.{0,40}") {
            let _ = split(&line);
        }

        #[test]
        fn quoted_words_round_trip(words in proptest::collection::vec("[^']{0,9}", 0..5)) {
            let line: Vec<String> = words.iter().map(|word| format!("'{word}'")).collect();
            proptest::prop_assert_eq!(split(&line.join(" ")).unwrap(), words);
        }

        #[test]
        fn joined_words_round_trip(words in proptest::collection::vec(".{0,9}", 0..5)) {
            proptest::prop_assert_eq!(split(&join(&words)).unwrap(), words);
        }
    }
}
