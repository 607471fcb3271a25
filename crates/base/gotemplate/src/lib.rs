//! Go's `text/template` for the existing templates of sidecar's users: check arguments in container
//! labels and HAProxy configuration files.
//!
//! Source text and values in, text out; no I/O, no clock, no threads. The whole language is
//! supported (see [`Template::parse`]) except imaginary numbers, hexadecimal floating-point
//! literals and calls of function values, which do not exist here. The reference is Go's packages
//! `text/template`, `text/template/parse`, `fmt` and `time`; `tests/vectors` contains their output.
//!
//! ```
//! use gotemplate::{Functions, ParameterType, PlainStruct, Template, Value};
//!
//! let functions = Functions::new()
//!     .with_function("host", &[], |_| Ok("10.20.0.11".into()))
//!     .with_function("tcp", &[ParameterType::Int64], |arguments| {
//!         Ok(Value::Int64(if arguments[0].as_int() == Some(10110) { 32781 } else { -1 }))
//!     });
//! let template =
//!     Template::parse("args", "http://{{ host }}:{{ tcp 10110 }}/{{ .Name }}", &functions.names())?;
//! let service = Value::object(PlainStruct::new("Service", [("Name", Value::from("web"))]));
//! assert_eq!(template.execute(&service, &functions)?, "http://10.20.0.11:32781/web");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_docs)]

mod ast;
mod builtins;
mod compare;
mod error;
mod escape;
mod eval;
mod exec;
mod float;
mod format;
mod function;
mod lexer;
mod literal;
mod output;
mod parser;
mod pipeline;
mod printf;
mod time;
mod time_format;
mod time_methods;
mod value;

use std::collections::HashMap;

pub use error::{ExecError, ExecLimit, ParseError};
pub use function::{Functions, ParameterType};
pub use literal::split_radix;
pub use time::{Duration, Time};
pub use value::{Map, NamedInt, Object, PlainStruct, Value};

/// Maximum size of a source, in bytes. Far above any HAProxy template written by hand.
pub const SOURCE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size of the output and of every intermediate string, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of steps in one execution. Each visited node, each evaluated expression and every
/// 16 bytes of produced text count as one step. A `server` line of an HAProxy file takes about
/// twenty.
pub const EXEC_STEPS_MAX: u64 = 10_000_000;

/// Maximum nesting depth of parentheses and control structures. During execution, `template` calls
/// count too. The limit prevents a stack overflow.
pub const NESTING_DEPTH_MAX: u32 = 100;

/// A parsed template, with the templates it defines. It can be executed repeatedly and
/// concurrently.
#[derive(Debug)]
pub struct Template {
    name: String,
    source: String,
    /// The template called `name`, and every `define` and `block`.
    templates: HashMap<String, ast::NodeList>,
}

impl Template {
    /// Parses `source`. `functions` are the names of the custom functions it may call besides the
    /// built-in ones; a call of any other function is an error here, as in Go. `name` appears in
    /// errors, and `{{template}}` can refer to it.
    ///
    /// # Errors
    /// The source is too large, too deeply nested, or not a valid template.
    pub fn parse(name: &str, source: &str, functions: &[&str]) -> Result<Self, ParseError> {
        let templates = parser::parse(name, source, functions)?;
        Ok(Self {
            name: name.to_owned(),
            source: source.to_owned(),
            templates,
        })
    }

    /// Executes the template with `data` as the initial value of `.`.
    ///
    /// # Errors
    /// If an expression cannot be evaluated, or a limit is exceeded. The output so far is dropped.
    pub fn execute(&self, data: &Value, functions: &Functions<'_>) -> Result<String, ExecError> {
        exec::execute(self, data, functions)
    }
}
