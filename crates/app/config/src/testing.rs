//! Settings for tests.

use std::collections::BTreeMap;

use super::{Config, ConfigError, Flags};

pub fn environment(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
    variables.iter().map(owned).collect()
}

/// Builds a configuration from these variables, for a host named `web-01`. If a name occurs twice,
/// the later value wins.
pub fn resolve(variables: &[(&str, &str)]) -> Result<Config, Vec<ConfigError>> {
    Config::resolve(&Flags::new(), &environment(variables), "web-01")
}

#[track_caller]
pub fn config(variables: &[(&str, &str)]) -> Config {
    resolve(variables).expect("valid settings")
}
