//! The size of costly searches in tests. A plain `cargo test` runs a sample, and the full suite sets `FULL_SUITE` for all.

/// Selects a number of seeds, cases or steps.
pub fn sample_or_full<T>(sample: T, full: T) -> T {
    match std::env::var_os("FULL_SUITE") {
        None => sample,
        Some(_) => full,
    }
}
