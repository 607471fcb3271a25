//! Random Compose projects on one host and on two: `cargo bench -p blackbox --bench spread`. See `blackbox::spread`.
//!
//! The defaults are `SPREAD_SEED=1` for the first seed, and `SPREAD_SEEDS=50` for their number.

#[cfg(target_os = "linux")]
fn main() {
    use blackbox::{Lab, spread};

    const SEEDS: u64 = 50;
    let program = env!("CARGO_BIN_EXE_lab-spread").as_ref();
    spread::compare(Lab::exclusive, program, SEEDS);
}

#[cfg(not(target_os = "linux"))]
fn main() {}
