//! Random changes and faults: one round of each. `cargo bench -p blackbox --bench faults` is the long version, and its
//! variables apply here too.

use std::path::Path;

use blackbox::{
    Lab,
    faults::{Faults, HOSTS},
};

/// Request rate. The bench sends more.
const PER_SECOND: usize = 60;

#[test]
fn random_changes_and_faults_keep_the_invariants() {
    let faults = Faults::from_variables(0, PER_SECOND);
    let program = Path::new(env!("CARGO_BIN_EXE_lab-faults"));
    let command = "cargo test -p blackbox --test blackbox faults::random -- --nocapture";
    faults.run(&Lab::new(HOSTS), program, command);
}
