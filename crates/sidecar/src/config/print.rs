//! Output of the effective configuration, in the original's format plus the origin of each value.

use std::fmt;

use api::schema;
use serde::Serialize;
use serde_json::json;

use super::{Config, ConfigError, HIDDEN, Origin, Setting, variables::find};
use problem::shell_word;

/// Width of the title and of the closing line, in characters.
const WIDTH: usize = 50;
/// Settings with shell commands. Commands can contain passwords, and other hosts can read the API.
const COMMANDS: [&str; 2] = ["HAPROXY_RELOAD_COMMAND", "HAPROXY_VERIFY_COMMAND"];

impl Config {
    /// Returns the setting of a variable.
    pub fn setting(&self, name: &str) -> Option<&Setting> {
        self.settings.iter().find(|it| it.name == name)
    }

    /// Returns the settings that differ from their defaults, as shell assignments. Secrets are hidden.
    pub fn chosen(&self) -> String {
        let is_chosen = |it: &&Setting| it.origin != Origin::Default && !it.is_default();
        let chosen = self.settings.iter().filter(is_chosen);
        let words: Vec<String> = chosen.map(Setting::in_shell).collect();
        words.join(" ")
    }

    /// Returns the lines that `sidecar config` prints.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("{:-<WIDTH$}", "Sidecar ")];
        for setting in &self.settings {
            let origin = origin(setting);
            lines.push(format!(
                "  * {}: {} ({origin})",
                setting.name, setting.value
            ));
        }
        lines.push("-".repeat(WIDTH));
        lines
    }
}

/// The settings as the API shows them: URLs and commands in the other fields may have passwords.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Config").field(&self.settings).finish()
    }
}

impl fmt::Debug for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={:?}", self.name, self.public_value())
    }
}

impl Setting {
    /// Returns whether the value is the default.
    pub fn is_default(&self) -> bool {
        find(self.name).is_some_and(|variable| variable.default == self.value)
    }

    /// Returns the value for the API, with commands hidden.
    pub fn public_value(&self) -> &str {
        if COMMANDS.contains(&self.name) && !self.value.is_empty() {
            return HIDDEN;
        }
        &self.value
    }

    /// Returns the setting as a shell assignment.
    pub fn in_shell(&self) -> String {
        format!("{}={}", self.name, shell_word(&self.value))
    }
}

fn origin(setting: &Setting) -> String {
    match &setting.origin {
        Origin::Default => "default".to_owned(),
        Origin::Variable(name) if *name == setting.name => "environment".to_owned(),
        Origin::Variable(name) => format!("environment, {name}"),
        Origin::Flag(flag) => format!("--{flag}"),
    }
}

fn settings(config: &Config, value: impl Fn(&Setting) -> &str) -> Vec<schema::Setting> {
    let settings = config.settings.iter();
    let settings = settings.map(|setting| schema::Setting {
        name: setting.name.to_owned(),
        value: value(setting).to_owned(),
        source: origin(setting),
    });
    settings.collect()
}

/// Returns the document of `/api/v2/settings`: the settings of the running agent and its warnings about them.
/// `directory` is the base of relative paths and `network` the network namespace; both are `null` if the system does
/// not report them.
pub fn document(config: &Config) -> String {
    let directory = std::env::current_dir().ok();
    schema::encode(&schema::Settings {
        settings: settings(config, Setting::public_value),
        warnings: config.warnings.clone(),
        directory: directory.map(|path| path.display().to_string()),
        network: network_namespace(),
    })
}

/// Returns the network namespace of this process, such as `net:[4026531840]`. `None` except on Linux.
pub fn network_namespace() -> Option<String> {
    let link = std::fs::read_link("/proc/self/ns/net").ok()?;
    Some(link.display().to_string())
}

/// Returns the configuration as JSON: `valid`, and with it every setting with its origin, the warnings and the
/// comparison with the running agent (`null` if there is none), or all errors.
///
/// # Errors
/// None in practice: encoding plain values does not fail.
pub fn json(
    outcome: &Result<Config, Vec<ConfigError>>,
    running: Option<&impl Serialize>,
) -> Result<String, serde_json::Error> {
    let document = match outcome {
        Ok(config) => {
            let settings = settings(config, |it| &it.value);
            json!({
                "valid": true, "settings": settings, "warnings": config.warnings, "running": running,
            })
        }
        Err(errors) => json!({ "valid": false, "errors": errors }),
    };
    serde_json::to_string_pretty(&document)
}
