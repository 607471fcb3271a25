//! The operator's commands, in scripts and on terminals.

mod command_line;
mod completions;
mod container_names;
pub(crate) mod demo;
mod simulate;
mod terminal;
