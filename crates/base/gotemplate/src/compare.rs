//! Comparison functions `eq ne lt le gt ge`: comparable types and their order.
//!
//! The reference is Go's `text/template/funcs.go`: all integer types compare with each other, other
//! types only with themselves.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::value::Value;

/// Whether the first argument equals any of the others.
pub(crate) fn equals_any(arguments: &[Value]) -> Result<bool, String> {
    let Some((first, others @ [_, ..])) = arguments.split_first() else {
        return Err("missing argument for comparison".to_owned());
    };

    for other in others {
        if equal(first, other)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether two arguments are equal.
pub(crate) fn equal(left: &Value, right: &Value) -> Result<bool, String> {
    if let (Some(left), Some(right)) = (left.as_int(), right.as_int()) {
        return Ok(left == right);
    }
    match (left, right) {
        (Value::Bool(left), Value::Bool(right)) => Ok(left == right),
        (Value::Float(left), Value::Float(right)) => Ok(left == right),
        (Value::String(left), Value::String(right)) => Ok(left == right),
        (Value::Time(left), Value::Time(right)) => Ok(left == right),
        (Value::Object(left), Value::Object(right)) => Ok(Arc::ptr_eq(left, right)),
        (Value::Nil, Value::Nil) => Ok(true),
        // Only a list or a map can equal nil. An empty one stands for Go's nil slice or map.
        (Value::Nil, other) | (other, Value::Nil) => Ok(match other {
            Value::List(items) => items.is_empty(),
            Value::Map(map) => map.entries.is_empty(),
            _ => false,
        }),
        (Value::List(_), Value::List(_)) | (Value::Map(_), Value::Map(_)) => {
            Err(format!("non-comparable type {}", left.type_name()))
        }
        _ => Err(incompatible_types_error(left, right)),
    }
}

/// Returns the order of two arguments; `None` only for NaN.
pub(crate) fn compare_values(left: &Value, right: &Value) -> Result<Option<Ordering>, String> {
    if let (Some(left), Some(right)) = (left.as_int(), right.as_int()) {
        return Ok(Some(left.cmp(&right)));
    }
    match (left, right) {
        (Value::Float(left), Value::Float(right)) => Ok(left.partial_cmp(right)),
        (Value::String(left), Value::String(right)) => Ok(Some(left.cmp(right))),
        (Value::Bool(_), Value::Bool(_)) => Err("invalid type for comparison: bool".to_owned()),
        (Value::Int(_) | Value::Int64(_) | Value::Float(_) | Value::String(_), _)
        | (_, Value::Int(_) | Value::Int64(_) | Value::Float(_) | Value::String(_)) => {
            Err(incompatible_types_error(left, right))
        }
        _ => Err(format!("invalid type for comparison: {}", left.type_name())),
    }
}

fn incompatible_types_error(left: &Value, right: &Value) -> String {
    format!(
        "incompatible types for comparison: {} and {}",
        left.type_name(),
        right.type_name()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_of_one_kind_are_comparable() {
        assert_eq!(equal(&Value::Int(1), &Value::Int64(1)), Ok(true));
        assert!(equal(&Value::Int(1), &Value::Float(1.0)).is_err());
        assert!(equal(&Value::Int(1), &"1".into()).is_err());
        assert!(equal(&Value::list([Value::Nil]), &Value::list([Value::Nil])).is_err());
        assert_eq!(equal(&Value::list([]), &Value::Nil), Ok(true));
        assert_eq!(equal(&"".into(), &Value::Nil), Ok(false));
        assert!(equals_any(&[Value::Int(1)]).is_err());
    }

    #[test]
    fn only_numbers_and_strings_have_an_order() {
        assert_eq!(
            compare_values(&"10000".into(), &"9000".into()),
            Ok(Some(Ordering::Less))
        );
        assert_eq!(
            compare_values(&Value::Float(f64::NAN), &Value::Float(1.0)),
            Ok(None)
        );
        assert!(compare_values(&true.into(), &false.into()).is_err());
        assert!(compare_values(&Value::Nil, &Value::Nil).is_err());
        assert!(compare_values(&Value::Int(1), &Value::Float(1.0)).is_err());
    }
}
