//! The load generator of hosts and containers: `lab-caller PER_SECOND SECONDS PORT:MS…`. See `blackbox::caller`.

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    return blackbox::caller::main();
    #[cfg(not(target_os = "linux"))]
    std::process::ExitCode::FAILURE
}
