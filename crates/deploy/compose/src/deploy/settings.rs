//! The settings of a service that matter for its replacement. Does no I/O.

use std::time::Duration;

use docker::DaemonVariant;
use sys::text::values::parse_duration;

use crate::project::{
    ComposeService,
    sections::{Condition, FailureAction, UpdateOrder},
};

/// Docker's default for `stop_grace_period`.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Swarm's default for `update_config.monitor`.
const DEFAULT_MONITOR_PERIOD: Duration = Duration::from_secs(5);

/// How long the open calls of a service may take to finish: its `stop_grace_period`, or else the
/// daemon's default.
pub(crate) fn grace_period(service: Option<&ComposeService>, daemon: DaemonVariant) -> Duration {
    let own = service.and_then(|service| parse_duration(service.stop_grace_period.as_deref()?));
    own.or(daemon.stop_timeout).unwrap_or(DEFAULT_GRACE_PERIOD)
}

impl ComposeService {
    /// Number of containers to replace at a time.
    pub(super) fn update_parallelism(&self) -> usize {
        match self.deploy.update_config.parallelism {
            0 => usize::MAX,
            number => number,
        }
    }

    /// Time that the `healthcheck` allows for the start.
    pub(super) fn start_period(&self) -> Duration {
        let period = self.healthcheck.start_period.as_deref();
        period.and_then(parse_duration).unwrap_or_default()
    }

    /// Time for which a new container has to stay healthy.
    pub(super) fn monitor_period(&self) -> Duration {
        let monitor = self.deploy.update_config.monitor.as_deref();
        monitor
            .and_then(parse_duration)
            .unwrap_or(DEFAULT_MONITOR_PERIOD)
    }

    /// Returns the services in `depends_on` that must be healthy before this service starts.
    pub(super) fn healthy_prerequisites(&self) -> impl Iterator<Item = &str> {
        let dependencies = self.depends_on.iter();
        let healthy = dependencies.filter(|(_, dependency)| {
            dependency.condition == Condition::Healthy && dependency.is_required()
        });
        healthy.map(|(name, _)| name.as_str())
    }

    pub(super) fn update_order(&self) -> UpdateOrder {
        self.deploy.update_config.order
    }

    pub(super) fn rolls_back_on_failure(&self) -> bool {
        self.deploy.update_config.failure_action == FailureAction::Rollback
    }

    /// Whether a published host port or port range is too small for this many containers.
    pub(super) fn lacks_host_ports_for(&self, containers: usize) -> bool {
        self.ports.iter().any(|port| {
            let published = port.published.as_str();
            let (first, last) = published.split_once('-').unwrap_or((published, published));
            matches!((first.parse::<u16>(), last.parse()), (Ok(first @ 1..), Ok(last)) if (first..=last).len() < containers)
        })
    }

    pub(super) fn ports_allow_one_replica(&self) -> bool {
        self.lacks_host_ports_for(2)
    }

    /// Returns the reason, if any, why new containers cannot run alongside `old` existing ones.
    pub(super) fn start_first_blocker(&self, old: usize) -> Option<&'static str> {
        let has_fixed_address = self
            .networks
            .values()
            .any(|network| network.has_fixed_address() || network.mac_address.is_some());
        if self.container_name.is_some() {
            Some("it has a container_name")
        } else if self.lacks_host_ports_for(old.max(1) + self.replicas()) {
            Some("it publishes a fixed host port")
        } else if has_fixed_address || self.mac_address.is_some() {
            Some("it has a fixed IP or MAC address")
        } else if self.network_mode == "host" || self.network_mode.contains(':') {
            Some("it uses the network of the host or of another container")
        } else {
            None
        }
    }
}
