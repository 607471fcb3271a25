//! Loads the gossip keys and this host's key pair, and starts the tasks that exchange keys with
//! other agents.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use catalog::{LocalHost, TunnelKey};
use config::Config;
use keys::{
    background_sync,
    exchange::KeyServer,
    guest_connection::IncomingGuest,
    key_file::{self, GossipKeySource},
    peer_connection::HostIdentity,
    problems,
    store::{
        KeyStore,
        startup::{HostIdentitySettings, load_identity},
    },
    trust::TrustState,
};
use memberlist::{Handle, NonGossipConnection};
use sys::{files::state_file::StateDirectory, task::run_blocking_work};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::Agent;

/// Interval between checks for guests whose invitation has expired. The proxy itself rejects a
/// guest as soon as it expires. This check only cleans up: it makes the proxy forget the addresses
/// to which the guest was allowed to open tunnels.
const GUEST_EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// This host's key pair and gossip key store. Exists only if gossip has a key.
pub(super) struct HostKeys {
    /// This host's identity, including its key pair.
    pub(super) identity: HostIdentity,
    /// The gossip keys, if this agent was started with a join token.
    pub(super) store: Option<Arc<KeyStore>>,
}

impl Agent {
    /// Loads the gossip keys and this host's key pair, and passes the key pair to the proxy.
    /// Returns `None` if there is no gossip key: without a shared gossip key, peers have no way to
    /// trust this host's key pair.
    pub(super) async fn load_host_keys(
        &self,
        directory: StateDirectory,
    ) -> anyhow::Result<Option<HostKeys>> {
        if self.config.gossip_security.keys == GossipKeySource::None {
            if self.config.seeds.is_empty()
                && let Some(problem) =
                    run_blocking_work(move || problems::lost_join_line_problem(directory.path()?))
                        .await
            {
                self.report_permanent_problem(problem);
            }
            return Ok(None);
        }
        let (config, ip) = (self.config.clone(), self.advertised_ip());
        let opened = run_blocking_work(move || -> std::io::Result<(HostKeys, TunnelKey)> {
            let host = host_identity_settings(&config, ip);
            let GossipKeySource::Token(token) = &config.gossip_security.keys else {
                let (own, seed) = load_identity(&directory, host)?;
                return Ok((
                    HostKeys {
                        identity: own,
                        store: None,
                    },
                    seed,
                ));
            };
            let (store, seed) = KeyStore::open(directory, token, host)?;
            let (own, store) = (store.identity().clone(), Some(Arc::new(store)));
            Ok((
                HostKeys {
                    identity: own,
                    store,
                },
                seed,
            ))
        });
        let (keys, seed) = opened
            .await
            .context("cannot generate a key pair for this host")?;
        self.host_tx
            .send_modify(|host| host.tunnel_trust.host_key = Some(seed));
        if let Some(store) = &keys.store {
            self.start_roster_publisher(store);
        }
        Ok(Some(keys))
    }

    /// Publishes the expelled hosts and the valid guests now, and starts a task that publishes them
    /// again after each change. The first publication is synchronous, so that the first routes
    /// already include them.
    fn start_roster_publisher(&self, store: &KeyStore) {
        let (mut trust_rx, host_tx) = (store.subscribe(), self.host_tx.clone());
        publish_roster(&trust_rx.borrow_and_update(), &host_tx);
        self.spawn_until_shutdown(async move {
            // The loop ends when the key store, which owns the sender, is dropped.
            while !matches!(
                timeout(GUEST_EXPIRY_INTERVAL, trust_rx.changed()).await,
                Ok(Err(_))
            ) {
                publish_roster(&trust_rx.borrow_and_update(), &host_tx);
            }
        });
    }

    /// Watches for key changes, and responds to other agents' requests about the keys.
    pub(super) fn start_gossip_key_tasks(
        &self,
        keys: &HostKeys,
        gossip: &Handle,

        connections_rx: mpsc::Receiver<NonGossipConnection>,
        guests_tx: mpsc::Sender<IncomingGuest>,
    ) {
        self.spawn_until_shutdown(problems::report_duplicate_host_key(
            keys.identity.name.clone(),
            gossip.clone(),
        ));
        if let Some((store, line)) = keys.store.as_ref().zip(self.config.join_line_source()) {
            store.attach_gossip(gossip.clone());

            self.spawn_until_shutdown(
                KeyServer::Store(store.clone(), guests_tx).serve(connections_rx),
            );
            self.spawn_until_shutdown(problems::report_key_problems(store.clone(), line));
            self.spawn_until_shutdown(background_sync::run(store.clone(), gossip.clone()));
            return;
        }
        self.spawn_until_shutdown(
            KeyServer::ManualKeys(keys.identity.clone(), gossip.clone()).serve(connections_rx),
        );
        self.spawn_until_shutdown(problems::report_manual_key_problems(gossip.clone()));

        if let GossipKeySource::File(path) = &self.config.gossip_security.keys {
            let follow =
                key_file::watch_key_file(path.clone(), gossip.clone(), self.shutdown.clone());
            sys::task::spawn_tracked(&self.tasks, follow);
        }
    }
}

pub(super) fn host_identity_settings(config: &Config, ip: IpAddr) -> HostIdentitySettings<'_> {
    HostIdentitySettings {
        name: &config.node_name,
        ip,
        cluster: &config.cluster_name,
        label: &config.gossip_security.label,
    }
}

fn publish_roster(trust: &TrustState, host_tx: &watch::Sender<LocalHost>) {
    let (now, guests) = (SystemTime::now().into(), trust.roster.guests.iter());
    let valid = guests.filter(|(_, guest)| guest.is_valid(now));
    let guests = BTreeMap::from_iter(valid.map(|(key, guest)| (*key, guest.access.clone())));
    let expelled = trust.roster.expelled_fingerprints();
    host_tx.send_if_modified(|host| {
        let published = &mut host.tunnel_trust;
        let has_changed = published.expelled != expelled || published.guests != guests;
        (published.expelled, published.guests) = (expelled, guests);
        has_changed
    });
}
