//! The files of a project on a host.
//!
//! A `manifest` lists those of a release. They arrive in a `scratch` directory, where Compose reads and builds them. The `rule`
//! decides on each, `upload` applies it, and the project's `directory` records what was sent. All writes go through `root`.

pub mod content;
pub mod directory;
pub mod git;
pub mod manifest;
mod mount;
pub mod names;
pub mod parent;
mod root;
pub mod rule;
pub mod scratch;
#[cfg(test)]
mod tests;
pub mod tree;
mod tuple;
pub mod upload;

pub use self::mount::Mount;
