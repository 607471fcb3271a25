//! This host's copy of the homes table: shares it with peers, merges theirs, and records decisions.
//! Pure.

use std::{mem, net::IpAddr, sync::Arc, time::Duration};

use catalog::{HomeDecisionMetadata, HomeError, HomeReason, Homes};
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::{
    homes_file::{HomesTableScope, StoredHomes},
    observation::DataHomesClusterSnapshot,
};
use crate::peer_query::{self, QueryTopic};

/// Timeout for a peer's response. It is shorter than the time that a starting agent waits for the
/// homes table, so that one unresponsive member does not hide the other members' responses.
const HOMES_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Query that compares homes tables by digest. The first JSON key selects the [`QueryTopic`].
#[derive(Debug, Serialize, Deserialize)]
pub struct HomesQuery {
    pub(super) homes_digest: u64,
    /// The sender's table, if the peer lacks part of it.
    pub homes: Option<Homes>,
}

impl peer_query::PeerQuery for HomesQuery {
    const TOPIC: QueryTopic = QueryTopic::Homes;
    const TIMEOUT: Duration = HOMES_QUERY_TIMEOUT;
    type Response = HomesResponse;
}

/// A peer's response to a [`HomesQuery`].
#[derive(Debug, Serialize, Deserialize)]
pub struct HomesResponse {
    /// The peer's table, if its digest differs from the one in the query.
    pub homes: Option<Homes>,
}

/// A decision about which host holds a service's data (its home).
#[derive(Debug)]
pub struct DataHomeChange {
    /// The service's name, such as `shop/db`.
    pub service: String,
    /// The host that now holds the service's data; `None` to record that no host does.
    pub host: Option<String>,
    /// Why the decision was made.
    pub reason: HomeReason,
    /// Address of the machine that requested the decision; `None` for a local request.
    pub client: Option<IpAddr>,
}

/// The table of data homes (which host holds each service's data), with the host and the cluster
/// for which it is valid.
#[derive(Debug)]
pub struct DataHomesTable {
    homes: Arc<Homes>,
    pub(super) scope: HomesTableScope,
}

impl DataHomesTable {
    /// Creates the table from what the previous agent process stored.
    pub fn new(StoredHomes { homes, scope }: StoredHomes) -> Self {
        Self {
            homes: Arc::new(homes),
            scope,
        }
    }

    /// Returns the homes table. Every change replaces the `Arc`, and the caller must then publish
    /// and store the new table.
    pub fn homes(&self) -> &Arc<Homes> {
        &self.homes
    }

    /// Returns the new contents of the homes file, with `address` as this host's address. Returns
    /// `None` if `stored` is up to date or the table is empty.
    pub fn contents_if_changed(
        &self,
        stored: &StoredHomes,
        address: Option<IpAddr>,
    ) -> Option<StoredHomes> {
        let scope = HomesTableScope {
            address: self.scope.former_address.or(address),
            ..self.scope.clone()
        };
        let is_stored = *self.homes == stored.homes && scope == stored.scope;
        if self.homes.is_empty() || is_stored {
            return None;
        }
        let homes = Homes::clone(&self.homes);
        Some(StoredHomes { homes, scope })
    }

    /// Responds to another agent's query, after merging the table that it contains, if any.
    pub fn handle_query(
        &mut self,
        query: &HomesQuery,
        context: &DataHomesClusterSnapshot,
    ) -> HomesResponse {
        if let Some(theirs) = &query.homes {
            self.merge_peer_table(theirs, context);
        }
        let own = self.table_to_share(context);
        let homes = (own.digest() != query.homes_digest).then(|| Homes::clone(&own));
        HomesResponse { homes }
    }

    /// Returns the table to share with peers. A host that has moved here from another cluster
    /// shares an empty table until it has received its new peers' table.
    pub(super) fn table_to_share(&self, context: &DataHomesClusterSnapshot) -> Arc<Homes> {
        if self.scope.cluster == context.cluster_id() {
            self.homes.clone()
        } else {
            Arc::default()
        }
    }

    /// Merges a peer's table into the local one. If this host has moved here from another cluster,
    /// the peer's table replaces the local one instead.
    pub(super) fn merge_peer_table(&mut self, theirs: &Homes, context: &DataHomesClusterSnapshot) {
        let (mut homes, cluster) = (Homes::clone(&self.homes), context.cluster_id());
        if self.scope.cluster == cluster {
            homes.merge(theirs);
        } else {
            homes.merge_on_cluster_join(theirs);
        }
        self.scope.cluster = cluster;
        self.replace(homes);
    }

    pub(super) fn record_decision(
        &mut self,
        change: &DataHomeChange,
        context: &DataHomesClusterSnapshot,
    ) -> Result<(), HomeError> {
        if self.homes.is_empty() {
            self.scope.cluster = context.cluster_id();
        }
        let by = match change.client {
            Some(client) => format!("{client} through {}", context.hostname()),
            None => context.hostname().to_owned(),
        };
        let occasion = HomeDecisionMetadata {
            by: &by,
            reason: change.reason,
            now: context.now.wall,
            members: context.members.len(),
        };
        let mut homes = Homes::clone(&self.homes);
        homes.record_decision(&change.service, change.host.as_deref(), occasion)?;
        self.replace(homes);
        Ok(())
    }

    fn replace(&mut self, homes: Homes) {
        if homes != *self.homes {
            log_changes(&self.homes, &homes);
            self.homes = Arc::new(homes);
        }
    }

    /// Records the data homes that can be determined without an operator.
    pub(super) fn record_inferred_homes(&mut self, context: &DataHomesClusterSnapshot) {
        self.apply_host_rename(context);

        self.record_missing_homes(context);
    }

    /// Records `host` as the home of `service`. Does nothing if the table is full; other code
    /// reports a full table as a problem. A service that is already in the table always fits.
    fn record_home_unless_full(
        &mut self,
        service: String,
        host: String,
        reason: HomeReason,
        context: &DataHomesClusterSnapshot,
    ) {
        let change = DataHomeChange {
            service,
            host: Some(host),
            reason,
            client: None,
        };
        let _ = self.record_decision(&change, context);
    }

    /// After this host is renamed, updates the entries that name it as a service's home, since its
    /// volumes stay with it.
    fn apply_host_rename(&mut self, context: &DataHomesClusterSnapshot) {
        let own = context.hostname();
        let former = mem::replace(&mut self.scope.host, own.to_owned());
        let former_name_owner = context.member(&former);
        if former == own
            || former_name_owner.is_some_and(|other| Some(other.addr.ip()) != context.address)
        {
            return;
        }
        let homes = self.homes.clone();
        for (service, _) in homes
            .service_host_pairs()
            .filter(|(_, host)| *host == former)
        {
            self.record_home_unless_full(
                service.to_owned(),
                own.to_owned(),
                HomeReason::Rename,
                context,
            );
        }
    }

    fn record_missing_homes(&mut self, context: &DataHomesClusterSnapshot) {
        for (service, host) in services_without_home(&context.view, &self.homes) {
            if context.member(&host).is_none() {
                continue;
            }
            let mut copies = context.view.catalog.instances();
            let has_other_copy = copies
                .any(|copy| copy.name == service && copy.hostname != host && !copy.is_tombstone());
            let reason = if has_other_copy {
                HomeReason::Oldest
            } else {
                HomeReason::FirstStart
            };
            self.record_home_unless_full(service, host, reason, context);
        }
    }
}

/// Returns the services with data that have no recorded home, each with the host that it is
/// currently routed to.
pub(super) fn services_without_home(view: &RoutingView, homes: &Homes) -> Vec<(String, String)> {
    let named = view.routes.named.iter();
    // Check the view's own homes table too. If an operator has just cleared a service's home, the
    // view's routes still name the old host, which must not be recorded again.
    let is_homeless =
        |name: &str| homes.host_of(name).is_none() && view.host.homes.host_of(name).is_none();
    named
        .filter(|(name, _)| is_homeless(name))
        .filter_map(|(name, service)| Some((name.clone(), service.home.clone()?)))
        .collect()
}

fn log_changes(before: &Homes, after: &Homes) {
    for (service, home) in after.iter() {
        let (previous, because) = (before.host_of(service), home.decision().reason);
        match home.host() {
            current if current == previous => {}
            Some(host) => info!("the home of {service} is {host}: {}", because.explanation()),
            None => info!("the home of {service} is forgotten"),
        }
    }
}
