//! Syntax tree of a template, built by the parser and walked by the executor.

use std::sync::Arc;

use crate::literal::NumberLiteral;

/// Byte range in the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) start: u32,
    pub(crate) end: u32,
}

/// The nodes between two control keywords.
pub(crate) type NodeList = Vec<Node>;

#[derive(Debug)]
pub(crate) enum Node {
    /// Literal text, given as its range in the source.
    Text(Span),
    /// A `{{ pipeline }}` action. It prints the pipeline's value, unless the pipeline declares or
    /// assigns a variable.
    Action(Pipeline),
    Condition(Condition),
    Range(Range),
    Template(TemplateCall),
    Break,
    Continue,
}

/// `if` or `with`, with its `else if` or `else with` branches.
#[derive(Debug)]
pub(crate) struct Condition {
    pub(crate) branches: Vec<Branch>,
    pub(crate) otherwise: NodeList,
}

#[derive(Debug)]
pub(crate) struct Branch {
    /// True for `with`, which sets the dot of the body to the pipeline's value.
    pub(crate) sets_dot: bool,
    pub(crate) pipeline: Pipeline,
    pub(crate) body: NodeList,
}

#[derive(Debug)]
pub(crate) struct Range {
    pub(crate) pipeline: Pipeline,
    pub(crate) body: NodeList,
    pub(crate) otherwise: NodeList,
}

/// A template invocation: `template`, or the call that `block` implies.
#[derive(Debug)]
pub(crate) struct TemplateCall {
    pub(crate) name: String,
    pub(crate) pipeline: Option<Pipeline>,
    pub(crate) span: Span,
}

#[derive(Debug)]
pub(crate) struct Pipeline {
    /// The variables before `:=` or `=`, including their `$`. Only a `range` can have two.
    pub(crate) variables: Vec<String>,
    /// Whether the variables are assigned (`=`) rather than declared (`:=`).
    pub(crate) assigns: bool,
    /// The pipeline's commands, in order; never empty.
    pub(crate) commands: Vec<Command>,
    pub(crate) span: Span,
}

#[derive(Debug)]
pub(crate) struct Command {
    /// The command's operands; never empty. The first is the function or the value itself.
    pub(crate) operands: Vec<Operand>,
    pub(crate) span: Span,
}

#[derive(Debug)]
pub(crate) struct Operand {
    pub(crate) expression: Expression,
    pub(crate) span: Span,
}

#[derive(Debug)]
pub(crate) enum Expression {
    Dot,
    Nil,
    Bool(bool),
    Number(NumberLiteral),
    String(Arc<str>),
    /// A field chain on the dot, such as `.A.B`; the list is never empty.
    Field(Vec<String>),
    /// A variable with optional fields, such as `$x.A.B`. The name includes the `$`.
    Variable(String, Vec<String>),
    Function(String),
    Pipeline(Box<Pipeline>),
    /// Fields of a result, as in `(pipeline).A.B` or `function.A.B`; the list is never empty.
    Chain(Box<Operand>, Vec<String>),
}
