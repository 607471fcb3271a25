//! Start-up of gossip and of the tasks that need only gossip: keys, advertised address,
//! reachability tests, and join.

use std::{net::IpAddr, sync::Arc, time::Duration};

use cluster_state::{
    attachment_state::GossipAttachmentState,
    data_homes::cloned_machine::ClonedMachineQuery,
    detached::{ReachProber, change_feed::ChangeFeed, follower::CatalogFollower},
    gossip_delegate::CatalogDelegate,
    join::{GossipKeyFetcher, SeedJoiner, known_members::KnownMembers},
    member_meta::{self, MemberMeta, TunnelMode},
    outdated_agents,
    peer_query::QueryResponder,
    reachability::{self, broken_paths, problems},
    readiness::FIRST_JOIN_TIMEOUT,
    writer::{WriterCommand, suspend::SuspendDetector},
};
use config::advertise::AddressSelector;
use keys::{
    guest_connection::IncomingGuest, join::seed_key_exchange::SeedKeyFetcher, key_file,
    store::KeyStore,
};
use memberlist::StartError;
use net::{advertise::AdvertisedAddress, agent_port::AgentListenerKind};
use problem::{Problem, ProblemReporter};
use routes::RoutingView;
use tokio::sync::{mpsc, watch};

use super::{Agent, address, host_keys::HostKeys, startup_log, stored_state::StateFromPreviousRun};

/// Capacity of the queue of incoming connections from other agents. The gossip node never admits
/// more than this many at a time.
const CONNECTION_QUEUE_DEPTH: usize = 256;
/// How long the warning about a refused host outlasts its last attempt. An agent without peers
/// tries again within 12 s.
const REFUSAL_WARNING_TTL: Duration = Duration::from_secs(75);

/// The running gossip node, before its events are handed to the catalog writer.
pub(super) struct RunningGossip {
    pub(super) handle: memberlist::Handle,
    pub(super) events_rx: mpsc::Receiver<memberlist::Event>,
    pub(super) suspend_detector: Arc<SuspendDetector>,
    /// The result of checking whether this machine is a clone of a host that holds a stateful
    /// service's data. The same value is sent to other hosts as the query of that check, which is
    /// why it includes this host's name and address.
    pub(super) clone_query: ClonedMachineQuery,
    /// Responds to queries from other agents.
    pub(super) responder: Arc<QueryResponder>,
    /// The store of gossip keys, if this agent was started with a join token.
    pub(super) keys: Option<Arc<KeyStore>>,
}

impl Agent {
    /// Starts gossip. Also returns the channel of incoming connections from guests (machines that
    /// use services without being members).
    pub(super) async fn start_gossip(
        &self,
        advertised: &AdvertisedAddress,
        selector: AddressSelector,
        stored: &StateFromPreviousRun,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> anyhow::Result<(RunningGossip, mpsc::Receiver<IncomingGuest>)> {
        let awake = Arc::new(SuspendDetector::new());
        let responder = Arc::new(QueryResponder::default());
        let feed = Arc::new(ChangeFeed::new(views_rx.clone()));
        let state = CatalogDelegate {
            feed: feed.clone(),
            view_rx: views_rx.clone(),
            suspend_detector: awake.clone(),
            responder: responder.clone(),
        };
        let keys = self.load_host_keys(stored.directory.clone()).await?;
        let config = self
            .gossip_config(advertised, keys.as_ref(), stored)
            .await?;
        let (connections_tx, connections_rx) = mpsc::channel(CONNECTION_QUEUE_DEPTH);
        let started = self
            .start_gossip_node(config, Arc::new(state), views_rx, connections_tx)
            .await;
        let (handle, events_rx) = started.map_err(|error| match &error {
            StartError::Tcp { addr, source } | StartError::Udp { addr, source } => {
                anyhow::Error::from(AgentListenerKind::Gossip.bind_failure_problem(*addr, source))
            }
            StartError::Config(_) => error.into(),
        })?;
        startup_log::log_gossip_settings(advertised, &handle, stored.trust);
        self.spawn_until_shutdown(report_refused_peers(handle.watch_refused_peer()));
        let clone_query = self.start_clone_check(&handle, &responder, stored).await;
        if clone_query.is_clone {
            // A machine that was cloned from another host must stay out of gossip. Not joining is
            // not enough, because members may contact the clone if its address is among their
            // seeds. So also tell the gossip node to stay out of the cluster.
            handle.set_detached(true).await;
        } else {
            self.reconnect_stored_members(&handle, stored).await;
        }
        let status_tx = &self.statuses.cluster_tx;
        let own = self.config.node_name.clone();
        self.spawn_until_shutdown(problems::report_connectivity_problems(
            own,
            status_tx.subscribe(),
        ));
        self.spawn_until_shutdown(outdated_agents::report(handle.clone()));
        address::publish_advertised_address(status_tx, advertised, handle.local_addr().port());
        self.start_address_monitor(selector, handle.clone(), advertised);
        let (unreached_tx, unreached_rx) = mpsc::channel(broken_paths::PATH_TESTED_PEERS_MAX);
        let tester = reachability::reachability_query_handler(
            handle.clone(),
            unreached_tx,
            views_rx.clone(),
        );
        responder.add_handler(tester);
        feed.start(handle.clone());
        self.spawn_until_shutdown(broken_paths::watch_broken_paths(
            handle.clone(),
            unreached_rx,
            status_tx.clone(),
            self.host_tx.clone(),
        ));
        let (guests_tx, guests_rx) = mpsc::channel(CONNECTION_QUEUE_DEPTH);
        if let Some(keys) = &keys {
            self.start_gossip_key_tasks(keys, &handle, connections_rx, guests_tx);
        }
        let gossip = RunningGossip {
            handle,
            events_rx,
            suspend_detector: awake,
            clone_query,
            responder,
            keys: keys.and_then(|keys| keys.store),
        };
        Ok((gossip, guests_rx))
    }

    /// Tries to reconnect to the members that the previous agent process knew, and keeps the stored
    /// member list up to date.
    async fn reconnect_stored_members(
        &self,
        handle: &memberlist::Handle,
        stored: &StateFromPreviousRun,
    ) {
        if stored.members.is_same_host {
            handle.add_lost_members(stored.members.lost_members()).await;
        }
        let (members, directory) = (stored.members.clone(), stored.directory.clone());
        sys::task::spawn_tracked(
            &self.tasks,
            members.persist_changes(directory, handle.clone(), self.shutdown.clone()),
        );
    }

    async fn gossip_config(
        &self,
        advertised: &AdvertisedAddress,
        keys: Option<&HostKeys>,
        stored: &StateFromPreviousRun,
    ) -> anyhow::Result<memberlist::Config> {
        let (config, members) = (&self.config, &stored.members);
        let security = &config.gossip_security;
        let document =
            keys.and_then(|keys| Some(keys.store.as_ref()?.gossip_keys_unless_expelled()));
        let keyring = match &document {
            Some(document) => Some(document.keyring()),
            None => key_file::load_keyring(&security.keys).await?,
        };
        let tunnels = match security.is_private {
            true => TunnelMode::Required,
            false => TunnelMode::Accepted,
        };
        let meta = MemberMeta {
            zone: &config.locality.zone,
            region: &config.locality.region,
            tunnels: (keyring.is_some() && cfg!(target_os = "linux")).then_some(tunnels),
            host_key: keys.map(|keys| keys.identity.fingerprint),
            started: Some(cluster_state::writer::now().wall),
            version: Some(self.version),
            affiliation: Some(members.cluster_id_and_seed_hash()),
            ..MemberMeta::new(&config.cluster_name)
        };
        let (verify_incoming, verify_outgoing) = match &document {
            Some(document) => (document.rejects_plaintext(), document.encrypts_outgoing()),
            None => (security.verify_incoming, security.verify_outgoing),
        };
        Ok(memberlist::Config {
            cluster_name: config.cluster_name.clone(),
            bind: address::gossip_bind_address(config, advertised),
            meta: meta.encode()?,
            affiliation_codec: Some(member_meta::AFFILIATION_CODEC),
            outsiders: members.outsiders.clone(),
            lazy_push: Some(member_meta::is_agent),
            delegate_versions: config.delegate_versions,
            gossip_interval: config.gossip_interval,
            gossip_messages: config.gossip_messages,
            push_pull_interval: config.push_pull_interval,
            handoff_queue_depth: config.handoff_queue_depth,
            keyring,
            verify_incoming,
            verify_outgoing,
            label: security.label.clone(),
            allow_from: security.allow_from.clone(),
            refuses_peers: stored.trust.refuses_peers(config),
            seed: rand::random(),
            ..memberlist::Config::lan(&config.node_name, advertised.ip)
        })
    }

    /// Starts the tasks that test whether other hosts can connect to this one. While other hosts
    /// cannot, gossip does not reach this host, so the tasks fetch the catalog's changes from those
    /// hosts instead. Returns a channel that says whether the catalog is up to date.
    pub(super) fn start_reachability_probes(
        &self,
        gossip: &memberlist::Handle,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
        commands_tx: &mpsc::Sender<WriterCommand>,
        keys: Option<Arc<KeyStore>>,
    ) -> watch::Receiver<bool> {
        let (attachment_tx, attachment_rx) = watch::channel(GossipAttachmentState::Member);
        let (is_current_tx, is_current_rx) = watch::channel(true);
        let (unreaching_tx, unreaching_rx) = watch::channel(Vec::new());
        if let Some(keys) = &keys {
            keys.set_attachment_receiver(attachment_rx.clone());
        }
        let prober = ReachProber {
            gossip: gossip.clone(),
            view_rx: views_rx.clone(),
            advertise_rx: self.advertise_tx.subscribe(),
            status_tx: self.statuses.cluster_tx.clone(),
            attachment_tx,
            unreaching_tx,
            is_current_rx: is_current_rx.clone(),
        };
        self.spawn_until_shutdown(prober.run());
        let follower = CatalogFollower {
            attachment_rx,
            unreaching_rx,
            gossip: gossip.clone(),
            view_rx: views_rx.clone(),
            advertise_rx: self.advertise_tx.subscribe(),
            commands_tx: commands_tx.clone(),
            keys: keys.map(|keys| Box::new(SeedKeyFetcher(keys)) as Box<dyn GossipKeyFetcher>),
            is_current_tx,
        };
        self.spawn_until_shutdown(follower.run());
        is_current_rx
    }

    pub(super) fn start_joining_cluster(
        &self,
        gossip: memberlist::Handle,
        commands_tx: mpsc::Sender<WriterCommand>,
        keys: Option<Arc<KeyStore>>,
        members: KnownMembers,
    ) {
        let timeout_tx = commands_tx.clone();
        self.spawn_until_shutdown(async move {
            tokio::time::sleep(FIRST_JOIN_TIMEOUT).await;
            // If joining takes too long, let the catalog writer proceed as if this host had joined.
            // The writer ignores the second `Joined` that is sent when the join does finish.
            let _ = timeout_tx.send(WriterCommand::Joined).await;
        });
        let handle = gossip.clone();
        let joined = async move || {
            if !members.is_same_host && handle.members().len() <= 1 {
                handle.add_lost_members(members.lost_members()).await;
            }
            // Sending fails only after the catalog writer has stopped, which ends the agent anyway.
            let _ = commands_tx.send(WriterCommand::Joined).await;
        };
        let joiner = SeedJoiner::new(
            self.config.seeds_with_error_context(),
            gossip,
            self.advertise_tx.subscribe(),
            self.resolver.clone(),
            self.statuses.cluster_tx.clone(),
        );
        let joiner = match keys {
            Some(keys) => joiner.with_key_renewal(Box::new(SeedKeyFetcher(keys))),
            None => joiner,
        };
        sys::task::spawn_tracked(&self.tasks, joiner.run(joined, self.shutdown.clone()));
    }
}

/// Keeps a warning while other hosts try to join this one, which refuses them. It names the first,
/// so that several of them cause one line in the log.
async fn report_refused_peers(mut refused_rx: watch::Receiver<Option<IpAddr>>) {
    while refused_rx.changed().await.is_ok() {
        let Some(peer) = *refused_rx.borrow_and_update() else {
            continue;
        };
        let mut reporter = ProblemReporter::default();
        let problem = Problem::warning("gossip", format!("{peer} tries to join, and is refused"))
            .with_cause("this host has neither a key nor seeds")
            .with_remedy(format!(
                "if {peer} is not yours, nothing is wrong; if it is in a cluster without a key, set \
                 SIDECAR_SEEDS={peer} and restart this agent, which opens this host to its whole \
                 network; only if it is alone, run this, and paste its output into `sidecar join` \
                 on {peer}"
            ))
            .with_command(keys::problems::INVITE_COMMAND);
        reporter.replace_problems([problem]);
        while let Ok(Ok(())) = tokio::time::timeout(REFUSAL_WARNING_TTL, refused_rx.changed()).await
        {
        }
    }
}
