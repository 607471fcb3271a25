//! Tests that the variables, commands and flags of every released version are still accepted.

use clap::CommandFactory as _;
use config::{
    ValueOrigin,
    testing::{environment_map, try_config_from_variables},
    variables::AGENT_ADDRESS_VARIABLE,
};
use haproxy_api::settings::{HaproxyApiFlags, Settings};
use sidecar::command_line::Cli;
use sys::release_fixtures;

/// Whether the agent takes the value of a variable, rejects it, or warns that Go Sidecar's variable
/// has no effect.
fn agent_reads(name: &str) -> bool {
    let Ok(config) = try_config_from_variables(&[(name, "x")]) else {
        return true;
    };
    let origin = ValueOrigin::Variable(name.to_owned());
    let warning = format!("{name} of Go Sidecar has no effect; remove it");
    config
        .settings
        .iter()
        .any(|setting| setting.origin == origin)
        || config.warnings.contains(&warning)
}

/// Returns the settings of `sidecar haproxy-api` as text; `None` if it rejects a value.
fn companion_settings(variables: &[(&str, &str)]) -> Option<String> {
    let settings = Settings::read(HaproxyApiFlags::default(), &environment_map(variables)).ok()?;
    let own = (
        settings.http_bind,
        settings.log_level,
        settings.state_url,
        settings.follow,
    );
    Some(format!(
        "{own:?} {} {:?}",
        settings.bind_ip, settings.haproxy
    ))
}

#[test]
fn released_variables_are_read() {
    assert!(!agent_reads("SIDECAR_NO_SUCH_SETTING"));
    let defaults = companion_settings(&[]);
    assert!(defaults.is_some());
    for name in release_fixtures::distinct_lines_across_releases("variables") {
        let is_read = if name.starts_with("HAPROXY_API_") || name.starts_with("HAPROXYAPI_") {
            // `debug` differs from the default log level. For any other setting it also differs, or
            // is invalid.
            companion_settings(&[(&name, "debug")]) != defaults
        } else {
            name == AGENT_ADDRESS_VARIABLE || agent_reads(&name)
        };
        assert!(is_read, "{name}");
    }
}

#[test]
fn released_commands_and_flags_exist() {
    let program = Cli::command();
    for line in release_fixtures::distinct_lines_across_releases("flags") {
        let needs_linux = matches!(
            line.split(' ').nth(1),
            Some("compose" | "deploy" | "proxy-worker" | "session")
        );
        if needs_linux && !cfg!(target_os = "linux") {
            continue;
        }
        let mut command = &program;
        for word in line.split(' ').skip(1) {
            let mut arguments = command.get_arguments();
            if let Some(long) = word.strip_prefix("--") {
                assert!(
                    arguments.any(|flag| flag.get_long() == Some(long)),
                    "{line}"
                );
            } else if let Some(short) = word.strip_prefix('-') {
                assert!(
                    arguments.any(|flag| flag.get_short() == short.chars().next()),
                    "{line}"
                );
            } else {
                command = command.find_subcommand(word).expect(&line);
            }
        }
    }
}
