//! Manages a project's files on a host.
//!
//! A `manifest` lists the files of a release. They arrive in a `scratch` directory, where Compose
//! reads and builds them. `rule` decides what happens to each file, `upload` applies that, and the
//! project's `directory` records what was sent. All files are written through `root`, which
//! delegates operations that need sudo to `privileged`.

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
    directory::{CopyState, DeployPhase, ProjectDirectory, UnfinishedCopy},
    environment::Environment,
    manifest::{Label, Link, Manifest, ManifestEntry},
    mount::ProjectMount,
    parent::ParentDirectory,
    root::perform,
    rule::Conflict,
    scratch::ScratchDirectory,
    tree::{STATE_DIRECTORY, relative_path, with_path},
    upload::Upload,
};
