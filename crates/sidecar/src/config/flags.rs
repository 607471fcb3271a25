//! Command line flags of the agent, and the environment of this process.

use std::collections::BTreeMap;

use clap::Args;

use super::{Config, ConfigError, Flags, Purpose};
use net::invisible::is_invisible;

/// Flags that override variables. They do not read variables themselves: `config` does, and knows
/// where each value came from.
#[derive(Debug, Args)]
pub struct AgentFlags {
    /// Address at which other hosts reach this one.
    #[arg(short = 'a', long, value_name = "IP")]
    advertise_ip: Option<String>,
    /// Host to join; may be repeated.
    #[arg(short = 'c', long, value_name = "HOST[:PORT]")]
    cluster_ip: Vec<String>,
    /// Name of the cluster.
    #[arg(short = 'n', long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// docker, static or kubernetes_api; repeatable.
    #[arg(short = 'd', long, value_name = "SOURCE")]
    discover: Vec<String>,
    /// Well-known address of the services.
    #[arg(long, value_name = "IP")]
    bind_ip: Option<String>,
    /// Log level: debug, info, warn or error.
    #[arg(short = 'l', long, value_name = "LEVEL")]
    logging_level: Option<String>,
    /// Enable the profiler (SIDECAR_PROFILER).
    #[arg(short = 'p', long)]
    cpuprofile: bool,
    /// Stop when the parent process ends (Linux); the demo starts its agents with it.
    #[arg(long, hide = true, global = true)]
    pub with_parent: bool,
}

impl AgentFlags {
    /// Returns the given flags by name.
    pub fn given(&self) -> Flags {
        let one = |value: &Option<String>| value.iter().cloned().collect();
        let flags = [
            ("advertise-ip", one(&self.advertise_ip)),
            ("cluster-ip", self.cluster_ip.clone()),
            ("cluster-name", one(&self.cluster_name)),
            ("discover", self.discover.clone()),
            (
                "cpuprofile",
                one(&self.cpuprofile.then(|| "true".to_owned())),
            ),
            ("bind-ip", one(&self.bind_ip)),
            ("logging-level", one(&self.logging_level)),
        ];
        // An empty flag does not override the variable, as in the original.
        let is_given = |values: &[String]| values.iter().any(|value| !value.is_empty());
        let given = flags.into_iter().filter(|(_, values)| is_given(values));
        let visible = |value: String| without_invisible_edges(&value).to_owned();
        given
            .map(|(flag, values)| (flag, values.into_iter().map(visible).collect()))
            .collect()
    }

    /// Resolves the configuration from these flags and the environment of this process.
    ///
    /// # Errors
    /// Returns all errors at once.
    pub fn resolve(&self) -> Result<Config, Vec<ConfigError>> {
        self.resolve_for(Purpose::Agent)
    }

    /// Like [`Self::resolve`], with the requirements of a purpose.
    pub(crate) fn resolve_for(&self, purpose: Purpose) -> Result<Config, Vec<ConfigError>> {
        let config = Config::resolve_for(purpose, &self.given(), &environment(), &hostname())?;
        // An absolute path is clear in the log without the working directory of this process.
        let static_file = std::path::absolute(&config.static_file);
        Ok(Config {
            static_file: static_file.unwrap_or_else(|_| config.static_file.clone()),
            ..config
        })
    }
}

/// Variables with shell commands, in which quotes have a meaning.
const COMMANDS: [&str; 4] = [
    "HAPROXY_RELOAD_COMMAND",
    "HAPROXY_VERIFY_COMMAND",
    "HAPROXY_API_HAPROXY_RELOADCMD",
    "HAPROXY_API_HAPROXY_VERIFYCMD",
];

/// Returns the environment variables of this process. U+FFFD stands for bytes that are not UTF-8, so that
/// [`ConfigError::of_odd_character`] finds them.
///
/// Container engines and systemd pass the values of environment files with their quotes, so these are removed, as are
/// invisible characters at the edges.
pub fn environment() -> BTreeMap<String, String> {
    let variables = std::env::vars_os();
    variables
        .map(|(name, value)| {
            let name = name.to_string_lossy().into_owned();
            let value = value.to_string_lossy();
            let mut value = without_invisible_edges(&value);
            if !COMMANDS.contains(&name.as_str()) {
                value = without_invisible_edges(unquoted(value));
            }
            (name, value.to_owned())
        })
        .collect()
}

/// Removes invisible characters at both edges. A value that has no others stays, as an empty one has another meaning.
fn without_invisible_edges(value: &str) -> &str {
    match value.trim_matches(is_invisible) {
        "" => value,
        visible => visible,
    }
}

/// Removes one pair of quotes around the whole value, unless the value has more of them.
fn unquoted(value: &str) -> &str {
    let inner = |quote: char| {
        let inner = value.strip_prefix(quote)?.strip_suffix(quote)?;
        (!inner.contains(quote)).then_some(inner)
    };
    inner('"').or_else(|| inner('\'')).unwrap_or(value)
}

/// Returns the hostname of the system.
pub fn hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_removed_at_the_edges_of_a_value() {
        for (value, used) in [
            ("\u{feff}10.0.0.1\u{a0}", "10.0.0.1"),
            ("a\u{200b}b", "a\u{200b}b"),
            ("\u{200b}", "\u{200b}"),
            (" a ", " a "),
            ("", ""),
        ] {
            assert_eq!(without_invisible_edges(value), used, "{value:?}");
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
            assert_eq!(unquoted(value), used, "{value}");
        }
    }
}
