//! A server of several protocols: `lab-protocols NAME`. See `blackbox::protocols`.

fn main() -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    return blackbox::protocols::main();
    #[cfg(not(target_os = "linux"))]
    Err(std::io::ErrorKind::Unsupported.into())
}
