//! Errors of parsing and of execution.

/// Error of parsing a template. Nothing was executed; a retry with the same source fails again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// The source does not follow the language, or names a function that does not exist.
    #[error("template: {template}:{line}: {message}")]
    Syntax {
        /// Name of the template.
        template: String,
        /// Line of the source, from 1.
        line: u32,
        /// Description of the error.
        message: String,
    },
    /// The source is longer than [`SOURCE_BYTES_MAX`](crate::SOURCE_BYTES_MAX).
    #[error("template: {template}: source has {size_bytes} bytes; at most {limit_bytes} are read")]
    TooLarge {
        /// Name given to the template.
        template: String,
        /// Size of the source.
        size_bytes: usize,
        /// The maximum allowed size.
        limit_bytes: usize,
    },
}

/// Error that stopped the execution of a template. The output so far is dropped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExecError {
    /// An expression could not be evaluated, for example because of an unknown field, an argument
    /// of the wrong type, or a failed function.
    #[error("template: {location}: {message}")]
    Evaluation {
        /// Position of the expression.
        location: String,
        /// Description of the error.
        message: String,
    },
    /// The execution exceeded a limit. With other data it may succeed.
    #[error("template: {location}: {limit}")]
    Limit {
        /// Position of the expression being evaluated.
        location: String,
        /// The exceeded limit.
        limit: ExecLimit,
    },
}

/// Limit on the execution of a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecLimit {
    /// The output, or an intermediate string, is longer than
    /// [`OUTPUT_BYTES_MAX`](crate::OUTPUT_BYTES_MAX).
    #[error("output exceeds {} bytes", crate::OUTPUT_BYTES_MAX)]
    Output,
    /// The execution took more than [`EXEC_STEPS_MAX`](crate::EXEC_STEPS_MAX) steps.
    #[error("execution exceeds {} steps", crate::EXEC_STEPS_MAX)]
    Steps,
    /// The execution is nested deeper than [`NESTING_DEPTH_MAX`](crate::NESTING_DEPTH_MAX).
    #[error("nesting exceeds {} levels", crate::NESTING_DEPTH_MAX)]
    Depth,
}
