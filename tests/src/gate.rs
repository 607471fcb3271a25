//! The differences between the gate and the full suite.
//!
//! The gate must fail only because of the change under test. So it uses no program from a development release of the distribution,
//! and leaves promised times, which depend on the machine's load, to the full suite.

use std::time::Duration;

use crate::WAIT_TIMEOUT;

/// Whether `tests/run gate` runs this test.
pub(crate) fn is_gate() -> bool {
    std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "gate")
}

/// The deadline for a condition that is promised within this time.
pub(crate) fn deadline(promised: Duration) -> Duration {
    if is_gate() {
        promised.max(WAIT_TIMEOUT)
    } else {
        promised
    }
}
