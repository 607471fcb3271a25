//! State machine of a lock holder: acquires, renews and releases the locks of this host's jobs.
//! Pure.
//!
//! Each lock is processed in its own rounds, so an unresponsive grantor delays only the locks that
//! it grants. A round begins after a request, after a change of the job containers, or after
//! [`LOCK_RENEW_INTERVAL`]. Rounds of one lock never overlap, so its requests stay in order.
//!
//! | from | event | to |
//! |---|---|---|
//! | resting | a round begins with a pending attempt to acquire the lock | taking, at the first grantor |
//! | resting | a round begins without one | settling |
//! | taking | the grantor grants the lock, or is optional and does not respond | taking, at the next one |
//! | taking | the grantor was the last one, names another holder, or is required and does not respond | settling; the attempts get their outcome |
//! | settling | all grantors have responded or timed out | resting; the lock is forgotten if nothing needs it |
//!
//! To settle is to renew the lock while there is a [`LockGrantUsage`] for it, and otherwise to
//! release it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    time::{Duration, Instant},
};

use problem::Problem;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{
    grant_table::{GrantorRequest, GrantorResponse},
    grantor_selection::{LockGrantorRolesByHost, ReasonToAskGrantor},
    hold_duration::{JOB_START_TIMEOUT, JobPhase, LockGrantUsage},
    observation::LockContext,
    problems::{
        concurrent_run_problem, deploy_lock_name, is_deploy_lock, lock_unavailable_problem,
        waiting_for_lock_problem,
    },
};

/// Interval between lock renewals.
const LOCK_RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a job counts as waiting for its lock after the last attempt to acquire it. The job's
/// lock container retries every second.
const JOB_WAITING_FOR_LOCK_TTL: Duration = Duration::from_secs(5);
/// How often jobs that are not running are checked for the risk of running on two hosts at once.
const IDLE_JOB_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// How long a starting agent waits before it takes over the previous agent's locks. The jobs that
/// those locks protect may be about to start.
const ADOPTION_DELAY: Duration = Duration::from_secs(4);
/// Maximum number of API requests that may be queued, across all locks.
const QUEUED_API_REQUESTS_MAX: usize = 256;

/// A request from the local API to the lock holder.
#[derive(Debug)]
pub enum HolderRequest {
    /// One attempt to acquire a job's lock. It comes from the job's lock container, the helper that
    /// delays the job until the lock is granted.
    Job {
        /// The job's name, such as `shop/migrate`.
        job: String,
        /// The services that the job depends on.
        dependencies: Vec<String>,
        /// Receives whether the lock was granted.
        outcome_tx: oneshot::Sender<LockOutcome>,
    },
    /// Acquires or renews the deploy lock, which lets this host replace the containers of a
    /// service.
    DeployLock {
        /// The service's name, such as `shop/worker`.
        service: String,
        /// Receives whether the lock was granted.
        outcome_tx: oneshot::Sender<LockOutcome>,
    },
    /// Releases the deploy lock of this service.
    ReleaseDeployLock(String),
}

/// Result of an attempt to acquire a lock.
#[derive(Debug, Clone)]
pub enum LockOutcome {
    /// The job may start, perhaps with a warning.
    Granted(Option<Problem>),
    /// Another host has the lock.
    Held(Problem),
    /// It is unknown whether another host has the lock.
    Failed(Problem),
}

/// An action that [`LockHolderStateMachine`] asks its driver to perform.
#[derive(Debug)]
pub enum Action {
    /// Send a request to this grantor, which may be this host, and pass the result to
    /// [`LockHolderStateMachine::handle_response`], even after a timeout.
    Ask(String, GrantorRequest),
    /// Report these problems for this lock, replacing the previous ones.
    Report(String, Vec<Problem>),
    /// Report these warnings about jobs that no lock protects, replacing the previous ones.
    ReportOverlaps(Vec<Problem>),
}

/// State machine for the locks that this host holds or wants.
#[derive(Debug)]
pub struct LockHolderStateMachine {
    locks: BTreeMap<String, JobLock>,
    /// When to take over the previous agent's locks; `None` once that is done.
    inherit_at: Option<Instant>,
    /// When this host's job containers were last scanned.
    scanned_at: Instant,
    has_jobs: bool,
    actions: VecDeque<Action>,
}

impl LockHolderStateMachine {
    /// Creates the state machine, with no locks held.
    pub fn new(context: &LockContext) -> Self {
        Self {
            locks: BTreeMap::new(),
            inherit_at: Some(context.now + ADOPTION_DELAY),
            scanned_at: context.now,
            has_jobs: !context.jobs.existing.is_empty(),
            actions: VecDeque::new(),
        }
    }

    /// Returns the next action. Poll until `None` after every input.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Time of the next call to [`LockHolderStateMachine::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        let rounds = self.locks.values().filter_map(JobLock::next_round_at);
        rounds.chain(self.next_job_scan_at()).min()
    }

    /// Whether another request can be queued.
    pub fn can_queue_request(&self) -> bool {
        let queued = self.locks.values().map(|lock| lock.requests.len());
        queued.sum::<usize>() < QUEUED_API_REQUESTS_MAX
    }

    /// Queues a request for the next round of its lock.
    pub fn handle_request(&mut self, request: HolderRequest, context: &LockContext) {
        let name = match &request {
            HolderRequest::Job { job, .. } => job.clone(),
            HolderRequest::DeployLock { service, .. }
            | HolderRequest::ReleaseDeployLock(service) => deploy_lock_name(service),
        };
        let lock = self.get_or_create_lock(&name, context.now);
        lock.requests.push(request);
        lock.is_due = true;
        self.track_local_jobs(context);
        self.begin_due_rounds(context);
    }

    /// Handles a change of [`LockContext::jobs`].
    pub fn handle_jobs_changed(&mut self, context: &LockContext) {
        for lock in self.locks.values_mut() {
            lock.is_due = true;
        }
        self.track_local_jobs(context);
        self.begin_due_rounds(context);
    }

    /// Does the work that is due: scans the job containers, and begins a round of requests for each
    /// lock that needs one.
    pub fn handle_timeout(&mut self, context: &LockContext) {
        if self
            .next_job_scan_at()
            .is_some_and(|due| due <= context.now)
        {
            self.track_local_jobs(context);
        }
        self.begin_due_rounds(context);
    }

    /// Handles the result of an [`Action::Ask`]. An error text is displayed after the grantor's
    /// name, so it must read as the rest of that sentence.
    pub fn handle_response(
        &mut self,
        grantor: &str,
        request: &GrantorRequest,
        response: Result<GrantorResponse, String>,
        context: &LockContext,
    ) {
        let (job, other_holder) = match request {
            GrantorRequest::Lock { job, host, .. } => (
                job,
                response.map(|response| response.holder.filter(|holder| holder != host)),
            ),
            // If a grantor misses the unlock, the lock expires there because it is not renewed.
            GrantorRequest::Unlock { job, .. } => (job, Ok(None)),
        };
        if let Some(lock) = self.locks.get_mut(job) {
            lock.handle_response(grantor, other_holder, context, &mut self.actions);
        }
        self.begin_due_rounds(context);
    }

    fn get_or_create_lock(&mut self, name: &str, now: Instant) -> &mut JobLock {
        let entry = self.locks.entry(name.to_owned());
        entry.or_insert_with(|| JobLock::new(name, now))
    }

    fn next_job_scan_at(&self) -> Option<Instant> {
        if self.locks.is_empty() {
            self.has_jobs
                .then(|| self.scanned_at + IDLE_JOB_SCAN_INTERVAL)
        } else {
            Some(self.scanned_at + LOCK_RENEW_INTERVAL)
        }
    }

    /// Scans this host's job containers. Tracks the lock of each running job, even without a
    /// request, takes over the previous agent's locks when that is due, and warns about jobs that
    /// may run on two hosts at once.
    fn track_local_jobs(&mut self, context: &LockContext) {
        self.scanned_at = context.now;
        self.has_jobs = !context.jobs.existing.is_empty();
        for (name, job) in &context.jobs.by_name {
            if job.is_running {
                self.get_or_create_lock(name, context.now)
                    .dependencies
                    .clone_from(&job.dependencies);
            }
        }
        if context.why_locks_unavailable().is_none()
            && self.inherit_at.is_some_and(|due| due <= context.now)
        {
            self.adopt_previous_locks(context);
        }
        let overlaps = context
            .jobs
            .existing
            .iter()
            .filter_map(|job| context.unlocked_job_warning(job));
        self.actions
            .push_back(Action::ReportOverlaps(overlaps.collect()));
    }

    /// Takes over the locks that the previous agent may have held. Assumes that there is one for
    /// every job on this host, so that the locks of jobs that have exited get released.
    fn adopt_previous_locks(&mut self, context: &LockContext) {
        self.inherit_at = None;
        for (name, job) in &context.jobs.by_name {
            let lock = self.get_or_create_lock(name, context.now);
            lock.granted_by
                .extend(context.grantors(&job.dependencies).into_keys());
            lock.is_due = true;
        }
    }

    fn begin_due_rounds(&mut self, context: &LockContext) {
        for lock in self.locks.values_mut() {
            if lock
                .next_round_at()
                .is_some_and(|end| lock.is_due || end <= context.now)
            {
                lock.begin_lock_request_round(context, &mut self.actions);
            }
        }
        self.locks.retain(|_, lock| lock.has_lock_state_to_keep());
    }
}

/// The stage of a lock's current round.
#[derive(Debug)]
enum LockRoundStage {
    Resting {
        until: Instant,
    },
    /// Acquiring the lock from these grantors, one after the other.
    Taking(LockGrantorRolesByHost),
    /// Renewing or releasing the lock at all grantors in parallel.
    Settling {
        outstanding: usize,
        /// Other hosts that hold the lock, keyed by the grantor that reported them.
        other_holders: BTreeMap<String, String>,
    },
}

/// This host's state for one job lock or deploy lock.
#[derive(Debug)]
struct JobLock {
    name: String,
    stage: LockRoundStage,
    /// Whether the next round should begin immediately.
    is_due: bool,
    /// API requests for this lock that wait for its next round.
    requests: Vec<HolderRequest>,
    /// Reply channels of the callers that are waiting for this round to acquire the lock.
    attempts: Vec<oneshot::Sender<LockOutcome>>,
    dependencies: Vec<String>,
    usage: LockGrantUsage,
    /// Grantors that may have recorded this host as the holder.
    granted_by: BTreeSet<String>,
    /// Reason for the last unsuccessful attempt, and its time.
    last_failure: Option<(Problem, Instant)>,
}

impl JobLock {
    fn new(name: &str, now: Instant) -> Self {
        Self {
            name: name.to_owned(),
            stage: LockRoundStage::Resting { until: now },
            is_due: true,
            requests: Vec::new(),
            attempts: Vec::new(),
            dependencies: Vec::new(),
            usage: LockGrantUsage::default(),
            granted_by: BTreeSet::new(),
            last_failure: None,
        }
    }

    fn next_round_at(&self) -> Option<Instant> {
        match self.stage {
            LockRoundStage::Resting { until } => Some(until),
            LockRoundStage::Taking(_) | LockRoundStage::Settling { .. } => None,
        }
    }

    fn has_lock_state_to_keep(&self) -> bool {
        self.next_round_at().is_none() || !self.granted_by.is_empty() || self.last_failure.is_some()
    }

    fn begin_lock_request_round(&mut self, context: &LockContext, actions: &mut VecDeque<Action>) {
        self.is_due = false;
        self.apply_queued_requests();
        self.last_failure
            .take_if(|(_, since)| context.now > *since + JOB_WAITING_FOR_LOCK_TTL);
        let grantors = context.grantors(&self.dependencies);
        if self.attempts.is_empty() {
            return self.renew_or_release(grantors, context, actions);
        }
        if let Some(cause) = context.why_locks_unavailable() {
            self.reply_to_waiting_callers(&self.failed_outcome(cause.to_owned()), context);
            return self.renew_or_release(grantors, context, actions);
        }
        self.ask_next_grantor(None, grantors, context, actions);
    }

    fn apply_queued_requests(&mut self) {
        for request in self.requests.drain(..) {
            match request {
                HolderRequest::Job {
                    dependencies,
                    outcome_tx,
                    ..
                } => {
                    self.dependencies = dependencies;
                    self.attempts.push(outcome_tx);
                }
                HolderRequest::DeployLock { outcome_tx, .. } => self.attempts.push(outcome_tx),
                HolderRequest::ReleaseDeployLock(_) => {
                    self.attempts.clear();
                    self.usage.release_deploy_lock();
                }
            }
        }
        self.attempts.retain(|outcome_tx| !outcome_tx.is_closed());
    }

    /// Requests the lock from the grantor after `previous`. If there is none left, this host has
    /// the lock.
    fn ask_next_grantor(
        &mut self,
        previous: Option<&str>,
        grantors: LockGrantorRolesByHost,
        context: &LockContext,
        actions: &mut VecDeque<Action>,
    ) {
        let Some(next) = grantors.keys().find(|host| Some(host.as_str()) > previous) else {
            self.reply_to_waiting_callers(
                &LockOutcome::Granted(context.unlocked_job_warning(&self.name)),
                context,
            );
            return self.renew_or_release(grantors, context, actions);
        };
        self.granted_by.insert(next.clone());
        actions.push_back(Action::Ask(next.clone(), context.lock_request(&self.name)));
        self.stage = LockRoundStage::Taking(grantors);
    }

    /// Handles a grantor's response. `other_holder` is the lock's holder according to that grantor,
    /// if the holder is another host.
    fn handle_response(
        &mut self,
        grantor: &str,
        other_holder: Result<Option<String>, String>,
        context: &LockContext,
        actions: &mut VecDeque<Action>,
    ) {
        match &mut self.stage {
            LockRoundStage::Resting { .. } => {}
            LockRoundStage::Taking(grantors) => {
                let grantors = mem::take(grantors);
                if let Some(rejection) =
                    self.failure_from_response(grantor, &grantors[grantor], other_holder, context)
                {
                    self.reply_to_waiting_callers(&rejection, context);
                    self.renew_or_release(grantors, context, actions);
                } else {
                    self.ask_next_grantor(Some(grantor), grantors, context, actions);
                }
            }
            LockRoundStage::Settling {
                outstanding,
                other_holders: rivals,
            } => {
                *outstanding -= 1;
                if let Ok(Some(other_holder)) = other_holder {
                    rivals.insert(grantor.to_owned(), other_holder);
                }
                self.end_round_if_complete(context.now, actions);
            }
        }
    }

    /// Checks a grantor's response. Returns the failure to send to the waiting callers if another
    /// host holds the lock or a required grantor did not respond; otherwise `None`.
    fn failure_from_response(
        &self,
        grantor: &str,
        ask_reason: &ReasonToAskGrantor,
        other_holder: Result<Option<String>, String>,
        context: &LockContext,
    ) -> Option<LockOutcome> {
        Some(match (other_holder, ask_reason) {
            (Ok(None), _) | (Err(_), ReasonToAskGrantor::Optional) => return None,
            (Ok(Some(other_holder)), _) => LockOutcome::Held(waiting_for_lock_problem(
                &self.name,
                &other_holder,
                grantor,
                &context.view.catalog,
                context.agents().contains(&*other_holder),
            )),
            (Err(reason), ReasonToAskGrantor::Required) => {
                self.failed_outcome(format!("{grantor}, which grants the lock, {reason}"))
            }
            (Err(reason), ReasonToAskGrantor::Home(service)) => self.failed_outcome(format!(
                "{grantor}, which has the data of {service}, {reason}"
            )),
        })
    }

    fn failed_outcome(&self, cause: String) -> LockOutcome {
        LockOutcome::Failed(lock_unavailable_problem(&self.name, cause))
    }

    fn reply_to_waiting_callers(&mut self, outcome: &LockOutcome, context: &LockContext) {
        let job = self.name.as_str();
        self.last_failure = match outcome {
            LockOutcome::Granted(_) => None,
            LockOutcome::Held(problem) | LockOutcome::Failed(problem) => {
                Some((problem.clone(), context.now))
            }
        };
        for outcome_tx in self.attempts.drain(..) {
            let is_received = outcome_tx.send(outcome.clone()).is_ok();
            if !is_received || self.last_failure.is_some() {
                continue;
            }
            if is_deploy_lock(job) {
                self.usage.grant_deploy_lock(context.now);
            } else {
                info!(job, "this host has the lock of a job");
                // `context` was captured before this grant. So its count of the job's starts does
                // not yet include the start that this grant allows.
                self.usage.record_grant(&context.job(job), context.now);
            }
        }
    }

    /// Renews the lock if it is still needed, and otherwise releases it. A renewal is an ordinary
    /// lock request, so it also acquires the lock from new grantors, or for a job that was started
    /// without it.
    fn renew_or_release(
        &mut self,
        grantors: LockGrantorRolesByHost,
        context: &LockContext,
        actions: &mut VecDeque<Action>,
    ) {
        let job = self.name.as_str();
        let phase = self.usage.phase(&context.job(job), context.now);
        if phase == JobPhase::Abandoned {
            warn!(
                job,
                "releasing the lock of a job that has not started within {JOB_START_TIMEOUT:?}"
            );
        }
        let (hosts, request): (Vec<String>, _) = match phase {
            JobPhase::Starting | JobPhase::Running => {
                self.granted_by.extend(grantors.keys().cloned());
                (grantors.into_keys().collect(), context.lock_request(job))
            }
            JobPhase::Abandoned | JobPhase::Idle => {
                self.usage = LockGrantUsage::default();
                let hosts = mem::take(&mut self.granted_by).into_iter().collect();
                let (job, host) = (job.to_owned(), context.hostname().to_owned());
                (hosts, GrantorRequest::Unlock { job, host })
            }
        };
        self.stage = LockRoundStage::Settling {
            outstanding: hosts.len(),
            other_holders: BTreeMap::new(),
        };
        for host in hosts {
            actions.push_back(Action::Ask(host, request.clone()));
        }
        self.end_round_if_complete(context.now, actions);
    }

    fn end_round_if_complete(&mut self, now: Instant, actions: &mut VecDeque<Action>) {
        let LockRoundStage::Settling {
            outstanding: 0,
            other_holders: rivals,
        } = &self.stage
        else {
            return;
        };
        let waiting = self.last_failure.iter().map(|(problem, _)| problem.clone());
        let overlap = rivals
            .values()
            .next()
            .map(|other_holder| concurrent_run_problem(&self.name, other_holder));
        actions.push_back(Action::Report(
            self.name.clone(),
            waiting.chain(overlap).collect(),
        ));
        self.stage = LockRoundStage::Resting {
            until: now + LOCK_RENEW_INTERVAL,
        };
    }
}

#[cfg(test)]
mod tests;
