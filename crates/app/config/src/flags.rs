//! Command line flags of the agent, and the environment of this process.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};
use keys::store::join_line_file;
use sys::text::invisible::is_invisible;

use super::{
    Config, ConfigError, ConfigPurpose, FlagValues, UserDirectories, VARIABLE_PREFIX,
    row::FlagArgument,
    stored_line::JoinLineReader,
    variables::{AGENT_ADDRESS_VARIABLE, VARIABLES, is_setting_name},
};

/// Flags of the agent.
#[derive(Debug, Default, Args)]
pub struct AgentFlags {
    #[command(flatten)]
    settings: SettingFlags,
    /// Stop when the parent process ends (Linux); the demo starts its agents with it.
    #[arg(long, hide = true, global = true)]
    pub with_parent: bool,
}

/// The settings given as command line flags. Falling back to environment variables is left to
/// `SettingsReader`, which also records where each value came from.
#[derive(Debug, Default)]
struct SettingFlags(FlagValues);

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let mut flags = Vec::from_iter(VARIABLES.iter().filter_map(|variable| variable.flag));
        flags.sort_unstable_by_key(|flag| flag.position);
        command.args(flags.into_iter().map(|flag| {
            let arg = Arg::new(flag.long).long(flag.long).short(flag.short);
            let arg = match flag.argument {
                FlagArgument::Nothing => arg.action(ArgAction::SetTrue),
                FlagArgument::One(name) => arg.value_name(name),
                FlagArgument::Many(name) => arg.value_name(name).action(ArgAction::Append),
            };
            arg.help(flag.help)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = VARIABLES.iter().filter_map(|variable| {
            let name = variable.flag?.long;
            (matches.value_source(name)? == ValueSource::CommandLine).then_some(())?;
            let values = matches.get_raw(name)?.filter_map(|value| value.to_str());
            let values = Vec::from_iter(values.map(trim_invisible_chars).map(str::to_owned));
            // An empty flag does not override the variable, as in Go Sidecar.
            (!values.concat().is_empty()).then_some((name, values))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| self.0.extend(flags.0))
    }
}

impl AgentFlags {
    /// Resolves the configuration from these flags, the environment of this process, and the join
    /// line (the token for joining the cluster) that is stored in the state directory.
    ///
    /// # Errors
    /// Returns all errors at once.
    pub fn resolve_config(&self) -> Result<Config, Vec<ConfigError>> {
        self.resolve_config_for_purpose(ConfigPurpose::Agent)
    }

    /// Whether any agent setting is given, by these flags or in the environment of this process.
    pub fn has_settings(&self) -> bool {
        // Do not count the Docker CLI's own variables as agent settings: Docker users often have
        // them set in every shell.
        let is_dockers = |name: &str| name.starts_with("DOCKER_") && name != "DOCKER_URL";
        let is_ours = |name: &String| {
            (is_setting_name(name) && !is_dockers(name))
                || (name.starts_with(VARIABLE_PREFIX) && name != AGENT_ADDRESS_VARIABLE)
        };
        !self.settings.0.is_empty() || read_unquoted_env_vars().keys().any(is_ours)
    }

    /// Like [`Self::resolve_config`], but validates the settings for the given `purpose`.
    pub fn resolve_config_for_purpose(
        &self,
        purpose: ConfigPurpose,
    ) -> Result<Config, Vec<ConfigError>> {
        let environment = read_unquoted_env_vars();
        let plain = || {
            Config::resolve_for_purpose(
                ConfigPurpose::Keyless,
                &self.settings.0,
                &environment,
                &sys::hostname(),
            )
            .ok()
        };
        let is_root = rustix::process::geteuid().is_root();
        self.resolve_with_directories(
            purpose,
            &UserDirectories::find(is_root, plain, &environment),
        )
    }

    /// Like [`Self::resolve_config_for_purpose`], but uses the given user directories instead of
    /// looking for them. This lets a running agent keep the directories that it started with.
    pub fn resolve_with_directories(
        &self,
        purpose: ConfigPurpose,
        directories: &UserDirectories,
    ) -> Result<Config, Vec<ConfigError>> {
        self.resolve_with_join_line(purpose, directories, &join_line_file::read)
    }

    /// Like [`Self::resolve_with_directories`], but gets the stored join line (the token for
    /// joining the cluster) from `read_line` instead of from disk.
    pub fn resolve_with_join_line(
        &self,
        purpose: ConfigPurpose,
        directories: &UserDirectories,
        read_line: JoinLineReader<'_>,
    ) -> Result<Config, Vec<ConfigError>> {
        let mut config = Config::resolve_with_join_line(
            purpose,
            &self.settings.0,
            &read_unquoted_env_vars(),
            &sys::hostname(),
            directories,
            read_line,
        )?;
        // Make the path absolute, so that it is clear in the log without this process's working
        // directory.
        config.static_file = std::path::absolute(&config.static_file).unwrap_or(config.static_file);
        Ok(config)
    }
}

/// Returns the environment variables of this process. U+FFFD stands for bytes that are not UTF-8,
/// so that [`ConfigError::for_invalid_character`] finds them.
///
/// Container runtimes and systemd pass the values of environment files with their quotes, so these
/// are removed, as are invisible characters at the edges.
pub fn read_unquoted_env_vars() -> BTreeMap<String, String> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    strip_quotes_and_invisibles(
        std::env::vars_os()
            .map(|(name, value)| (text(name), text(value)))
            .collect(),
    )
}

/// Removes surrounding quotes and invisible characters from the values, as
/// [`read_unquoted_env_vars`] does.
pub(super) fn strip_quotes_and_invisibles(
    variables: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let commands = VARIABLES.iter().filter(|variable| variable.is_command);
    let commands = Vec::from_iter(commands.flat_map(|row| [Some(row.name), row.haproxy_api_name]));
    let variables = variables.into_iter().map(|(name, value)| {
        let mut value = trim_invisible_chars(&value);
        if !commands.contains(&Some(&name)) {
            value = trim_invisible_chars(strip_quotes(value));
        }
        (name, value.to_owned())
    });
    variables.collect()
}

/// Trims invisible characters from both ends. A value that consists only of such characters is
/// returned unchanged, because an empty value would have a different meaning.
fn trim_invisible_chars(value: &str) -> &str {
    match value.trim_matches(is_invisible) {
        "" => value,
        visible => visible,
    }
}

/// Removes a pair of quotes that encloses the whole value. Does nothing if the same quote character
/// also occurs inside.
fn strip_quotes(value: &str) -> &str {
    let inner = |quote: char| {
        let inner = value.strip_prefix(quote)?.strip_suffix(quote)?;
        (!inner.contains(quote)).then_some(inner)
    };
    inner('"').or_else(|| inner('\'')).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_sidecars_flags_are_supported() {
        let line =
            "sidecar -a 10.0.0.1 -c a -c b:7000 -n prod -d docker -d static -l debug -p --bind-ip=";
        let program = AgentFlags::augment_args(Command::new("sidecar"));
        let matches = program.get_matches_from(line.split(' '));
        let flags = AgentFlags::from_arg_matches(&matches).unwrap().settings;
        let expected = r#"{"advertise-ip": ["10.0.0.1"], "cluster-ip": ["a", "b:7000"], "cluster-name": ["prod"], "cpuprofile": ["true"], "discover": ["docker", "static"], "logging-level": ["debug"]}"#;
        assert_eq!(format!("{:?}", flags.0), expected);
    }

    #[test]
    fn invisible_characters_are_removed_at_the_edges_of_a_value() {
        for (value, used) in [
            ("\u{feff}10.0.0.1\u{a0}", "10.0.0.1"),
            ("a\u{200b}b", "a\u{200b}b"),
            ("\u{200b}", "\u{200b}"),
            (" a ", " a "),
            ("", ""),
        ] {
            assert_eq!(trim_invisible_chars(value), used, "{value:?}");
        }
    }

    #[test]
    fn quotes_of_environment_files_are_removed() {
        for (value, used) in [
            ("\"web-01\"", "web-01"),
            ("'a b'", "a b"),
            ("\"\"", ""),
            ("\"it's\"", "it's"),
            ("\"a\" \"b\"", "\"a\" \"b\""),
            ("\"a", "\"a"),
            ("\"", "\""),
            ("\"a'", "\"a'"),
            ("plain", "plain"),
        ] {
            assert_eq!(strip_quotes(value), used, "{value}");
        }
    }
}
