//! Mistakes in joining a cluster.
