//! Replicates the list of hosts that have died or left, which gossip forgets within a minute.
//!
//! Each agent lists the departures that it sees. It compares its list with one peer's list after
//! startup, when a host dies or returns, and periodically while a host is dead. As a result:
//!
//! - a new agent learns of earlier deaths;
//! - all agents agree on the time of last contact;
//! - an agent that was offline learns that a host has left, or that an operator has removed it.
//!
//! A cluster without dead hosts sends nothing.

pub mod departures_file;
pub mod silent_host_evidence;

use std::{sync::Arc, time::Duration};

use catalog::{DepartedHost, MemberImplementation, Snapshot, Timestamp};
use memberlist::{ClusterId, Handle, Member, NodeState, node::NAME_BYTES_MAX};
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_pcg::Pcg64Mcg;
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use sys::{files::state_file::StateDirectory, task::run_blocking_work};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use self::departures_file::DEPARTED_HOSTS_FILE;
use crate::{
    member_meta::{self, MemberMeta},
    peer_query::{self, QueryTopic},
    writer::{WriterCommand, now},
};

/// Delay between a change to the list of departed hosts and the next sync of that list with a peer.
/// The delay batches further changes, and gives peers time to notice the death too.
const SYNC_DELAY_AFTER_CHANGE: Duration = Duration::from_secs(1);
/// Interval at which the list of departed hosts is synced with a peer, while a host is dead or
/// after a sync has failed.
const PEER_SYNC_INTERVAL: Duration = Duration::from_secs(30);
const DEPARTURES_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after startup within which the members known to the previous agent must reappear. After
/// that, they count as dead.
const MEMBER_REAPPEAR_TIMEOUT: Duration = Duration::from_secs(30);
/// Average number of agents that ask a dead host's predecessor about the death. The predecessor is
/// the member before the dead host in name order, and has probed that host most often. More queries
/// would exhaust the predecessor's connections.
const QUERIES_PER_DEATH: f64 = 32.0;

/// Query with the sender's list of departed hosts, without their instances.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeparturesQuery {
    departed: Vec<DepartedHost>,
}

impl peer_query::PeerQuery for DeparturesQuery {
    const TOPIC: QueryTopic = QueryTopic::Departures;
    const TIMEOUT: Duration = DEPARTURES_QUERY_TIMEOUT;
    type Response = Vec<DepartedHost>;
}

/// Keeps this agent's list of departed hosts in sync with its peers.
#[derive(Debug, Clone)]
pub struct DepartedHostsSync {
    /// Gossip handle, used to query peers.
    pub gossip: Handle,
    /// The published view, whose catalog contains the departed hosts.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// Sends commands to the catalog writer task. Weak, because that task exits when its last
    /// sender is dropped.
    pub commands_tx: mpsc::WeakSender<WriterCommand>,
}

impl DepartedHostsSync {
    fn snapshot(&self) -> Arc<Snapshot> {
        self.views_rx.borrow().catalog.clone()
    }

    pub(crate) async fn send_command(&self, command: WriterCommand) {
        if let Some(commands_tx) = self.commands_tx.upgrade() {
            // Fails only if the agent is stopping.
            let _ = commands_tx.send(command).await;
        }
    }

    /// Responds to another agent's query with the departed hosts that the agent does not know yet.
    pub fn respond(
        &self,
        DeparturesQuery { mut departed }: DeparturesQuery,
    ) -> Option<Vec<DepartedHost>> {
        let snapshot = self.snapshot();
        let updates = unknown_to_peer(&departed, &snapshot);
        // Merge only the hosts that have left. Dead hosts are learned from responses instead,
        // because a query omits their instances.
        departed.retain(|host| {
            let own = snapshot.departed.get(&*host.name);
            !host.is_dead() && has_valid_name(host) && own.is_none_or(|own| host.supersedes(own))
        });
        if !departed.is_empty() {
            // On failure, send no response, so the peer knows that its list was not merged.
            let commands_tx = self.commands_tx.upgrade()?;
            commands_tx
                .try_send(WriterCommand::MergeDeparted(departed))
                .ok()?;
        }
        Some(departures_file::sort_and_limit_size(updates))
    }

    /// Sends the list of `departed` hosts to `members`, and merges their responses. Returns the
    /// names of the members that did not respond.
    async fn sync_with_members(
        &self,
        members: Vec<Member>,
        departed: Vec<DepartedHost>,
    ) -> Vec<String> {
        let (from, query) = (
            self.snapshot().hostname.clone(),
            DeparturesQuery { departed },
        );
        let mut unanswered = Vec::new();
        for (member, response) in
            peer_query::query_members(&self.gossip, &from, members, &query).await
        {
            match response {
                Ok(mut hosts) => {
                    hosts.retain(has_valid_name);
                    self.send_command(WriterCommand::MergeDeparted(hosts)).await;
                }
                Err(_) => unanswered.push(member.name),
            }
        }
        unanswered.sort_unstable();
        unanswered
    }

    /// Returns the other members that run this agent (any version), rather than Go Sidecar or other
    /// software.
    fn other_agents(&self) -> Vec<Member> {
        let (own, mut members) = (self.snapshot().hostname.clone(), self.gossip.members());
        members.retain(|member| {
            *member.name != *own
                && member_meta::software_kind(&member.meta) == MemberImplementation::Ours
        });
        members
    }

    /// Declares to all agents that a host that has died or left is gone for good. Returns the
    /// agents that have not confirmed this.
    pub async fn forget_host(&self, host: &DepartedHost) -> Vec<String> {
        let forgotten = host.forgotten(now().wall);
        self.send_command(WriterCommand::MergeDeparted(vec![forgotten.clone()]))
            .await;
        let mut views_rx = self.views_rx.clone();
        let is_applied = |view: &Arc<RoutingView>| {
            let known = view.catalog.departed.get(&*host.name);
            known.is_none_or(|known| !forgotten.supersedes(known))
        };
        let applied = timeout(DEPARTURES_QUERY_TIMEOUT, views_rx.wait_for(is_applied))
            .await
            .is_ok();
        let snapshot = self.snapshot();
        if !applied {
            return vec![snapshot.hostname.to_string()];
        }
        self.sync_with_members(self.other_agents(), departed_without_instances(&snapshot))
            .await
    }

    /// Keeps the list of departed hosts in sync with peers, and stores it after each change and at
    /// `shutdown`.
    pub async fn run_sync(self, directory: StateDirectory, seed: u64, shutdown: CancellationToken) {
        let exchange = async {
            tokio::join!(
                self.run_sync_rounds(Pcg64Mcg::seed_from_u64(seed)),
                self.clear_on_cluster_change(),
                self.mark_missing_members_dead(),
            )
        };
        tokio::join!(
            shutdown.run_until_cancelled(exchange),
            self.persist_departed_hosts(&directory, &shutdown)
        );
    }

    async fn persist_departed_hosts(
        &self,
        directory: &StateDirectory,
        shutdown: &CancellationToken,
    ) {
        let mut views_rx = self.views_rx.clone();
        let mut stored = Snapshot::empty("", "").departed;
        let mut is_running = true;
        while is_running {
            let next_change = async {
                let is_changed = |view: &Arc<RoutingView>| !view.catalog.departed.ptr_eq(&stored);
                let has_writer = views_rx.wait_for(is_changed).await.is_ok();
                sleep(SYNC_DELAY_AFTER_CHANGE).await;
                has_writer
            };
            is_running = shutdown.run_until_cancelled(next_change).await == Some(true);
            let current = self.snapshot().departed.clone();
            if current != stored {
                let hosts = Vec::from_iter(current.values().map(|host| DepartedHost::clone(host)));
                let content = run_blocking_work(move || departures_file::encode(hosts)).await;
                directory.save_async(DEPARTED_HOSTS_FILE, content).await;
            }
            stored = current;
        }
    }

    async fn run_sync_rounds(&self, mut rng: Pcg64Mcg) {
        let (mut views_rx, started) = (self.views_rx.clone(), now().wall);
        let mut members_rx = self.gossip.watch_members();
        let (mut compared, mut is_informed) = (Vec::new(), false);
        loop {
            sleep(SYNC_DELAY_AFTER_CHANGE).await;
            // Merging an empty list removes the expired departed-host entries.
            if !self.snapshot().departed.is_empty() {
                self.send_command(WriterCommand::MergeDeparted(Vec::new()))
                    .await;
            }
            members_rx.mark_unchanged();
            let snapshot = self.snapshot();
            let dead = dead_host_names(&snapshot);
            if !is_informed || !dead.is_empty() || !compared.is_empty() {
                let new_death = dead.iter().find(|name| !compared.contains(*name));
                let partner = choose_sync_peer(self.other_agents(), new_death, started, &mut rng);
                is_informed = match partner {
                    Some(member) => self
                        .sync_with_members(vec![member], departed_without_instances(&snapshot))
                        .await
                        .is_empty(),
                    None => false,
                };
            }
            compared = dead;
            let mut checked = snapshot.departed.clone();
            let has_other_deaths = |view: &Arc<RoutingView>| {
                // Skip views in which the departed hosts are unchanged; most views differ only in
                // their service records.
                if view.catalog.departed.ptr_eq(&checked) {
                    return false;
                }
                checked = view.catalog.departed.clone();
                dead_host_names(&view.catalog) != compared
            };
            tokio::select! {
                () = sleep(PEER_SYNC_INTERVAL) => {}
                Ok(()) = members_rx.changed(), if !is_informed => {}
                true = async { views_rx.wait_for(has_other_deaths).await.is_ok() } => {}
            }
        }
    }

    /// Clears the list of departed hosts whenever this host moves to another cluster.
    async fn clear_on_cluster_change(&self) {
        let (own, mut members_rx) = (
            self.snapshot().hostname.clone(),
            self.gossip.watch_members(),
        );
        let mut previous: Option<ClusterId> = None;
        loop {
            let current = member_meta::cluster_id_of(&own, &members_rx.borrow_and_update());
            // `None` does not mean a move to another cluster: while this host is leaving, it is
            // missing from its own member list.
            if current.is_some() {
                if previous.is_some() && current != previous {
                    self.send_command(WriterCommand::ClusterChanged).await;
                }
                previous = current;
            }
            if members_rx.changed().await.is_err() {
                return;
            }
        }
    }

    /// Marks members as dead if this host knew them before the agent restarted and they have not
    /// reappeared. This is needed after a power failure of all hosts, because no agent has then
    /// seen the death of a host that stays off.
    ///
    /// Does nothing if a peer has been running for longer than this agent, since that peer knows
    /// better which hosts have died.
    async fn mark_missing_members_dead(&self) {
        let started = now().wall;
        sleep(MEMBER_REAPPEAR_TIMEOUT).await;
        let members = self.gossip.members();
        let earlier = started.minus(MEMBER_REAPPEAR_TIMEOUT * 2);
        let is_witness = |member: &Member| {
            MemberMeta::parse(&member.meta)
                .started
                .is_none_or(|start| start < earlier)
        };
        let own = self.snapshot().hostname.clone();
        if members
            .iter()
            .any(|member| *member.name != *own && is_witness(member))
        {
            return;
        }
        let mut missing = self.gossip.lost_members().await;
        // Skip a missing member if a live member has its address: that is the same host under a new
        // name.
        missing.retain(|lost| {
            lost.failed.is_none() && members.iter().all(|member| member.addr != lost.addr)
        });
        let hosts = missing
            .iter()
            .map(|lost| departures_file::from_lost_member(lost, started));
        self.send_command(WriterCommand::MergeDeparted(hosts.collect()))
            .await;
    }
}

/// Whether an entry received from a peer has a valid member name.
fn has_valid_name(host: &DepartedHost) -> bool {
    (1..=NAME_BYTES_MAX).contains(&host.name.len())
}

fn dead_host_names(snapshot: &Snapshot) -> Vec<String> {
    let dead = snapshot.departed.values().filter(|host| host.is_dead());
    dead.map(|host| host.name.clone()).collect()
}

fn departed_without_instances(snapshot: &Snapshot) -> Vec<DepartedHost> {
    let hosts = snapshot.departed.values();
    hosts.map(|host| host.without_instances()).collect()
}

/// Returns the departed hosts of `snapshot` that a peer's list, `theirs`, lacks or has in an older
/// version.
fn unknown_to_peer(theirs: &[DepartedHost], snapshot: &Snapshot) -> Vec<DepartedHost> {
    let mut updates = snapshot.departed.clone();
    for other in theirs {
        if updates
            .get(&*other.name)
            .is_some_and(|own| !own.supersedes(other))
        {
            updates.remove_mut(&*other.name);
        }
    }
    updates
        .values()
        .map(|host| DepartedHost::clone(host))
        .collect()
}

/// Chooses the peer to compare the list of departed hosts with. `agents` must be sorted by name.
///
/// After a death, a limited number of agents choose the dead host's predecessor by name. The
/// predecessor knows best when the host last responded: each member probes its successor once a
/// second, and all other members much less often in a large cluster. In all other cases, an agent
/// that has been running longer than this one is preferred.
fn choose_sync_peer(
    mut agents: Vec<Member>,
    new_death: Option<&String>,
    started: Timestamp,
    rng: &mut Pcg64Mcg,
) -> Option<Member> {
    agents.retain(|member| member.state == NodeState::Alive && member_meta::is_agent(&member.meta));
    if let Some(dead) = new_death
        && rng.random::<f64>() * (agents.len() as f64) < QUERIES_PER_DEATH
    {
        let before = agents.iter().rfind(|member| member.name < *dead);
        return before.or_else(|| agents.last()).cloned();
    }
    let is_older = |member: &&Member| {
        MemberMeta::parse(&member.meta)
            .started
            .is_some_and(|start| start < started)
    };
    let older = Vec::from_iter(agents.iter().filter(is_older));
    let partner = older.choose(rng).copied();
    partner.or_else(|| agents.choose(rng)).cloned()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::test_cluster::member;

    fn agent(name: &str, started: u64) -> Member {
        let mut meta = MemberMeta::new("lab");
        meta.started = Some(time(started));
        member(name, 1, meta.encode().unwrap())
    }

    fn time(seconds: u64) -> Timestamp {
        Timestamp::EPOCH.plus(Duration::from_secs(seconds))
    }

    #[test]
    fn partner_is_the_neighbour_of_a_dead_host_or_an_older_agent() {
        let go = member("bb", 2, Bytes::new());
        let agents = vec![agent("b", 200), go, agent("d", 50), agent("f", 200)];
        let mut rng = Pcg64Mcg::seed_from_u64(1);
        for (dead, expected) in [(Some("c"), "b"), (Some("a"), "f"), (None, "d")] {
            let partner = choose_sync_peer(
                agents.clone(),
                dead.map(str::to_owned).as_ref(),
                time(100),
                &mut rng,
            );
            assert_eq!(partner.unwrap().name, expected, "{dead:?}");
        }
    }

    #[test]
    fn messages_of_released_versions_survive() {
        use sys::release_fixtures::{assert_messages_round_trip, recorded_gossip_messages};
        assert_messages_round_trip::<DeparturesQuery>(recorded_gossip_messages(
            "departed-question",
        ));
        assert_messages_round_trip::<Vec<DepartedHost>>(recorded_gossip_messages(
            "departed-answer",
        ));
    }
}
