//! Tests of the lab and of the list of tests.

mod acceptance;
mod lab_itself;
