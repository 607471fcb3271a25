//! Custom functions of a template: a name, the types of the parameters, a closure.

use std::collections::BTreeMap;

use crate::value::Value;

/// Type of a parameter. As in Go, arguments are checked against it before the call, and literals
/// are converted to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ParameterType {
    /// Any value, including nil.
    Any,
    /// Go's `int64`. Accepts an untyped integer literal but, as in Go, not a value of type `int`.
    Int64,
    /// Go's `string`.
    String,
    /// An object with this [`type_name`](crate::Object::type_name).
    Object(&'static str),
}

impl ParameterType {
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Self::Any => "interface {}",
            Self::Int64 => "int64",
            Self::String => "string",
            Self::Object(name) => name,
        }
    }

    pub(crate) fn accepts(self, value: &Value) -> bool {
        match (self, value) {
            (Self::Any, _) | (Self::Int64, Value::Int64(_)) | (Self::String, Value::String(_)) => {
                true
            }
            (Self::Object(name), Value::Object(object)) => object.type_name() == name,
            _ => false,
        }
    }
}

type TemplateFunctionBody<'a> = Box<dyn Fn(&[Value]) -> Result<Value, String> + 'a>;

pub(crate) struct Function<'a> {
    pub(crate) parameters: Vec<ParameterType>,
    pub(crate) closure: TemplateFunctionBody<'a>,
}

/// Functions by name. A function with the name of a built-in one replaces it.
#[derive(Default, derive_more::Debug)]
#[debug("{:?}", self.by_name.keys())]
pub struct Functions<'a> {
    by_name: BTreeMap<String, Function<'a>>,
}

impl<'a> Functions<'a> {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a function. `closure` is always called with one argument for each of the `parameters`,
    /// of the declared type. If it returns an error, the error is reported with the call's position
    /// in the template.
    #[must_use]
    pub fn with_function(
        mut self,
        name: impl Into<String>,
        parameters: &[ParameterType],
        closure: impl Fn(&[Value]) -> Result<Value, String> + 'a,
    ) -> Self {
        let function = Function {
            parameters: parameters.to_vec(),
            closure: Box::new(closure),
        };
        self.by_name.insert(name.into(), function);
        self
    }

    /// Returns the names, for [`Template::parse`](crate::Template::parse).
    pub fn names(&self) -> Vec<&str> {
        self.by_name.keys().map(String::as_str).collect()
    }

    pub(crate) fn find(&self, name: &str) -> Option<&Function<'a>> {
        self.by_name.get(name)
    }
}
