//! The part of the parser that handles the inside of `{{ }}`: pipelines, commands and operands.

use crate::ast::{Command, Expression, Operand, Pipeline, Span};
use crate::builtins;
use crate::lexer::{Token, TokenKind};
use crate::literal;
use crate::parser::{ParseResult, Parser, VARIABLES_IN_SCOPE_MAX};

impl Parser<'_> {
    /// Parses a pipeline up to and including the token `end`. The variables that it declares stay
    /// in scope.
    pub(crate) fn parse_pipeline(
        &mut self,
        context: &str,
        end: TokenKind,
    ) -> ParseResult<Pipeline> {
        let start = self.peek_non_space().start;
        let (variables, assigns) = self.parse_pipeline_variables(context)?;
        let mut commands = Vec::new();
        loop {
            let before = self.position();
            let token = self.next_non_space();
            match token.kind {
                kind if kind == end => break,
                TokenKind::Bool
                | TokenKind::Char
                | TokenKind::Dot
                | TokenKind::Field
                | TokenKind::Identifier
                | TokenKind::LeftParen
                | TokenKind::Nil
                | TokenKind::Number
                | TokenKind::QuotedString
                | TokenKind::RawString
                | TokenKind::Variable => {
                    self.rewind(before);
                    commands.push(self.parse_command()?);
                }
                _ => return Err(self.unexpected_token_error(token, context)),
            }
        }
        let Some(end) = commands.last().map(|last: &Command| last.span.end) else {
            return Err(self.syntax_error(format!("missing value for {context}")));
        };
        for (stage, command) in commands.iter().enumerate().skip(1) {
            if starts_with_plain_value(command) {
                let stage = stage + 1;
                return Err(
                    self.syntax_error(format!("non executable command in pipeline stage {stage}"))
                );
            }
        }
        Ok(Pipeline {
            variables,
            assigns,
            commands,
            span: Span { start, end },
        })
    }

    /// Parses `$x :=`, `$x =` and, in a range, `$k, $v :=`.
    fn parse_pipeline_variables(&mut self, context: &str) -> ParseResult<(Vec<String>, bool)> {
        let mut variables = Vec::new();
        loop {
            let before = self.position();
            let token = self.next_non_space();
            if token.kind != TokenKind::Variable {
                self.rewind(before);
                return Ok((variables, false));
            }
            let next = self.next_non_space();
            match next.kind {
                TokenKind::Assign | TokenKind::Declare => {
                    self.declare_variable(token, &mut variables)?;
                    return Ok((variables, next.kind == TokenKind::Assign));
                }
                TokenKind::Comma => {
                    self.declare_variable(token, &mut variables)?;
                    if context != "range" || variables.len() > 1 {
                        return Err(
                            self.syntax_error(format!("too many declarations in {context}"))
                        );
                    }
                    if !matches!(
                        self.peek_non_space().kind,
                        TokenKind::Variable | TokenKind::RightDelim | TokenKind::RightParen
                    ) {
                        return Err(self.syntax_error("range can only initialize variables"));
                    }
                }
                _ => {
                    self.rewind(before);
                    return Ok((variables, false));
                }
            }
        }
    }

    fn declare_variable(&mut self, token: Token, variables: &mut Vec<String>) -> ParseResult<()> {
        if self.variables.len() >= VARIABLES_IN_SCOPE_MAX {
            return Err(self.syntax_error(format!(
                "more than {VARIABLES_IN_SCOPE_MAX} variables in scope"
            )));
        }
        let name = self.text(token).to_owned();
        variables.push(name.clone());
        self.variables.push(name);
        Ok(())
    }

    /// Parses operands separated by white space, up to the end of the pipeline or including a
    /// following `|`.
    fn parse_command(&mut self) -> ParseResult<Command> {
        let start = self.peek_non_space().start;
        let mut operands: Vec<Operand> = Vec::new();
        loop {
            self.skip_space();
            if let Some(operand) = self.parse_operand()? {
                operands.push(operand);
            }
            let before = self.position();
            let token = self.next();
            match token.kind {
                TokenKind::Space => continue,
                TokenKind::RightDelim | TokenKind::RightParen => self.rewind(before),
                TokenKind::Pipe => {}
                _ => return Err(self.unexpected_token_error(token, "operand")),
            }
            break;
        }
        let Some(last) = operands.last() else {
            return Err(self.syntax_error("empty command"));
        };
        let span = Span {
            start,
            end: last.span.end,
        };
        Ok(Command { operands, span })
    }

    /// Parses a term and the fields that follow it.
    fn parse_operand(&mut self) -> ParseResult<Option<Operand>> {
        let start = self.peek_non_space().start;
        let Some(expression) = self.parse_term()? else {
            return Ok(None);
        };
        let span = self.span_from(start);
        let mut fields = Vec::new();
        while self.peek().kind == TokenKind::Field {
            let token = self.next();
            fields.push(self.text(token)[1..].to_owned());
        }
        if fields.is_empty() {
            return Ok(Some(Operand { expression, span }));
        }
        let expression = match expression {
            Expression::Field(mut first) => {
                first.append(&mut fields);
                Expression::Field(first)
            }
            Expression::Variable(name, mut first) => {
                first.append(&mut fields);
                Expression::Variable(name, first)
            }
            Expression::Function(_) | Expression::Pipeline(_) => {
                Expression::Chain(Box::new(Operand { expression, span }), fields)
            }
            Expression::Bool(_)
            | Expression::Chain(..)
            | Expression::Dot
            | Expression::Nil
            | Expression::Number(_)
            | Expression::String(_) => return Err(self.syntax_error("unexpected . after term")),
        };
        Ok(Some(Operand {
            expression,
            span: self.span_from(start),
        }))
    }

    fn parse_term(&mut self) -> ParseResult<Option<Expression>> {
        let before = self.position();
        let token = self.next_non_space();
        let text = self.text(token);
        let expression = match token.kind {
            TokenKind::Bool => Expression::Bool(text == "true"),
            TokenKind::Char => Expression::Number(
                literal::parse_char_constant(text).map_err(|message| self.syntax_error(message))?,
            ),
            TokenKind::Dot => Expression::Dot,
            TokenKind::Field => Expression::Field(vec![text[1..].to_owned()]),
            TokenKind::Identifier => {
                if !self.functions.contains(&text) && builtins::arity(text).is_none() {
                    return Err(self.syntax_error(format!("function {text:?} not defined")));
                }
                Expression::Function(text.to_owned())
            }
            TokenKind::LeftParen => {
                let pipeline = self.parse_nested(|parser| {
                    parser.parse_pipeline("parenthesized pipeline", TokenKind::RightParen)
                })?;
                Expression::Pipeline(Box::new(pipeline))
            }
            TokenKind::Nil => Expression::Nil,
            TokenKind::Number => Expression::Number(
                literal::parse_number(text).map_err(|message| self.syntax_error(message))?,
            ),
            TokenKind::QuotedString => Expression::String(
                literal::parse_quoted_string(text)
                    .map_err(|message| self.syntax_error(message))?
                    .into(),
            ),
            TokenKind::RawString => Expression::String(literal::parse_raw_string(text).into()),
            TokenKind::Variable => {
                if !self.variables.iter().any(|declared| declared == text) {
                    return Err(self.syntax_error(format!("undefined variable {text:?}")));
                }
                Expression::Variable(text.to_owned(), Vec::new())
            }
            _ => {
                self.rewind(before);
                return Ok(None);
            }
        };
        Ok(Some(expression))
    }
}

/// Whether a command is a plain value, which is only allowed as the first command of a pipeline.
fn starts_with_plain_value(command: &Command) -> bool {
    command.operands.first().is_some_and(|operand| {
        matches!(
            operand.expression,
            Expression::Bool(_)
                | Expression::Dot
                | Expression::Nil
                | Expression::Number(_)
                | Expression::String(_)
        )
    })
}
