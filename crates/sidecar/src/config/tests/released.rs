//! Tests that the variables, commands and flags of every released version are still accepted.

use std::{collections::BTreeSet, fs};

use clap::CommandFactory as _;

use super::{environment, resolve};
use crate::{
    cli::Cli,
    config::{ValueOrigin, variables::COMMAND_ADDRESS},
    haproxy_api::settings::{HaproxyApiFlags, Settings},
};

/// Returns the lines of a list in `tests/vectors/released`, of all releases.
fn released(list: &str) -> BTreeSet<String> {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/vectors/released");
    let releases = fs::read_dir(root)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut lines = BTreeSet::new();
    for release in releases.filter(|path| path.is_dir()) {
        let text = fs::read_to_string(release.join(list)).unwrap();
        lines.extend(text.lines().map(str::to_owned));
    }
    assert!(!lines.is_empty(), "{list}");
    lines
}

/// Whether the agent takes the value of a variable, rejects it, or warns that Go Sidecar's variable has no effect.
fn agent_reads(name: &str) -> bool {
    let Ok(config) = resolve(&[(name, "x")]) else {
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
    let settings = Settings::read(HaproxyApiFlags::default(), &environment(variables)).ok()?;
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
    for name in released("variables") {
        let is_read = if name.starts_with("HAPROXY_API_") || name.starts_with("HAPROXYAPI_") {
            // As a log level this differs from the default. As any other value it differs too, or is invalid.
            companion_settings(&[(&name, "debug")]) != defaults
        } else {
            name == COMMAND_ADDRESS || agent_reads(&name)
        };
        assert!(is_read, "{name}");
    }
}

#[test]
fn released_commands_and_flags_exist() {
    let program = Cli::command();
    for line in released("flags") {
        if line.contains("proxy-worker") && !cfg!(target_os = "linux") {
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
