//! Serves guests' connections on a member.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use catalog::Fingerprint;
use keys::{
    guest_connection::IncomingGuest, peer_connection::PeerConnection, roster::Guest,
    store::KeyStore, trust::TrustRejection,
};
use memberlist::Handle;
use routes::RoutingView;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tracing::debug;
use traffic::{GuestServiceCalls, HostTrafficHandle};

use crate::{
    delta_encoder::DeltaEncoder,
    messages::{
        ClusterStateDelta, FULL_UPDATE_TIMEOUT, GUEST_HEARTBEAT_INTERVAL, GuestHeartbeat,
        GuestInvitationInfo, SERVICES_PER_REPORT_MAX,
    },
};

/// Maximum number of guest connections on one member. Further guests connect to other members.
pub const GUEST_CONNECTIONS_MAX: usize = 1024;
/// Guest connections may use at most the agent's file descriptor limit divided by this number.
const FD_LIMIT_SHARE_DIVISOR: usize = 4;
/// Timeout for sending the hello message, which fits into any socket buffer.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a report after which a guest counts as gone. It includes [`FULL_UPDATE_TIMEOUT`],
/// because the guest may be busy receiving all records.
const IDLE_TIMEOUT: Duration = FULL_UPDATE_TIMEOUT.saturating_add(GUEST_HEARTBEAT_INTERVAL);
/// Maximum size of a guest's heartbeat or traffic report, in bytes.
const GUEST_REPORT_BYTES_MAX: usize = 256 << 10;

/// Serves guests on a member: sends them catalog updates and receives their traffic reports.
#[derive(Debug, Clone)]
pub struct GuestServer {
    /// The key store, which has the invitations.
    pub store: Arc<KeyStore>,
    /// Gossip handle, which provides the members.
    pub gossip: Handle,
    /// The published view, which contains the catalog.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// Whether this host's catalog is current.
    pub is_current_rx: watch::Receiver<bool>,
    /// Records the call counts that guests report.
    pub traffic: HostTrafficHandle,
}

impl GuestServer {
    /// Serves each guest that arrives on `guests_rx`, until that channel is closed.
    pub async fn run(self, mut guests_rx: mpsc::Receiver<IncomingGuest>) {
        let connections_max = GUEST_CONNECTIONS_MAX
            .min(sys::process::descriptors::open_files_limit() / FD_LIMIT_SHARE_DIVISOR);
        let mut tasks = JoinSet::new();
        while let Some(incoming) = guests_rx.recv().await {
            while tasks.try_join_next().is_some() {}
            let (server, has_capacity) = (self.clone(), tasks.len() < connections_max);
            sys::task::spawn_in_join_set(&mut tasks, async move {
                let guest = incoming.fingerprint();
                if let Err(error) = server.handle_incoming_guest(incoming, has_capacity).await {
                    debug!(guest = guest.to_short_hex(), %error, "the call of a guest has ended");
                }
            });
        }
    }

    /// Whether the catalog of this host is complete and current.
    fn is_catalog_current(&self) -> bool {
        self.views_rx.borrow().is_routing && *self.is_current_rx.borrow()
    }

    async fn handle_incoming_guest(
        self,
        incoming: IncomingGuest,
        has_capacity: bool,
    ) -> io::Result<()> {
        let hello = incoming.send_hello(&self.store, has_capacity && self.is_catalog_current());
        let Some(mut connection) = timeout(HELLO_TIMEOUT, hello).await?? else {
            return Ok(());
        };
        let rejection = Some(self.serve(&mut connection).await?);
        send(
            &mut connection,
            &ClusterStateDelta {
                rejection,
                ..ClusterStateDelta::default()
            },
        )
        .await
    }

    /// Looks up the guest, and checks that this host may still serve it.
    fn authorize(&self, guest: Fingerprint) -> Result<Guest, TrustRejection> {
        let guest = self.store.authorize_guest(guest)?;
        self.is_catalog_current()
            .then_some(guest)
            .ok_or(TrustRejection::NotServing)
    }

    /// Sends updates and receives reports until this host rejects the guest.
    async fn serve(mut self, connection: &mut PeerConnection) -> io::Result<TrustRejection> {
        let (mut trust_rx, mut members_rx) = (self.store.subscribe(), self.gossip.watch_members());
        let guest = match self.authorize(connection.peer) {
            Ok(guest) => guest,
            Err(rejection) => return Ok(rejection),
        };
        let traffic = self.traffic.recorder_for_guest(guest.name.clone());
        let mut encoder = DeltaEncoder::new(GuestInvitationInfo {
            name: guest.name.clone(),
            until: guest.access.until,
            only: guest.access.only.clone(),
            cluster_name: self.views_rx.borrow().catalog.cluster_name.to_string(),
        });
        let (mut is_reply_due, mut heard) = (false, Instant::now());
        loop {
            // The guest is authorised again after each of its periodic reports, so no timer is
            // needed to notice that its invitation has expired.
            if let Err(rejection) = self.authorize(connection.peer) {
                return Ok(rejection);
            }
            let view = self.views_rx.borrow_and_update().clone();
            let members = members_rx.borrow_and_update().clone();
            let update = encoder.next_update(&view.catalog, &members, &view.host);
            drop(view);
            if is_reply_due || !update.is_empty() {
                send(connection, &update).await?;
            }
            is_reply_due = false;
            tokio::select! {
                biased;
                report = connection.receive_up_to::<GuestHeartbeat>(GUEST_REPORT_BYTES_MAX) => {
                    if let Some(calls) = report?.calls {
                        traffic.record_report(&self.retain_allowed_calls(calls, &guest));
                    }
                    (is_reply_due, heard) = (true, Instant::now());
                }
                () = sleep_until(heard + IDLE_TIMEOUT) => return Err(io::ErrorKind::TimedOut.into()),
                Ok(()) = self.views_rx.changed() => {}
                Ok(()) = members_rx.changed() => {}
                Ok(()) = trust_rx.changed() => {}
            }
        }
    }

    /// Keeps only calls to services that the guest may use, so that it cannot add arbitrary names
    /// to the cluster's traffic stats.
    fn retain_allowed_calls(
        &self,
        mut calls: Vec<GuestServiceCalls>,
        guest: &Guest,
    ) -> Vec<GuestServiceCalls> {
        let catalog = self.views_rx.borrow().catalog.clone();
        let allowed = catalog
            .instances()
            .filter(|record| guest.access.only.allows_instance(record));
        let names = BTreeSet::from_iter(allowed.map(|record| &*record.name));
        calls.truncate(SERVICES_PER_REPORT_MAX);
        calls.retain(|calls| names.contains(&*calls.service));
        calls
    }
}

async fn send(connection: &mut PeerConnection, update: &ClusterStateDelta) -> io::Result<()> {
    timeout(FULL_UPDATE_TIMEOUT, connection.send(update)).await?
}
