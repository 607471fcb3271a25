//! The problems of the whole cluster, by one question to each member. Without a reader, no host does anything for it.
//!
//! - `merge`: the document, from the answers
//! - `left_hosts`: hosts that can no longer be asked, and are missed
//! - `releases`: the rule by which hosts run the same release
//! - `differences`: unfinished deploys, and services that do not run
//! - `dropped_hosts`: hosts that a project no longer uses
//! - `deploys`: this host's last deploy of each project
//! - `exits`: the last exit of each deployed container

mod differences;
mod dropped_hosts;

mod host_report;
mod left_hosts;
mod merge;
mod releases;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use cluster_state::{
    member_meta,
    peer_query::{self, Topic},
};
use deploy_state::{DEPLOY_TIMEOUT, Deploys, ENGINE_TIMEOUT, ServiceStatus};
use docker::DockerClient;
use futures_util::future::join_all;
use memberlist::{Handle, JoinErrorKind};
use problem::Problem;
use routes::View;
use serde::{Deserialize, Serialize};
use sys::files::state_file::StateDirectory;
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};

use self::{host_report::HostReport, merge::Answer, releases::Release};
use crate::{
    audience::Audience,
    explain::Engine,
    schema::{ClusterProblems, encode},
};

/// Time for a member.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of services in an answer. Those with a difference come first.
const STATUSES_MAX: usize = 256;
/// Time for each host during which readers share a document. So the rate of questions does not grow with either.
const SHARED_PER_HOST: Duration = Duration::from_millis(40);

/// Question to another agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerQuestion {
    /// Maximum number of problems in the answer.
    problems: usize,
    /// Asks only for the comparison of this project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    project: Option<String>,
}

impl peer_query::Question for PeerQuestion {
    const TOPIC: Topic = Topic::Problems;
    const TIMEOUT: Duration = ANSWER_TIMEOUT;
    type Answer = HostReport;
}

/// Asks the members, and answers them.
#[derive(Debug)]
pub struct ProblemReader {
    gossip: Handle,
    views_rx: watch::Receiver<Arc<View>>,
    pub deploys: Deploys,
    /// The latest document, and the end of its use.
    latest: Mutex<Option<(String, Instant)>>,
}

impl ProblemReader {
    /// Loads the deploys that earlier agents have noted.
    pub async fn load(
        gossip: Handle,
        views_rx: watch::Receiver<Arc<View>>,
        engine: Option<Engine>,
        directory: StateDirectory,
    ) -> Self {
        let docker = engine.map(|engine| DockerClient::new(engine.endpoint, engine.resolver));
        Self {
            gossip,
            deploys: Deploys::load(views_rx.clone(), docker, directory).await,
            views_rx,
            latest: Mutex::default(),
        }
    }

    /// Returns this host's report. Of a confidential problem, only the headline leaves its host.
    pub async fn answer(&self, question: &PeerQuestion) -> HostReport {
        let project = question.project.as_deref();
        let images = async {
            if project.is_some() {
                None
            } else {
                self.deploys.images().await
            }
        };
        let (images, statuses) =
            tokio::join!(images, self.deploys.compare(project, ENGINE_TIMEOUT));
        let records = self.deploys.records().await;
        let releases = images.zip(statuses.as_ref()).map(|(images, statuses)| {
            images
                .into_iter()
                .map(|image| Release::new(image, &records, statuses))
                .collect()
        });
        let mut statuses = statuses.unwrap_or_default();
        statuses.sort_by_key(|status| status.difference.is_none() && status.warning.is_none());
        statuses.truncate(STATUSES_MAX);
        let problems = problem::current()
            .into_iter()
            .take(question.problems.min(merge::OF_HOST_MAX));
        let conceal = |problem: Problem| match problem.headline {
            Some(_) => Audience::Anonymous
                .problem(problem)
                .fix("to see the cause and the fix")
                .run("sidecar doctor"),
            None => problem,
        };
        HostReport {
            problems: problems.map(conceal).collect(),
            releases,
            statuses,
            projects: self.deploys.project_hosts(project).await,
        }
    }

    /// Returns the JSON of [`ClusterProblems`].
    pub(crate) async fn document(&self) -> String {
        let mut latest = self.latest.lock().await;
        if let Some((document, _)) = latest.as_ref().filter(|(_, end)| Instant::now() < *end) {
            return document.clone();
        }
        let (mut problems, hosts) = self.collect().await;
        let catalog = self.views_rx.borrow().catalog.clone();
        problems
            .problems
            .extend(left_hosts::problems(&catalog).into_iter().map(Into::into));
        let document = encode(&problems);
        *latest = Some((
            document.clone(),
            Instant::now() + SHARED_PER_HOST.mul_f64(hosts as f64),
        ));
        document
    }

    /// Also returns the number of hosts.
    async fn collect(&self) -> (ClusterProblems, usize) {
        let own_name = self.views_rx.borrow().catalog.hostname.to_string();
        let mut members = self.gossip.members();
        members.retain(|member| member.name != own_name && member_meta::is_ours(&member.meta));

        let question = PeerQuestion {
            problems: merge::OF_HOST_MAX,
            project: None,
        };
        let (own, others) = tokio::join!(
            self.answer(&question),
            peer_query::ask(&self.gossip, &own_name, members, &question)
        );
        let mut answers = vec![(own_name.clone(), Answer::Report(own))];
        for (member, result) in others {
            let answer = match result {
                Ok(report) => Answer::Report(report),
                Err(error) if error.kind == JoinErrorKind::Unsupported => Answer::Unasked,
                Err(_) => Answer::Silent,
            };
            let place = answers.partition_point(|(name, _)| *name < member.name);
            answers.insert(place, (member.name, answer));
        }
        (
            merge::document(&answers, &own_name, SystemTime::now().into()),
            answers.len(),
        )
    }

    /// Compares a project on this host, and with `asks_peers` on the other hosts of its deploy that answer. Returns `None` if this
    /// host's engine does not answer.
    pub(crate) async fn compare(
        &self,
        project: &str,
        asks_peers: bool,
    ) -> Option<Vec<ServiceStatus>> {
        let peers = async {
            if asks_peers {
                self.ask_peers_of(project).await
            } else {
                Vec::new()
            }
        };
        let (own, peers) = tokio::join!(self.deploys.compare(Some(project), DEPLOY_TIMEOUT), peers);
        let of_peers = peers.into_iter().flat_map(|(_, report)| report.statuses);
        Some(own?.into_iter().chain(of_peers).collect())
    }

    /// Compares all projects on this host. Other hosts are asked only about a project of which nothing runs here, since it may
    /// have dropped this host.
    pub(crate) async fn own_statuses(&self) -> Vec<ServiceStatus> {
        let statuses = self.deploys.compare(None, ENGINE_TIMEOUT).await;
        let own = HostReport {
            statuses: statuses.unwrap_or_default(),
            projects: self.deploys.project_hosts(None).await,
            ..HostReport::default()
        };
        let missing = own.statuses.iter().filter(|status| {
            status.lasting_difference().is_some() && dropped_hosts::is_idle(status, &own.statuses)
        });
        let projects = BTreeSet::from_iter(missing.map(|status| status.project.as_str()));
        let asked = Vec::from_iter(projects.into_iter().map(|name| self.ask_peers_of(name)));
        let peers = Vec::from_iter(join_all(asked).await.into_iter().flatten());
        let own_name = self.views_rx.borrow().catalog.hostname.to_string();
        let mut reports = Vec::from_iter(peers.iter().map(|(host, report)| (&**host, report)));
        reports.push((&own_name, &own));
        let current = dropped_hosts::current_statuses(&own, &reports);
        current.into_iter().cloned().collect()
    }

    /// Returns the reports on a project of those other hosts of its last deploy that answer, each with its host's name.
    async fn ask_peers_of(&self, project: &str) -> Vec<(String, HostReport)> {
        let own_name = self.views_rx.borrow().catalog.hostname.to_string();
        let known = self.deploys.project_hosts(Some(project)).await.pop();
        let hosts = known.unwrap_or_default().of_last_deploy;
        let mut members = self.gossip.members();
        members.retain(|member| member.name != own_name && hosts.contains(&member.name));
        let question = PeerQuestion {
            problems: 0,
            project: Some(project.to_owned()),
        };
        let answers = peer_query::ask(&self.gossip, &own_name, members, &question).await;
        answers
            .into_iter()
            .filter_map(|(member, report)| Some((member.name, report.ok()?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use sys::released::{assert_messages_survive, gossip};

    use super::*;

    #[test]
    fn messages_of_releases_are_read_and_written_whole() {
        assert_messages_survive::<PeerQuestion>(gossip("problems-question"));
        assert_messages_survive::<HostReport>(gossip("problems-answer"));
    }
}
