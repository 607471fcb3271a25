//! Drives the lock state machines, simulates the jobs that request locks, and checks for
//! overlapping jobs.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use cluster_state::{
    locks::{
        GrantTable, GrantorRequest, GrantorResponse, HolderRequest, LockContext, LockOutcome,
        granting::{self, LockGrantorStateMachine},
        holding::{self, LockHolderStateMachine},
    },
    peer_query::PeerQuery as _,
};
use discovery::docker::jobs::{ComposeJobState, LocalComposeJobs};
use memberlist::sim::HostId;
use rand::RngExt as _;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{DATABASE, LockSimulation, Outage, SECOND, STEP, pick};
use crate::simulated_cluster::host_name;

/// The jobs, each with the data on which it depends.
const JOBS: [(&str, Option<&str>); 2] = [("shop/migrate", Some(DATABASE)), ("shop/assets", None)];
/// Time for which the manual lets a holder keep its lock after it is cut off, or its agent leaves.
const LOCK_LASTS: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct HostLocks {
    /// Empty before the first write.
    file: Vec<u8>,
    granting: Option<LockGrantorStateMachine>,
    holding: Option<LockHolderStateMachine>,
    runs: [Run; JOBS.len()],
}

/// One job on one host.
#[derive(Default)]
struct Run {
    stage: Stage,
    /// Starts that the present agent has seen.
    starts: u64,
    /// The last grant of each grantor since the last attempt began.
    grants: BTreeMap<HostId, Grant>,
    /// Whether the cluster was divided at some time since then.
    was_divided: bool,
    /// Whether this host lacked some other host in its member list at any time since then.
    has_missed_member: bool,
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    WaitsUntil(Instant),
    Asks(oneshot::Receiver<LockOutcome>),
    StartsAt(Instant),
    RunsUntil(Instant),
}

struct Grant {
    at: Instant,
    /// Whether the holder has been cut off from the grantor since, or has left.
    was_cut_off: bool,
}

impl HostLocks {
    /// Jobs outlive their agent, but not their machine.
    pub(super) fn stop(&mut self, outage: Outage) {
        self.granting = None;
        self.holding = None;
        if outage == Outage::PowerCut {
            self.runs = Default::default();
        }
    }
}

fn dependencies(job: usize) -> Vec<String> {
    JOBS[job].1.into_iter().map(str::to_owned).collect()
}

impl LockSimulation {
    pub(super) fn start_locks(&mut self, id: HostId) {
        let (seen, own) = (self.observe_locks(id), &mut self.locks[id]);
        let table = serde_json::from_slice(&own.file).unwrap_or_default();
        own.granting = Some(LockGrantorStateMachine::new(table, seen.now));
        own.holding = Some(LockHolderStateMachine::new(&seen));
        for run in &mut own.runs {
            run.starts = 0;
        }
        self.hold(id, LockHolderStateMachine::handle_jobs_changed);
    }

    fn observe_locks(&self, id: HostId) -> LockContext {
        let mut jobs = LocalComposeJobs {
            is_current: true,
            ..LocalComposeJobs::default()
        };
        for (job, run) in self.locks[id].runs.iter().enumerate() {
            let containers = ComposeJobState {
                is_running: matches!(run.stage, Stage::RunsUntil(_)),
                starts: run.starts,
                dependencies: dependencies(job),
            };
            jobs.by_name.insert(JOBS[job].0.to_owned(), containers);
            jobs.existing.insert(JOBS[job].0.to_owned());
        }
        LockContext {
            view: self.agent(id).view.clone(),
            members: self.agent(id).members.clone(),
            address: self.machines.network.host_addr(id),
            jobs,
            now: self.now(),
        }
    }

    pub(super) fn step_locks(&mut self, id: HostId) {
        let (now, agent) = (self.now(), self.agent(id));
        let (members, view) = (agent.members.clone(), agent.view.clone());
        self.grant(id, |granting| {
            granting.handle_timeout(&members, &view.catalog, now);
        });
        if self
            .holding(id)
            .poll_timeout()
            .is_some_and(|due| due <= now)
        {
            self.hold(id, LockHolderStateMachine::handle_timeout);
        }
    }

    fn holding(&mut self, id: HostId) -> &mut LockHolderStateMachine {
        self.locks[id].holding.as_mut().unwrap()
    }

    fn granting(&mut self, id: HostId) -> &mut LockGrantorStateMachine {
        self.locks[id].granting.as_mut().unwrap()
    }

    /// Gives an input to the holding side of a host, if its agent runs.
    fn hold(&mut self, id: HostId, input: impl FnOnce(&mut LockHolderStateMachine, &LockContext)) {
        if self.agents[id].is_err() {
            return;
        }
        let seen = self.observe_locks(id);
        input(self.holding(id), &seen);
        while let Some(action) = self.holding(id).poll() {
            if let holding::Action::Ask(grantor, question) = action {
                self.ask_grantor(id, grantor, question);
            }
        }
    }

    /// Gives an input to the granting side of a host.
    fn grant<T>(&mut self, id: HostId, input: impl FnOnce(&mut LockGrantorStateMachine) -> T) -> T {
        let result = input(self.granting(id));
        while let Some(action) = self.granting(id).poll() {
            match action {
                granting::Action::Store => {
                    self.locks[id].file = sys::json::encode(self.granting(id).table());
                }
                granting::Action::Probe(host, address) => {
                    self.count("probes");
                    let holder = self.machines.network.host_at(address).unwrap();
                    let is_up = self.sides[id] == self.sides[holder]
                        && !matches!(self.agents[holder], Err(Outage::PowerCut));
                    let delay = if is_up { STEP } else { SECOND - STEP };
                    self.agent_after(id, delay, move |world| {
                        world.granting(id).handle_probe_result(host, is_up);
                    });
                }
            }
        }
        result
    }

    fn ask_grantor(&mut self, id: HostId, grantor: String, question: GrantorRequest) {
        let peer = self
            .hosts()
            .find(|peer| host_name(*peer) == grantor)
            .unwrap();
        let is_member = peer == id
            || self
                .agent(id)
                .members
                .iter()
                .any(|member| member.name == grantor);
        let sent = question.clone();
        let reply = self.for_agent(id, move |world, answer: Option<GrantorResponse>| {
            let answer = answer.ok_or_else(|| "does not answer".to_owned());
            world.hold(id, |holding, seen| {
                holding.handle_response(&grantor, &question, answer, seen);
            });
        });
        if !is_member {
            return self.after(Duration::ZERO, |world| reply(world, None));
        }
        let latency = self.latency();
        self.after(latency, move |world| {
            let answer = world.deliver(id, peer, &sent);
            let answer = answer.filter(|_| world.arrives(peer, id));
            let delay = if answer.is_some() {
                world.latency()
            } else {
                GrantorRequest::TIMEOUT - latency
            };
            world.after(delay, |world| reply(world, answer));
        });
    }

    fn deliver(
        &mut self,
        from: HostId,
        to: HostId,
        question: &GrantorRequest,
    ) -> Option<GrantorResponse> {
        if !self.arrives(from, to) {
            return None;
        }
        let now = self.now();
        let answer = self.grant(to, |granting| granting.handle_request(question, now))?;
        if let GrantorRequest::Lock { job, host, .. } = question
            && answer.holder.as_ref() == Some(host)
        {
            let job = JOBS.iter().position(|(name, _)| name == job).unwrap();
            let grant = Grant {
                at: now,
                was_cut_off: false,
            };
            self.locks[from].runs[job].grants.insert(to, grant);
        }
        Some(answer)
    }

    pub(super) fn step_jobs(&mut self, id: HostId) {
        if matches!(self.agents[id], Err(Outage::PowerCut)) {
            return;
        }
        let has_left = matches!(self.agents[id], Err(Outage::Leave));
        let agent = self.agents[id].as_ref();
        let misses_member = agent.is_ok_and(|agent| agent.members.len() < self.agents.len());
        for job in 0..JOBS.len() {
            let run = &mut self.locks[id].runs[job];
            run.was_divided |= self.is_divided;
            run.has_missed_member |= misses_member;
            for (grantor, grant) in &mut run.grants {
                grant.was_cut_off |= has_left || self.sides[id] != self.sides[*grantor];
            }
            self.step_job(id, job);
        }
    }

    /// Sometimes lets a running job last longer than a lock without renewals. Returns its host, as
    /// the place for a fault.
    pub(super) fn prolong_some_job(&mut self) -> Option<HostId> {
        let job = (*pick(&mut self.rng, &[Some(0), Some(1), None, None]))?;
        let runs_job = |id: &HostId| {
            self.agents[*id].is_ok()
                && matches!(self.locks[*id].runs[job].stage, Stage::RunsUntil(_))
        };
        let id = self.hosts().find(runs_job)?;
        self.locks[id].runs[job].stage = Stage::RunsUntil(self.now() + 2 * LOCK_LASTS);
        Some(id)
    }

    /// Acts as Compose, the lock container and the job.
    fn step_job(&mut self, id: HostId, job: usize) {
        let (now, run) = (self.now(), &mut self.locks[id].runs[job]);
        match &mut run.stage {
            Stage::Idle if self.is_busy && self.rng.random_bool(0.005) => {
                run.stage = Stage::WaitsUntil(now);
            }
            Stage::WaitsUntil(end) if *end <= now => {
                let (outcome_tx, outcome_rx) = oneshot::channel();
                *run = Run {
                    stage: Stage::Asks(outcome_rx),
                    starts: run.starts,
                    ..Run::default()
                };
                let request = HolderRequest::Job {
                    job: JOBS[job].0.to_owned(),
                    dependencies: dependencies(job),
                    outcome_tx,
                };
                self.hold(id, |holding, seen| holding.handle_request(request, seen));
            }
            Stage::Asks(outcome_rx) => match outcome_rx.try_recv() {
                Err(TryRecvError::Empty) => {}
                Ok(LockOutcome::Granted(_)) => {
                    run.stage = Stage::StartsAt(now + SECOND);
                    self.record("grants", (id, JOBS[job].0));
                    self.check_overlaps(id, job);
                }
                Ok(LockOutcome::Held(_)) => {
                    run.stage = Stage::WaitsUntil(now + SECOND);
                    self.count("refusals");
                }
                Ok(LockOutcome::Failed(_)) | Err(TryRecvError::Closed) => {
                    run.stage = Stage::WaitsUntil(now + SECOND);
                }
            },
            Stage::StartsAt(start) if *start <= now => {
                // Short jobs after the repair keep the recovery short.
                let seconds = if self.is_busy {
                    *pick(&mut self.rng, &[1, 1, 5, 20, 40])
                } else {
                    1
                };
                run.stage = Stage::RunsUntil(now + seconds * SECOND);
                run.starts += 1;
                self.hold(id, LockHolderStateMachine::handle_jobs_changed);
            }
            Stage::RunsUntil(end) if *end <= now => {
                run.stage = Stage::Idle;
                self.hold(id, LockHolderStateMachine::handle_jobs_changed);
            }
            _ => {}
        }
    }

    /// Fails if another host has the lock that this one has just got, unless the manual names the
    /// case.
    fn check_overlaps(&mut self, id: HostId, job: usize) {
        let ((name, data), now) = (JOBS[job], self.now());
        let has_ended = |grant: &Grant| grant.was_cut_off && grant.at + LOCK_LASTS <= now;
        for other in self.hosts().filter(|other| *other != id) {
            let (first, second) = (&self.locks[other].runs[job], &self.locks[id].runs[job]);
            if !matches!(first.stage, Stage::StartsAt(_) | Stage::RunsUntil(_)) {
                continue;
            }
            let is_needed = |grantor: HostId| data.is_none() || grantor == self.database_host;
            let has_granted_both = |(grantor, grant): (&HostId, &Grant)| {
                second.grants.contains_key(grantor) && now < grant.at + LOCK_LASTS
            };
            let have_other_grantors = (first.has_missed_member || second.has_missed_member)
                && !first.grants.iter().any(has_granted_both);
            let case = if first
                .grants
                .iter()
                .any(|(grantor, grant)| is_needed(*grantor) && has_ended(grant))
            {
                "overlaps after a holder was cut off or left"
            } else if data.is_none() && (first.was_divided || second.was_divided) {
                "overlaps without data in a partition"
            } else if data.is_none() && have_other_grantors {
                "overlaps without data after a change of all grantors"
            } else {
                self.fail(&format!("{other} and {id} both have the lock of {name}"));
            };
            self.record(case, (other, id));
        }
    }

    pub(super) fn locks_are_free(&self) -> bool {
        let no_locks = sys::json::encode(&GrantTable::default());
        self.locks.iter().all(|own| {
            let is_idle = own.runs.iter().all(|run| matches!(run.stage, Stage::Idle));
            is_idle && (own.file.is_empty() || own.file == no_locks)
        })
    }
}

/// Agents that never run at the same time are like the sides of a partition.
#[test]
fn job_without_data_overlaps_if_no_running_agent_knows_its_lock() {
    let mut world = LockSimulation::new(1);
    for id in world.hosts() {
        world.stop(id, Outage::Crash);
    }
    for id in [0, 1] {
        world.restart(id);
        world.locks[id].runs[1].stage = Stage::WaitsUntil(world.now());
        world.run_until("a grant", |world| {
            let is_waiting = |own: &HostLocks| {
                matches!(own.runs[1].stage, Stage::WaitsUntil(_) | Stage::Asks(_))
            };
            !world.locks.iter().any(is_waiting)
        });
        world.locks[id].runs[1].stage = Stage::RunsUntil(world.now() + 3600 * SECOND);
        world.stop(id, Outage::Crash);
    }
    assert_eq!(
        world.counts["overlaps without data after a change of all grantors"],
        1
    );
}
