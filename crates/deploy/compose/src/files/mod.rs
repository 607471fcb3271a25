//! Manages the files that `sidecar up` uploads to a host.
//!
//! The main modules are:
//! - `manifest`: lists the files of an upload.
//! - `scratch`: the temporary directory in which the files arrive, and where Compose reads and
//!   builds them.
//! - `rule`: decides what happens to each file.
//! - `upload`: applies those decisions.
//! - `directory`: the project's directory, with the record of what was uploaded.
//! - `state_link`: keeps that record outside the directory.
//! - `root`: performs all writes, confined to that directory.
//! - `privileged`: performs the operations that need sudo.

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
mod state_link;
#[cfg(test)]
mod tests;
pub mod tree;
mod tuple;
mod upload;

pub use self::{
    directory::{
        FailedMoveCopyState, MountedFileUpdatePhase, ProjectDirectory, UnfinishedDataCopy,
    },
    environment::ForwardedVariables,
    manifest::{Manifest, ManifestEntry, ManifestLabel, ProjectSymlink},
    mount::MountInProjectDirectory,
    parent::UploadParentDirectory,
    root::perform_operation,
    rule::UploadConflict,
    scratch::ScratchDirectory,
    state_link::keep_state_outside,
    tree::{STATE_DIRECTORY, prefix_error_with_path, relative_path},
    upload::Upload,
};
