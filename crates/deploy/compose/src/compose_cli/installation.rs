//! Computes fingerprints of the installed Compose binaries. As long as the fingerprints are
//! unchanged, Compose reports the same version and computes the same config hashes, so these can be
//! cached.

use std::{env, fs, path::PathBuf};

use super::output_cache::file_fingerprint;

const COMPOSE_BINARY_NAME: &str = "docker-compose";
/// Where `docker` looks for plugins, after the user's own directory.
const PLUGIN_DIRECTORIES: [&str; 4] = [
    "/usr/local/lib/docker/cli-plugins",
    "/usr/local/libexec/docker/cli-plugins",
    "/usr/lib/docker/cli-plugins",
    "/usr/libexec/docker/cli-plugins",
];

/// Returns the fingerprints of all binaries that may be Compose. Returns `None` if Compose may be
/// installed in an unknown location, such as a snap.
pub(super) fn binary_fingerprints() -> Option<Vec<String>> {
    let own = match env::var_os("DOCKER_CONFIG") {
        Some(directory) => PathBuf::from(directory),
        None => env::home_dir()?.join(".docker"),
    };
    let settings = fs::read_to_string(own.join("config.json")).unwrap_or_default();
    let path = Vec::from_iter(env::split_paths(&env::var_os("PATH")?));
    let docker = path
        .iter()
        .find_map(|directory| directory.join("docker").canonicalize().ok())?;
    if settings.contains("cliPluginsExtraDirs") || docker.ends_with("snap") {
        return None;
    }
    let directories = [own.join("cli-plugins")]
        .into_iter()
        .chain(PLUGIN_DIRECTORIES.map(PathBuf::from))
        .chain(path);
    let fingerprints = Vec::from_iter(
        directories.filter_map(|directory| file_fingerprint(&directory.join(COMPOSE_BINARY_NAME))),
    );
    (!fingerprints.is_empty()).then_some(fingerprints)
}
