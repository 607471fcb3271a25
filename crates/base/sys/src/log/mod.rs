//! The format of the log, and limits for lines that repeat.

pub mod log_format;
pub mod log_limiter;
pub mod repeated_failure;
