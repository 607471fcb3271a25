//! The problems of the whole cluster, by one question to each member. Without a reader, no host does anything for it.
//!
//! - `merge`: the document, from the answers
//! - `left_hosts`: hosts that can no longer be asked, and are missed
//! - `releases`: the rule by which hosts run the same release
//! - `deploys`: this host's last deploy of each project

mod deploys;
mod left_hosts;
mod merge;
mod releases;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use cluster::{
    member_meta,
    peer_query::{self, Topic},
};
use discovery::docker::images::{self, ServiceImage};
use host::{files::state_file::StateDirectory, task::blocking};
use memberlist::{Handle, JoinErrorKind};
use problem::Problem;
use routes::View;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use self::{
    deploys::{Deploy, Deploys},
    merge::{Answer, HostReport},
};
use crate::{
    audience::Audience,
    explain::Engine,
    schema::{ClusterProblems, encode},
};

/// Time for a member, and the part of it for its engine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the engine after a deploy, when it may be busy.
const NOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for each host during which readers share a document. So the rate of questions does not grow with either.
const SHARED_PER_HOST: Duration = Duration::from_millis(40);

/// Question to another agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerQuestion {
    /// Maximum number of problems in the answer.
    problems: usize,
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
    engine: Option<Engine>,
    directory: StateDirectory,
    deploys: Mutex<Deploys>,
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
        let source = directory.clone();
        let deploys = blocking(move || source.load_json(deploys::FILE)).await;
        Self {
            gossip,
            views_rx,
            engine,
            directory,
            deploys: Mutex::new(deploys.unwrap_or_default()),
            latest: Mutex::default(),
        }
    }

    /// Returns this host's report. Of a confidential problem, only the headline leaves its host.
    pub async fn answer(&self, question: &PeerQuestion) -> HostReport {
        let images = Box::pin(self.images(ENGINE_TIMEOUT)).await;
        let problems = problem::current()
            .into_iter()
            .take(question.problems.min(merge::OF_HOST_MAX));
        let conceal = |problem: Problem| match problem.headline {
            Some(_) => Audience::Anonymous
                .problem(problem)
                .fix("for cause and remedy")
                .run("sidecar doctor"),
            None => problem,
        };
        let deploys = self.deploys.lock().await;
        HostReport {
            problems: problems.map(conceal).collect(),
            releases: images.map(|images| {
                images
                    .into_iter()
                    .map(|image| deploys.release_of(image))
                    .collect()
            }),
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
        if members.is_empty() {
            return (ClusterProblems::default(), 1);
        }
        let question = PeerQuestion {
            problems: merge::OF_HOST_MAX,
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

    /// Notes that the running images of a project are those of a commit. Returns whether that is on disk, or `None` if the
    /// engine does not answer.
    pub(crate) async fn note_deploy(
        &self,
        project: String,
        commit: Option<String>,
    ) -> Option<bool> {
        let images = Box::pin(self.images(NOTE_TIMEOUT)).await?.into_iter();
        let images = images
            .filter(|image| image.project == project)
            .map(|image| image.id)
            .collect();
        let mut deploys = self.deploys.lock().await;
        deploys.add(Deploy {
            project,
            commit,
            at: SystemTime::now().into(),
            images,
        });
        Some(self.directory.save_json(deploys::FILE, &*deploys).await)
    }

    /// Returns `None` if the engine does not answer. That of a host without projects is not asked.
    async fn images(&self, within: Duration) -> Option<Vec<ServiceImage>> {
        let catalog = self.views_rx.borrow().catalog.clone();
        let own = catalog.hosts.get(&*catalog.hostname);
        let has_project =
            own.is_some_and(|own| own.live().any(|record| record.traits.is_in_project()));
        match self.engine.as_ref().filter(|_| has_project) {
            Some(engine) => timeout(within, images::running(&engine.endpoint, &engine.resolver))
                .await
                .ok()?
                .ok(),
            None => Some(Vec::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use host::released::{assert_messages_survive, gossip};

    use super::*;

    #[test]
    fn messages_of_releases_are_read_and_written_whole() {
        assert_messages_survive::<PeerQuestion>(gossip("problems-question"));
        assert_messages_survive::<HostReport>(gossip("problems-answer"));
    }
}
