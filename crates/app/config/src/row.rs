//! Definition of one setting: a row of the table in [`super::variables`], or of the table of
//! `sidecar haproxy-api`.

use sys::platform::Platform;

use super::parse::Parsed;

/// A setting with the parser of its value.
#[derive(Debug)]
pub struct SettingRow<T> {
    pub variable: EnvVariableSpec,
    pub(super) parse: fn(&str) -> Parsed<T>,
}

/// Names, default and help of a setting.
#[derive(Debug, Clone, Copy)]
pub struct EnvVariableSpec {
    /// Name of the environment variable.
    pub name: &'static str,
    /// Older variable names that are tried, in order, if `name` is not set.
    pub fallbacks: &'static [&'static str],
    /// Variable that `sidecar haproxy-api` reads instead of `name` and `fallbacks`.
    pub haproxy_api_name: Option<&'static str>,
    /// Command line flag that overrides the variable.
    pub flag: Option<CliFlag>,
    /// Default value as text; empty for "none".
    pub default: &'static str,
    /// Replaces `default` on macOS.
    macos_default: Option<&'static str>,
    /// Description of the setting, for `sidecar help variables`.
    pub help: &'static str,
    /// Whether the value is a shell command. Quotes around a command are not stripped, and the API
    /// hides the command because it may contain a password.
    pub(super) is_command: bool,
    /// Whether an empty variable counts as unset, so that the older names in `fallbacks` are tried.
    pub(super) is_unset_if_empty: bool,
}

/// Command line flag of a setting.
#[derive(Debug, Clone, Copy)]
pub struct CliFlag {
    /// Position in `sidecar --help`.
    pub(super) position: u8,
    pub(super) short: Option<char>,
    /// The flag's long name, without the leading dashes.
    pub long: &'static str,
    pub(super) argument: FlagArgument,
    /// One short line for `sidecar --help`.
    pub(super) help: &'static str,
}

/// Argument of a flag, with its placeholder in the help.
#[derive(Debug, Clone, Copy)]
pub(super) enum FlagArgument {
    /// The flag takes no argument and sets the value `true`.
    Nothing,
    One(&'static str),
    /// The flag may be repeated; its arguments form a list.
    Many(&'static str),
}

/// Starts the definition of a setting; the builder methods add the optional parts. `parse` must
/// accept the text `default`.
pub const fn setting_row<T>(
    name: &'static str,
    default: &'static str,
    parse: fn(&str) -> Parsed<T>,
) -> SettingRow<T> {
    let variable = EnvVariableSpec {
        name,
        fallbacks: &[],
        haproxy_api_name: None,
        flag: None,
        default,
        macos_default: None,
        help: "",
        is_command: false,
        is_unset_if_empty: false,
    };
    SettingRow { variable, parse }
}

impl<T> SettingRow<T> {
    pub const fn name(&self) -> &'static str {
        self.variable.name
    }

    pub const fn with_fallback_env_names(mut self, names: &'static [&'static str]) -> Self {
        self.variable.fallbacks = names;
        self
    }

    pub(super) const fn with_haproxy_api_env_name(mut self, name: &'static str) -> Self {
        self.variable.haproxy_api_name = Some(name);
        self
    }

    pub(super) const fn with_macos_default(mut self, default: &'static str) -> Self {
        self.variable.macos_default = Some(default);
        self
    }

    pub(super) const fn flag(
        mut self,
        position: u8,
        short: Option<char>,
        long: &'static str,
        argument: FlagArgument,
        help: &'static str,
    ) -> Self {
        self.variable.flag = Some(CliFlag {
            position,
            short,
            long,
            argument,
            help,
        });
        self
    }

    pub(super) const fn help(mut self, help: &'static str) -> Self {
        self.variable.help = help;
        self
    }

    pub(super) const fn mark_as_shell_command(mut self) -> Self {
        self.variable.is_command = true;
        self
    }

    pub(super) const fn unset_if_empty(mut self) -> Self {
        self.variable.is_unset_if_empty = true;
        self
    }
}

impl EnvVariableSpec {
    /// Returns the default value on `platform`, as text.
    pub fn default_on(&self, platform: Platform) -> &'static str {
        match platform {
            Platform::Linux => self.default,
            Platform::MacOs => self.macos_default.unwrap_or(self.default),
        }
    }

    /// Returns the name of the flag without dashes; empty if there is none.
    pub fn flag_name(&self) -> &'static str {
        self.flag.map_or("", |flag| flag.long)
    }

    /// Returns the variable's current name, followed by its older names in order of precedence.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        [self.name]
            .into_iter()
            .chain(self.fallbacks.iter().copied())
    }
}
