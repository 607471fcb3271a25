//! Health checks.

mod checks;
mod databases;
mod many;
