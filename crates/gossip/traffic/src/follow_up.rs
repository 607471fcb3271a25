//! Follow-up query for the instances of services with errors.
//!
//! To keep responses short, a host includes instances only for services for which it has seen
//! errors itself. The sum would then lack the other hosts' successful calls, and make the instances
//! look worse than they are.

use std::collections::BTreeSet;

use memberlist::Member;

use crate::{
    ClusterTraffic, TrafficQuery, collect::PeerResponses, hour::TrafficHistory, report::HostReport,
    table::ServiceRow,
};

impl ClusterTraffic {
    /// Repeats the query to the peers whose responses lack the instances of a service with errors.
    /// Returns the new query, and all responses.
    pub(crate) async fn follow_up(
        &self,
        from: &str,
        hour: &TrafficHistory,
        question: TrafficQuery,
        peers: PeerResponses,
    ) -> (TrafficQuery, PeerResponses) {
        if question.service.is_some() {
            return (question, peers);
        }
        let hour = hour.clone();
        let planning = sys::task::run_blocking_work(move || {
            let (question, members) = plan_follow_up(&hour, question, &peers);
            (question, members, peers)
        });
        let (question, members, mut peers) = planning.await;
        for (member, answer) in self.ask_members(from, &question, members).await {
            let first = peers.iter_mut().find(|(peer, _)| peer.name == member.name);
            if let (Some(first), Ok(answer)) = (first, answer) {
                first.1 = Ok(answer);
            }
        }
        (question, peers)
    }
}

/// Returns the follow-up query and the members to send it to.
fn plan_follow_up(
    hour: &TrafficHistory,
    mut question: TrafficQuery,
    peers: &PeerResponses,
) -> (TrafficQuery, Vec<Member>) {
    let reports = Vec::from_iter(peers.iter().filter_map(|(member, answer)| {
        let report: HostReport = sys::json::decode(answer.as_ref().ok()?.get()).ok()?;
        Some((member, report.services))
    }));
    let own = hour.report(&question).services;
    let rows = reports.iter().flat_map(|(_, rows)| rows).chain(&own);
    let with_errors = rows.filter(|row| row.has_errors());
    question.instances_of = BTreeSet::from_iter(with_errors.map(|row| row.name.clone()));
    let incomplete = reports
        .iter()
        .filter(|(_, rows)| rows.iter().any(|row| lacks_instances(row, &question)));
    let members = incomplete.map(|(member, _)| (*member).clone()).collect();
    (question, members)
}

fn lacks_instances(row: &ServiceRow, question: &TrafficQuery) -> bool {
    !row.callers.is_empty() && !row.has_errors() && question.instances_of.contains(&row.name)
}
