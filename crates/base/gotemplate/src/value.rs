//! The values that templates work with. They model Go's types as far as a template can tell them
//! apart.
//!
//! There are three differences from Go:
//! - Strings are always valid UTF-8. Invalid bytes, as from `"\xff"` or from a `slice` through a
//!   character, become U+FFFD.
//! - An empty list or map also stands for Go's nil slice or map.
//! - A list of objects prints the objects, whereas Go prints their addresses.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::time::{Duration, Time};

/// A value in a template; cheap to clone.
#[derive(Clone, Debug, Default, derive_more::From)]
#[non_exhaustive]
pub enum Value {
    /// No value: Go's nil, and the result for a missing key of an untyped map. Prints `<no value>`.
    #[default]
    Nil,
    /// Go's `bool`.
    #[from]
    Bool(bool),
    /// Go's `int`: the default type of an integer literal.
    Int(i64),
    /// Go's `int64`. It behaves like `int`, except as an argument to a function that requires one
    /// of the two types.
    Int64(i64),
    /// Go's `float64`.
    Float(f64),
    /// Go's `string`.
    String(Arc<str>),
    /// A slice or an array.
    List(Arc<[Self]>),
    /// A map with string keys.
    Map(Arc<Map>),
    /// A struct, or a pointer to one: fields and methods.
    Object(Arc<dyn Object>),
    /// Go's `time.Time`.
    #[from]
    Time(Time),
    /// Go's `time.Duration`.
    Duration(Duration),
    /// An integer that prints as a name, such as Go's `time.Month`.
    Named(NamedInt),
}

/// A map with string keys, in bytewise key order, and the value for missing keys.
#[derive(Clone, Debug, Default)]
pub struct Map {
    /// The values by key.
    pub entries: BTreeMap<String, Value>,
    /// The value that the template function `index` returns for a missing key. It is the zero value
    /// of Go's element type, such as an empty list for a map of lists, and defaults to
    /// [`Value::Nil`]. As in Go, the syntax `.key` ignores this field, and yields no value for a
    /// missing key.
    pub missing: Value,
}

/// An integer that prints as a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamedInt {
    /// Go's name of the type.
    pub type_name: &'static str,
    /// The number, for comparisons and `%d`.
    pub number: i64,
    /// The name, for printing.
    pub name: &'static str,
}

/// An object with fields and methods.
///
/// [`PlainStruct`] is an object with fields alone.
pub trait Object: Any + fmt::Debug + Send + Sync {
    /// Returns Go's name of the type. Errors quote it, and
    /// [`ParameterType::Object`](crate::ParameterType) compares it.
    fn type_name(&self) -> &str;

    /// Returns the value of a field, or `None` if it does not exist.
    fn field(&self, name: &str) -> Option<Value>;

    /// Calls a method; `None` if it does not exist. Methods have priority over fields.
    ///
    /// # Errors
    /// The method failed or rejected its arguments. The executor adds the position in the template
    /// to the message.
    fn call_method(&self, method: &str, arguments: &[Value]) -> Option<Result<Value, String>>;

    /// Returns the object as Go prints it: the fields in braces, `{a b 1}`.
    fn to_go_string(&self) -> String;
}

/// An object that has ordered fields and no methods.
#[derive(Clone, Debug)]
pub struct PlainStruct {
    type_name: String,
    fields: Vec<(String, Value)>,
}

impl PlainStruct {
    /// Creates a record of `fields`, printed in this order.
    pub fn new<N: Into<String>>(
        type_name: impl Into<String>,
        fields: impl IntoIterator<Item = (N, Value)>,
    ) -> Self {
        Self {
            type_name: type_name.into(),
            fields: fields
                .into_iter()
                .map(|(name, value)| (name.into(), value))
                .collect(),
        }
    }
}

impl Object for PlainStruct {
    fn type_name(&self) -> &str {
        &self.type_name
    }

    fn field(&self, name: &str) -> Option<Value> {
        self.fields
            .iter()
            .find(|(field, _)| field == name)
            .map(|(_, value)| value.clone())
    }

    fn call_method(&self, _method: &str, _arguments: &[Value]) -> Option<Result<Value, String>> {
        None
    }

    fn to_go_string(&self) -> String {
        let fields: Vec<_> = self
            .fields
            .iter()
            .map(|(_, value)| value.to_string())
            .collect();
        format!("{{{}}}", fields.join(" "))
    }
}

impl Value {
    /// Creates a list.
    pub fn list(items: impl IntoIterator<Item = Self>) -> Self {
        Self::List(items.into_iter().collect())
    }

    /// Creates a map. `index` returns `missing` for keys that it does not contain.
    pub fn map<K: Into<String>>(
        entries: impl IntoIterator<Item = (K, Self)>,
        missing: Self,
    ) -> Self {
        let mut map = Map {
            entries: BTreeMap::new(),
            missing,
        };
        for (key, value) in entries {
            map.entries.insert(key.into(), value);
        }
        Self::Map(Arc::new(map))
    }

    /// Creates an object.
    pub fn object(object: impl Object) -> Self {
        Self::Object(Arc::new(object))
    }

    /// Returns the text, if this is a string.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the number, if this is an integer of any of Go's types.
    pub fn as_int(&self) -> Option<i64> {
        match self {
            Self::Int(number) | Self::Int64(number) => Some(*number),
            Self::Duration(duration) => Some(duration.nanoseconds()),
            Self::Named(named) => Some(named.number),
            _ => None,
        }
    }

    /// Returns the object, if it was created from a `T`.
    pub fn downcast<T: Object>(&self) -> Option<&T> {
        match self {
            Self::Object(object) => {
                let any: &dyn Any = object.as_ref();
                any.downcast_ref()
            }
            _ => None,
        }
    }

    /// Returns Go's name of the type.
    pub fn type_name(&self) -> Cow<'_, str> {
        Cow::Borrowed(match self {
            Self::Nil => "nil",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Int64(_) => "int64",
            Self::Float(_) => "float64",
            Self::String(_) => "string",
            Self::List(items) => return collection_type_name("[]", items.first()),
            Self::Map(map) => {
                return collection_type_name("map[string]", map.entries.values().next());
            }
            Self::Object(object) => object.type_name(),
            Self::Time(_) => "time.Time",
            Self::Duration(_) => "time.Duration",
            Self::Named(named) => named.type_name,
        })
    }

    /// Returns the truth value by Go's rule: zero and empty values are false.
    pub fn is_truthy(&self) -> bool {
        match self {
            Self::Nil => false,
            Self::Bool(truth) => *truth,
            Self::Int(number) | Self::Int64(number) => *number != 0,
            Self::Float(number) => *number != 0.0,
            Self::String(text) => !text.is_empty(),
            Self::List(items) => !items.is_empty(),
            Self::Map(map) => !map.entries.is_empty(),
            Self::Duration(duration) => duration.nanoseconds() != 0,
            Self::Named(named) => named.number != 0,
            Self::Object(_) | Self::Time(_) => true,
        }
    }
}

/// Returns Go's type name for a list or map. Elements have no static type here, so the first one
/// determines the element type.
fn collection_type_name<'v>(prefix: &str, first: Option<&'v Value>) -> Cow<'v, str> {
    let element = first.map_or(Cow::Borrowed("interface {}"), Value::type_name);
    Cow::Owned(format!("{prefix}{element}"))
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::String(text.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_and_empty_are_false() {
        let missing = Value::Nil;
        for value in [
            Value::Nil,
            false.into(),
            Value::Int(0),
            Value::Int64(0),
            Value::Float(0.0),
            "".into(),
            Value::list([]),
            Value::map::<String>([], missing),
        ] {
            assert!(!value.is_truthy(), "{value:?}");
        }
        for value in [
            true.into(),
            Value::Int(-1),
            "0".into(),
            Value::list([Value::Nil]),
        ] {
            assert!(value.is_truthy(), "{value:?}");
        }
    }

    #[test]
    fn values_print_as_go_prints_them() {
        let record = PlainStruct::new("T", [("A", Value::from("x")), ("B", Value::Nil)]);
        assert_eq!(Value::object(record).to_string(), "{x <nil>}");
        let map = Value::map(
            [("b", Value::Int(2)), ("a", Value::list(["x".into()]))],
            Value::Nil,
        );
        assert_eq!(map.to_string(), "map[a:[x] b:2]");
        assert_eq!(map.type_name(), "map[string][]string");
    }

    #[test]
    fn object_is_downcast_and_nil_is_not() {
        let value = Value::object(PlainStruct::new("T", [("A", Value::Int(1))]));
        assert!(value.downcast::<PlainStruct>().is_some());
        assert!(Value::Nil.downcast::<PlainStruct>().is_none());
    }
}
