//! Start-up of the check whether this machine is a [clone](cloned_machine) of a data home (a host
//! that holds a stateful service's data).

use std::net::SocketAddr;

use cluster_state::{
    data_homes::{
        HomesReplicator,
        cloned_machine::{self, ClonedMachineQuery},
    },
    peer_query::QueryResponder,
};
use memberlist::Handle;
use tokio::sync::watch;

use super::{Agent, stored_state::StateFromPreviousRun};

impl Agent {
    /// Checks whether this machine is a clone of another host, and returns the preliminary result.
    /// It uses only what is known before this host joins the cluster. Also starts responding to
    /// other hosts' clone checks.
    pub(super) async fn start_clone_check(
        &self,
        gossip: &Handle,
        responder: &QueryResponder,
        stored: &StateFromPreviousRun,
    ) -> ClonedMachineQuery {
        let mut query = ClonedMachineQuery {
            name: self.config.node_name.clone(),
            address: self.advertised_ip(),
            is_clone: stored.homes.scope.is_clone,
        };
        if let Some(former) = original_address(gossip, stored).filter(|_| !query.is_clone) {
            query.is_clone = query.original_responds_at(gossip, former).await;
        }
        let (clones_tx, clones_rx) = watch::channel(None);
        self.spawn_until_shutdown(cloned_machine::report_clones(clones_rx));
        let handler_state = query.clone();
        responder.add_handler(move |other| Some(handler_state.detect_clone(other, &clones_tx)));
        query
    }

    /// Finishes the clone check in a background task, and stores its result. If this machine may be
    /// a clone, the task keeps looking for the original host for a limited time.
    pub(super) fn finish_clone_check(
        &self,
        query: ClonedMachineQuery,
        gossip: Handle,
        replicator: HomesReplicator,
        stored: &StateFromPreviousRun,
    ) {
        let (former, clone_detected) = (
            original_address(&gossip, stored),
            self.clone_detected.clone(),
        );
        let members = stored
            .members
            .lost_members()
            .iter()
            .map(|member| member.addr)
            .collect();
        self.spawn_until_shutdown(async move {
            if query.is_clone {
                replicator.store_clone_check_result(true).await;
                query.report_self_as_clone(gossip, members).await;
            } else if let Some(former) = former {
                let is_clone = query.wait_for_original_at(&gossip, former).await;
                replicator.store_clone_check_result(is_clone).await;
                if is_clone {
                    clone_detected.cancel();
                }
            }
        });
    }
}

/// Returns the gossip address of the host from which this machine may have been cloned. The port is
/// this machine's own gossip port, because a clone has the same settings as its original.
fn original_address(gossip: &Handle, stored: &StateFromPreviousRun) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        stored.homes.scope.former_address?,
        gossip.local_addr().port(),
    ))
}
