//! Settings of a running agent (`/api/v2/settings`). Turns them into a configuration, and compares
//! them with the configuration of this process.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use api::schema::{self, Setting};
use config::{
    AgentFlags, Config, ConfigError, ConfigPurpose, FlagValues, HIDDEN_SECRET_PLACEHOLDER,
    UserDirectories, print, read_unquoted_env_vars, user_directories,
    variables::{BIND_PORT, HAPROXY_DIR, STATE_DIR, is_setting_name},
};
use keys::key_file::GossipKeySource;
use net::api_beacon;
use serde::{Deserialize, Serialize};
use sys::subprocess::command::SECRET_ENV_VARS;

use super::{address::ConnectionFlags, agent::AgentClient};
use crate::terminal::text::escape_for_terminal;

/// The settings that a running agent reports.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct AgentSettings(pub(crate) schema::Settings);

impl AgentSettings {
    /// Fetches the settings; `None` if the agent does not give them to this client.
    pub(crate) async fn fetch(agent: &AgentClient) -> Option<Self> {
        agent.fetch_settings().await.ok().map(Self)
    }

    /// Returns whether the agent runs in another network namespace than this process.
    pub(crate) fn is_in_other_netns(&self) -> bool {
        match (&self.0.network, print::network_namespace()) {
            (Some(theirs), Some(ours)) => *theirs != ours,
            _ => false,
        }
    }

    /// Builds a configuration from the agent's settings. It lacks the agent's keys and tokens,
    /// which the API hides. Variables that are not settings, such as those that Kubernetes sets in
    /// a pod, come from `environment`.
    ///
    /// # Errors
    /// If the agent runs another version, and has settings that this version cannot parse.
    pub(crate) fn to_config(
        &self,
        environment: &BTreeMap<String, String>,
    ) -> Result<Config, Vec<ConfigError>> {
        let mut variables = environment.clone();
        variables.retain(|name, _| !is_setting_name(name));
        let has_hidden_token =
            self.value_of("SIDECAR_API_TOKEN") == Some(HIDDEN_SECRET_PLACEHOLDER);
        for setting in &self.0.settings {
            let name = &setting.name;
            let is_hidden = SECRET_ENV_VARS.contains(&name.as_str())
                || (has_hidden_token && name == "SIDECAR_API_TOKEN_READS");
            if setting.source != "default" && !is_hidden {
                variables.insert(name.clone(), setting.value.clone());
            }
        }
        // Building the configuration needs the name of the agent's host, which the API does not
        // report. Use the agent's node name instead, since that defaults to the host name.
        let hostname = self.value_of("SIDECAR_NODE_NAME").unwrap_or_default();
        let mut config = Config::resolve_for_purpose(
            ConfigPurpose::Keyless,
            &FlagValues::new(),
            &variables,
            hostname,
        )?;
        config.static_file = self.absolute_path(&config.static_file);
        if let GossipKeySource::File(path) = &mut config.gossip_security.keys {
            *path = self.absolute_path(path);
        }
        config.warnings.clone_from(&self.0.warnings);
        Ok(config)
    }

    pub(crate) fn value_of(&self, name: &str) -> Option<&str> {
        let mut settings = self.0.settings.iter();
        Some(&settings.find(|setting| setting.name == name)?.value)
    }

    /// Returns the per-user directories that the agent uses in place of the system-wide defaults.
    pub(crate) fn user_directories(&self) -> UserDirectories {
        let path = |name: &str| {
            let mut settings = self.0.settings.iter();
            let setting = settings.find(|setting| setting.name == name)?;
            (setting.source == user_directories::NON_ROOT_DEFAULT_LABEL)
                .then(|| PathBuf::from(&setting.value))
        };
        UserDirectories {
            state: path(STATE_DIR.name()),
            haproxy: path(HAPROXY_DIR.name()),
            warnings: Vec::new(),
        }
    }

    fn absolute_path(&self, path: &Path) -> PathBuf {
        Path::new(self.0.directory.as_deref().unwrap_or_default()).join(path)
    }

    /// Returns the agent's settings that differ from those of `own`. Hidden values count as equal
    /// if both are set.
    pub(crate) fn settings_differing_from(&self, own: &Config) -> Vec<&Setting> {
        let differs = |setting: &&Setting| {
            own.setting(&setting.name).is_some_and(|own| {
                let both_set = !own.value.is_empty() && setting.value == HIDDEN_SECRET_PLACEHOLDER;
                own.redacted_value() != setting.value && !both_set
            })
        };
        self.0.settings.iter().filter(differs).collect()
    }
}

/// Comparison of the running agent of this host with a configuration.
#[derive(Debug, Serialize)]
pub(crate) struct SettingsComparison {
    /// Address of the agent.
    agent: String,
    /// The agent's settings whose values differ from the configuration.
    differing: Vec<Setting>,
}

/// The running agent of this host, with its settings.
#[derive(Debug)]
pub(crate) struct LocalAgentSettings {
    address: String,
    settings: AgentSettings,
}

impl LocalAgentSettings {
    /// Finds this host's agent and fetches its settings. Returns `None` if no agent responds, or if
    /// it is too old to publish its settings.
    pub(crate) async fn find() -> Option<Self> {
        let agents = api_beacon::published_api_addresses();
        let mut variables = read_unquoted_env_vars();
        variables.remove("SIDECAR_ADDR");
        // If exactly one agent is running, use its address and ignore `SIDECAR_HTTP_BIND`. That
        // variable may be meant for another agent that the user has yet to start.
        if agents.len() == 1 {
            variables.remove("SIDECAR_HTTP_BIND");
        }
        let place = ConnectionFlags::default()
            .select_endpoint(&variables, &agents)
            .ok()?;
        let agent = AgentClient::new(place).ok()?;
        Some(Self {
            settings: AgentSettings::fetch(&agent).await?,
            address: agent.endpoint.to_string(),
        })
    }

    /// Returns the configuration of this process, but with the running agent's default directories.
    /// They can differ from this process's, because the agent may run as another user.
    ///
    /// If the configuration has a different gossip port than the agent, it is meant for a second
    /// agent, and keeps its own defaults.
    pub(crate) fn resolve_config(&self, flags: &AgentFlags) -> Result<Config, Vec<ConfigError>> {
        let config =
            flags.resolve_with_directories(ConfigPurpose::Agent, &self.settings.user_directories());
        let port = self.settings.value_of(BIND_PORT.name());
        let port = port.and_then(|port| port.parse().ok());
        match config {
            Ok(config) if port == Some(config.gossip_bind.port()) => Ok(config),
            _ => flags.resolve_config(),
        }
    }

    pub(crate) fn compare_with_config(&self, config: &Config) -> SettingsComparison {
        SettingsComparison {
            agent: self.address.clone(),
            differing: self
                .settings
                .settings_differing_from(config)
                .into_iter()
                .cloned()
                .collect(),
        }
    }
}

impl SettingsComparison {
    /// Returns one line per difference, below a title.
    pub(crate) fn difference_lines(&self) -> Vec<String> {
        let verdict = match self.differing.as_slice() {
            [] => "has the same settings.",
            _ => "uses these other settings until it is restarted:",
        };
        let mut lines = vec![format!("The running agent at {} {verdict}", self.agent)];
        for setting in &self.differing {
            let (name, value, source) = (&setting.name, &setting.value, &setting.source);
            lines.push(escape_for_terminal(&format!(
                "  * {name}: {value} ({source})"
            )));
        }
        lines
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use config::testing::config_from_variables;

    use super::*;

    /// Returns the `/api/v2/settings` response of an agent with these variables.
    pub(crate) fn document(variables: &[(&str, &str)]) -> String {
        print::settings_response_json(&config_from_variables(variables))
    }

    fn settings(variables: &[(&str, &str)]) -> AgentSettings {
        serde_json::from_str(&document(variables)).unwrap()
    }

    #[test]
    fn agents_configuration_is_restored_from_its_settings() {
        let key = crate::keygen::generate_gossip_key(32).unwrap();
        let published = settings(&[
            ("SIDECAR_GOSSIP_KEY", key.as_str()),
            ("SIDECAR_PRIVATE", "true"),
            ("SIDECAR_API_TOKEN", "0123456789abcdef0123456789abcdef"),
            ("SIDECAR_API_TOKEN_READS", "true"),
            ("SIDECAR_DISCOVERY", ""),
            ("HAPROXY_RELOAD_COMMAND", "reload --password s3cret"),
            ("STATIC_CONFIG_FILE", "services.json"),
            ("BIND_IP", "10.0.0.9"),
        ]);
        let shell = BTreeMap::from([("SIDECAR_SEEDS".to_owned(), "10.0.0.1".to_owned())]);
        let restored = published.to_config(&shell).unwrap();
        assert_eq!(restored.node_name, "web-01");
        assert!(restored.gossip_security.is_private);
        assert_eq!(restored.seeds, [], "the shell's setting does not count");
        assert_eq!(
            restored.discovery,
            config::DiscoverySourceSelection::Chosen(Vec::new())
        );
        assert_eq!(restored.proxy.name(), "haproxy");
        assert_eq!(restored.bind_ip.to_string(), "10.0.0.9");
        assert!(restored.static_file.is_absolute());
        assert!(!published.is_in_other_netns());
    }

    #[test]
    fn differing_settings_are_listed_without_secrets() {
        let published = settings(&[
            ("SIDECAR_SEEDS", "10.0.0.1"),
            ("SIDECAR_API_TOKEN", "0123456789abcdef0123456789abcdef"),
            ("HAPROXY_RELOAD_COMMAND", "reload --password s3cret"),
        ]);
        let names = |own: &Config| {
            let differing = published.settings_differing_from(own).into_iter();
            Vec::from_iter(differing.map(|setting| setting.name.clone()))
        };
        let same = config_from_variables(&[
            ("SIDECAR_SEEDS", "10.0.0.1"),
            ("SIDECAR_API_TOKEN", "fedcba9876543210fedcba9876543210"),
            ("HAPROXY_RELOAD_COMMAND", "another"),
        ]);
        assert_eq!(names(&same), [""; 0]);
        let bare = config_from_variables(&[]);
        let all = "SIDECAR_SEEDS SIDECAR_API_TOKEN SIDECAR_PROXY HAPROXY_RELOAD_COMMAND";
        assert_eq!(names(&bare).join(" "), all);
        let listed = format!("{:?}", published.settings_differing_from(&bare));
        for secret in ["0123456789abcdef", "s3cret"] {
            assert!(!listed.contains(secret), "{listed}");
        }
    }
}
