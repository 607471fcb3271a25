//! The settings of a service that matter for its replacement. Pure.

use std::time::Duration;

use host::values::parse_duration;
use serde_json::Value;

use crate::project::ComposeService;

/// Docker's default for `stop_grace_period`.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Swarm's default for `update_config.monitor`.
const MONITOR: Duration = Duration::from_secs(5);

/// A value of `deploy.update_config.order`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    StartFirst,
    StopFirst,
}

impl ComposeService {
    /// Number of containers to replace at a time.
    pub fn parallelism(&self) -> usize {
        match self.deploy["update_config"]["parallelism"].as_u64() {
            None | Some(0) => usize::MAX,
            Some(number) => usize::try_from(number).unwrap_or(usize::MAX),
        }
    }

    /// Time for which a new container has to stay healthy.
    pub fn monitor(&self) -> Duration {
        duration(&self.deploy["update_config"]["monitor"]).unwrap_or(MONITOR)
    }

    /// Time that its open calls may take.
    pub(super) fn grace_period(&self) -> Duration {
        duration(&self.stop_grace_period).unwrap_or(GRACE_PERIOD)
    }

    /// The dependencies that have to be healthy before it starts.
    pub fn healthy_dependencies(&self) -> impl Iterator<Item = &str> {
        let dependencies = self.depends_on.iter();
        let healthy = dependencies.filter(|(_, dependency)| {
            dependency["condition"] == "service_healthy" && dependency["required"] != false
        });
        healthy.map(|(name, _)| name.as_str())
    }

    pub(super) fn order(&self) -> Option<Order> {
        match self.deploy["update_config"]["order"].as_str()? {
            "start-first" => Some(Order::StartFirst),
            "stop-first" => Some(Order::StopFirst),
            _ => None,
        }
    }

    /// Whether it publishes a port that the engine does not choose.
    pub(super) fn has_fixed_port(&self) -> bool {
        self.ports.iter().any(|port| {
            let published = port["published"].as_str().unwrap_or_default();
            !["", "0"].contains(&published) && !published.contains('-')
        })
    }

    /// The reason why two of its containers cannot run on one host.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        let has_fixed_address = self.networks.values().any(|network| {
            let keys = ["ipv4_address", "ipv6_address", "mac_address"];
            keys.iter().any(|key| network[key].is_string())
        });
        if self.container_name.is_some() {
            Some("it has a container_name")
        } else if self.has_fixed_port() {
            Some("it has a fixed port")
        } else if has_fixed_address || self.mac_address.is_some() {
            Some("it has a fixed address")
        } else if self.network_mode == "host" || self.network_mode.contains(':') {
            Some("it shares a network")
        } else {
            None
        }
    }
}

fn duration(value: &Value) -> Option<Duration> {
    parse_duration(value.as_str()?)
}
