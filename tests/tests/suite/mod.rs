//! Tests of the lab.

mod lab_itself;
