//! Checks the files that hold secrets. `doctor` does this because an agent does not check their
//! permissions, and may be unable to see the settings file.

use std::{os::unix::fs::PermissionsExt as _, path::Path};

use config::{Config, service::SETTINGS_FILE_CHECK_NAME};
use keys::key_file::{self, GossipKeySource};
use problem::{DiagnosticStep, Problem, shell_quote};

use crate::packaged::SETTINGS_FILE;

pub(super) async fn check_secret_files(config: &Config, is_running: bool) -> Vec<DiagnosticStep> {
    let mut findings = Vec::new();
    if let GossipKeySource::File(path) = &config.gossip_security.keys {
        findings.push(
            check_key_file(path, is_running)
                .await
                .unwrap_or_else(DiagnosticStep::from),
        );
    }
    findings.extend(check_settings_file_mode(Path::new(SETTINGS_FILE)).map(DiagnosticStep::from));
    findings
}

async fn check_key_file(path: &Path, is_running: bool) -> Result<DiagnosticStep, Problem> {
    if !is_running {
        key_file::load_file(path).await?;
    }
    // Do not check the mode below `/run/secrets`: Docker mounts secrets there as readable by all
    // users of the container.
    let problem =
        permissive_mode_warning("keys", path, 0o007).filter(|_| !path.starts_with("/run/secrets"));
    let what = format!("the gossip keys are in {}", path.display());
    problem.map_or_else(|| Ok(DiagnosticStep::ok("keys", what)), Err)
}

/// Warns if the settings file, which may hold the join line, is more permissive than the packaged
/// mode 600.
fn check_settings_file_mode(path: &Path) -> Option<Problem> {
    permissive_mode_warning(SETTINGS_FILE_CHECK_NAME, path, !0o600).map(Problem::into_warning)
}

/// Returns a problem if the file's mode has any of the permission bits in `permissions`. `part` is
/// the component under which the problem is listed.
fn permissive_mode_warning(part: &str, path: &Path, permissions: u32) -> Option<Problem> {
    let mode = std::fs::metadata(path).ok()?.permissions().mode() & 0o777;
    let path = path.to_string_lossy();
    (mode & permissions != 0).then(|| {
        Problem::failed(part, format!("the mode of {path} is not 600"))
            .with_cause(format!("it is {mode:03o}, and the file may hold secrets"))
            .with_command(format!("sudo chmod 600 {}", shell_quote(&path)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_file_needs_mode_600() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (mode, is_reported) in [(0o600, false), (0o400, false), (0o640, true), (0o644, true)] {
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(
                check_settings_file_mode(file.path()).is_some(),
                is_reported,
                "{mode:o}"
            );
        }
        assert_eq!(check_settings_file_mode(Path::new("/no/such/file")), None);
    }
}
