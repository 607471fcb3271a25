//! The asking side of the reachability test: the times of its rounds, the choice of peers, and the effects of the results.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use catalog::Snapshot;
use memberlist::Member;
use routes::View;
use tokio::{sync::watch, time::Instant};
use tracing::info;

use super::{AnnouncedEndpoint, ReachReport, endpoints, evaluate_reports, unreachable_instances};
use crate::{
    attachment::{Attachment, Decision, Evidence, ProbeCounts},
    metadata,
    problems::detached,
    query::{self, Question, Topic},
    status::{ClusterStatus, Reachability, ReachabilityState, UnreachableInstance},
};

/// Peers asked after a change or a failure. One peer is enough to confirm a result.
const PEERS_PER_ROUND: usize = 3;
/// Timeout for a report, including the connection of the request.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval of the checks whether a round is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time between rounds while all is reachable, and otherwise. No event tells that a failure is over.
const ROUND_INTERVAL: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Requests reachability tests from peers periodically.
#[derive(Debug)]
pub struct ReachProber {
    /// Gossip of this host.
    pub gossip: memberlist::Handle,
    /// The catalog.
    pub view_rx: watch::Receiver<Arc<View>>,
    /// Address at which peers reach this host.
    pub advertise_rx: watch::Receiver<IpAddr>,
    /// Receives the result.
    pub status_tx: watch::Sender<ClusterStatus>,
    /// Receives the decision that follows from the results.
    pub attachment_tx: watch::Sender<Attachment>,
    /// Whether the catalog of this host is current.
    pub is_current_rx: watch::Receiver<bool>,
}

/// The subjects of a round of tests. A change of one makes the next round due.
#[derive(Debug, PartialEq, Eq)]
struct Subjects {
    ip: IpAddr,
    endpoints: BTreeSet<AnnouncedEndpoint>,
    has_instances: bool,
}

/// Circumstances of a round of tests.
#[derive(Debug, Clone, Copy)]
struct Round {
    number: usize,
    /// Whether one peer may confirm the last result.
    is_routine: bool,
    /// Whether the failures of seeds outweigh the successes of other peers. Hosts behind one NAT reach each other, and would
    /// keep each other in a cluster that reaches none of them.
    trusts_seeds: bool,
    is_detached: bool,
}

impl ReachProber {
    /// Sends requests, and detaches or attaches this host by their results, until it is dropped.
    pub async fn run(self) {
        let mut decision = Decision::new(Instant::now().into_std());
        let (mut number, mut tested) = (0, None::<Subjects>);
        let (mut last_round, mut pause) = (Instant::now(), Duration::ZERO);
        let (mut at_last_ping, mut at_last_round) = <(ProbeCounts, ProbeCounts)>::default();
        let mut exchanges_in = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let snapshot = self.view_rx.borrow().catalog.clone();
            let subjects = self.subjects(&snapshot);
            let (counts, answered) = self.counts();
            let before = decision.attachment();
            let is_detached = before == Attachment::Detached;
            if counts.pings != at_last_ping.pings || is_detached {
                at_last_ping = counts;
            }
            let is_called = std::mem::replace(&mut exchanges_in, answered) != answered;
            if is_detached && self.must_attach(&decision, is_called) {
                decision.attach();
                self.status_tx
                    .send_modify(|cluster| cluster.reachability = Reachability::default());
                self.apply(&decision).await;
                tested = None;
                continue;
            }
            let is_accused = counts.refutations != at_last_round.refutations;
            let is_same = tested.as_ref() == Some(&subjects);
            let wait = if is_accused {
                pause.min(RETRY_INTERVAL)
            } else {
                pause
            };
            if is_same && last_round.elapsed() < wait {
                continue;
            }
            if tested.is_none_or(|tested| tested.ip != subjects.ip) {
                decision.address_changed();
            }
            let is_undisputed = before == Attachment::Member && !is_accused;
            // One host that reaches the instances is reason enough to attach: its only peer may have been the one at fault.
            let seeks_any_peer = is_detached && subjects.has_instances;
            let is_in_doubt = !is_undisputed || !decision.was_reached();
            let round = Round {
                number,
                is_routine: is_same && is_undisputed,
                trusts_seeds: is_in_doubt && !seeks_any_peer,
                is_detached,
            };
            let seeds = self.trusted_seeds(round).await;
            let reports = self
                .collect_reports(&snapshot.hostname, round, &seeds)
                .await;
            let is_one_way = counts.show_one_way_path(&at_last_ping);
            let has_asked = reports.is_some();
            let mut reports = reports.unwrap_or_default();
            let is_testable = !reports.is_empty() && self.is_testable_when_detached();
            if reports.is_empty() && is_one_way {
                reports.push(one_way_report());
            }
            let decisive = decisive_reports(&reports, &seeds);
            let evidence = Evidence {
                result: evaluate_reports(&decisive, self.own_address()).state,
                has_asked,
                is_reached_by_all: !reports.is_empty()
                    && reports.iter().all(|(_, report)| report.gossip.is_none()),
                is_one_way: is_one_way && is_testable,
                has_instances: subjects.has_instances,
            };
            decision.tested(evidence, Instant::now().into_std());
            self.apply(&decision).await;
            let is_flawless = evidence.result == ReachabilityState::Reachable
                && unreachable_instances(&reports).is_empty();
            match decision.attachment() {
                Attachment::Detached => self.publish_detached(&decisive, subjects.has_instances),
                // A seed may be the one at fault, which is no problem of this host.
                Attachment::Member | Attachment::Doubtful => self.publish_result(&reports),
            }
            pause = match (before, decision.attachment()) {
                (_, Attachment::Member) if is_flawless => ROUND_INTERVAL,
                (_, Attachment::Member) if !has_asked => Duration::ZERO,
                (Attachment::Member, Attachment::Doubtful) if !decision.was_reached() => {
                    Duration::ZERO
                }
                _ => RETRY_INTERVAL,
            };
            (last_round, at_last_round, tested) = (Instant::now(), counts, Some(subjects));
            number += usize::from(has_asked);
        }
    }

    /// Returns the subjects of the next round, and publishes the identity of the cluster.
    fn subjects(&self, snapshot: &Snapshot) -> Subjects {
        let identity =
            metadata::cluster_of(&snapshot.hostname, &self.gossip.members_changed().borrow());
        self.status_tx.send_modify(|cluster| {
            cluster.identity = identity.map(|identity| identity.to_string());
        });
        let own = snapshot.hosts.get(&snapshot.hostname);
        Subjects {
            ip: *self.advertise_rx.borrow(),
            endpoints: endpoints(snapshot, &snapshot.hostname),
            has_instances: own.is_some_and(|host| host.live().next().is_some()),
        }
    }

    /// Returns the counts of probes by UDP and TCP, and the number of answered state exchanges.
    fn counts(&self) -> (ProbeCounts, u64) {
        let stats = self.gossip.stats();
        let counts = ProbeCounts {
            acks: stats.node.probes_succeeded + stats.node.probes_answered_by_tcp_only,
            pings: stats.node.pings_answered + stats.stream_pings_answered,
            refutations: stats.node.refutations,
        };
        (counts, stats.exchanges_in)
    }

    /// Whether a detached host attaches without a test: its cluster is gone while it `is_called` by another host, or no member can
    /// test it.
    fn must_attach(&self, decision: &Decision, is_called: bool) -> bool {
        if !*self.is_current_rx.borrow() {
            return is_called;
        }
        decision.is_trial_due(Instant::now().into_std()) && !self.is_testable_when_detached()
    }

    fn is_testable_when_detached(&self) -> bool {
        let us = self.view_rx.borrow().catalog.hostname.clone();
        !self.peers(&us, 0, true).is_empty()
    }

    /// Gives a change of the attachment to gossip and the follower.
    async fn apply(&self, decision: &Decision) {
        let (before, after) = (*self.attachment_tx.borrow(), decision.attachment());
        if before == after {
            return;
        }
        self.gossip
            .set_detached(after == Attachment::Detached)
            .await;
        self.attachment_tx.send_replace(after);
        if after == Attachment::Detached {
            info!(
                "leaving gossip, since other hosts cannot connect; fetching changes from a member instead"
            );
        } else if before == Attachment::Detached {
            info!("joining gossip again");
        }
    }

    /// Returns the names of the seeds, if the round trusts them.
    async fn trusted_seeds(&self, round: Round) -> Vec<String> {
        if !round.trusts_seeds {
            return Vec::new();
        }
        let addresses = self.gossip.seeds().await;
        let members = self.gossip.members().into_iter();
        let seeds = members.filter(|member| addresses.contains(&member.addr));
        seeds.map(|seed| seed.name).collect()
    }

    /// Returns the reports of a round, by name; `None` if no member can be asked.
    async fn collect_reports(
        &self,
        us: &str,
        round: Round,
        seeds: &[String],
    ) -> Option<Vec<(String, ReachReport)>> {
        let mut peers = self.peers(us, round.number, round.is_detached);
        // Starting hosts do not all ask the seeds.
        if !round.is_routine
            && round.number > 0
            && let Some(at) = peers.iter().position(|peer| seeds.contains(&peer.name))
        {
            peers.swap(0, at);
        }
        peers.truncate(if round.is_detached && round.trusts_seeds {
            1
        } else {
            PEERS_PER_ROUND
        });
        peers.first()?;
        let others = peers.split_off(if round.is_routine { 1 } else { peers.len() });
        let mut reports = self.request_reports(us, peers).await;
        if !self.confirms_result(&reports) {
            reports.extend(self.request_reports(us, others).await);
        }
        reports.sort_by(|a, b| a.0.cmp(&b.0));
        Some(reports)
    }

    /// Whether a peer reaches the gossip address, and finds unreachable instances only if some are known.
    fn confirms_result(&self, reports: &[(String, ReachReport)]) -> bool {
        let has_none = self.status_tx.borrow().unreachable_instances.is_empty();
        reports
            .iter()
            .any(|(_, report)| report.gossip.is_none() && report.instances.is_empty() == has_none)
    }

    fn own_address(&self) -> SocketAddr {
        SocketAddr::new(*self.advertise_rx.borrow(), self.gossip.local_addr().port())
    }

    /// Returns the members that support the request, beginning with the next by name, so that all hosts get equally many.
    fn peers(&self, us: &str, round: usize, is_detached: bool) -> Vec<Member> {
        let mut members = self.gossip.members();
        members.retain(|member| {
            member.name != *us
                && metadata::tests_reach(&member.meta)
                && (!is_detached || metadata::serves_detached_hosts(&member.meta))
        });
        let first = members.partition_point(|member| *member.name < *us) + round;
        let first = first.checked_rem(members.len()).unwrap_or_default();
        members.rotate_left(first);
        members
    }

    async fn request_reports(&self, from: &str, peers: Vec<Member>) -> Vec<(String, ReachReport)> {
        let own = self.own_address();
        let address = own.to_string();
        let (topic, body) = (Topic::Reach, address.as_bytes());
        let question = Question { from, topic, body };
        let answers = query::ask(&self.gossip, peers, question, REPORT_TIMEOUT).await;
        let reports = answers.into_iter().filter_map(|(peer, report)| {
            let report: ReachReport = report.ok()?;
            // The peer may not know the new address of this host yet.
            (report.address == Some(own)).then_some((peer.name, report))
        });
        reports.collect()
    }

    fn publish_result(&self, reports: &[(String, ReachReport)]) {
        let reachability = evaluate_reports(reports, self.own_address());
        self.publish(reachability, unreachable_instances(reports));
    }

    fn publish_detached(&self, reports: &[(String, ReachReport)], has_instances: bool) {
        let mut reachability = evaluate_reports(reports, self.own_address());
        let problem = reachability.problem.take();
        reachability.problem = problem.map(|problem| detached(problem, has_instances));
        self.publish(reachability, Vec::new());
    }

    fn publish(&self, reachability: Reachability, instances: Vec<UnreachableInstance>) {
        // Without a report, the previous result stands.
        if reachability.state != ReachabilityState::Unknown {
            self.status_tx.send_modify(|cluster| {
                cluster.reachability = reachability;
                cluster.unreachable_instances = instances;
            });
        }
    }
}

/// Returns the reports of the `seeds` if all of these are failures, and otherwise all reports.
fn decisive_reports(
    reports: &[(String, ReachReport)],
    seeds: &[String],
) -> Vec<(String, ReachReport)> {
    let mut of_seeds = reports.to_vec();
    of_seeds.retain(|(peer, _)| seeds.contains(peer));
    let has_success = of_seeds.iter().any(|(_, report)| report.gossip.is_none());
    if of_seeds.is_empty() || has_success {
        return reports.to_vec();
    }
    of_seeds
}

/// Returns the report that stands for a one-way path.
fn one_way_report() -> (String, ReachReport) {
    let report = ReachReport {
        gossip: Some("members answer this host, and none of their pings arrives".to_owned()),
        ..ReachReport::default()
    };
    ("all members".to_owned(), report)
}
