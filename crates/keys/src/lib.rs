//! Gossip keys of an agent. No error and no log line contains any part of a key. `memberlist` implements the encryption.
//!
//! A host gets its keys in one of two ways:
//!
//! - `key_file`: from variables or a file of its operator, who changes them on every host;
//! - `token`: from the join token, which is the same on every host. Then the agents keep and change the keys themselves.
//!   `document` is what they agree on, `store` keeps it on disk and exchanges it with other agents, and `change` drives the
//!   steps of a change.
//!
//! `unfinished` reports a change that was left half done, in either way.

pub mod change;
pub mod document;
pub mod key_file;
pub mod store;
pub mod token;
pub mod unfinished;
