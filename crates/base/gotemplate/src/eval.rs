//! The part of the executor that evaluates expressions: pipelines, fields, methods, functions and
//! their arguments.

use crate::OUTPUT_BYTES_MAX;
use crate::ast::{Command, Expression, Operand, Pipeline, Span};
use crate::builtins::{self, BuiltinError};
use crate::error::ExecLimit;
use crate::exec::{ExecResult, Executor};
use crate::function::ParameterType;
use crate::literal::NumberLiteral;
use crate::value::Value;

/// Arguments of a function, method or field: operands, and the value of the pipeline's previous
/// command.
#[derive(Clone, Copy)]
struct CallArguments<'t, 'v> {
    operands: &'t [Operand],
    last: Option<&'v Value>,
    /// The whole command, for error messages.
    span: Span,
}

impl CallArguments<'_, '_> {
    fn empty(span: Span) -> Self {
        Self {
            operands: &[],
            last: None,
            span,
        }
    }

    fn count(&self) -> usize {
        self.operands.len() + usize::from(self.last.is_some())
    }
}

impl<'t> Executor<'t, '_> {
    /// Evaluates a pipeline. The variables that it declares remain in scope afterwards.
    pub(crate) fn eval_pipeline(
        &mut self,
        dot: &Value,
        pipeline: &'t Pipeline,
    ) -> ExecResult<Value> {
        let mut last = None;
        for command in &pipeline.commands {
            last = Some(self.eval_command(dot, command, last.as_ref())?);
        }
        let value = last.unwrap_or_default();
        self.bind_variables(pipeline, &value)?;
        Ok(value)
    }

    fn eval_command(
        &mut self,
        dot: &Value,
        command: &'t Command,
        last: Option<&Value>,
    ) -> ExecResult<Value> {
        self.count_step_against_limit(command.span, 0)?;
        let Some((first, operands)) = command.operands.split_first() else {
            return Ok(Value::Nil);
        };
        self.eval_operand(
            dot,
            first,
            CallArguments {
                operands,
                last,
                span: command.span,
            },
        )
    }

    /// Evaluates `operand`. If it is a function or method, calls it with `call_arguments`.
    fn eval_operand(
        &mut self,
        dot: &Value,
        operand: &'t Operand,
        call_arguments: CallArguments<'t, '_>,
    ) -> ExecResult<Value> {
        let callable = match &operand.expression {
            Expression::Field(_) | Expression::Function(_) | Expression::Chain(..) => true,
            Expression::Variable(_, fields) => !fields.is_empty(),
            _ => false,
        };
        if !callable && call_arguments.count() > 0 {
            let message = format!(
                "can't give argument to non-function {}",
                self.source_text(operand.span)
            );
            return Err(self.evaluation_error(operand.span, message));
        }
        match &operand.expression {
            Expression::Dot => Ok(dot.clone()),
            Expression::Nil => Err(self.evaluation_error(operand.span, "nil is not a command")),
            Expression::Bool(truth) => Ok(Value::Bool(*truth)),
            Expression::Number(number) => Ok(literal_to_default_type(*number)),
            Expression::String(text) => Ok(Value::String(text.clone())),
            Expression::Field(fields) => {
                self.eval_field_chain(dot, dot.clone(), fields, operand.span, call_arguments)
            }
            Expression::Variable(name, fields) => {
                let Some(value) = self.lookup_variable(name).cloned() else {
                    let message = format!("undefined variable: {name}");
                    return Err(self.evaluation_error(operand.span, message));
                };
                self.eval_field_chain(dot, value, fields, operand.span, call_arguments)
            }
            Expression::Function(name) => {
                self.eval_function_call(dot, name, operand.span, call_arguments)
            }
            Expression::Pipeline(pipeline) => self.run_nested(pipeline.span, |executor| {
                executor.eval_pipeline(dot, pipeline)
            }),
            Expression::Chain(inner, fields) => {
                let value = self.eval_operand(dot, inner, CallArguments::empty(inner.span))?;
                self.eval_field_chain(dot, value, fields, operand.span, call_arguments)
            }
        }
    }

    /// Evaluates a chain such as `receiver.A.B`. The `call_arguments` are passed only to the
    /// last field or method.
    fn eval_field_chain(
        &mut self,
        dot: &Value,
        receiver: Value,
        fields: &'t [String],
        span: Span,
        call_arguments: CallArguments<'t, '_>,
    ) -> ExecResult<Value> {
        let mut value = receiver;
        for (index, name) in fields.iter().enumerate() {
            let is_last = index + 1 == fields.len();
            let call_arguments = if is_last {
                call_arguments
            } else {
                CallArguments::empty(span)
            };
            value = self.eval_field(dot, &value, name, span, call_arguments)?;
        }
        Ok(value)
    }

    fn eval_field(
        &mut self,
        dot: &Value,
        receiver: &Value,
        name: &str,
        span: Span,
        call_arguments: CallArguments<'t, '_>,
    ) -> ExecResult<Value> {
        self.count_step_against_limit(span, 0)?;
        if matches!(receiver, Value::Nil) {
            return Ok(Value::Nil);
        }
        let mut arguments = Vec::with_capacity(call_arguments.count());
        for operand in call_arguments.operands {
            arguments.push(self.eval_argument(dot, operand, ParameterType::Any)?);
        }
        arguments.extend(call_arguments.last.cloned());
        let called = match receiver {
            Value::Object(object) => object.call_method(name, &arguments),
            Value::Time(time) => time.call_method(name, &arguments),
            Value::Duration(duration) => duration.call_method(name, &arguments),
            Value::Named(named) if name == "String" && arguments.is_empty() => {
                Some(Ok(named.name.into()))
            }
            _ => None,
        };
        match called {
            Some(Ok(value)) => return self.charge_result(value, call_arguments.span),
            Some(Err(message)) => {
                return Err(self.evaluation_error(span, format!("error calling {name}: {message}")));
            }
            None => {}
        }
        let field = match receiver {
            Value::Object(object) => object.field(name),
            // As in Go, `.key` yields no value for a missing key, rather than the element type's
            // zero value.
            Value::Map(map) => Some(map.entries.get(name).cloned().unwrap_or_default()),
            _ => None,
        };
        match field {
            Some(value) if arguments.is_empty() => Ok(value),
            Some(_) => {
                let message = format!("{name} has arguments but cannot be invoked as function");
                Err(self.evaluation_error(span, message))
            }
            None => {
                let message = format!(
                    "can't evaluate field {name} in type {}",
                    receiver.type_name()
                );
                Err(self.evaluation_error(span, message))
            }
        }
    }

    fn eval_function_call(
        &mut self,
        dot: &Value,
        name: &str,
        span: Span,
        call_arguments: CallArguments<'t, '_>,
    ) -> ExecResult<Value> {
        let custom = self.functions.find(name);
        let arity = custom.map(|function| (function.parameters.len(), false));
        let Some((least, takes_more)) = arity.or_else(|| builtins::arity(name)) else {
            return Err(self.evaluation_error(span, format!("{name:?} is not a defined function")));
        };
        let count = call_arguments.count();
        if count < least || (count > least && !takes_more) {
            let bound = if takes_more { "at least " } else { "" };
            let message =
                format!("wrong number of args for {name}: want {bound}{least} got {count}");
            return Err(self.evaluation_error(span, message));
        }
        if custom.is_none() && matches!(name, "and" | "or") {
            return self.eval_and_or(dot, name == "or", call_arguments);
        }
        let parameter = |position: usize| match custom {
            Some(function) => function.parameters[position],
            None if name == "printf" && position == 0 => ParameterType::String,
            None => ParameterType::Any,
        };
        let arguments = self.eval_arguments(dot, span, call_arguments, parameter)?;
        if let (None, "slice", Some(Value::List(items))) = (custom, name, arguments.first()) {
            // Slicing a list copies it, so count its size against the step limit.
            self.count_step_against_limit(span, size_of_val::<[Value]>(items))?;
        }
        let result = match custom {
            Some(function) => (function.closure)(&arguments).map_err(BuiltinError::Message),
            None => builtins::call_builtin(name, &arguments),
        };
        match result {
            Ok(value) => self.charge_result(value, call_arguments.span),
            Err(BuiltinError::Overflow) => {
                Err(self.limit_error(call_arguments.span, ExecLimit::Output))
            }
            Err(BuiltinError::Message(message)) => Err(self.evaluation_error(
                call_arguments.span,
                format!("error calling {name}: {message}"),
            )),
        }
    }

    /// Evaluates `and` or `or` with short-circuiting. Returns the first argument whose truth value
    /// equals `short_circuits_on`, or else the last argument.
    fn eval_and_or(
        &mut self,
        dot: &Value,
        short_circuits_on: bool,
        call_arguments: CallArguments<'t, '_>,
    ) -> ExecResult<Value> {
        let mut value = Value::Nil;
        for operand in call_arguments.operands {
            value = self.eval_argument(dot, operand, ParameterType::Any)?;
            if value.is_truthy() == short_circuits_on {
                return Ok(value);
            }
        }
        Ok(call_arguments.last.cloned().unwrap_or(value))
    }

    /// Evaluates the arguments of a function call. `parameter` returns the type that the function
    /// expects at each position.
    fn eval_arguments(
        &mut self,
        dot: &Value,
        span: Span,
        call_arguments: CallArguments<'t, '_>,
        parameter: impl Fn(usize) -> ParameterType,
    ) -> ExecResult<Vec<Value>> {
        let mut arguments = Vec::with_capacity(call_arguments.count());
        for (position, operand) in call_arguments.operands.iter().enumerate() {
            arguments.push(self.eval_argument(dot, operand, parameter(position))?);
        }
        if let Some(last) = call_arguments.last {
            arguments.push(self.check_argument_type(
                last.clone(),
                parameter(call_arguments.operands.len()),
                span,
            )?);
        }
        Ok(arguments)
    }

    /// Evaluates an operand as an argument for `parameter`, which determines the type of a literal.
    fn eval_argument(
        &mut self,
        dot: &Value,
        operand: &'t Operand,
        parameter: ParameterType,
    ) -> ExecResult<Value> {
        let span = operand.span;
        let literal_bytes = match &operand.expression {
            Expression::String(text) => text.len(),
            _ => 0,
        };
        self.count_step_against_limit(span, literal_bytes)?;
        let value = match (&operand.expression, parameter) {
            (Expression::Nil, ParameterType::Any) => Some(Value::Nil),
            (Expression::Nil, _) => {
                let message = format!("cannot assign nil to {}", parameter.type_name());
                return Err(self.evaluation_error(span, message));
            }
            (Expression::Bool(truth), ParameterType::Any) => Some(Value::Bool(*truth)),
            (Expression::String(text), ParameterType::Any | ParameterType::String) => {
                Some(Value::String(text.clone()))
            }
            (Expression::Number(number), ParameterType::Any) => {
                Some(literal_to_default_type(*number))
            }
            (Expression::Number(number), ParameterType::Int64) => number.integer.map(Value::Int64),
            (Expression::Bool(_) | Expression::String(_) | Expression::Number(_), _) => None,
            _ => {
                let value = self.eval_operand(dot, operand, CallArguments::empty(span))?;
                return self.check_argument_type(value, parameter, span);
            }
        };
        value.ok_or_else(|| {
            let expected = match parameter {
                ParameterType::Int64 => "integer",
                other => other.type_name(),
            };
            self.evaluation_error(
                span,
                format!("expected {expected}; found {}", self.source_text(span)),
            )
        })
    }

    /// Checks that `value` has the parameter's type. The length of a string counts against the step
    /// limit, since the function will read it.
    fn check_argument_type(
        &mut self,
        value: Value,
        parameter: ParameterType,
        span: Span,
    ) -> ExecResult<Value> {
        self.count_step_against_limit(span, string_byte_len(&value))?;
        if parameter.accepts(&value) {
            return Ok(value);
        }
        let expected = parameter.type_name();
        let message = match &value {
            Value::Nil => format!("invalid value; expected {expected}"),
            other => format!(
                "wrong type for value; expected {expected}; got {}",
                other.type_name()
            ),
        };
        Err(self.evaluation_error(span, message))
    }

    /// Charges a call's resulting text against the step and size limits, so that no loop can
    /// produce unlimited text.
    fn charge_result(&mut self, value: Value, span: Span) -> ExecResult<Value> {
        let bytes = string_byte_len(&value);
        if bytes > OUTPUT_BYTES_MAX {
            return Err(self.limit_error(span, ExecLimit::Output));
        }
        self.count_step_against_limit(span, bytes)?;
        Ok(value)
    }
}

fn string_byte_len(value: &Value) -> usize {
    value.as_str().map_or(0, str::len)
}

/// Converts a numeric literal to its default type, where no particular type is required.
fn literal_to_default_type(number: NumberLiteral) -> Value {
    match number.integer {
        Some(integer) if !number.written_as_float => Value::Int(integer),
        _ => Value::Float(number.float),
    }
}
