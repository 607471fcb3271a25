//! The msgpack maps ("structures") that follow a message's type byte: their fields and permitted
//! values.
//!
//! Fields are named and ordered as Go writes them (ascending by name). A missing field has Go's
//! zero value and is then checked like any other; an unknown one is skipped.

mod field;
mod read;
mod write;

pub(super) use field::check_length;
pub(super) use read::*;
pub(super) use write::*;

use super::error::WireError;

type Result<T> = std::result::Result<T, WireError>;

/// Header of a push/pull, which precedes its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PushPullHeader {
    pub(super) join: bool,
    pub(super) nodes: usize,
    pub(super) user_state_bytes: usize,
}
