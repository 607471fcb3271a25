//! Numbered requirements of the protocol that need real sockets, and the index of all requirements:
//! `CONFORMANCE.md` beside the manifest names the tests for each.

mod index;
mod reactions;
mod streams;
