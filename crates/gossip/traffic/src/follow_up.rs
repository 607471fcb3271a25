//! A second traffic query, which fetches per-instance stats for the services that have errors.
//!
//! To keep responses short, a host includes per-instance stats only for services for which it has
//! seen errors itself. Without the second query, the summary would lack the successful calls of the
//! other hosts, and make the instances look worse than they are.

use std::collections::BTreeSet;

use memberlist::Member;

use crate::{
    ClusterTrafficCollector, TrafficQuery, collect::PeerResponses, hour::TrafficHistory,
    report::HostTrafficReport, table::ServiceTrafficRow,
};

impl ClusterTrafficCollector {
    /// Queries again those peers whose responses lack per-instance stats for a service that has
    /// errors. Returns the new query, and the responses of all peers.
    pub(crate) async fn query_instance_stats(
        &self,
        from: &str,
        history: &TrafficHistory,
        query: TrafficQuery,
        peers: PeerResponses,
    ) -> (TrafficQuery, PeerResponses) {
        if query.service.is_some() {
            return (query, peers);
        }
        let history = history.clone();
        let planning = sys::task::run_blocking_work(move || {
            let (query, members) = plan_follow_up(&history, query, &peers);
            (query, members, peers)
        });
        let (query, members, mut peers) = planning.await;
        for (member, response) in self.query_members(from, &query, members).await {
            let first = peers.iter_mut().find(|(peer, _)| peer.name == member.name);
            if let (Some(first), Ok(response)) = (first, response) {
                first.1 = Ok(response);
            }
        }
        (query, peers)
    }
}

/// Returns the follow-up query and the members to send it to.
fn plan_follow_up(
    history: &TrafficHistory,
    mut query: TrafficQuery,
    peers: &PeerResponses,
) -> (TrafficQuery, Vec<Member>) {
    let reports = Vec::from_iter(peers.iter().filter_map(|(member, response)| {
        let report: HostTrafficReport = sys::json::decode(response.as_ref().ok()?.get()).ok()?;
        Some((member, report.services))
    }));
    let own = history.report(&query).services;
    let rows = reports.iter().flat_map(|(_, rows)| rows).chain(&own);
    let with_errors = rows.filter(|row| row.has_errors());
    query.instances_of = BTreeSet::from_iter(with_errors.map(|row| row.name.clone()));
    let incomplete = reports
        .iter()
        .filter(|(_, rows)| rows.iter().any(|row| needs_instance_follow_up(row, &query)));
    let members = incomplete.map(|(member, _)| (*member).clone()).collect();
    (query, members)
}

fn needs_instance_follow_up(row: &ServiceTrafficRow, query: &TrafficQuery) -> bool {
    !row.callers.is_empty() && !row.has_errors() && query.instances_of.contains(&row.name)
}
