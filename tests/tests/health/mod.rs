//! Health checks.

mod checks;
mod databases;
mod many;
mod whole_service;
