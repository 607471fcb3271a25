//! Start-up of the test whether this machine is a [copy](machine_copy) of a home.

use std::net::SocketAddr;

use cluster_state::{
    data_homes::{
        HomeKeeper,
        machine_copy::{self, Namesake},
    },
    peer_query::QueryResponder,
};
use memberlist::Handle;
use tokio::sync::watch;

use super::{Agent, stored_state::StoredState};

impl Agent {
    /// Returns whether this machine is a copy, as far as that is known before the join, and answers the same question of others.
    pub(super) async fn start_copy_test(
        &self,
        gossip: &Handle,
        responder: &QueryResponder,
        stored: &StoredState,
    ) -> Namesake {
        let mut own = Namesake {
            name: self.config.node_name.clone(),
            address: self.advertised(),
            is_copy: stored.homes.origin.is_copy,
        };
        if let Some(former) = former_address(gossip, stored).filter(|_| !own.is_copy) {
            own.is_copy = own.has_original_at(gossip, former).await;
        }
        let (copies_tx, copies_rx) = watch::channel(None);
        self.spawn(machine_copy::report(copies_rx));
        let answering = own.clone();
        responder.start(move |other| Some(answering.answer(other, &copies_tx)));
        own
    }

    /// Stores the result of the test, which may take its time of probation.
    pub(super) fn finish_copy_test(
        &self,
        own: Namesake,
        gossip: Handle,
        keeper: HomeKeeper,
        stored: &StoredState,
    ) {
        let (former, found) = (former_address(&gossip, stored), self.found_original.clone());
        let members = stored
            .members
            .lost()
            .iter()
            .map(|member| member.addr)
            .collect();
        self.spawn(async move {
            if own.is_copy {
                keeper.end_probation(true).await;
                own.notify(gossip, members).await;
            } else if let Some(former) = former {
                let is_copy = own.awaits_original_at(&gossip, former).await;
                keeper.end_probation(is_copy).await;
                if is_copy {
                    found.cancel();
                }
            }
        });
    }
}

/// A copy has the settings of its original, and so its port.
fn former_address(gossip: &Handle, stored: &StoredState) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        stored.homes.origin.former_address?,
        gossip.local_addr().port(),
    ))
}
