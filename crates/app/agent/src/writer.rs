//! Start-up of the catalog's writer and of its state files. The files preserve two things across
//! restarts: what is drained, and which service each service port is assigned to.

use std::sync::Arc;

use catalog::CatalogInstanceChange;
use cluster_state::{
    data_homes::HomesReplicator,
    departures::DepartedHostsSync,
    drains::drains_file::{self, DrainsWriteResult, StoredDrains},
    replica::CatalogReplica,
    route_ack::AppliedRoutes,
    state_machine::{ClusterCounters, ClusterStateMachine, MemberChange},
    writer::{
        self, CatalogWriter, ConfirmRoutingRequest, DrainRequest, HostDrainRequest,
        TrafficHoldRequest, WriterCommand, WriterOutputs, WriterReceivers, claims_file,
    },
};
use discovery::SourceName;
use health::LocalInstanceUpdate;
use routes::{RouteDeriver, RoutingView};
use sys::journal::SharedJournal;
use tokio::sync::{mpsc, watch};

use super::{Agent, gossip::RunningGossip, stored_state::StateFromPreviousRun};

/// The channels on which the writer publishes views, instance changes and member changes.
type SharedWriterOutputs = (
    watch::Sender<Arc<RoutingView>>,
    SharedJournal<CatalogInstanceChange>,
    SharedJournal<MemberChange>,
);

/// Channels to the running catalog writer, the only task that changes the catalog.
pub(super) struct CatalogWriterHandle {
    pub(super) commands_tx: mpsc::Sender<WriterCommand>,
    pub(super) drain_tx: mpsc::Sender<DrainRequest>,
    pub(super) host_drain_tx: mpsc::Sender<HostDrainRequest>,
    pub(super) hold_tx: mpsc::Sender<TrafficHoldRequest>,
    pub(super) routing_tx: mpsc::Sender<ConfirmRoutingRequest>,
    pub(super) drains_written_rx: watch::Receiver<DrainsWriteResult>,
    /// Tells the writer which catalog version the data plane has applied.
    pub(super) routed_tx: watch::Sender<AppliedRoutes>,
    pub(super) counters: Arc<ClusterCounters>,
    pub(super) departures: DepartedHostsSync,
    pub(super) homes: HomesReplicator,
}

impl Agent {
    /// Starts the only task that changes the catalog.
    pub(super) fn start_catalog_writer(
        &self,
        gossip: RunningGossip,
        sources: Vec<SourceName>,
        local_rx: mpsc::Receiver<LocalInstanceUpdate>,
        stored: &StateFromPreviousRun,
        (view_tx, changes, members): SharedWriterOutputs,
    ) -> CatalogWriterHandle {
        let (commands_tx, commands_rx) = mpsc::channel(16);
        let (drain_tx, drain_rx) = mpsc::channel(64);
        let (host_drain_tx, host_drain_rx) = mpsc::channel(16);
        let (hold_tx, hold_rx) = mpsc::channel(16);
        let (routing_tx, routing_rx) = mpsc::channel(64);
        let (routed_tx, routed_rx) = watch::channel(AppliedRoutes::default());
        let (kept_tx, kept_rx) = watch::channel(StoredDrains::default());
        let (written_tx, drains_written_rx) = watch::channel(DrainsWriteResult::default());
        let (directory, shutdown) = (stored.directory.clone(), self.shutdown.clone());
        sys::task::spawn_tracked(
            &self.tasks,
            drains_file::persist_changes(directory, kept_rx, written_tx, shutdown),
        );
        let (claims_tx, claims_rx) = watch::channel(stored.local_claims.clone());
        let (directory, shutdown) = (stored.directory.clone(), self.shutdown.clone());
        sys::task::spawn_tracked(
            &self.tasks,
            claims_file::persist_changes(directory, claims_rx, shutdown),
        );
        let counters = Arc::new(ClusterCounters::default());
        let (name, cluster) = (&self.config.node_name, &self.config.cluster_name);
        let kept = stored.drains.as_ref();
        let mut replica = CatalogReplica::new(name, cluster, sources, writer::now())
            .with_stored_drains(kept.map(|kept| kept.drains.clone()), writer::now())
            .with_host_drain(kept.and_then(|kept| kept.host), writer::now())
            .with_host_uptime(writer::suspend::time_since_boot(), writer::now())
            .with_stored_port_claims(stored.local_claims.clone());
        replica.set_locality(name, Some(self.config.locality.clone()));
        let mut core = ClusterStateMachine::new(replica, counters.clone(), rand::random());
        if stored.members.previous_agent_had_peers() {
            core.start_restart_wait(writer::now());
        }
        core.merge_departed_hosts(stored.departed.clone(), writer::now());
        let departures = DepartedHostsSync {
            gossip: gossip.handle.clone(),
            views_rx: view_tx.subscribe(),
            commands_tx: commands_tx.downgrade(),
        };
        self.start_departed_host_sync(&departures, &gossip, stored);
        let homes = self.start_homes_replicator(view_tx.subscribe(), &gossip, stored);
        let outputs = WriterOutputs {
            view_tx,
            changes,
            members,
            stored_drains_tx: kept_tx,
            claims_tx,
        };
        let deriver = RouteDeriver::with_advertised_ip(self.initial_advertised_ip);
        let registry = CatalogWriter::new(
            core,
            gossip.handle,
            gossip.suspend_detector,
            deriver,
            outputs,
        );

        // The writer is not one of the agent's tracked tasks. It ends when the last sender of its
        // commands is dropped, which happens after the leave messages have been sent.
        sys::task::spawn(registry.run(WriterReceivers {
            local_rx,
            gossip_rx: gossip.events_rx,
            drain_rx,
            host_drain_rx,
            hold_rx,
            routing_rx,
            commands_rx,
            routed_rx,
            host_rx: self.host_tx.subscribe(),
        }));
        CatalogWriterHandle {
            commands_tx,
            drain_tx,
            host_drain_tx,
            hold_tx,
            routing_tx,
            drains_written_rx,
            routed_tx,
            counters,
            departures,
            homes,
        }
    }

    fn start_homes_replicator(
        &self,
        views_rx: watch::Receiver<Arc<RoutingView>>,
        gossip: &RunningGossip,
        stored: &StateFromPreviousRun,
    ) -> HomesReplicator {
        let replicator = HomesReplicator::new(
            gossip.handle.clone(),
            views_rx,
            self.host_tx.clone(),
            stored.directory.clone(),
            stored.homes.clone(),
        );
        let handler_state = replicator.clone();
        let handler = move |query| Some(handler_state.respond(&query));
        gossip.responder.add_handler(handler);
        sys::task::spawn_tracked(
            &self.tasks,
            replicator
                .clone()
                .run_sync(rand::random(), self.shutdown.clone()),
        );
        self.finish_clone_check(
            gossip.clone_query.clone(),
            gossip.handle.clone(),
            replicator.clone(),
            stored,
        );
        replicator
    }

    fn start_departed_host_sync(
        &self,
        departures: &DepartedHostsSync,
        gossip: &RunningGossip,
        stored: &StateFromPreviousRun,
    ) {
        let handler_state = departures.clone();
        let handler = move |query| handler_state.respond(query);
        gossip.responder.add_handler(handler);
        let trust_rx = gossip.keys.as_ref().map(|keys| keys.subscribe());
        let is_expelled = move |name: &str| {
            trust_rx
                .as_ref()
                .is_some_and(|trust_rx| trust_rx.borrow().roster.is_expelled_name(name))
        };
        self.spawn_until_shutdown(
            cluster_state::departures::silent_host_evidence::probe_silent_hosts(
                departures.clone(),
                is_expelled,
            ),
        );
        let (directory, shutdown) = (stored.directory.clone(), self.shutdown.clone());
        sys::task::spawn_tracked(
            &self.tasks,
            departures
                .clone()
                .run_sync(directory, rand::random(), shutdown),
        );
    }
}
