//! Reader of settings, with the precedence of flags, variables and defaults.

use std::collections::BTreeMap;

use keys::token;
use net::http_client::without_credentials;
use sys::{platform::Platform, subprocess::command::SECRET_ENV_VARS};

use super::{
    ConfigError, FlagValues, HIDDEN_SECRET_PLACEHOLDER, Setting, ValueOrigin,
    parse::Parsed,
    row::{EnvVariableSpec, SettingRow},
};

/// Explanation for a value with a trailing comment, which systemd and container runtimes do not
/// strip from environment files.
const TRAILING_COMMENT_HINT: &str =
    "a # and the text after it are part of the value; move a comment to a line of its own";

/// Reads settings by precedence and collects errors. An invalid value is replaced by the default,
/// so that the other settings are checked, too; the caller must not use any value while there are
/// errors.
#[expect(
    missing_debug_implementations,
    reason = "the variables may hold secrets"
)]
pub struct SettingsReader<'a> {
    flags: &'a FlagValues,
    pub(super) environment: &'a BTreeMap<String, String>,
    /// The system whose defaults apply.
    pub(super) platform: Platform,
    pub(super) settings: Vec<Setting>,
    pub errors: Vec<ConfigError>,
    /// Warnings about valid values.
    pub warnings: Vec<String>,
}

impl<'a> SettingsReader<'a> {
    pub fn new(flags: &'a FlagValues, environment: &'a BTreeMap<String, String>) -> Self {
        Self {
            flags,
            environment,
            platform: Platform::CURRENT,
            settings: Vec::new(),
            errors: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Returns the value of a setting, and records it for printing. No part of a secret appears in
    /// a recorded setting or in an error.
    pub fn read_setting<T>(&mut self, row: &SettingRow<T>) -> T {
        let (name, default) = (row.name(), row.variable.default_on(self.platform));
        let (mut text, given_as, origin) = self.find_raw_value(&row.variable);
        if let Some(error) = ConfigError::for_invalid_character(&given_as, &text) {
            self.errors.push(error);
            text = default.to_owned();
        }
        // Hide the value of any setting that contains a secret. A missing quote or line break in an
        // environment file can make the join token part of another variable's value.
        let has_secret = token::contains_token(&text)
            || SECRET_ENV_VARS
                .iter()
                .any(|name| text.contains(&format!("{name}=")));
        let value = match &*text {
            _ if has_secret => HIDDEN_SECRET_PLACEHOLDER.to_owned(),
            _ if SECRET_ENV_VARS.contains(&name) && !text.is_empty() => {
                HIDDEN_SECRET_PLACEHOLDER.to_owned()
            }
            // Strip credentials only from URLs: a regex may also contain a colon and an `@`.
            url if url.contains("://") => without_credentials(url),
            text => text.to_owned(),
        };
        let mut parsed = (row.parse)(&text);
        for rejection in parsed
            .as_mut()
            .err()
            .into_iter()
            .flatten()
            .filter(|_| has_secret)
        {
            rejection.quoted = None;
        }
        // Do not report a trailing `#` comment in a shell command, because the shell that runs the
        // command ignores the comment.
        if matches!(origin, ValueOrigin::Variable(_))
            && !row.variable.is_command
            && has_trailing_comment(&text)
        {
            self.report_trailing_comment(&given_as, &mut parsed);
        }
        let parsed = self.value_or_record_errors(&given_as, &value, parsed);
        self.settings.push(Setting {
            name,
            value,
            origin,
        });
        parsed.unwrap_or_else(|| (row.parse)(default).expect("invariant: defaults parse"))
    }

    /// Reports that a value seems to end in a `#` comment: as a hint in the value's first error, or
    /// as a warning if the value is valid. The value is left as it is, because stripping the
    /// comment could, for example, rename a running cluster.
    fn report_trailing_comment<T>(&mut self, name: &str, parsed: &mut Parsed<T>) {
        match parsed.as_mut().err().and_then(|errors| errors.first_mut()) {
            Some(rejection) => rejection.expected = format!("{}; {TRAILING_COMMENT_HINT}", rejection.expected),
            None => self.warnings.push(format!(
                "{name} seems to have a comment: {TRAILING_COMMENT_HINT}, on all hosts that need the same value"
            )),
        }
    }

    /// Returns the effective text, the name of the flag or variable that holds it, and its origin.
    fn find_raw_value(&self, variable: &EnvVariableSpec) -> (String, String, ValueOrigin) {
        let flag = variable.flag_name();
        if let Some(values) = self.flags.get(flag) {
            return (
                values.join(","),
                format!("--{flag}"),
                ValueOrigin::Flag(flag),
            );
        }
        for name in variable.names() {
            if let Some(text) = self.environment.get(name)
                && !(text.is_empty() && variable.is_unset_if_empty && name == variable.name)
            {
                return (
                    text.clone(),
                    name.into(),
                    ValueOrigin::Variable(name.into()),
                );
            }
        }
        let default = variable.default_on(self.platform);
        (default.into(), variable.name.into(), ValueOrigin::Default)
    }

    /// Returns a parsed value, or records why `text` is invalid.
    pub(super) fn value_or_record_errors<T>(
        &mut self,
        name: &str,
        text: &str,
        parsed: Parsed<T>,
    ) -> Option<T> {
        for rejection in parsed.as_ref().err().into_iter().flatten() {
            let quoted = rejection.quoted.as_deref().unwrap_or(text);
            self.record_error(name, quoted, &rejection.expected);
        }
        parsed.ok()
    }

    pub(super) fn record_error(&mut self, name: &str, value: &str, expected: &str) {
        let error = ConfigError::new(name, &without_credentials(value), expected);
        self.errors.push(error);
    }

    /// Returns the value and origin that [`Self::read_setting`] recorded for a setting.
    pub(super) fn recorded_setting<T>(&mut self, row: &SettingRow<T>) -> &mut Setting {
        let mut settings = self.settings.iter_mut();
        let setting = settings.find(|setting| setting.name == row.name());
        setting.expect("invariant: a setting is read before others refer to it")
    }

    /// Returns whether a setting has neither a flag nor a variable. The setting must have been
    /// read.
    pub(super) fn is_unset<T>(&mut self, row: &SettingRow<T>) -> bool {
        self.recorded_setting(row).origin == ValueOrigin::Default
    }

    /// Returns whether a setting has a non-empty value, even an invalid one. The setting must have
    /// been read.
    pub(super) fn has_value<T>(&mut self, row: &SettingRow<T>) -> bool {
        !self.recorded_setting(row).value.is_empty()
    }

    /// Changes a setting's default to `text`, because the variable `source` implies that value, and
    /// returns the parsed value. If the setting was set explicitly, changes nothing and returns
    /// `None`.
    pub(super) fn set_implied_default<T>(
        &mut self,
        row: &SettingRow<T>,
        text: &str,
        source: &str,
    ) -> Option<T> {
        self.is_unset(row).then_some(())?;
        let setting = self.recorded_setting(row);
        (setting.value, setting.origin) = (text.into(), ValueOrigin::Variable(source.into()));
        (row.parse)(text).ok()
    }
}

/// Whether a value seems to contain a comment, that is, a word that begins or ends with `#`. A `#`
/// at the end of a word counts because systemd removes the blanks after a quoted value: `"a" # b`
/// arrives as `a# b`.
fn has_trailing_comment(text: &str) -> bool {
    let mut words = text.split_whitespace();
    words.any(|word| word.starts_with('#') || word.ends_with('#'))
}
