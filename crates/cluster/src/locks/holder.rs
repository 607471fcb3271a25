//! The holding side: takes, renews and releases the locks of this host's jobs. One task, so that the questions about one lock
//! keep their order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use discovery::docker::jobs::{Job, Jobs};
use futures_util::future::join_all;
use host::task::blocking;
use memberlist::Handle;
use problem::{Problem, Reporter};
use routes::View;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::sleep,
};
use tracing::{info, warn};

use super::{
    grant_table::{LockAnswer, LockQuestion},
    grantor::Grantor,
    grantor_choice::{self, Grantors, Members, Role, home},
    hold_duration::{Demand, Phase, START_WITHIN},
    problems::{cannot_get, is_turn, may_overlap, runs_twice, turn_of, waits_for},
};
use crate::{
    member_meta::{Feature, MemberMeta},
    peer_query::{self, Topic},
};

/// Interval of renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after its last attempt for which a lock container counts as waiting. It makes one each second.
const WAITING_TTL: Duration = Duration::from_secs(5);
/// Interval at which jobs that do not run are compared with the cluster.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Time after its start in which an agent leaves the locks of the previous one alone: their jobs may be about to start.
const INHERITED_FOR: Duration = Duration::from_secs(4);
/// Maximum number of requests in one round.
const REQUESTS_MAX: usize = 256;

/// A request to the holder.
#[derive(Debug)]
pub enum Request {
    /// One attempt of a lock container.
    Job {
        /// A name such as `shop/migrate`.
        job: String,
        /// The services that it depends on.
        dependencies: Vec<String>,
        /// Receives the outcome.
        outcome_tx: oneshot::Sender<Outcome>,
    },
    /// Takes or renews this host's turn to replace the containers of a service.
    Turn {
        /// A name such as `shop/worker`.
        service: String,
        /// Receives the outcome.
        outcome_tx: oneshot::Sender<Outcome>,
    },
    /// Ends the turn for this service.
    EndTurn(String),
}

/// Result of an attempt.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// The job may start, perhaps with a warning.
    Granted(Option<Problem>),
    /// Another host has the lock.
    Held(Problem),
    /// It is unknown whether another host has the lock.
    Failed(Problem),
}

/// Access to the jobs of this host and to their grantors.
#[derive(Debug)]
pub struct Holder {
    /// Gossip, to ask other hosts.
    pub gossip: Handle,
    /// The grantor of this host.
    pub own: Grantor,
    /// The catalog, which has the hosts with data.
    pub views_rx: watch::Receiver<Arc<View>>,
    /// The containers of jobs.
    pub jobs_rx: watch::Receiver<Jobs>,
}

/// A lock that this host has or wants.
#[derive(Debug, Default)]
struct JobLock {
    dependencies: Vec<String>,
    demand: Demand,
    /// Grantors that may have recorded this host as the holder.
    asked: BTreeSet<String>,
    /// Attempts that have no outcome yet.
    attempts: Vec<oneshot::Sender<Outcome>>,
    /// Reason for the last unsuccessful attempt, and its time.
    waiting: Option<(Problem, Instant)>,
    reporter: Reporter,
}

impl Holder {
    /// Runs until the last sender of requests is dropped.
    pub async fn run(mut self, mut requests_rx: mpsc::Receiver<Request>) {
        let mut locks = BTreeMap::<String, JobLock>::new();
        let mut overlaps = Reporter::default();
        let mut inherited_until = Some(Instant::now() + INHERITED_FOR);
        loop {
            let mut requests = Vec::new();
            let has_jobs = !self.jobs_rx.borrow().existing.is_empty();
            tokio::select! {
                count = requests_rx.recv_many(&mut requests, REQUESTS_MAX) => if count == 0 { return },
                Ok(()) = self.jobs_rx.changed() => {}
                () = sleep(RENEW_INTERVAL), if !locks.is_empty() => {}
                () = sleep(IDLE_INTERVAL), if has_jobs => {}
            }
            for (name, job) in &self.jobs_rx.borrow_and_update().by_name {
                if job.is_running {
                    let lock = locks.entry(name.clone()).or_default();
                    lock.dependencies.clone_from(&job.dependencies);
                }
            }
            let is_informed = self.view().is_routing && self.jobs_rx.borrow().is_current;
            if inherited_until
                .take_if(|until| is_informed && *until <= Instant::now())
                .is_some()
            {
                self.inherit(&mut locks);
            }
            for request in requests {
                note_request(&mut locks, request);
            }
            join_all(locks.iter_mut().map(|(job, lock)| self.maintain(job, lock))).await;
            locks.retain(|_, lock| !lock.asked.is_empty() || lock.waiting.is_some());
            let existing = self.jobs_rx.borrow().existing.clone();
            overlaps.set(existing.iter().filter_map(|job| self.may_overlap(job)));
        }
    }

    /// Assumes that the previous agent has left a lock for each job, so that those of ended jobs are released.
    fn inherit(&self, locks: &mut BTreeMap<String, JobLock>) {
        let jobs = self.jobs_rx.borrow().by_name.clone();
        for (name, job) in jobs {
            let grantors = self.grantors(&job.dependencies).into_keys();
            locks.entry(name).or_default().asked.extend(grantors);
        }
    }

    /// Answers the attempts for one lock, and renews or releases it.
    async fn maintain(&self, job: &str, lock: &mut JobLock) {
        let grantors = self.grantors(&lock.dependencies);
        lock.attempts.retain(|outcome_tx| !outcome_tx.is_closed());
        lock.waiting
            .take_if(|(_, since)| since.elapsed() > WAITING_TTL);
        if !lock.attempts.is_empty() {
            let outcome = self.take(job, &grantors, &mut lock.asked).await;
            lock.waiting = match &outcome {
                Outcome::Granted(_) => None,
                Outcome::Held(problem) | Outcome::Failed(problem) => {
                    Some((problem.clone(), Instant::now()))
                }
            };
            for outcome_tx in lock.attempts.drain(..) {
                // The job cannot start before its container has the outcome.
                let before = self.observed(job);
                let is_received = outcome_tx.send(outcome.clone()).is_ok();
                if !is_received || lock.waiting.is_some() {
                    continue;
                }
                if is_turn(job) {
                    lock.demand.grant_turn(Instant::now());
                } else {
                    info!(job, "this host has the lock of a job");
                    lock.demand.grant(&before, Instant::now());
                }
            }
        }
        let mut problems = Vec::from_iter(lock.waiting.iter().map(|(problem, _)| problem.clone()));
        match lock.demand.phase(&self.observed(job), Instant::now()) {
            Phase::Starting | Phase::Running => {
                lock.asked.extend(grantors.keys().cloned());
                let rival = self.renew(job, &grantors).await;
                problems.extend(rival.map(|rival| runs_twice(job, &rival)));
            }
            phase @ (Phase::Abandoned | Phase::Idle) => {
                if phase == Phase::Abandoned {
                    warn!(
                        job,
                        "releasing the lock of a job that has not started within {START_WITHIN:?}"
                    );
                }
                lock.demand = Demand::default();
                self.release(job, std::mem::take(&mut lock.asked)).await;
            }
        }
        lock.reporter.set(problems);
    }

    fn view(&self) -> Arc<View> {
        self.views_rx.borrow().clone()
    }

    fn observed(&self, job: &str) -> Job {
        let jobs = self.jobs_rx.borrow();
        jobs.by_name.get(job).cloned().unwrap_or_default()
    }

    fn members(&self) -> Members {
        let members = self.gossip.members().into_iter();
        let members = members.map(|member| {
            (
                member.name.to_string(),
                MemberMeta::parse(&member.meta).supports(Feature::Locks),
            )
        });
        let mut members = Members::from_iter(members);
        // Its metadata may lack the room to say so.
        members.insert(self.view().catalog.hostname.to_string(), true);
        members
    }

    fn grantors(&self, dependencies: &[String]) -> Grantors {
        let view = self.view();
        let homes = dependencies.iter();
        let homes = homes.filter_map(|service| Some((service.as_str(), home(&view, service)?)));
        grantor_choice::choose(homes, &self.members())
    }

    fn may_overlap(&self, job: &str) -> Option<Problem> {
        let is_without_lock = self.jobs_rx.borrow().without_lock.contains(job);
        may_overlap(job, is_without_lock, &self.view().catalog, &self.members())
    }

    /// Asks one grantor after the other, up to the first that does not grant the lock.
    async fn take(&self, job: &str, grantors: &Grantors, asked: &mut BTreeSet<String>) -> Outcome {
        let view = self.view();
        let failed = |cause: String| Outcome::Failed(cannot_get(job, cause));
        if !view.is_routing {
            return failed("the agent of this host does not know its cluster yet".to_owned());
        }
        if !self.jobs_rx.borrow().is_current {
            return failed("the agent of this host cannot watch the job in Docker".to_owned());
        }
        let question = self.lock_question(job);
        for (host, role) in grantors {
            asked.insert(host.clone());
            match (self.ask(host, &question).await, role) {
                (Ok(Some(rival)), _) => {
                    let problem = waits_for(job, &rival, host, &view.catalog, &self.members());
                    return Outcome::Held(problem);
                }
                (Ok(None), _) | (Err(_), Role::Optional) => {}
                (Err(reason), Role::Required) => {
                    return failed(format!("{host}, which grants it, {reason}"));
                }
                (Err(reason), Role::Home(service)) => {
                    return failed(format!("{host}, which has the data of {service}, {reason}"));
                }
            }
        }
        Outcome::Granted(self.may_overlap(job))
    }

    /// Also takes the lock at new grantors, and for a job that has started without it. Returns another holder.
    async fn renew(&self, job: &str, grantors: &Grantors) -> Option<String> {
        let question = self.lock_question(job);
        let answers = join_all(grantors.keys().map(|host| self.ask(host, &question))).await;
        answers.into_iter().find_map(|answer| answer.ok()?)
    }

    /// At a grantor that misses this, the lock ends for lack of renewals.
    async fn release(&self, job: &str, grantors: BTreeSet<String>) {
        let (job, host) = (job.to_owned(), self.view().catalog.hostname.to_string());
        let question = LockQuestion::Unlock { job, host };
        join_all(grantors.iter().map(|host| self.ask(host, &question))).await;
    }

    fn lock_question(&self, job: &str) -> LockQuestion {
        let (job, host) = (job.to_owned(), self.view().catalog.hostname.to_string());
        let own = self.gossip.member(&host);
        let address = own.map_or_else(|| self.gossip.local_addr(), |own| own.addr);
        LockQuestion::Lock { job, host, address }
    }

    /// Returns the holder if it is another host, or the end of a sentence about the grantor.
    async fn ask(&self, grantor: &str, question: &LockQuestion) -> Result<Option<String>, String> {
        let own = self.view().catalog.hostname.clone();
        let answer: LockAnswer = if grantor == &*own {
            let (own, question) = (self.own.clone(), question.clone());
            let answer = blocking(move || own.answer(&question)).await;
            answer.ok_or("has no room for it")?
        } else {
            let member = self.gossip.member(grantor);
            let address = member.ok_or("is dead or has left the cluster")?.addr;

            let answer = peer_query::ask_at(&self.gossip, &own, address, question).await;
            answer.map_err(|error| format!("does not answer at {address}: {error}"))?
        };
        Ok(answer.holder.filter(|holder| **holder != *own))
    }
}

impl peer_query::Question for LockQuestion {
    const TOPIC: Topic = Topic::Locks;
    const TIMEOUT: Duration = ANSWER_TIMEOUT;
    type Answer = LockAnswer;
}

/// Leaves a request for the next round of its lock.
fn note_request(locks: &mut BTreeMap<String, JobLock>, request: Request) {
    match request {
        Request::Job {
            job,
            dependencies,
            outcome_tx,
        } => {
            let lock = locks.entry(job).or_default();
            lock.dependencies = dependencies;
            lock.attempts.push(outcome_tx);
        }
        Request::Turn {
            service,
            outcome_tx,
        } => {
            let lock = locks.entry(turn_of(&service)).or_default();
            lock.attempts.push(outcome_tx);
        }
        Request::EndTurn(service) => {
            if let Some(lock) = locks.get_mut(&turn_of(&service)) {
                lock.attempts.clear();
                lock.demand.end_turn();
            }
        }
    }
}
