//! Collects the problems of the whole cluster with one query to each member. No host does any work
//! until a client asks.
//!
//! Submodules:
//!
//! - `host_report`: one member's response to the query
//! - `merge`: builds the API response from the members' reports
//! - `left_hosts`: hosts that have left with the last instances of a service
//! - `releases`: checks whether the hosts of a service run the same image and revision
//! - `deploy_warnings`: unfinished deploys, and services that are not running
//! - `dropped_hosts`: hosts that a project no longer uses

mod deploy_warnings;
mod dropped_hosts;

mod host_report;
mod left_hosts;
mod merge;
mod versions;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use cluster_state::{
    member_meta,
    peer_query::{self, QueryTopic},
};
use deploy_state::{DEPLOY_QUERY_TIMEOUT, DeployStore, STATUS_QUERY_TIMEOUT, ServiceStatus};
use docker::DockerClient;
use futures_util::future::join_all;
use memberlist::Handle;
use problem::Problem;
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use sys::files::state_file::StateDirectory;
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};
use traffic::{ClusterTrafficCollector, TrafficQuery};

use self::{
    host_report::HostProblemReport, left_hosts::LeftHost, merge::HostReportResponse,
    versions::ServiceVersion,
};
use crate::{
    explain::DockerSettings,
    redaction::ClientTrustLevel,
    schema::{ClusterProblems, encode},
};

/// How long to wait for another member to respond to a query for its problems.
const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of services whose deploy status a host includes in its report. Services that
/// differ from their last deploy take priority.
const REPORTED_STATUSES_MAX: usize = 256;
/// How long the merged list of problems is cached, per host in the cluster.
///
/// Each refresh queries every member. Scaling the cache time with the cluster's size therefore
/// keeps the rate of queries constant, however many clients or hosts there are.
const CACHE_TTL_PER_HOST: Duration = Duration::from_millis(40);

/// Query for another agent's [`HostProblemReport`].
#[derive(Debug, Serialize, Deserialize)]
pub struct HostReportQuery {
    /// Maximum number of problems in the response.
    problems: usize,
    /// If set, requests only the deploy status of this project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    project: Option<String>,
}

impl peer_query::PeerQuery for HostReportQuery {
    const TOPIC: QueryTopic = QueryTopic::Problems;
    const TIMEOUT: Duration = MEMBER_RESPONSE_TIMEOUT;
    type Response = HostProblemReport;
}

/// Queries the other members for their problems, and responds to their queries.
#[derive(Debug)]
pub struct ClusterProblemCollector {
    gossip: Handle,
    views_rx: watch::Receiver<Arc<RoutingView>>,
    pub deploys: DeployStore,
    /// The cached response body and its expiry time.
    latest: Mutex<Option<(String, Instant)>>,
}

impl ClusterProblemCollector {
    /// Creates the collector, and loads the deploy records that earlier agent processes saved.
    pub async fn with_saved_deploy_records(
        gossip: Handle,
        views_rx: watch::Receiver<Arc<RoutingView>>,
        daemon: Option<DockerSettings>,
        directory: StateDirectory,
    ) -> Self {
        let docker = daemon.map(|daemon| DockerClient::new(daemon.endpoint, daemon.resolver));
        Self {
            gossip,
            deploys: DeployStore::load(views_rx.clone(), docker, directory).await,
            views_rx,
            latest: Mutex::default(),
        }
    }

    /// Returns this host's report. A problem whose details may contain a secret is reduced to its
    /// headline.
    pub async fn build_local_host_report(&self, query: &HostReportQuery) -> HostProblemReport {
        let project = query.project.as_deref();
        let images = async {
            if project.is_some() {
                None
            } else {
                self.deploys.running_images().await
            }
        };
        let (images, statuses) = tokio::join!(
            images,
            self.deploys
                .compare_with_containers(project, STATUS_QUERY_TIMEOUT)
        );
        let records = self.deploys.records().await;
        let versions = images.zip(statuses.as_ref()).map(|(images, statuses)| {
            images
                .into_iter()
                .map(|image| ServiceVersion::new(image, &records, statuses))
                .collect()
        });
        let mut statuses = statuses.unwrap_or_default();
        statuses.sort_by_key(|status| status.difference.is_none() && status.warning.is_none());
        statuses.truncate(REPORTED_STATUSES_MAX);
        let problems = problem::current_problems()
            .into_iter()
            .take(query.problems.min(merge::PROBLEMS_PER_HOST_MAX));
        let conceal = |problem: Problem| match problem.headline {
            Some(_) => ClientTrustLevel::Anonymous
                .redact_problem(problem)
                .with_remedy("to see the cause and the fix")
                .with_command("sidecar doctor"),
            None => problem,
        };
        HostProblemReport {
            problems: problems.map(conceal).collect(),
            versions,
            statuses,
            projects: self.deploys.project_hosts(project).await,
        }
    }

    /// Returns the JSON of [`ClusterProblems`].
    pub(crate) async fn cached_problems_json(&self, traffic: &ClusterTrafficCollector) -> String {
        let mut latest = self.latest.lock().await;
        if let Some((document, _)) = latest.as_ref().filter(|(_, end)| Instant::now() < *end) {
            return document.clone();
        }
        let ((mut problems, hosts), left) = tokio::join!(
            self.collect_and_merge_reports(),
            self.left_host_problems(traffic)
        );
        problems.problems.extend(left.into_iter().map(Into::into));
        let document = encode(&problems);
        *latest = Some((
            document.clone(),
            Instant::now() + CACHE_TTL_PER_HOST.mul_f64(hosts as f64),
        ));
        document
    }

    async fn left_host_problems(&self, traffic: &ClusterTrafficCollector) -> Vec<Problem> {
        let view = self.views_rx.borrow().clone();
        let hosts = LeftHost::find_all(&view);
        if hosts.is_empty() {
            return Vec::new();
        }
        let calls = |seconds| {
            Box::pin(traffic.collect_summary(&view.catalog, TrafficQuery::new(seconds, None)))
        };
        let (minute, hour) = tokio::join!(calls(60), calls(3600));
        let called = left_hosts::called_services(&minute, &hour);
        hosts.iter().map(|host| host.problem(&called)).collect()
    }

    /// Queries all members and merges their reports. Also returns the number of hosts.
    async fn collect_and_merge_reports(&self) -> (ClusterProblems, usize) {
        let own_name = self.views_rx.borrow().catalog.hostname.to_string();
        let mut members = self.gossip.members();
        members.retain(|member| member.name != own_name && member_meta::is_agent(&member.meta));

        let query = HostReportQuery {
            problems: merge::PROBLEMS_PER_HOST_MAX,
            project: None,
        };
        let (own, others) = tokio::join!(
            self.build_local_host_report(&query),
            peer_query::query_members(&self.gossip, &own_name, members, &query)
        );
        let mut responses = vec![(own_name.clone(), HostReportResponse::Report(own))];
        for (member, result) in others {
            let response = result.map_or(HostReportResponse::Silent, HostReportResponse::Report);
            let place = responses.partition_point(|(name, _)| *name < member.name);
            responses.insert(place, (member.name, response));
        }
        (
            merge::merge_reports(&responses, &own_name, SystemTime::now().into()),
            responses.len(),
        )
    }

    /// Returns the deploy status of a project's services on this host. With `asks_peers`, also
    /// includes the statuses from the other hosts of the project's last deploy, as far as they
    /// respond. Returns `None` if the local Docker daemon does not respond.
    pub(crate) async fn project_deploy_status(
        &self,
        project: &str,
        asks_peers: bool,
    ) -> Option<Vec<ServiceStatus>> {
        let peers = async {
            if asks_peers {
                self.query_project_peers(project).await
            } else {
                Vec::new()
            }
        };
        let (own, peers) = tokio::join!(
            self.deploys
                .compare_with_containers(Some(project), DEPLOY_QUERY_TIMEOUT),
            peers
        );
        let of_peers = peers.into_iter().flat_map(|(_, report)| report.statuses);
        Some(own?.into_iter().chain(of_peers).collect())
    }

    /// Returns, for each service deployed to this host, how its containers compare with its last
    /// deploy. Projects that no longer use this host are left out.
    ///
    /// A project without a running container here may have been moved off this host. To find out,
    /// the function asks the project's other hosts.
    pub(crate) async fn local_deploy_statuses(&self) -> Vec<ServiceStatus> {
        let statuses = self
            .deploys
            .compare_with_containers(None, STATUS_QUERY_TIMEOUT)
            .await;
        let own = HostProblemReport {
            statuses: statuses.unwrap_or_default(),
            projects: self.deploys.project_hosts(None).await,
            ..HostProblemReport::default()
        };
        let missing = own.statuses.iter().filter(|status| {
            status.settled_difference().is_some()
                && dropped_hosts::runs_no_container(status, &own.statuses)
        });
        let projects = BTreeSet::from_iter(missing.map(|status| status.project.as_str()));
        let asked = Vec::from_iter(
            projects
                .into_iter()
                .map(|name| self.query_project_peers(name)),
        );
        let peers = Vec::from_iter(join_all(asked).await.into_iter().flatten());
        let own_name = self.views_rx.borrow().catalog.hostname.to_string();
        let mut reports = Vec::from_iter(peers.iter().map(|(host, report)| (&**host, report)));
        reports.push((&own_name, &own));
        let current = dropped_hosts::current_statuses(&own, &reports);
        current.into_iter().cloned().collect()
    }

    /// Queries the other hosts of a project's last deploy. Returns the name and report of each one
    /// that responds.
    async fn query_project_peers(&self, project: &str) -> Vec<(String, HostProblemReport)> {
        let own_name = self.views_rx.borrow().catalog.hostname.to_string();
        let known = self.deploys.project_hosts(Some(project)).await.pop();
        let hosts = known.unwrap_or_default().of_last_deploy;
        let mut members = self.gossip.members();
        members.retain(|member| member.name != own_name && hosts.contains(&member.name));
        let query = HostReportQuery {
            problems: 0,
            project: Some(project.to_owned()),
        };
        let responses = peer_query::query_members(&self.gossip, &own_name, members, &query).await;
        responses
            .into_iter()
            .filter_map(|(member, report)| Some((member.name, report.ok()?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use sys::release_fixtures::{assert_messages_round_trip, recorded_gossip_messages};

    use super::*;

    #[test]
    fn messages_of_releases_are_read_and_written_whole() {
        assert_messages_round_trip::<HostReportQuery>(recorded_gossip_messages(
            "problems-question",
        ));
        assert_messages_round_trip::<HostProblemReport>(recorded_gossip_messages(
            "problems-answer",
        ));
    }
}
