//! The decisions that `sidecar deploy` and `sidecar up` share. Pure, and built for laptops too.

pub mod check;
pub mod data;
pub mod order;
