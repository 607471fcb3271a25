//! Start-up log: a dozen lines that show whether the agent works, and how to add the next host.
//!
//! Each component logs its own line when it is up. This module logs the lines that belong to no
//! component. All settings are shown by `sidecar config`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use catalog::Snapshot;
use config::{Config, Setting, variables};
use keys::key_file::GossipKeySource;
use net::advertise::AdvertisedAddress;
use problem::shell_quote;
use routes::RoutingView;
use sys::version::Version;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{Agent, join_state::JoinState};

/// The settings on which two hosts must agree in order to gossip with each other.
/// `SIDECAR_GOSSIP_KEY` must match too, but is not listed because secrets are not logged.
const CLUSTER_WIDE_SETTINGS: [&str; 6] = [
    variables::CLUSTER_NAME.name(),
    variables::GOSSIP_KEY_FILE.name(),
    variables::GOSSIP_VERIFY_INCOMING.name(),
    variables::GOSSIP_VERIFY_OUTGOING.name(),
    variables::GOSSIP_LABEL.name(),
    variables::GOSSIP_DELEGATE_VERSIONS.name(),
];

/// Logs the agent's version and the settings that differ from their defaults. Called before any
/// socket is opened.
pub(super) fn log_settings(config: &Config, version: Version<'_>) {
    info!(
        host = config.node_name,
        cluster = config.cluster_name,
        "sidecar {} starts",
        version
    );
    let chosen = config.non_default_assignments();
    if !chosen.is_empty() {
        info!("non-default settings: {chosen}; `sidecar config` shows all settings");
    }
}

/// Logs the advertised address and whether gossip is encrypted.
pub(super) fn log_gossip_settings(
    advertised: &AdvertisedAddress,
    gossip: &memberlist::Handle,
    trust: config::NetworkTrust,
) {
    let encrypted = if gossip.is_encrypting() {
        "encrypted"
    } else if !trust.is_closed() {
        "not encrypted: every host that reaches its port can join, until you run `sidecar invite` or `sidecar join-token`"
    } else if gossip.keys_in_use().is_empty() {
        "closed: no host can join, until you run `sidecar invite` or set SIDECAR_SEEDS"
    } else {
        "not encrypted yet; `sidecar join-token --finish` changes that"
    };
    let port = gossip.local_addr().port();
    let AdvertisedAddress { ip, rule } = advertised;
    info!(
        chosen_by = %rule,
        "gossip is {encrypted}; other hosts reach this one at {ip}, port {port}"
    );
}

impl Agent {
    /// Starts the task that writes the last two messages of the start-up log. The first says how to
    /// add another host. It is logged once this host has routes and the API has logged its address
    /// (`api_logged`). The second is `ready`, logged when start-up is complete.
    pub(super) fn start_readiness_logger(
        &self,
        api_logged: CancellationToken,
        mut ready_rx: watch::Receiver<Vec<&'static str>>,
        mut views_rx: watch::Receiver<Arc<RoutingView>>,
        join_state_rx: watch::Receiver<JoinState>,
    ) {
        let join_advice = advice_for_adding_host(&self.config, self.advertised_ip());
        self.spawn_until_shutdown(async move {
            if routes::wait_for_routing(&mut views_rx).await.is_none() {
                return;
            }
            api_logged.cancelled().await;
            if let Some(join_advice) = join_advice {
                info!("{join_advice}");
            }
            // Waiting fails only if the agent stops before it is ready.
            if ready_rx.wait_for(Vec::is_empty).await.is_ok() {
                log_ready(&views_rx.borrow().catalog.clone(), *join_state_rx.borrow());
            }
        });
    }
}

/// Logs the last line of the start-up: the numbers of hosts and instances that this host knows.
fn log_ready(snapshot: &Snapshot, state: JoinState) {
    let instances = || snapshot.instances();
    let healthy = instances().filter(|service| service.is_alive()).count();
    let instances = instances().filter(|service| !service.is_tombstone());
    let (hosts, instances) = (snapshot.members.size(), instances.count());
    let alone = (state == JoinState::Alone).then(|| format!(", but {}", state.describe()));
    info!(
        hosts,
        instances,
        healthy,
        "ready{}",
        alone.unwrap_or_default()
    );
}

/// Returns instructions for adding another host to this host's cluster, or `None` if other hosts
/// cannot reach this one.
///
/// The instructions normally use an invitation. If this host's seeds or keys are configured through
/// variables instead of a join line, they list the variables to set.
fn advice_for_adding_host(config: &Config, advertised: IpAddr) -> Option<String> {
    if advertised.is_loopback() {
        return None;
    }
    let security = &config.gossip_security;
    let allowed = if security.allow_from.is_empty() {
        ""
    } else {
        " at an address in SIDECAR_GOSSIP_ALLOW"
    };
    let by_settings = |keys| join_advice_with_settings(config, advertised, keys, allowed);
    Some(match security.keys {
        GossipKeySource::Token(_) => join_advice_with_invitation(config, allowed),
        GossipKeySource::None if config.seeds.is_empty() => {
            join_advice_with_invitation(config, allowed)
        }
        GossipKeySource::None => by_settings(""),
        GossipKeySource::Given(_) => by_settings(" with the same SIDECAR_GOSSIP_KEY"),
        GossipKeySource::File(_) => by_settings(" with a copy of the key file"),
    })
}

fn join_advice_with_invitation(config: &Config, allowed: &str) -> String {
    // A join line does not contain the gossip label, so the user has to set it on the new host.
    let label = match config.setting(variables::GOSSIP_LABEL.name()) {
        Some(label) if !label.is_default() => format!(" with {}", label.to_shell_assignment()),
        _ => String::new(),
    };
    format!(
        "to add a host{label}{allowed}, run `sidecar invite` on this host, and \
         paste its output into `sidecar join` on the new host"
    )
}

fn join_advice_with_settings(
    config: &Config,
    advertised: IpAddr,
    keys: &str,
    allowed: &str,
) -> String {
    let port = config.gossip_bind.port();
    let setting = config.setting(variables::BIND_PORT.name());
    let seed = if setting.is_some_and(Setting::is_default) {
        advertised.to_string()
    } else {
        SocketAddr::new(advertised, port).to_string()
    };
    let mut settings = format!("SIDECAR_SEEDS={}", shell_quote(&seed));
    let shared = CLUSTER_WIDE_SETTINGS
        .iter()
        .filter_map(|name| config.setting(name));
    for setting in shared.filter(|setting| !setting.is_default()) {
        settings.push_str(&format!(" {}", setting.to_shell_assignment()));
    }
    format!("to add a host{keys}{allowed}, start its agent with these settings: {settings}")
}

#[cfg(test)]
mod tests {
    use config::testing::config_from_variables;

    use super::*;

    #[test]
    fn join_advice_has_shared_settings_but_no_secret() {
        let command = |advertised: &str, settings: &[(&str, &str)]| {
            advice_for_adding_host(
                &config_from_variables(settings),
                advertised.parse().unwrap(),
            )
        };
        let expected = "to add a host, start its agent with these settings: SIDECAR_SEEDS=10.0.0.1";
        let seeds = [("SIDECAR_SEEDS", "10.0.0.9")];
        assert_eq!(command("10.0.0.1", &seeds).unwrap(), expected);
        let named = [
            ("SIDECAR_CLUSTER_NAME", "two words"),
            ("SIDECAR_BIND_PORT", "7000"),
            ("SIDECAR_SEEDS", "10.0.0.9"),
            ("SIDECAR_GOSSIP_LABEL", ""),
        ];
        let expected = "to add a host, start its agent with these settings: SIDECAR_SEEDS=10.0.0.1:7000 SIDECAR_CLUSTER_NAME='two words'";
        assert_eq!(command("10.0.0.1", &named).unwrap(), expected);
        let file = [("SIDECAR_GOSSIP_KEY_FILE", "/etc/keys")];
        let expected = "to add a host with a copy of the key file, start its agent with these settings: SIDECAR_SEEDS=fd00::1 \
                        SIDECAR_GOSSIP_KEY_FILE=/etc/keys";
        assert_eq!(command("fd00::1", &file).unwrap(), expected);
        let key = [
            ("SIDECAR_GOSSIP_KEY", "MDEyMzQ1Njc4OWFiY2RlZg=="),
            ("SIDECAR_GOSSIP_VERIFY_INCOMING", "false"),
        ];
        let expected = "to add a host with the same SIDECAR_GOSSIP_KEY, start its agent with these settings: SIDECAR_SEEDS=10.0.0.1 \
                        SIDECAR_GOSSIP_VERIFY_INCOMING=false";
        assert_eq!(command("10.0.0.1", &key).unwrap(), expected);
        assert_eq!(command("127.0.0.1", &[]), None);
    }

    #[test]
    fn new_host_proposes_a_join_line() {
        let advice =
            advice_for_adding_host(&config_from_variables(&[]), "10.0.0.1".parse().unwrap());
        let expected = "to add a host, run `sidecar invite` on this host, and paste its output into `sidecar join` on the new host";
        assert_eq!(advice.unwrap(), expected);
        let labelled = config_from_variables(&[("SIDECAR_GOSSIP_LABEL", "blue")]);
        let advice = advice_for_adding_host(&labelled, "10.0.0.1".parse().unwrap());
        assert!(advice.unwrap().contains("with SIDECAR_GOSSIP_LABEL=blue"));
    }
}
