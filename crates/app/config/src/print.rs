//! Output of the effective configuration, in Go Sidecar's format plus the origin of each value.

use api::schema;
use problem::{DiagnosticStep, shell_quote};
use serde::Serialize;
use serde_json::json;
use sys::platform::Platform;

use super::{
    Config, ConfigError, HIDDEN_SECRET_PLACEHOLDER, Setting, ValueOrigin, user_directories,
    variables::find_variable,
};

/// Width of the title and of the closing line, in characters.
const CONFIG_HEADING_WIDTH: usize = 50;

impl Config {
    /// Returns the setting whose environment variable is `name`.
    pub fn setting(&self, name: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| setting.name == name)
    }

    /// Returns the settings that differ from their defaults.
    pub(super) fn non_default_settings(&self) -> impl Iterator<Item = &Setting> {
        let settings = self.settings.iter();
        settings.filter(|setting| {
            !matches!(
                setting.origin,
                ValueOrigin::Default | ValueOrigin::UserDirectory
            ) && !setting.is_default()
        })
    }

    /// Returns the settings that differ from their defaults, as shell assignments. Secrets are
    /// hidden.
    pub fn non_default_assignments(&self) -> String {
        Vec::from_iter(
            self.non_default_settings()
                .map(Setting::to_shell_assignment),
        )
        .join(" ")
    }

    /// Returns the lines that `sidecar config` prints.
    pub fn settings_listing_lines(&self) -> Vec<String> {
        let mut lines = vec![format!("{:-<CONFIG_HEADING_WIDTH$}", "Sidecar ")];
        for setting in &self.settings {
            let (name, value) = (setting.name, &setting.value);
            lines.push(format!(
                "  * {name}: {value} ({})",
                describe_origin(setting)
            ));
        }
        lines.push("-".repeat(CONFIG_HEADING_WIDTH));
        lines
    }
}

impl Setting {
    /// Returns whether the value is the default.
    pub fn is_default(&self) -> bool {
        find_variable(self.name)
            .is_some_and(|variable| variable.default_on(Platform::CURRENT) == self.value)
    }

    /// Returns the value for the API, with commands hidden.
    pub fn redacted_value(&self) -> &str {
        if find_variable(self.name).is_some_and(|variable| variable.is_command)
            && !self.value.is_empty()
        {
            return HIDDEN_SECRET_PLACEHOLDER;
        }
        &self.value
    }

    /// Returns the setting as a shell assignment.
    pub fn to_shell_assignment(&self) -> String {
        format!("{}={}", self.name, shell_quote(&self.value))
    }
}

fn describe_origin(setting: &Setting) -> String {
    match &setting.origin {
        ValueOrigin::Default => "default".to_owned(),
        ValueOrigin::UserDirectory => user_directories::NON_ROOT_DEFAULT_LABEL.to_owned(),
        ValueOrigin::Variable(name) if *name == setting.name => "environment".to_owned(),
        ValueOrigin::Variable(name) => format!("environment, {name}"),
        ValueOrigin::Flag(flag) => format!("--{flag}"),
        ValueOrigin::Service(place) | ValueOrigin::StoredJoinLine(place) => place.clone(),
    }
}

fn settings_to_api_schema(
    config: &Config,
    value: impl Fn(&Setting) -> &str,
) -> Vec<schema::Setting> {
    let settings = config.settings.iter();
    let settings = settings.map(|setting| schema::Setting {
        name: setting.name.to_owned(),
        value: value(setting).to_owned(),
        source: describe_origin(setting),
    });
    settings.collect()
}

/// Returns the response body of `/api/v2/settings`: the settings of the running agent and its
/// warnings about them. `directory` is the base of relative paths and `network` the network
/// namespace; both are `null` if the system does not report them.
pub fn settings_response_json(config: &Config) -> String {
    let directory = std::env::current_dir().ok();
    schema::encode(&schema::Settings {
        settings: settings_to_api_schema(config, Setting::redacted_value),
        warnings: config.warnings.clone(),
        directory: directory.map(|path| path.display().to_string()),
        network: network_namespace(),
        misnamed_key: config.has_misnamed_gossip_key,
    })
}

/// Returns the network namespace of this process, such as `net:[4026531840]`. `None` except on
/// Linux.
pub fn network_namespace() -> Option<String> {
    let link = std::fs::read_link("/proc/self/ns/net").ok()?;
    Some(link.display().to_string())
}

/// Returns a JSON report on the configuration, with a `valid` flag.
///
/// For a valid configuration, the report has every setting with its origin, the warnings, and the
/// comparison with the `running` agent (`null` if there is none). For an invalid one, it has all
/// errors. `service` holds any findings about the settings of the systemd service.
pub fn config_report_json(
    outcome: &Result<Config, Vec<ConfigError>>,
    running: Option<&impl Serialize>,
    service: &[DiagnosticStep],
) -> String {
    let mut document = match outcome {
        Ok(config) => {
            let settings = settings_to_api_schema(config, |setting| &setting.value);
            json!({
                "valid": true, "settings": settings, "warnings": config.warnings, "running": running,
            })
        }
        Err(errors) => json!({ "valid": false, "errors": errors }),
    };
    if !service.is_empty() {
        document["service"] = json!(service);
    }
    format!("{document:#}")
}

pub const INVALID_CONFIG_MESSAGE: &str = "the configuration is not usable";

/// Returns the error that lists invalid settings.
pub fn invalid_config_error(errors: &[ConfigError]) -> anyhow::Error {
    anyhow::anyhow!(
        "{INVALID_CONFIG_MESSAGE}:{}",
        indent_lines(errors.iter().map(ToString::to_string))
    )
}

/// Formats `lines` as the indented continuation lines of an error message.
pub fn indent_lines(lines: impl Iterator<Item = String>) -> String {
    lines.map(|line| format!("\n  {line}")).collect()
}
