//! Mistakes in the set-up of a host and its data plane.
