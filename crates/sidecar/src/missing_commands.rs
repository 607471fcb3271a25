//! Error messages for commands that this build does not include, telling users where to get them.

use std::env::consts::OS;

use crate::help::commands_listed_in_help;

/// The hidden command of the feature `demo`.
const SAMPLE_SERVICE_COMMAND: &str = "sample-service";
/// The commands of the feature `deploy` that work with the containers of a Linux host.
const LINUX_ONLY_COMMANDS: [&str; 3] = ["compose", "deploy", "session"];

/// Returns the error for a command that this build does not know, if another build has it.
pub(crate) fn missing_command_error(command: &str) -> Option<String> {
    missing_command_error_on_os(OS, command)
}

fn missing_command_error_on_os(os: &str, command: &str) -> Option<String> {
    let needs_linux = LINUX_ONLY_COMMANDS.contains(&command);
    if needs_linux && os != "linux" {
        return Some(format!(
            "`sidecar {command}` runs only on Linux; to deploy to Linux hosts from this machine, use `sidecar up`"
        ));
    }
    (needs_linux || command == SAMPLE_SERVICE_COMMAND || commands_listed_in_help().any(|name| name == command)).then(|| {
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
            let error = missing_command_error_on_os("linux", name).expect(name);
            assert!(error.contains("install the Debian package"), "{error}");
        }
        assert_eq!(missing_command_error_on_os("linux", "upp"), None);
    }

    #[test]
    fn host_command_on_a_mac_points_to_up() {
        let error = missing_command_error_on_os("macos", "deploy").unwrap();
        assert!(error.ends_with("use `sidecar up`"), "{error}");
    }
}
