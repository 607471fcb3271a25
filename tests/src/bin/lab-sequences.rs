//! Runs the sequence test. See `tests/scripts/sequences`.

use std::process::ExitCode;

#[cfg(target_os = "linux")]
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it prints its report"
)]
fn main() -> ExitCode {
    use blackbox::{builds, sequences::Sequences};

    let builds = builds();
    let sequences = Sequences::new(&builds[0].1, builds.get(1).map(|(_, path)| &**path));
    let report = match std::env::var("SEQUENCES_REPLAY") {
        Ok(text) => sequences.replay(&text),
        Err(_) => Ok(sequences.run()),
    };
    match report {
        Err(error) => {
            eprintln!("SEQUENCES_REPLAY: {error}");
            ExitCode::from(2)
        }
        Ok(findings) => {
            for finding in &findings {
                println!("\n{finding}");
            }
            println!("\nfindings: {}", findings.len());
            ExitCode::from(u8::from(!findings.is_empty()))
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    ExitCode::FAILURE
}
