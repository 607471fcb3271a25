//! Parser: actions, control structures and template definitions.
//!
//! The reference is Go's `text/template/parse/parse.go`. Unlike in Go, `else if` adds a branch to
//! the same node instead of a nested node, so a long chain is not deeply nested.

use std::collections::HashMap;

use crate::ast::{Branch, Condition, Node, NodeList, Pipeline, Range, Span, TemplateCall};
use crate::error::ParseError;
use crate::lexer::{Token, TokenKind, Tokens, tokenize};
use crate::{NESTING_DEPTH_MAX, SOURCE_BYTES_MAX, literal};

/// Maximum number of variables in scope. Each use of a variable searches them, so the limit bounds
/// the parsing time.
pub(crate) const VARIABLES_IN_SCOPE_MAX: usize = 1_000;

pub(crate) type ParseResult<T> = Result<T, ParseError>;

/// Parses `source` into its templates: the one called `name` and every `define` and `block`.
pub(crate) fn parse(
    name: &str,
    source: &str,
    functions: &[&str],
) -> Result<HashMap<String, NodeList>, ParseError> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(ParseError::TooLarge {
            template: name.to_owned(),
            size_bytes: source.len(),
            limit_bytes: SOURCE_BYTES_MAX,
        });
    }
    let tokens = tokenize(source);
    let mut parser = Parser {
        name,
        source,
        tokens: &tokens,
        position: 0,
        functions,
        variables: vec!["$".to_owned()],
        range_depth: 0,
        depth: 0,
        templates: HashMap::new(),
    };
    parser.parse_file()?;
    Ok(parser.templates)
}

pub(crate) struct Parser<'s> {
    name: &'s str,
    source: &'s str,
    tokens: &'s Tokens,
    position: usize,
    pub(crate) functions: &'s [&'s str],
    /// Names of the variables in scope, innermost last.
    pub(crate) variables: Vec<String>,
    range_depth: u32,
    depth: u32,
    templates: HashMap<String, NodeList>,
}

/// The keyword that ends a list of nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Terminator {
    End,
    /// `{{else}}`, or the start of `{{else if` or `{{else with`. In the latter cases, `if` or
    /// `with` is the next token.
    Else,
}

impl Terminator {
    fn text(self) -> &'static str {
        match self {
            Self::End => "{{end}}",
            Self::Else => "{{else}}",
        }
    }
}

enum ListItem {
    Node(Node),
    Terminator(Terminator),
}

impl<'s> Parser<'s> {
    pub(crate) fn peek(&self) -> Token {
        self.token_at(self.position)
    }

    /// Returns the token at `position`, or the end-of-file token if `position` is past the end.
    fn token_at(&self, position: usize) -> Token {
        self.tokens.list[position.min(self.tokens.list.len() - 1)]
    }

    pub(crate) fn next(&mut self) -> Token {
        let token = self.peek();
        self.position += 1;
        token
    }

    pub(crate) fn skip_space(&mut self) {
        while self.peek().kind == TokenKind::Space {
            self.position += 1;
        }
    }

    pub(crate) fn next_non_space(&mut self) -> Token {
        self.skip_space();
        self.next()
    }

    pub(crate) fn peek_non_space(&mut self) -> Token {
        self.skip_space();
        self.peek()
    }

    /// Returns to the token at `position`.
    pub(crate) fn rewind(&mut self, position: usize) {
        self.position = position;
    }

    pub(crate) fn position(&self) -> usize {
        self.position
    }

    pub(crate) fn text(&self, token: Token) -> &'s str {
        &self.source[token.range()]
    }

    /// Returns the span from `start` to the end of the last token taken, without trailing white
    /// space.
    pub(crate) fn span_from(&self, start: u32) -> Span {
        let taken = &self.tokens.list[..self.position.min(self.tokens.list.len())];
        let last = taken
            .iter()
            .rev()
            .find(|token| token.kind != TokenKind::Space);
        Span {
            start,
            end: last.map_or(start, |token| token.end.max(start)),
        }
    }

    /// Returns an error with `message` at the last token taken.
    pub(crate) fn syntax_error(&self, message: impl Into<String>) -> ParseError {
        let token = self.token_at(self.position.saturating_sub(1));
        self.syntax_error_at(token, message.into())
    }

    pub(crate) fn unexpected_token_error(&self, token: Token, context: &str) -> ParseError {
        let message = match token.kind {
            TokenKind::Error => self.tokens.error.clone(),
            TokenKind::Eof => "unexpected EOF".to_owned(),
            _ => format!(
                "unexpected {:?} in {context}",
                shorten_for_error(self.text(token))
            ),
        };
        self.syntax_error_at(token, message)
    }

    fn syntax_error_at(&self, token: Token, message: String) -> ParseError {
        ParseError::Syntax {
            template: self.name.to_owned(),
            line: line_of(self.source, token.start),
            message,
        }
    }

    pub(crate) fn expect(&mut self, kind: TokenKind, context: &str) -> ParseResult<()> {
        let token = self.next_non_space();
        if token.kind == kind {
            Ok(())
        } else {
            Err(self.unexpected_token_error(token, context))
        }
    }

    /// Runs `parse` with the nesting depth increased by one. Fails if the maximum depth is reached.
    pub(crate) fn parse_nested<T>(
        &mut self,
        parse: impl FnOnce(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<T> {
        if self.depth >= NESTING_DEPTH_MAX {
            return Err(self.syntax_error(format!("nesting exceeds {NESTING_DEPTH_MAX} levels")));
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn parse_file(&mut self) -> ParseResult<()> {
        let mut list = NodeList::new();
        while self.peek().kind != TokenKind::Eof {
            if self.parse_definition()? {
                continue;
            }
            match self.parse_text_or_action()? {
                ListItem::Node(node) => list.push(node),
                ListItem::Terminator(terminator) => {
                    return Err(self.syntax_error(format!("unexpected {}", terminator.text())));
                }
            }
        }
        self.add_template(self.name, list)
    }

    /// Parses `{{define "name"}}…{{end}}`, which is allowed only outside of all other structures.
    fn parse_definition(&mut self) -> ParseResult<bool> {
        let start = self.position;
        if self.next().kind != TokenKind::LeftDelim
            || self.next_non_space().kind != TokenKind::Define
        {
            self.rewind(start);
            return Ok(false);
        }
        let name = self.parse_template_name("define clause")?;
        self.expect(TokenKind::RightDelim, "define clause")?;
        let list = self.parse_template_body("define clause")?;
        self.add_template(&name, list)?;
        Ok(true)
    }

    /// Parses the body of a `define` or `block`. The body sees no outer variables except `$`, and
    /// cannot `break` or `continue` an enclosing loop.
    fn parse_template_body(&mut self, context: &str) -> ParseResult<NodeList> {
        let variables = std::mem::replace(&mut self.variables, vec!["$".to_owned()]);
        let range_depth = std::mem::take(&mut self.range_depth);
        let (list, terminator) = self.parse_list()?;
        if terminator != Terminator::End {
            return Err(self.syntax_error(format!("unexpected {} in {context}", terminator.text())));
        }
        self.variables = variables;
        self.range_depth = range_depth;
        Ok(list)
    }

    /// Registers a named template. As in Go, redefinition is an error unless one of the two is
    /// blank, in which case the non-blank one wins.
    fn add_template(&mut self, name: &str, list: NodeList) -> ParseResult<()> {
        match self.templates.get(name) {
            Some(existing) if !self.is_blank(existing) => {
                if !self.is_blank(&list) {
                    return Err(
                        self.syntax_error(format!("multiple definition of template {name:?}"))
                    );
                }
            }
            _ => {
                self.templates.insert(name.to_owned(), list);
            }
        }
        Ok(())
    }

    /// Whether a template contains only white space.
    fn is_blank(&self, list: &NodeList) -> bool {
        list.iter().all(|node| match node {
            Node::Text(span) => self.source[span.start as usize..span.end as usize]
                .trim()
                .is_empty(),
            _ => false,
        })
    }

    fn parse_template_name(&mut self, context: &str) -> ParseResult<String> {
        let token = self.next_non_space();
        match token.kind {
            TokenKind::QuotedString => literal::parse_quoted_string(self.text(token))
                .map_err(|message| self.syntax_error(message)),
            TokenKind::RawString => Ok(literal::parse_raw_string(self.text(token))),
            _ => Err(self.unexpected_token_error(token, context)),
        }
    }

    /// Parses nodes up to and including the `{{end}}` or `{{else` that ends them.
    fn parse_list(&mut self) -> ParseResult<(NodeList, Terminator)> {
        self.parse_nested(|parser| {
            let mut list = NodeList::new();
            while parser.peek_non_space().kind != TokenKind::Eof {
                match parser.parse_text_or_action()? {
                    ListItem::Node(node) => list.push(node),
                    ListItem::Terminator(terminator) => return Ok((list, terminator)),
                }
            }
            Err(parser.unexpected_token_error(parser.peek(), "template"))
        })
    }

    fn parse_text_or_action(&mut self) -> ParseResult<ListItem> {
        let token = self.next_non_space();
        match token.kind {
            TokenKind::Text => Ok(ListItem::Node(Node::Text(Span {
                start: token.start,
                end: token.end,
            }))),
            TokenKind::LeftDelim => self.parse_action(),
            _ => Err(self.unexpected_token_error(token, "input")),
        }
    }

    fn parse_action(&mut self) -> ParseResult<ListItem> {
        let before = self.position;
        let token = self.next_non_space();
        let node = match token.kind {
            TokenKind::Block => self.parse_block()?,
            TokenKind::Break => self.parse_loop_keyword("{{break}}", Node::Break)?,
            TokenKind::Continue => self.parse_loop_keyword("{{continue}}", Node::Continue)?,
            TokenKind::Else => {
                if !matches!(self.peek_non_space().kind, TokenKind::If | TokenKind::With) {
                    self.expect(TokenKind::RightDelim, "else")?;
                }
                return Ok(ListItem::Terminator(Terminator::Else));
            }
            TokenKind::End => {
                self.expect(TokenKind::RightDelim, "end")?;
                return Ok(ListItem::Terminator(Terminator::End));
            }
            TokenKind::If | TokenKind::With => self.parse_condition(token.kind)?,
            TokenKind::Range => self.parse_range()?,
            TokenKind::Template => self.parse_template_call()?,
            _ => {
                self.rewind(before);
                Node::Action(self.parse_pipeline("command", TokenKind::RightDelim)?)
            }
        };
        Ok(ListItem::Node(node))
    }

    fn parse_loop_keyword(&mut self, word: &str, node: Node) -> ParseResult<Node> {
        self.expect(TokenKind::RightDelim, word)?;
        if self.range_depth == 0 {
            return Err(self.syntax_error(format!("{word} outside {{{{range}}}}")));
        }
        Ok(node)
    }

    fn parse_condition(&mut self, word: TokenKind) -> ParseResult<Node> {
        let scope = self.variables.len();
        let sets_dot = word == TokenKind::With;
        let context = if sets_dot { "with" } else { "if" };
        let mut branches = Vec::new();
        let mut otherwise = NodeList::new();
        loop {
            let pipeline = self.parse_pipeline(context, TokenKind::RightDelim)?;
            let (body, terminator) = self.parse_list()?;
            branches.push(Branch {
                sets_dot,
                pipeline,
                body,
            });
            if terminator == Terminator::End {
                break;
            }
            if self.peek().kind == word {
                self.next();
                continue;
            }
            otherwise = self.parse_final_else()?;
            break;
        }
        self.variables.truncate(scope);
        Ok(Node::Condition(Condition {
            branches,
            otherwise,
        }))
    }

    fn parse_final_else(&mut self) -> ParseResult<NodeList> {
        let (list, terminator) = self.parse_list()?;
        if terminator != Terminator::End {
            return Err(self.syntax_error(format!("expected end; found {}", terminator.text())));
        }
        Ok(list)
    }

    fn parse_range(&mut self) -> ParseResult<Node> {
        let scope = self.variables.len();
        let pipeline = self.parse_pipeline("range", TokenKind::RightDelim)?;
        self.range_depth += 1;
        let (body, terminator) = self.parse_list()?;
        self.range_depth -= 1;
        let otherwise = if terminator == Terminator::Else {
            self.parse_final_else()?
        } else {
            NodeList::new()
        };
        self.variables.truncate(scope);
        Ok(Node::Range(Range {
            pipeline,
            body,
            otherwise,
        }))
    }

    fn parse_template_call(&mut self) -> ParseResult<Node> {
        let start = self.peek_non_space().start;
        let name = self.parse_template_name("template clause")?;
        let pipeline = if self.peek_non_space().kind == TokenKind::RightDelim {
            self.next();
            None
        } else {
            Some(self.parse_pipeline("template clause", TokenKind::RightDelim)?)
        };
        Ok(Node::Template(TemplateCall {
            name,
            pipeline,
            span: self.span_from(start),
        }))
    }

    fn parse_block(&mut self) -> ParseResult<Node> {
        let start = self.peek_non_space().start;
        let name = self.parse_template_name("block clause")?;
        let pipeline: Pipeline = self.parse_pipeline("block clause", TokenKind::RightDelim)?;
        let span = self.span_from(start);
        let list = self.parse_template_body("block clause")?;
        self.add_template(&name, list)?;
        Ok(Node::Template(TemplateCall {
            name,
            pipeline: Some(pipeline),
            span,
        }))
    }
}

/// Returns the 1-based line number of the byte at `offset`.
pub(crate) fn line_of(source: &str, offset: u32) -> u32 {
    let before = &source.as_bytes()[..offset as usize];
    1 + before.iter().filter(|&&byte| byte == b'\n').count() as u32
}

/// Truncates source text to 20 characters for an error message, as Go does.
pub(crate) fn shorten_for_error(text: &str) -> String {
    match text.char_indices().nth(20) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}
