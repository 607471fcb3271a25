//! Tests of a member on real sockets against hostile peers. `CONFORMANCE.md` lists every reaction
//! (R) and every limit with the tests that cover it.

mod bombs;
mod floods;
mod streams;
