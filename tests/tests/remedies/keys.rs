//! Mistakes with join lines, secrets and the state directory.
