//! The `sidecar` binary. `packaging/build` optimises this file for speed, so code belongs in the
//! library, where it stays small.

fn main() -> std::process::ExitCode {
    sidecar::run::main()
}
