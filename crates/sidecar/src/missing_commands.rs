//! The commands that some builds lack, and where users get them.

use std::env::consts::OS;

use crate::help::listed_commands;

/// The hidden command of the feature `demo`.
const SAMPLE_SERVICE: &str = "sample-service";
/// The commands of the feature `deploy` that work with the containers of a Linux host.
const LINUX_ONLY: [&str; 3] = ["compose", "deploy", "session"];

/// Returns the error for a command that this build does not know, if another build has it.
pub(crate) fn error(command: &str) -> Option<String> {
    error_on(OS, command)
}

fn error_on(os: &str, command: &str) -> Option<String> {
    let needs_linux = LINUX_ONLY.contains(&command);
    if needs_linux && os != "linux" {
        return Some(format!(
            "`sidecar {command}` runs only on Linux; to deploy to Linux hosts from this machine, use `sidecar up`"
        ));
    }
    (needs_linux || command == SAMPLE_SERVICE || listed_commands().any(|name| name == command)).then(|| {
        format!(
            "`sidecar {command}` is not in this minimal build; install the Debian package, or the archive without \
             \"-minimal\" in its name"
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::Subcommand as _;
    use cli::commands::DeployCommand;

    use super::*;

    #[test]
    fn every_deploy_command_names_the_full_build() {
        let program = DeployCommand::augment_subcommands(clap::Command::new("sidecar"));
        for command in program
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            let name = command.get_name();
            let error = error_on("linux", name).expect(name);
            assert!(error.contains("install the Debian package"), "{error}");
        }
        assert_eq!(error_on("linux", "upp"), None);
    }

    #[test]
    fn host_command_on_a_mac_points_to_up() {
        let error = error_on("macos", "deploy").unwrap();
        assert!(error.ends_with("use `sidecar up`"), "{error}");
    }
}
