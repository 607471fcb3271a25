//! Settings for tests.

use std::collections::BTreeMap;

use super::{Config, ConfigError, FlagValues};

pub fn environment_map(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
    variables.iter().map(owned).collect()
}

/// Builds a configuration from these variables, for a host named `web-01`. If a name occurs twice,
/// the later value wins.
pub fn try_config_from_variables(variables: &[(&str, &str)]) -> Result<Config, Vec<ConfigError>> {
    Config::resolve(&FlagValues::new(), &environment_map(variables), "web-01")
}

#[track_caller]
pub fn config_from_variables(variables: &[(&str, &str)]) -> Config {
    try_config_from_variables(variables).expect("valid settings")
}
