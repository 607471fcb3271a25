//! Scales expensive randomised or exhaustive tests. Plain `cargo test` runs a sample; setting
//! `FULL_SUITE` runs everything.

/// Returns `full` if `FULL_SUITE` is set, else `sample`. Used for numbers of seeds, cases or steps.
pub fn quick_or_full_suite<T>(sample: T, full: T) -> T {
    match std::env::var_os("FULL_SUITE") {
        None => sample,
        Some(_) => full,
    }
}
