//! Executor: walks the nodes of a template and keeps its dot, variables and limits.
//!
//! The reference is Go's `text/template/exec.go`. Expressions are in `eval`.

use crate::ast::{Condition, Node, NodeList, Pipeline, Range, Span, TemplateCall};
use crate::builtins::NO_VALUE_TEXT;
use crate::error::{ExecError, ExecLimit};
use crate::function::Functions;
use crate::output::BoundedOutput;
use crate::parser::{line_of, shorten_for_error};
use crate::printf;
use crate::value::Value;
use crate::{EXEC_STEPS_MAX, NESTING_DEPTH_MAX, OUTPUT_BYTES_MAX, Template};

/// Number of bytes of text that count as one step towards the execution limit.
const TEXT_BYTES_PER_STEP: usize = 16;

pub(crate) type ExecResult<T> = Result<T, ExecError>;

/// Executes the main template of a source, as opposed to those that it declares with `define` or
/// `block`.
pub(crate) fn execute(
    template: &Template,
    data: &Value,
    functions: &Functions<'_>,
) -> ExecResult<String> {
    let mut executor = Executor {
        template,
        functions,
        current_template: &template.name,
        variables: vec![("$", data.clone())],
        output: BoundedOutput::new(OUTPUT_BYTES_MAX),
        steps: 0,
        depth: 0,
    };
    if let Some(list) = template.templates.get(&template.name) {
        executor.exec_list(data, list)?;
    }
    Ok(executor.output.into_text())
}

pub(crate) struct Executor<'t, 'f> {
    template: &'t Template,
    pub(crate) functions: &'f Functions<'f>,
    /// Name of the template being executed, for error messages.
    current_template: &'t str,
    /// Variables in scope, including their dollar sign, innermost last.
    variables: Vec<(&'t str, Value)>,
    output: BoundedOutput,
    steps: u64,
    depth: u32,
}

/// How execution continues after a list of nodes: normally, or with a `break` or `continue` of the
/// enclosing loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoopFlow {
    Next,
    Break,
    Continue,
}

impl<'t> Executor<'t, '_> {
    pub(crate) fn evaluation_error(&self, span: Span, message: impl Into<String>) -> ExecError {
        ExecError::Evaluation {
            location: self.describe_location(span),
            message: message.into(),
        }
    }

    pub(crate) fn limit_error(&self, span: Span, limit: ExecLimit) -> ExecError {
        ExecError::Limit {
            location: self.describe_location(span),
            limit,
        }
    }

    /// Describes a position as Go does: lines count from 1, columns in bytes from 0.
    fn describe_location(&self, span: Span) -> String {
        let source = &self.template.source;
        let start = span.start as usize;
        let line_start = source[..start].rfind('\n').map_or(0, |newline| newline + 1);
        let (line, column) = (line_of(source, span.start), start - line_start);
        let (name, executing) = (&self.template.name, self.current_template);
        let context = shorten_for_error(self.source_text(span));
        format!("{name}:{line}:{column}: executing {executing:?} at <{context}>")
    }

    pub(crate) fn source_text(&self, span: Span) -> &'t str {
        &self.template.source[span.start as usize..span.end as usize]
    }

    /// Counts one execution step, plus one for every [`TEXT_BYTES_PER_STEP`] of the `bytes` of text
    /// that it handles. Fails if the step limit is exceeded.
    pub(crate) fn count_step_against_limit(&mut self, span: Span, bytes: usize) -> ExecResult<()> {
        self.steps += 1 + (bytes / TEXT_BYTES_PER_STEP) as u64;
        if self.steps > EXEC_STEPS_MAX {
            Err(self.limit_error(span, ExecLimit::Steps))
        } else {
            Ok(())
        }
    }

    /// Runs `body` with the nesting depth increased by one. Fails if the maximum depth is reached.
    pub(crate) fn run_nested<T>(
        &mut self,
        span: Span,
        body: impl FnOnce(&mut Self) -> ExecResult<T>,
    ) -> ExecResult<T> {
        if self.depth >= NESTING_DEPTH_MAX {
            return Err(self.limit_error(span, ExecLimit::Depth));
        }
        self.depth += 1;
        let result = body(self);
        self.depth -= 1;
        result
    }

    pub(crate) fn lookup_variable(&self, name: &str) -> Option<&Value> {
        self.variables
            .iter()
            .rev()
            .find(|(declared, _)| *declared == name)
            .map(|(_, value)| value)
    }

    /// Declares or assigns the variables of a pipeline.
    pub(crate) fn bind_variables(
        &mut self,
        pipeline: &'t Pipeline,
        value: &Value,
    ) -> ExecResult<()> {
        for name in &pipeline.variables {
            if pipeline.assigns {
                self.assign_variable(name, value.clone(), pipeline.span)?;
            } else {
                self.variables.push((name, value.clone()));
            }
        }
        Ok(())
    }

    fn assign_variable(&mut self, name: &str, value: Value, span: Span) -> ExecResult<()> {
        match self
            .variables
            .iter_mut()
            .rev()
            .find(|(declared, _)| *declared == name)
        {
            Some((_, kept)) => {
                *kept = value;
                Ok(())
            }
            None => Err(self.evaluation_error(span, format!("undefined variable: {name}"))),
        }
    }

    fn exec_list(&mut self, dot: &Value, list: &'t NodeList) -> ExecResult<LoopFlow> {
        for node in list {
            let flow = match node {
                Node::Text(span) => {
                    self.exec_text(*span)?;
                    LoopFlow::Next
                }
                Node::Action(pipeline) => {
                    self.exec_action(dot, pipeline)?;
                    LoopFlow::Next
                }
                Node::Condition(condition) => self.exec_condition(dot, condition)?,
                Node::Range(range) => self.exec_range(dot, range)?,
                Node::Template(call) => {
                    self.exec_template_call(dot, call)?;
                    LoopFlow::Next
                }
                Node::Break => LoopFlow::Break,
                Node::Continue => LoopFlow::Continue,
            };
            if flow != LoopFlow::Next {
                return Ok(flow);
            }
        }
        Ok(LoopFlow::Next)
    }

    fn exec_text(&mut self, span: Span) -> ExecResult<()> {
        self.count_step_against_limit(span, 0)?;
        self.output.push_str(self.source_text(span));
        self.check_output_limit(span)
    }

    fn check_output_limit(&self, span: Span) -> ExecResult<()> {
        if self.output.has_exceeded_size_limit() {
            Err(self.limit_error(span, ExecLimit::Output))
        } else {
            Ok(())
        }
    }

    fn exec_action(&mut self, dot: &Value, pipeline: &'t Pipeline) -> ExecResult<()> {
        let value = self.eval_pipeline(dot, pipeline)?;
        if !pipeline.variables.is_empty() {
            return Ok(());
        }
        match value {
            Value::Nil => self.output.push_str(NO_VALUE_TEXT),
            value => printf::print_value(&value, &mut self.output),
        }
        self.check_output_limit(pipeline.span)
    }

    fn exec_condition(&mut self, dot: &Value, condition: &'t Condition) -> ExecResult<LoopFlow> {
        let scope = self.variables.len();
        let mut chosen = (&condition.otherwise, dot.clone());
        let mut span = Span::default();
        for branch in &condition.branches {
            span = branch.pipeline.span;
            let value = self.eval_pipeline(dot, &branch.pipeline)?;
            if value.is_truthy() {
                let dot = if branch.sets_dot { value } else { dot.clone() };
                chosen = (&branch.body, dot);
                break;
            }
        }
        let (list, dot) = chosen;
        let flow = self.run_nested(span, |executor| executor.exec_list(&dot, list))?;
        self.variables.truncate(scope);
        Ok(flow)
    }

    fn exec_range(&mut self, dot: &Value, range: &'t Range) -> ExecResult<LoopFlow> {
        let scope = self.variables.len();
        let value = self.eval_pipeline(dot, &range.pipeline)?;
        let inner = self.variables.len();
        let span = range.pipeline.span;
        let elements: Box<dyn Iterator<Item = (Option<Value>, Value)> + '_> = match &value {
            Value::Nil => Box::new(std::iter::empty()),
            Value::List(items) => {
                let keys = (0_i64..).map(|index| Some(Value::Int(index)));
                Box::new(keys.zip(items.iter().cloned()))
            }
            Value::Map(map) => {
                let keys = map
                    .entries
                    .keys()
                    .map(|key| Some(Value::from(key.as_str())));
                Box::new(keys.zip(map.entries.values().cloned()))
            }
            Value::Int(count) | Value::Int64(count) if range.pipeline.variables.len() > 1 => {
                let message =
                    format!("can't use {count} to iterate over with more than one variable");
                return Err(self.evaluation_error(span, message));
            }
            Value::Int(count) => Box::new((0..*count).map(|number| (None, Value::Int(number)))),
            Value::Int64(count) => Box::new((0..*count).map(|number| (None, Value::Int64(number)))),
            other => {
                let message = format!(
                    "range can't iterate over a value of type {}",
                    other.type_name()
                );
                return Err(self.evaluation_error(span, message));
            }
        };
        let mut ran = false;
        for (key, element) in elements {
            ran = true;
            if self.exec_iteration(range, inner, key, &element)? == LoopFlow::Break {
                break;
            }
        }
        let mut flow = LoopFlow::Next;
        if !ran {
            flow = self.run_nested(span, |executor| executor.exec_list(dot, &range.otherwise))?;
        }
        self.variables.truncate(scope);
        Ok(flow)
    }

    /// Runs one iteration of a `range` loop. `variable_count` is the number of variables in scope
    /// before the body. Variables that the body declares are dropped afterwards.
    fn exec_iteration(
        &mut self,
        range: &'t Range,
        variable_count: usize,
        key: Option<Value>,
        element: &Value,
    ) -> ExecResult<LoopFlow> {
        let pipeline = &range.pipeline;
        self.count_step_against_limit(pipeline.span, 0)?;
        let bindings = match pipeline.variables.as_slice() {
            [] => [None, None],
            [only] => [Some((only, element.clone())), None],
            [first, second, ..] => [key.map(|key| (first, key)), Some((second, element.clone()))],
        };
        for (name, value) in bindings.into_iter().flatten() {
            self.assign_variable(name, value, pipeline.span)?;
        }
        let flow = self.run_nested(pipeline.span, |executor| {
            executor.exec_list(element, &range.body)
        })?;
        self.variables.truncate(variable_count);
        Ok(flow)
    }

    fn exec_template_call(&mut self, dot: &Value, call: &'t TemplateCall) -> ExecResult<()> {
        let Some((name, list)) = self.template.templates.get_key_value(&call.name) else {
            let message = format!("template {:?} not defined", call.name);
            return Err(self.evaluation_error(call.span, message));
        };
        let dot = match &call.pipeline {
            Some(pipeline) => self.eval_pipeline(dot, pipeline)?,
            None => Value::Nil,
        };
        self.count_step_against_limit(call.span, 0)?;
        let variables = std::mem::replace(&mut self.variables, vec![("$", dot.clone())]);
        let caller = std::mem::replace(&mut self.current_template, name);
        let flow = self.run_nested(call.span, |executor| executor.exec_list(&dot, list));
        self.variables = variables;
        self.current_template = caller;
        flow.map(|_| ())
    }
}
