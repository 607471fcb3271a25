//! The built-in functions of every template, following Go's `text/template/funcs.go`.
//!
//! `and` and `or` are only declared here. The `eval` module implements them, because they
//! short-circuit.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::OUTPUT_BYTES_MAX;
use crate::compare::{compare_values, equal, equals_any};
use crate::output::BoundedOutput;
use crate::value::Value;
use crate::{escape, printf};

/// Error of a built-in function.
#[derive(Debug, PartialEq, Eq, derive_more::From)]
pub(crate) enum BuiltinError {
    #[from]
    Message(String),
    /// The resulting text is longer than a string may be.
    Overflow,
}

/// Returns the minimum number of arguments of a function, and whether more are accepted; `None` if
/// it is not built in.
pub(crate) fn arity(name: &str) -> Option<(usize, bool)> {
    Some(match name {
        "html" | "js" | "print" | "println" | "urlquery" => (0, true),
        "and" | "call" | "eq" | "index" | "or" | "printf" | "slice" => (1, true),
        "len" | "not" => (1, false),
        "ge" | "gt" | "le" | "lt" | "ne" => (2, false),
        _ => return None,
    })
}

/// Calls a function other than `and` and `or`. The number of arguments must match its arity.
pub(crate) fn call_builtin(name: &str, arguments: &[Value]) -> Result<Value, BuiltinError> {
    let (first, others) = arguments.split_first().unwrap_or((&Value::Nil, &[]));
    let second = others.first().unwrap_or(&Value::Nil);
    Ok(match name {
        "call" => return Err(format!("non-function of type {}", first.type_name()).into()),
        "eq" => equals_any(arguments)?.into(),
        "ne" => (!equal(first, second)?).into(),
        "lt" => (compare_values(first, second)? == Some(Ordering::Less)).into(),
        "le" => compare_values(first, second)?
            .is_some_and(Ordering::is_le)
            .into(),
        // As in Go, `gt` and `ge` are the negations of `le` and `lt`, even for NaN.
        "gt" => (!compare_values(first, second)?.is_some_and(Ordering::is_le)).into(),
        "ge" => (compare_values(first, second)? != Some(Ordering::Less)).into(),
        "html" => escape_arguments(arguments, escape::escape_html)?,
        "js" => escape_arguments(arguments, escape::escape_js)?,
        "urlquery" => escape_arguments(arguments, escape::escape_url_query)?,
        "index" => builtin_index(first, others)?,
        "len" => builtin_len(first)?,
        "not" => (!first.is_truthy()).into(),
        "print" => capture_output(|output| printf::print(arguments, output))?,
        "println" => capture_output(|output| printf::println(arguments, output))?,
        "printf" => {
            let format = first.as_str().unwrap_or_default();
            capture_output(|output| printf::printf(format, others, output))?
        }
        "slice" => builtin_slice(first, others)?,
        _ => return Err(format!("{name:?} is not a defined function").into()),
    })
}

/// Returns the text that `write` produces.
fn capture_output(write: impl FnOnce(&mut BoundedOutput)) -> Result<Value, BuiltinError> {
    let mut output = BoundedOutput::new(OUTPUT_BYTES_MAX);
    write(&mut output);
    if output.has_exceeded_size_limit() {
        Err(BuiltinError::Overflow)
    } else {
        Ok(output.into_text().into())
    }
}

fn escape_arguments(
    arguments: &[Value],
    escape: fn(&str, &mut BoundedOutput),
) -> Result<Value, BuiltinError> {
    if let [Value::String(text)] = arguments {
        return capture_output(|output| escape(text, output));
    }
    let operands = Vec::from_iter(arguments.iter().map(|value| match value {
        Value::Nil => NO_VALUE_TEXT.into(),
        value => value.clone(),
    }));
    let plain = capture_output(|output| printf::print(&operands, output))?;
    capture_output(|output| escape(plain.as_str().unwrap_or_default(), output))
}

/// The text that an action prints if its value is nil.
pub(crate) const NO_VALUE_TEXT: &str = "<no value>";

fn builtin_len(value: &Value) -> Result<Value, String> {
    let length = match value {
        Value::String(text) => text.len(),
        Value::List(items) => items.len(),
        Value::Map(map) => map.entries.len(),
        Value::Nil => return Err("len of nil pointer".to_owned()),
        other => return Err(format!("len of type {}", other.type_name())),
    };
    Ok(Value::Int(length as i64))
}

fn builtin_index(value: &Value, indexes: &[Value]) -> Result<Value, String> {
    let mut value = value.clone();
    if matches!(value, Value::Nil) {
        return Err("index of untyped nil".to_owned());
    }
    for index in indexes {
        value = match &value {
            Value::List(items) => items[bounds_checked_index(index, items.len(), false)?].clone(),
            Value::String(text) => {
                Value::Int(text.as_bytes()[bounds_checked_index(index, text.len(), false)?].into())
            }
            Value::Map(map) => {
                let key = index.as_str().ok_or_else(|| {
                    format!("value has type {}; should be string", index.type_name())
                })?;
                map.entries.get(key).unwrap_or(&map.missing).clone()
            }
            Value::Nil => return Err("index of nil pointer".to_owned()),
            other => return Err(format!("can't index item of type {}", other.type_name())),
        };
    }
    Ok(value)
}

/// Converts `index` to a position in a sequence with `length` elements. The position `length`
/// itself is valid only if `end_allowed` is set, as for the end of a slice.
fn bounds_checked_index(index: &Value, length: usize, end_allowed: bool) -> Result<usize, String> {
    let number = match index {
        Value::Nil => return Err("cannot index slice/array with nil".to_owned()),
        other => other
            .as_int()
            .ok_or_else(|| format!("cannot index slice/array with type {}", other.type_name()))?,
    };
    match usize::try_from(number) {
        Ok(position) if position < length || (end_allowed && position == length) => Ok(position),
        _ => Err(format!("index out of range: {number}")),
    }
}

fn builtin_slice(value: &Value, indexes: &[Value]) -> Result<Value, String> {
    if indexes.len() > 3 {
        return Err(format!("too many slice indexes: {}", indexes.len()));
    }
    let length = match value {
        Value::String(_) if indexes.len() == 3 => {
            return Err("cannot 3-index slice a string".to_owned());
        }
        Value::String(text) => text.len(),
        Value::List(items) => items.len(),
        Value::Nil => return Err("slice of untyped nil".to_owned()),
        other => return Err(format!("can't slice item of type {}", other.type_name())),
    };
    let mut bounds = [0, length, length];
    for (bound, index) in bounds.iter_mut().zip(indexes) {
        *bound = bounds_checked_index(index, length, true)?;
    }
    let [start, end, capacity] = bounds;
    if start > end || end > capacity {
        return Err(format!("invalid slice index: {start} > {end}"));
    }
    Ok(match value {
        Value::List(items) => Value::List(Arc::from(&items[start..end])),
        Value::String(text) => String::from_utf8_lossy(&text.as_bytes()[start..end])
            .into_owned()
            .into(),
        _ => Value::Nil,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ints(numbers: &[i64]) -> Vec<Value> {
        numbers.iter().copied().map(Value::Int).collect()
    }

    fn call(name: &str, arguments: &[Value]) -> Result<String, BuiltinError> {
        call_builtin(name, arguments).map(|value| value.to_string())
    }

    #[test]
    fn index_reads_lists_maps_and_strings() {
        let list = Value::list(ints(&[7, 8]));
        let map = Value::map([("a", list.clone())], Value::list([]));
        let index = |arguments: &[Value]| call("index", arguments).unwrap();
        assert_eq!(index(&[map.clone(), "a".into(), Value::Int64(1)]), "8");
        assert_eq!(index(&[map.clone(), "b".into()]), "[]");
        assert_eq!(index(&["abc".into(), Value::Int(1)]), "98");
        for bad in [
            [list.clone(), Value::Int(2)],
            [list.clone(), Value::Int(-1)],
            [list, "a".into()],
            [map.clone(), Value::Int(1)],
            [map, Value::Nil],
            [Value::Nil, Value::Int(0)],
            [Value::Int(1), Value::Int(0)],
        ] {
            assert!(call("index", &bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn slice_cuts_lists_and_strings() {
        let list = Value::list(ints(&[1, 2, 3]));
        let with = |value: &Value, numbers: &[i64]| {
            let mut arguments = vec![value.clone()];
            arguments.extend(ints(numbers));
            call("slice", &arguments)
        };
        assert_eq!(with(&list, &[]).unwrap(), "[1 2 3]");
        assert_eq!(with(&list, &[1]).unwrap(), "[2 3]");
        assert_eq!(with(&list, &[1, 2, 3]).unwrap(), "[2]");
        assert_eq!(with(&"aéb".into(), &[0, 2]).unwrap(), "a\u{fffd}");
        assert_eq!(with(&"ab".into(), &[2]).unwrap(), "");
        for bad in [&[4][..], &[2, 1], &[0, 3, 2], &[0, 1, 2, 3], &[-1]] {
            assert!(with(&list, bad).is_err(), "{bad:?}");
        }
        assert!(with(&"abc".into(), &[0, 1, 2]).is_err());
    }

    #[test]
    fn nan_is_neither_less_nor_equal() {
        let arguments = [Value::Float(f64::NAN), Value::Float(1.0)];
        assert_eq!(call("lt", &arguments).unwrap(), "false");
        assert_eq!(call("le", &arguments).unwrap(), "false");
    }

    #[test]
    fn print_separates_operands_that_are_not_strings() {
        let mut arguments = ints(&[1, 2]);
        arguments.extend(["a".into(), Value::Nil, Value::Nil]);
        assert_eq!(call("print", &arguments).unwrap(), "1 2a<nil> <nil>");
        assert_eq!(call("html", &[Value::Nil]).unwrap(), "&lt;no value&gt;");
    }
}
