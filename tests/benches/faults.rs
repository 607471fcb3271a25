//! Random changes and faults, long version: `cargo bench -p blackbox --bench faults`. See `blackbox::faults`.
//!
//! The defaults are `FAULTS_SEED=1`, `FAULTS_SECONDS=1800` and `FAULTS_PER_SECOND=300`. `FAULTS_WITHOUT` lists kinds of
//! events to leave out. The bench prints the verdicts of the requests after each round, and fails after the first round
//! with a violation.

#[cfg(target_os = "linux")]
fn main() {
    use std::path::Path;

    use blackbox::{
        Lab,
        faults::{Faults, HOSTS},
    };

    const SECONDS: u64 = 1_800;
    const PER_SECOND: usize = 300;
    let faults = Faults::from_variables(SECONDS, PER_SECOND);
    let program = Path::new(env!("CARGO_BIN_EXE_lab-faults"));
    let command = "cargo bench -p blackbox --bench faults";
    faults.run(&Lab::exclusive(HOSTS), program, command);
}

#[cfg(not(target_os = "linux"))]
fn main() {}
