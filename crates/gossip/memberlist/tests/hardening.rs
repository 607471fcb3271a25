//! Tests of a member on real sockets against hostile peers.

mod bombs;
mod floods;
mod streams;
