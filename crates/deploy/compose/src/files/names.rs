//! Compose's rules for finding a project's files, which a laptop must apply without running
//! Compose.

/// The Compose file names that Compose tries by default. It reads the first that exists, and does
/// the same with `DEFAULT_OVERRIDE_FILES`.
pub const DEFAULT_COMPOSE_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];

pub const DEFAULT_OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The comment with which sidecar's override file begins.
pub const OVERRIDE_HEADER: &str = "# Written by `sidecar compose`";

/// Returns the last value of a variable in the text of an `.env` file.
pub fn env_file_value(text: &str, name: &str) -> Option<String> {
    text.lines().rev().find_map(|line| {
        let line = line.trim_start().trim_start_matches("export ");
        let value = line
            .strip_prefix(name)?
            .trim_start()
            .strip_prefix(['=', ':'])?;
        let value = value.split(" #").next()?.trim();
        Some(value.trim_matches(['"', '\'']).to_owned())
    })
}
