//! Lexer: literal text outside `{{ }}`, and keywords, literals and punctuation inside.
//!
//! Trim markers and comments are resolved here, so the parser never sees them. The reference is
//! Go's `text/template/parse/lex.go`. The whole source is read at once. The first lexical error
//! ends the token list, and the parser reports it on reaching it, so an earlier syntax error has
//! priority, as in Go.

use std::ops::Range;

/// The kind of a token. A token stores no text, only its range in the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenKind {
    Text,
    LeftDelim,
    RightDelim,
    LeftParen,
    RightParen,
    Space,
    Pipe,
    Assign,
    Declare,
    Comma,
    /// A printable character that has no meaning in the language.
    UnknownChar,
    Dot,
    /// A field such as `.Name`, including the dot.
    Field,
    /// A variable, `$` or `$name`, including the dollar sign.
    Variable,
    Identifier,
    Bool,
    Nil,
    Number,
    Char,
    QuotedString,
    RawString,
    Block,
    Break,
    Continue,
    Define,
    Else,
    End,
    If,
    Range,
    Template,
    With,
    Error,
    Eof,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Token {
    pub(crate) kind: TokenKind,
    pub(crate) start: u32,
    pub(crate) end: u32,
}

impl Token {
    pub(crate) fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// Tokens of one source. The list always ends with `Error` and `Eof`, or with `Eof` alone.
#[derive(Debug)]
pub(crate) struct Tokens {
    pub(crate) list: Vec<Token>,
    /// Message of the `Error` token, if there is one.
    pub(crate) error: String,
}

const LEFT_DELIMITER: &str = "{{";
const RIGHT_DELIMITER: &str = "}}";
const COMMENT_START: &str = "/*";
const COMMENT_END: &str = "*/";
/// Length of a trim marker, as in `{{- `: a minus and one white space character.
const TRIM_MARKER_BYTES: usize = 2;

/// Tokenizes `source`, which must be shorter than 4 GiB (the caller's size limit is far below).
pub(crate) fn tokenize(source: &str) -> Tokens {
    let mut lexer = Lexer {
        source,
        bytes: source.as_bytes(),
        position: 0,
        start: 0,
        paren_depth: 0,
        list: Vec::new(),
    };
    let error = lexer.lex_text().err().unwrap_or_default();
    if !error.is_empty() {
        lexer.emit(TokenKind::Error);
    }
    lexer.start = lexer.bytes.len();
    lexer.position = lexer.bytes.len();
    lexer.emit(TokenKind::Eof);
    Tokens {
        list: lexer.list,
        error,
    }
}

struct Lexer<'s> {
    source: &'s str,
    bytes: &'s [u8],
    position: usize,
    /// Start of the current token.
    start: usize,
    paren_depth: u32,
    list: Vec<Token>,
}

type LexResult = Result<(), String>;

impl Lexer<'_> {
    fn emit(&mut self, kind: TokenKind) {
        self.list.push(Token {
            kind,
            start: self.start as u32,
            end: self.position as u32,
        });
        self.start = self.position;
    }

    fn rest(&self) -> &[u8] {
        &self.bytes[self.position..]
    }

    fn peek(&self) -> Option<char> {
        self.source[self.position..].chars().next()
    }

    fn next(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.position += next.len_utf8();
        Some(next)
    }

    fn accept_one_of(&mut self, allowed: &str) -> bool {
        let is_accepted = self.peek().is_some_and(|c| allowed.contains(c));
        if is_accepted {
            self.position += 1;
        }
        is_accepted
    }

    fn accept_while_one_of(&mut self, allowed: &str) {
        while self.accept_one_of(allowed) {}
    }

    /// Reads literal text and the actions within it.
    fn lex_text(&mut self) -> LexResult {
        loop {
            let Some(offset) = self.source[self.position..].find(LEFT_DELIMITER) else {
                self.position = self.bytes.len();
                if self.position > self.start {
                    self.emit(TokenKind::Text);
                }
                return Ok(());
            };
            let delim = self.position + offset;
            let mut text_end = delim;
            if starts_with_trim_marker(&self.bytes[delim + LEFT_DELIMITER.len()..]) {
                while text_end > self.start && is_space(self.bytes[text_end - 1]) {
                    text_end -= 1;
                }
            }
            self.position = text_end;
            if text_end > self.start {
                self.emit(TokenKind::Text);
            }
            self.position = delim;
            self.start = delim;
            self.lex_left_delimiter()?;
        }
    }

    fn lex_left_delimiter(&mut self) -> LexResult {
        self.position += LEFT_DELIMITER.len();
        let marker = if starts_with_trim_marker(self.rest()) {
            TRIM_MARKER_BYTES
        } else {
            0
        };
        if self.source[self.position + marker..].starts_with(COMMENT_START) {
            self.position += marker;
            return self.lex_comment();
        }
        self.emit(TokenKind::LeftDelim);
        self.position += marker;
        self.start = self.position;
        self.paren_depth = 0;
        self.lex_action()
    }

    fn lex_comment(&mut self) -> LexResult {
        self.position += COMMENT_START.len();
        let Some(end) = self.source[self.position..].find(COMMENT_END) else {
            return Err("unclosed comment".to_owned());
        };
        self.position += end + COMMENT_END.len();
        let Some(trim) = match_right_delimiter(self.rest()) else {
            return Err("comment ends before closing delimiter".to_owned());
        };
        self.position += RIGHT_DELIMITER.len() + if trim { TRIM_MARKER_BYTES } else { 0 };
        self.resume_literal_text(trim);
        Ok(())
    }

    /// Resumes lexing literal text after a closing delimiter. If `trim` is set, leading white space
    /// is skipped.
    fn resume_literal_text(&mut self, trim: bool) {
        if trim {
            self.skip_space();
        }
        self.start = self.position;
    }

    fn skip_space(&mut self) {
        self.accept_while_one_of(" \t\r\n");
    }

    /// Reads the inside of an action, including its closing delimiter.
    fn lex_action(&mut self) -> LexResult {
        loop {
            if let Some(trim) = match_right_delimiter(self.rest()) {
                if self.paren_depth > 0 {
                    return Err("unclosed left paren".to_owned());
                }
                if trim {
                    self.position += TRIM_MARKER_BYTES;
                    self.start = self.position;
                }
                self.position += RIGHT_DELIMITER.len();
                self.emit(TokenKind::RightDelim);
                self.resume_literal_text(trim);
                return Ok(());
            }
            self.lex_action_token()?;
        }
    }

    fn lex_action_token(&mut self) -> LexResult {
        let Some(first) = self.next() else {
            return Err("unclosed action".to_owned());
        };
        match first {
            ' ' | '\t' | '\r' | '\n' => self.lex_space(),
            '=' => self.emit(TokenKind::Assign),
            ':' => {
                if self.next() != Some('=') {
                    return Err("expected :=".to_owned());
                }
                self.emit(TokenKind::Declare);
            }
            '|' => self.emit(TokenKind::Pipe),
            ',' => self.emit(TokenKind::Comma),
            '"' => self.lex_quoted('"', TokenKind::QuotedString, "unterminated quoted string")?,
            '\'' => self.lex_quoted('\'', TokenKind::Char, "unterminated character constant")?,
            '`' => {
                let Some(end) = self.source[self.position..].find('`') else {
                    return Err("unterminated raw quoted string".to_owned());
                };
                self.position += end + 1;
                self.emit(TokenKind::RawString);
            }
            '$' => self.lex_field_or_variable(TokenKind::Variable)?,
            '.' if !self.peek().is_some_and(|c| c.is_ascii_digit()) => {
                self.lex_field_or_variable(TokenKind::Field)?;
            }
            '.' | '+' | '-' | '0'..='9' => self.lex_number()?,
            '(' => {
                self.paren_depth += 1;
                self.emit(TokenKind::LeftParen);
            }
            ')' => {
                if self.paren_depth == 0 {
                    return Err("unexpected right paren".to_owned());
                }
                self.paren_depth -= 1;
                self.emit(TokenKind::RightParen);
            }
            c if is_alphanumeric(c) => self.lex_identifier()?,
            ' '..='~' => self.emit(TokenKind::UnknownChar),
            c => return Err(format!("unrecognized character in action: {c:?}")),
        }
        Ok(())
    }

    /// Reads a run of white space. If the last space begins a trim marker (` -}}`), it is left
    /// unread.
    fn lex_space(&mut self) {
        self.skip_space();
        if match_right_delimiter(&self.bytes[self.position - 1..]) == Some(true) {
            self.position -= 1;
        }
        if self.position > self.start {
            self.emit(TokenKind::Space);
        }
    }

    fn lex_quoted(&mut self, quote: char, kind: TokenKind, unterminated: &str) -> LexResult {
        loop {
            match self.next() {
                Some('\\') => match self.next() {
                    None | Some('\n') => return Err(unterminated.to_owned()),
                    Some(_) => {}
                },
                None | Some('\n') => return Err(unterminated.to_owned()),
                Some(c) if c == quote => break,
                Some(_) => {}
            }
        }
        self.emit(kind);
        Ok(())
    }

    fn lex_field_or_variable(&mut self, kind: TokenKind) -> LexResult {
        if self.at_word_boundary() {
            self.emit(if kind == TokenKind::Field {
                TokenKind::Dot
            } else {
                kind
            });
            return Ok(());
        }
        self.scan_word()?;
        self.emit(kind);
        Ok(())
    }

    fn scan_word(&mut self) -> LexResult {
        while self.peek().is_some_and(is_alphanumeric) {
            self.next();
        }
        match self.peek() {
            Some(bad) if !self.at_word_boundary() => Err(format!("bad character {bad:?}")),
            _ => Ok(()),
        }
    }

    fn lex_identifier(&mut self) -> LexResult {
        self.scan_word()?;
        self.emit(match &self.source[self.start..self.position] {
            "block" => TokenKind::Block,
            "break" => TokenKind::Break,
            "continue" => TokenKind::Continue,
            "define" => TokenKind::Define,
            "else" => TokenKind::Else,
            "end" => TokenKind::End,
            "false" | "true" => TokenKind::Bool,
            "if" => TokenKind::If,
            "nil" => TokenKind::Nil,
            "range" => TokenKind::Range,
            "template" => TokenKind::Template,
            "with" => TokenKind::With,
            _ => TokenKind::Identifier,
        });
        Ok(())
    }

    /// Reads the characters of a number. Whether they form a valid number is checked later, by the
    /// parser.
    fn lex_number(&mut self) -> LexResult {
        self.position = self.start;
        self.accept_one_of("+-");
        let mut digits = "0123456789_";
        if self.accept_one_of("0") {
            if self.accept_one_of("xX") {
                digits = "0123456789abcdefABCDEF_";
            } else if self.accept_one_of("oO") {
                digits = "01234567_";
            } else if self.accept_one_of("bB") {
                digits = "01_";
            }
        }
        self.accept_while_one_of(digits);
        if self.accept_one_of(".") {
            self.accept_while_one_of(digits);
        }
        let exponent = match digits.len() {
            11 => "eE",
            23 => "pP",
            _ => "",
        };
        if self.accept_one_of(exponent) {
            self.accept_one_of("+-");
            self.accept_while_one_of("0123456789_");
        }
        self.accept_one_of("i");
        if self.peek().is_some_and(is_alphanumeric) {
            self.next();
            let text = &self.source[self.start..self.position];
            return Err(format!("bad number syntax: {text:?}"));
        }
        self.emit(TokenKind::Number);
        Ok(())
    }

    fn at_word_boundary(&self) -> bool {
        match self.rest().first() {
            None | Some(b' ' | b'\t' | b'\r' | b'\n' | b'.' | b',' | b'|' | b':' | b')' | b'(') => {
                true
            }
            Some(_) => self.rest().starts_with(RIGHT_DELIMITER.as_bytes()),
        }
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

fn is_alphanumeric(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

fn starts_with_trim_marker(rest: &[u8]) -> bool {
    matches!(rest, [b'-', space, ..] if is_space(*space))
}

/// Checks whether `rest` starts with a closing delimiter. Returns `Some(true)` if the delimiter has
/// a trim marker (` -}}`), `Some(false)` for a plain `}}`, and `None` otherwise.
fn match_right_delimiter(rest: &[u8]) -> Option<bool> {
    if let [space, b'-', after @ ..] = rest
        && is_space(*space)
        && after.starts_with(RIGHT_DELIMITER.as_bytes())
    {
        return Some(true);
    }
    rest.starts_with(RIGHT_DELIMITER.as_bytes())
        .then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(source: &str) -> Vec<(TokenKind, &str)> {
        let with_text = |token: &Token| (token.kind, &source[token.range()]);
        tokenize(source).list.iter().map(with_text).collect()
    }

    #[test]
    fn trim_markers_remove_the_white_space_around_them() {
        use TokenKind::{Eof, Identifier, LeftDelim, RightDelim, Space, Text};
        assert_eq!(
            kinds("a \n{{-  x\t-}} \r\n b"),
            [
                (Text, "a"),
                (LeftDelim, "{{"),
                (Space, " "),
                (Identifier, "x"),
                (RightDelim, "}}"),
                (Text, "b"),
                (Eof, ""),
            ]
        );
    }

    #[test]
    fn minus_without_space_is_a_sign() {
        assert_eq!(kinds("{{-3}}")[1], (TokenKind::Number, "-3"));
        assert_eq!(kinds("{{3 -}} x")[3], (TokenKind::Text, "x"));
    }

    #[test]
    fn comments_produce_no_output() {
        assert_eq!(
            kinds("a {{- /* }} */ -}} b")[..2],
            [(TokenKind::Text, "a"), (TokenKind::Text, "b")]
        );
    }

    #[test]
    fn delimiters_inside_strings_are_text() {
        assert_eq!(kinds("{{\"}}\"}}")[1], (TokenKind::QuotedString, "\"}}\""));
        assert_eq!(kinds("{{`}}`}}")[1], (TokenKind::RawString, "`}}`"));
    }

    #[test]
    fn lexical_errors_are_reported() {
        for (source, error) in [
            ("{{ x", "unclosed action"),
            ("{{ (x }}", "unclosed left paren"),
            ("{{ x) }}", "unexpected right paren"),
            ("{{ \"x }}", "unterminated quoted string"),
            ("{{ `x }}", "unterminated raw quoted string"),
            ("{{ 'x }}", "unterminated character constant"),
            ("{{/* x }}", "unclosed comment"),
            ("{{/* x */ y }}", "comment ends before closing delimiter"),
            ("{{ x : y }}", "expected :="),
            ("{{ 1x }}", "bad number syntax: \"1x\""),
            ("{{ .x# }}", "bad character '#'"),
            ("{{ \u{1} }}", "unrecognized character in action: '\\u{1}'"),
        ] {
            assert_eq!(tokenize(source).error, error, "{source}");
        }
    }
}
