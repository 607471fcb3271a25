//! The files of a project on a host.
//!
//! A `manifest` lists those of a release. They arrive in a `scratch` directory, where Compose reads and builds them. The `rule`
//! decides on each, `upload` applies it, and the project's `directory` records what was sent. Every sent file is written
//! through `root`, which leaves some to `privileged`.

pub mod content;
pub mod directory;
mod environment;
pub mod git;
pub mod history;
pub mod manifest;
mod mount;
pub mod names;
mod parent;
pub mod privileged;
mod root;
mod rule;
pub mod scratch;
mod sqlite;
#[cfg(test)]
mod tests;
pub mod tree;
mod tuple;
mod upload;

pub use self::{
    directory::{CopyState, Directory, Event, UnfinishedCopy},
    environment::Environment,
    manifest::{Entry, Label, Link, Manifest},
    mount::Mount,
    parent::Parent,
    root::perform,
    rule::Conflict,
    scratch::Scratch,
    tree::{OWN_DIRECTORY, at, below},
    upload::Upload,
};
