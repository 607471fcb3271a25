//! The agent as a process: its settings, its first start, its log and its limits.

mod bad_input;
pub(crate) mod config_errors;
mod file_descriptors;
mod first_run;
mod first_steps;
mod logs;
mod settings;
mod without_root;
