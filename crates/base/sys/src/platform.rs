//! The operating system as a value, so that tests on Linux can exercise the rules for macOS.

/// A supported operating system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platform {
    /// Linux, on hosts and laptops.
    Linux,
    /// macOS, on laptops.
    MacOs,
}

impl Platform {
    /// The system that this binary is built for.
    pub const CURRENT: Self = if cfg!(target_os = "linux") {
        Self::Linux
    } else {
        Self::MacOs
    };
}
