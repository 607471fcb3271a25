//! The user's SSH configuration for a host, as far as a session has to adapt to it.

use std::process::Command;

use sys::subprocess::program_output::run_blocking_with_input;

/// Connect timeout and keepalive interval, in seconds. Without them, a dead host takes minutes to
/// notice.
const SSH_TIMEOUT_SECONDS: u32 = 15;

pub(super) struct SshConfig<'a> {
    pub(super) destination: &'a str,
    /// The output of `ssh -G`.
    settings: String,
}

impl<'a> SshConfig<'a> {
    /// Reads the effective configuration with `ssh -G`. A failure is ignored, since the login will
    /// report it.
    pub(super) fn read(destination: &'a str) -> Self {
        let output =
            run_blocking_with_input(Command::new("ssh").args(["-G", "--", destination]), "");
        let settings = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        Self {
            destination,
            settings: settings.unwrap_or_default(),
        }
    }

    fn get(&self, key: &str) -> Option<&str> {
        let mut lines = self.settings.lines();
        lines
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
            .filter(|value| *value != "none")
    }

    /// Returns the `-o` arguments for `ssh` that override the user's SSH configuration.
    pub(super) fn option_overrides(&self) -> Vec<String> {
        let configured = self
            .get("connecttimeout")
            .and_then(|seconds| seconds.parse().ok());
        let mut options = vec![
            format!(
                "-oConnectTimeout={}",
                SSH_TIMEOUT_SECONDS.max(configured.unwrap_or_default())
            ),
            format!("-oServerAliveInterval={SSH_TIMEOUT_SECONDS}"),
        ];
        // Pass this option only if the configuration has a `RemoteCommand`, because OpenSSH before
        // 7.6 rejects it.
        if self.get("remotecommand").is_some() {
            options.push("-oRemoteCommand=none".to_owned());
        }
        options
    }

    /// Whether a login may go through a `ControlMaster`, and will not need the terminal.
    ///
    /// With a jump host or proxy command, returns `true` only if the master is already connected.
    /// Otherwise the jump host might ask for a password, which it can do even in batch mode.
    pub(super) fn can_multiplex_silently(&self) -> bool {
        let has_proxy = self.get("proxyjump").is_some() || self.get("proxycommand").is_some();
        let has_master = || {
            run_blocking_with_input(
                Command::new("ssh").args(["-O", "check", "--", self.destination]),
                "",
            )
            .is_ok()
        };
        self.get("controlpath").is_some() && (!has_proxy || has_master())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_longer_timeout_replaces_ours() {
        for (configured, expected) in [("none", 15), ("2", 15), ("90", 90)] {
            let config = SshConfig {
                destination: "web-01",
                settings: format!("port 22\nconnecttimeout {configured}\n"),
            };
            assert_eq!(
                config.option_overrides()[0],
                format!("-oConnectTimeout={expected}")
            );
        }
    }
}
