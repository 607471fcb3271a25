//! Agreement of the agents on the [`Homes`] of data, and the decisions that add to them.
//!
//! Records could not carry a home, since it must outlast its instance and its host. So each agent stores the whole table, in
//! [`LocalHost::homes`], and compares it with those of a few members: soon after its start, a change or a new member, and
//! then less and less often. A cluster without homes sends nothing after the start.

mod downgrade;
pub mod homes_file;
pub mod machine_copy;
mod problems;
mod sync_schedule;

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use catalog::{HomeError, HomeReason, Homes, LocalHost, Occasion, Service};
use host::{lock, state_file::StateDirectory};
use memberlist::{Handle, Lost, Member};
use problem::{Problem, Reporter};
use rand::SeedableRng as _;
use rand_pcg::Pcg64Mcg;
use routes::View;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tracing::info;

pub use self::problems::older_agents_problem;
use self::{
    homes_file::{FILE, Origin, StoredHomes},
    problems::{full_table_problem, unconfirmed_problem},
    sync_schedule::Rounds,
};
use crate::{
    member_meta::{self, Feature, Kind, MemberMeta},
    peer_query::{self, Topic},
    readiness,
    writer::now,
};

/// Shorter than the wait of a starting agent, so that one silent member does not hide the answers of the others.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The first key selects the [`Topic`].
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerQuestion {
    homes_digest: u64,
    /// The table, if the peer lacks a part of it.
    pub homes: Option<Homes>,
}

impl peer_query::Question for PeerQuestion {
    const TOPIC: Topic = Topic::Homes;
    const TIMEOUT: Duration = ANSWER_TIMEOUT;
    type Answer = PeerAnswer;
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PeerAnswer {
    /// The table, if it has another digest.
    pub homes: Option<Homes>,
}

/// Access to the homes of this agent and its peers.
#[derive(Debug, Clone)]
pub struct HomeKeeper {
    gossip: Handle,
    views_rx: watch::Receiver<Arc<View>>,
    host_tx: watch::Sender<LocalHost>,
    directory: StateDirectory,
    origin: Arc<Mutex<Origin>>,
    /// The content of the file. Locked during a write, so that no older table follows a newer one.
    stored: Arc<tokio::sync::Mutex<StoredHomes>>,
}

impl HomeKeeper {
    /// Puts the stored homes into use. Routing then waits for [`Self::keep`].
    pub fn new(
        gossip: Handle,
        views_rx: watch::Receiver<Arc<View>>,
        host_tx: watch::Sender<LocalHost>,
        directory: StateDirectory,
        stored: StoredHomes,
    ) -> Self {
        host_tx.send_modify(|host| {
            host.homes = Arc::new(stored.homes.clone());
            host.awaits_homes = true;
        });
        Self {
            gossip,
            views_rx,
            host_tx,
            directory,
            origin: Arc::new(Mutex::new(Origin {
                stopped: None,
                ..stored.origin.clone()
            })),
            stored: Arc::new(tokio::sync::Mutex::new(stored)),
        }
    }

    /// The current table. A view may not have it yet.
    pub fn homes(&self) -> Arc<Homes> {
        self.host_tx.borrow().homes.clone()
    }

    /// Returns the answer to a question of another agent.
    pub fn answer(&self, question: &PeerQuestion) -> PeerAnswer {
        if let Some(theirs) = &question.homes {
            self.receive(theirs);
        }
        let own = self.offered();
        let homes = (own.digest() != question.homes_digest).then(|| Homes::clone(&own));
        PeerAnswer { homes }
    }

    /// Makes `host` the home of a service, or forgets the home. Returns the agents that have not confirmed it, which is this
    /// one if it could not store the decision. `client` is the machine that has asked for it, unless that is this one.
    ///
    /// # Errors
    /// If the table cannot hold the decision.
    pub async fn decide(
        &self,
        service: &str,
        host: Option<&str>,
        reason: HomeReason,
        client: Option<IpAddr>,
    ) -> Result<Vec<String>, HomeError> {
        // The decision has to follow all earlier ones.
        self.compare(self.partners()).await;
        self.record(service, host, reason, client)?;
        let is_stored = self.store().await;
        let mut unconfirmed = self.compare(self.partners()).await;
        if !is_stored {
            unconfirmed.insert(0, self.hostname());
        }
        Ok(unconfirmed)
    }

    /// Compares the table with the homes themselves. Returns those that are members and do not answer, as in the seconds
    /// before a death is noticed.
    pub async fn silent_homes(&self) -> Vec<String> {
        let (homes, mut members) = (self.homes(), self.partners());
        members.retain(|member| homes.hosts().any(|(_, host)| host == member.name));
        self.compare(members).await
    }

    /// Names of the members that run an earlier version of this program, which does not know homes.
    pub fn older_agents(&self) -> Vec<String> {
        let mut members = self.gossip.members();
        members.retain(|member| {
            let meta = MemberMeta::parse(&member.meta);
            meta.kind == Kind::Ours && !meta.supports(Feature::Homes)
        });
        members.into_iter().map(|member| member.name).collect()
    }

    /// Keeps the table in agreement with peers, and stores it after each change and at `shutdown`.
    pub async fn keep(self, seed: u64, shutdown: CancellationToken) {
        let compare = self.compare_when_due(Pcg64Mcg::seed_from_u64(seed));
        let store = async {
            let mut host_rx = self.host_tx.subscribe();
            while host_rx.changed().await.is_ok() {
                self.store().await;
            }
        };
        let both = async { tokio::join!(compare, store) };
        shutdown.run_until_cancelled(both).await;
        lock(&self.origin).stopped = Some(now().wall);
        self.store().await;
    }

    /// Stores whether this host has turned out to be a [copy](machine_copy).
    pub async fn end_probation(&self, is_copy: bool) {
        {
            let mut origin = lock(&self.origin);
            origin.is_copy = is_copy;
            origin.former_address = None;
        }
        self.store().await;
    }

    fn hostname(&self) -> String {
        self.views_rx.borrow().catalog.hostname.to_string()
    }

    /// The other members that keep homes.
    fn partners(&self) -> Vec<Member> {
        let (own, mut members) = (self.hostname(), self.gossip.members());
        members.retain(|member| {
            member.name != own && MemberMeta::parse(&member.meta).supports(Feature::Homes)
        });
        members
    }

    fn cluster(&self) -> Option<String> {
        let members = self.gossip.members_changed().borrow().clone();
        member_meta::cluster_of(&self.hostname(), &members).map(|cluster| cluster.to_string())
    }

    /// The table for peers. That of a host which comes from another cluster is held back until it has seen theirs.
    fn offered(&self) -> Arc<Homes> {
        let cluster = self.cluster();
        let is_newcomer = lock(&self.origin).cluster != cluster;
        match is_newcomer {
            true => Arc::default(),
            false => self.homes(),
        }
    }

    /// Takes the table of a peer.
    fn receive(&self, theirs: &Homes) {
        let cluster = self.cluster();
        let mut origin = lock(&self.origin);
        match origin.cluster == cluster {
            true => self.change(|homes| homes.merge(theirs)),
            false => self.change(|homes| homes.adopt(theirs)),
        }
        origin.cluster = cluster;
    }

    fn record(
        &self,
        service: &str,
        host: Option<&str>,
        reason: HomeReason,
        client: Option<IpAddr>,
    ) -> Result<(), HomeError> {
        if self.homes().is_empty() {
            lock(&self.origin).cluster = self.cluster();
        }
        let by = match client {
            Some(client) => format!("{client} through {}", self.hostname()),
            None => self.hostname(),
        };
        let occasion = Occasion {
            by: &by,
            reason,
            now: now().wall,
            members: self.gossip.members().len(),
        };
        self.change(|homes| homes.decide(service, host, occasion))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Homes) -> T) -> T {
        let mut outcome = None;
        self.host_tx.send_if_modified(|host| {
            let mut homes = Homes::clone(&host.homes);
            outcome = Some(change(&mut homes));
            let is_modified = homes != *host.homes;
            if is_modified {
                log_changes(&host.homes, &homes);
                host.homes = Arc::new(homes);
            }
            is_modified
        });
        outcome.expect("the closure has run")
    }

    /// Returns whether the table is on disk, or the agent has no state directory.
    async fn store(&self) -> bool {
        let mut stored = self.stored.lock().await;
        let mut origin = lock(&self.origin).clone();
        origin.address = origin
            .former_address
            .or_else(|| self.host_tx.borrow().address);
        let homes = self.homes();
        let is_stored = *homes == stored.homes && origin == stored.origin;
        if homes.is_empty() || is_stored || self.directory.path().is_none() {
            return true;
        }
        let current = StoredHomes {
            homes: Homes::clone(&homes),
            origin,
        };
        let is_written = self.directory.save_json(FILE, &current).await;
        if is_written {
            *stored = current;
        }
        is_written
    }

    /// Exchanges the tables with these members. Returns the names of those that may lack a part of this one.
    async fn compare(&self, members: Vec<Member>) -> Vec<String> {
        let offered = self.offered();
        let (mut answers, mut unanswered) = self.ask(members, &offered, None).await;
        for (_, theirs) in &answers {
            self.receive(theirs);
        }
        let merged = self.offered();
        answers.retain(|(_, theirs)| *theirs != merged);
        let behind = answers.into_iter().map(|(member, _)| member).collect();
        let (_, unconfirmed) = self.ask(behind, &merged, Some(&merged)).await;
        unanswered.extend(unconfirmed);
        unanswered.sort_unstable();
        unanswered
    }

    /// Returns the table of each member that answers, and the names of the others.
    async fn ask(
        &self,
        members: Vec<Member>,
        own: &Arc<Homes>,
        homes: Option<&Homes>,
    ) -> (Vec<(Member, Arc<Homes>)>, Vec<String>) {
        let question = PeerQuestion {
            homes_digest: own.digest(),
            homes: homes.cloned(),
        };
        let from = self.hostname();
        let (mut answers, mut unanswered) = (Vec::new(), Vec::new());
        for (member, answer) in peer_query::ask(&self.gossip, &from, members, &question).await {
            match answer {
                Ok(PeerAnswer { homes }) => {
                    answers.push((member, homes.map_or_else(|| own.clone(), Arc::new)));
                }
                Err(_) => unanswered.push(member.name),
            }
        }
        (answers, unanswered)
    }

    async fn compare_when_due(&self, mut rng: Pcg64Mcg) {
        let mut views_rx = self.views_rx.clone();
        let mut members_rx = self.gossip.members_changed();
        // Before that, the members may be only some that have started together with this one.
        if !readiness::join_ends(&mut views_rx).await {
            return;
        }
        let mut rounds = Rounds::new(Instant::now());
        let (mut reporter, mut moves) = (Reporter::default(), Vec::new());
        let (mut compared, mut homeless) = (self.homes(), Vec::new());
        loop {
            if rounds.due.is_some_and(|due| due <= Instant::now()) {
                self.round(&mut rounds, &mut rng).await;
                compared = self.homes();
            }
            members_rx.mark_unchanged();
            let view = views_rx.borrow().clone();
            let is_unconfirmed = self.is_unconfirmed(&view, &rounds).await;
            reporter.set(self.problems(&view, is_unconfirmed, &homeless));
            let is_changed = |next: &Arc<View>| {
                !Arc::ptr_eq(&next.host.homes, &view.host.homes)
                    || !Arc::ptr_eq(&next.routes.named, &view.routes.named)
                    || !next.catalog.departed.ptr_eq(&view.catalog.departed)
            };
            rounds.meet(self.partners(), &mut rng);
            let (homes, earlier) = (self.homes(), homeless);
            homeless = homeless_services(&view, &homes);
            let earlier_moves = std::mem::replace(&mut moves, self.unrecorded_moves(&view));
            if homes != compared
                || moves != earlier_moves
                || homeless.iter().any(|one| !earlier.contains(one))
            {
                rounds.hurry();
            }
            tokio::select! {
                () = async { sleep_until(rounds.due.unwrap_or_else(Instant::now)).await }, if rounds.due.is_some() => {}
                Ok(()) = members_rx.changed() => {}
                true = async { views_rx.wait_for(is_changed).await.is_ok() } => {}
                else => return,
            }
        }
    }

    /// Compares with some members, and then makes the decisions that need no operator.
    async fn round(&self, rounds: &mut Rounds, rng: &mut Pcg64Mcg) {
        let before = self.homes();
        let partners = rounds.choose(self.partners(), rng);
        let partner_count = partners.len();
        let has_answer = self.compare(partners).await.len() < partner_count;
        rounds.has_answer |= has_answer;
        // A member that is silent may know better.
        let is_informed = has_answer || partner_count == 0;
        if is_informed {
            self.follow_rename();
            self.follow_unrecorded_moves();
            self.record_first_homes();
        }
        self.host_tx
            .send_if_modified(|host| std::mem::take(&mut host.awaits_homes));
        let homes = self.homes();
        if homes != before {
            rounds.hurry();
        } else if homes.is_empty() && is_informed {
            // A member with a home will ask this host.
            rounds.due = None;
        } else {
            rounds.pause(self.gossip.is_detached());
        }
    }

    /// The volumes of a host stay when its name changes.
    fn follow_rename(&self) {
        let own = self.hostname();
        let former = std::mem::replace(&mut lock(&self.origin).host, own.clone());
        let address = self.host_tx.borrow().address;
        let namesake = self.gossip.member(&former);
        if former == own || namesake.is_some_and(|other| Some(other.addr.ip()) != address) {
            return;
        }
        let homes = self.homes();
        for (service, _) in homes.hosts().filter(|(_, host)| *host == former) {
            // The table has room for a service that it knows.
            let _ = self.record(service, Some(&own), HomeReason::Rename, None);
        }
    }

    /// Returns the services that were moved during a [`downgrade`], each with its new host.
    fn unrecorded_moves(&self, view: &View) -> Vec<(String, String)> {
        let (homes, older) = (self.homes(), self.older_agents());
        let downgrade = lock(&self.origin)
            .downgrade
            .clone()
            .filter(|time| !time.is_empty());
        if homes.is_empty() || (older.is_empty() && downgrade.is_none()) {
            return Vec::new();
        }
        let all = || view.catalog.services().map(AsRef::as_ref);
        let copies = all().filter(|record| !record.is_tombstone() && homes.excludes(record));
        let moves = copies.filter_map(|copy: &Service| {
            let records: Vec<_> = all().filter(|record| record.name == copy.name).collect();
            let successor = downgrade::successor(homes.get(&copy.name)?, &records)?;
            // With a present agent there, the command would have recorded a move. So this is a mistaken `up`.
            let had_older_agent = if *successor.hostname == *view.catalog.hostname {
                let time = downgrade.as_ref()?;
                (time.start.minus(downgrade::ROUNDING)..time.end).contains(&successor.created)
            } else {
                older.contains(&successor.hostname)
            };
            had_older_agent.then(|| (copy.name.clone(), successor.hostname.clone()))
        });
        moves.collect()
    }

    fn follow_unrecorded_moves(&self) {
        let view = self.views_rx.borrow().clone();
        for (service, host) in self.unrecorded_moves(&view) {
            // The table has room for a service that it knows.
            let _ = self.record(&service, Some(&host), HomeReason::Move, None);
        }
    }

    fn record_first_homes(&self) {
        let view = self.views_rx.borrow().clone();
        for (service, host) in homeless_services(&view, &self.homes()) {
            // The `sidecar compose` of an older agent would move the data without a decision.
            let member = self.gossip.member(&host);
            if !member
                .is_some_and(|member| MemberMeta::parse(&member.meta).supports(Feature::Homes))
            {
                continue;
            }
            let mut copies = view.catalog.services();
            let has_other_copy = copies
                .any(|copy| copy.name == service && copy.hostname != host && !copy.is_tombstone());
            let reason = match has_other_copy {
                true => HomeReason::Oldest,
                false => HomeReason::FirstStart,
            };
            // A full table is one of the problems.
            let _ = self.record(&service, Some(&host), reason, None);
        }
    }

    /// Whether other hosts could have moved a home without the knowledge of this one.
    async fn is_unconfirmed(&self, view: &View, rounds: &Rounds) -> bool {
        if self.homes().is_empty() {
            return false;
        }
        if !self.partners().is_empty() {
            return !rounds.has_answer;
        }
        let departed = &view.catalog.departed;
        // The members of the previous agent are listed as dead only after a while.
        let is_missing = |lost: &Lost| {
            lost.failed.is_none()
                && !departed.contains_key(&*lost.name)
                && self.gossip.member(&lost.name).is_none()
        };
        departed.values().any(|host| host.is_dead())
            || self.gossip.lost().await.iter().any(is_missing)
    }

    fn problems(
        &self,
        view: &View,
        is_unconfirmed: bool,
        homeless: &[(String, String)],
    ) -> Vec<Problem> {
        let homes = self.homes();
        let mut problems = Vec::new();
        let older = self.older_agents();
        let has_data = homes.hosts().next().is_some() || !homeless.is_empty();
        if has_data && !older.is_empty() {
            problems.push(older_agents_problem(&older));
        }
        let own = homes
            .hosts()
            .filter(|(_, host)| **host == *view.catalog.hostname);
        let own = Vec::from_iter(own.map(|(service, _)| service));
        if is_unconfirmed && !own.is_empty() {
            problems.push(unconfirmed_problem(&own));
        }
        if !homeless.is_empty() && homes.hosts().count() >= catalog::HOMES_MAX {
            problems.push(full_table_problem(homeless));
        }
        problems
    }
}

/// Returns the services with data that have no recorded home, each with the host to which the routes lead.
fn homeless_services(view: &View, homes: &Homes) -> Vec<(String, String)> {
    let named = view.routes.named.iter();
    // The view may be older than a command to forget the home.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_messages_of_released_versions_are_read_and_written() {
        use host::released::{assert_messages_survive, assert_state_survives, gossip};
        assert_state_survives(FILE, |directory| {
            FILE.encode(&homes_file::load(directory, "alpha", [10, 0, 0, 1].into()))
        });
        assert_messages_survive::<PeerQuestion>(gossip("homes-question"));
        assert_messages_survive::<PeerAnswer>(gossip("homes-answer"));
    }
}
