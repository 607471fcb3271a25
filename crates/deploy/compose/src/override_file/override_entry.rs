//! The settings of one service in the override file.

use std::net::IpAddr;

use serde::Serialize;
use serde_json::{Map, Value, json};

/// One service in the override file. Fields are named after Compose's keys, and empty ones are
/// omitted.
#[derive(Default, Serialize)]
pub(crate) struct OverrideEntry {
    pub(crate) build: Option<Value>,
    pub(crate) cap_drop: &'static [&'static str],
    pub(crate) container_name: Option<String>,
    pub(crate) depends_on: Map<String, Value>,
    pub(crate) deploy: Value,
    pub(crate) entrypoint: Vec<String>,
    pub(crate) environment: Map<String, Value>,
    pub(crate) expose: Vec<String>,
    pub(crate) external_links: Vec<String>,
    pub(crate) healthcheck: Value,
    pub(crate) hostname: Option<String>,
    pub(crate) image: Option<String>,
    pub(crate) labels: Map<String, Value>,
    pub(crate) network_mode: Option<&'static str>,
    pub(crate) networks: Map<String, Value>,
    pub(crate) platform: Value,
    pub(crate) ports: Vec<Value>,
    pub(crate) profiles: Vec<String>,
    pub(crate) pull_policy: Option<&'static str>,
    pub(crate) restart: Option<&'static str>,
    pub(crate) security_opt: &'static [&'static str],
    pub(crate) stop_grace_period: Option<String>,
    pub(crate) sysctls: Value,
    pub(crate) userns_mode: Option<&'static str>,
    pub(crate) volumes: Value,
}

impl OverrideEntry {
    pub(crate) fn set_label(&mut self, name: &str, value: &str) {
        self.labels.insert(name.to_owned(), value.into());
    }

    /// Opts out of Traefik, which publishes every container by default.
    pub(crate) fn hide_from_traefik(&mut self) {
        self.set_label("traefik.enable", "false");
    }

    pub(crate) fn start_after(&mut self, service: &str) {
        let started = json!({ "condition": "service_started" });
        self.depends_on.insert(service.to_owned(), started);
    }

    pub(crate) fn set_aliases(&mut self, network: &str, aliases: Vec<String>) {
        self.network_settings_mut(network)["aliases"] = aliases.into();
    }

    pub(crate) fn set_address(&mut self, network: &str, address: IpAddr) {
        let key = match address {
            IpAddr::V4(_) => "ipv4_address",
            IpAddr::V6(_) => "ipv6_address",
        };
        self.network_settings_mut(network)[key] = json!(address);
    }

    /// Returns the entry's settings for a network, adding the network if needed. Existing settings
    /// may have been copied from the user's Compose file.
    fn network_settings_mut(&mut self, network: &str) -> &mut Value {
        self.networks.entry(network).or_insert(Value::Null)
    }

    /// Scales the service to zero. Unlike omitting the entry, this makes Compose remove an existing
    /// container.
    pub(crate) fn scaled_to_zero(self) -> Self {
        Self {
            network_mode: Some("none"),
            deploy: json!({ "replicas": 0 }),
            ..self
        }
    }

    /// Renders the entry as YAML. Values are written as JSON, which is valid YAML.
    pub(crate) fn to_yaml(&self, name: &str, tag: &str) -> String {
        let mut text = format!("  {}:{tag}\n", json!(name));
        for (key, value) in json!(self).as_object().into_iter().flatten() {
            let value = value.to_string();
            if !["null", "[]", "{}"].contains(&value.as_str()) {
                text += &format!("    {key}: {value}\n");
            }
        }
        text
    }
}
