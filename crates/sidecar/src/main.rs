//! The `sidecar` binary. Keep code out of this file: `packaging/build` compiles it at the level of
//! link-time optimisation, whereas the same code compiles to a smaller size in the library.

fn main() -> std::process::ExitCode {
    sidecar::run::main()
}
