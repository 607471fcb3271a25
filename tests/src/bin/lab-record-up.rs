//! Records `sidecar up` of a release. See `blackbox::record_up`.

fn main() -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    return blackbox::record_up::main();
    #[cfg(not(target_os = "linux"))]
    Err(std::io::ErrorKind::Unsupported.into())
}
