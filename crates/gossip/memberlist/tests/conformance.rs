//! Requirements of the protocol that need real sockets.

mod reactions;
mod streams;
