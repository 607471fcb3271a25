//! Start-up of the check whether this machine is a [clone](machine_copy) of a data home (a host
//! that holds a stateful service's data).

use std::net::SocketAddr;

use cluster_state::{
    data_homes::{
        HomeManager,
        machine_copy::{self, ClonedMachineQuery},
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
    pub(super) async fn start_machine_clone_check(
        &self,
        gossip: &Handle,
        responder: &QueryResponder,
        stored: &StateFromPreviousRun,
    ) -> ClonedMachineQuery {
        let mut own = ClonedMachineQuery {
            name: self.config.node_name.clone(),
            address: self.advertised_ip(),
            is_copy: stored.homes.origin.is_copy,
        };
        if let Some(former) = clone_source_gossip_address(gossip, stored).filter(|_| !own.is_copy) {
            own.is_copy = own.original_machine_responds_at(gossip, former).await;
        }
        let (copies_tx, copies_rx) = watch::channel(None);
        self.spawn_until_shutdown(machine_copy::report_cloned_machine_problems(copies_rx));
        let handler_state = own.clone();
        responder.add_handler(move |other| {
            Some(handler_state.is_original_and_report_clone(other, &copies_tx))
        });
        own
    }

    /// Finishes the clone check in a background task, and stores its result. If this machine may be
    /// a clone, the task keeps looking for the original host for a limited time.
    pub(super) fn finish_machine_clone_check(
        &self,
        own: ClonedMachineQuery,
        gossip: Handle,
        home_manager: HomeManager,
        stored: &StateFromPreviousRun,
    ) {
        let (former, found) = (
            clone_source_gossip_address(&gossip, stored),
            self.clone_detected.clone(),
        );
        let members = stored
            .members
            .lost_members()
            .iter()
            .map(|member| member.addr)
            .collect();
        self.spawn_until_shutdown(async move {
            if own.is_copy {
                home_manager.store_clone_check_result(true).await;
                own.keep_reporting_self_as_clone(gossip, members).await;
            } else if let Some(former) = former {
                let is_copy = own.wait_for_original_machine_at(&gossip, former).await;
                home_manager.store_clone_check_result(is_copy).await;
                if is_copy {
                    found.cancel();
                }
            }
        });
    }
}

/// Returns the gossip address of the host from which this machine may have been cloned. The port is
/// this machine's own gossip port, because a clone has the same settings as its original.
fn clone_source_gossip_address(
    gossip: &Handle,
    stored: &StateFromPreviousRun,
) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        stored.homes.origin.former_address?,
        gossip.local_addr().port(),
    ))
}
