//! The order of a release across hosts.
//!
//! A service follows its `depends_on`, and the services that it names unless they need it too. Jobs come as early as that allows.
//!
//! What serves is replaced on one host at a time. What runs nowhere starts on all its hosts at once, and its health is awaited as
//! late as possible, since it may depend on a later start. Nothing is removed before all else has passed.
//!
//! A service that moves with its data is down until it starts on its new host, so that start comes before all unrelated work. Its
//! health check follows at once, while the old container still exists for a rollback. That needs its callees to be reachable.
//! They are not while plain Compose runs them, so then moved services start together and are checked late, like any first start.

use std::collections::BTreeSet;

use compose::{
    options::{Stage, StageKind},
    rules::data::Data,
};

use super::{
    facts::{Host, UpOptions, has, services},
    moves::Move,
};
use crate::messages::{Action, Service};

#[derive(Debug)]
pub enum Step {
    Move(Move),
    /// These hosts work at the same time.
    Release(Vec<(usize, Stage)>),
}

/// An action, and the positions of its service and its host.
#[derive(Debug, Clone, Copy)]
struct Task {
    service: usize,
    host: usize,
    action: Action,
}

/// For each service, whether it leads to each other one, directly or not.
type Reach = Vec<Vec<bool>>;

struct Scheduler<'a> {
    hosts: &'a [Host],
    services: Vec<&'a Service>,
    /// By `depends_on`.
    requires: Reach,
    /// By that, or by a name in its settings.
    uses: Reach,
    moves: &'a [Move],
    open_moves: Vec<&'a Move>,
    /// The moves whose services start and are checked before any other work.
    active_moves: Vec<&'a Move>,
    unchecked: Vec<Task>,
    steps: Vec<Step>,
}

pub fn steps(hosts: &[Host], moves: &[Move], options: &UpOptions) -> Vec<Step> {
    let services = services(hosts);
    let mut scheduler = Scheduler {
        hosts,
        requires: reach(&services, requires),
        uses: reach(&services, uses),
        services,
        moves,
        open_moves: moves.iter().collect(),
        active_moves: Vec::new(),
        unchecked: Vec::new(),
        steps: Vec::new(),
    };
    let mut open = scheduler.tasks(options);
    while !open.is_empty() {
        let mut ready = scheduler.take_ready(&mut open);
        if let Some(position) = scheduler.due_move(&ready) {
            scheduler.begin_move(position, &mut ready);
            open.splice(..0, ready);
        } else {
            scheduler.add(ready);
            scheduler.check_moves(&open);
        }
    }
    // A forced move back to a copy that still runs has no task.
    scheduler
        .steps
        .extend(scheduler.open_moves.drain(..).cloned().map(Step::Move));
    let unchecked = std::mem::take(&mut scheduler.unchecked);
    scheduler.add_step(StageKind::Check, &unchecked);
    let has_changes = !scheduler.steps.is_empty() || hosts.iter().any(|host| host.work.has_more);
    if has_changes && options.services.is_empty() {
        let stages = (0..hosts.len())
            .map(|host| (host, scheduler.stage(host, StageKind::Remove, Vec::new())));
        scheduler.steps.push(Step::Release(stages.collect()));
    }
    scheduler.steps
}

/// The services that `sidecar down` removes, in groups that stop together. Callers come before their callees, on whichever hosts they run.
pub fn teardown(hosts: &[Host]) -> Vec<Vec<String>> {
    let mut services: Vec<_> = hosts
        .iter()
        .flat_map(|host| &host.teardown.dependencies)
        .collect();
    services.sort_by_key(|service| &service.name);
    services.dedup_by_key(|service| &service.name);
    let (requires, uses) = (reach(&services, requires), reach(&services, uses));
    let position = |name: &str| services.iter().position(|service| service.name == name);
    let stops_before = |caller: &str, callee: &str| match (position(caller), position(callee)) {
        (Some(caller), Some(callee)) => [&requires, &uses]
            .iter()
            .any(|reach| reach[caller][callee] && !reach[callee][caller]),
        // Nothing depends on an orphan.
        (caller, callee) => caller.is_none() && callee.is_some(),
    };
    let mut open: BTreeSet<_> = hosts
        .iter()
        .flat_map(|host| host.teardown.services.clone())
        .collect();
    let mut groups = Vec::new();
    while !open.is_empty() {
        let running = open.clone();
        let unused = open.extract_if(.., |callee| {
            !running.iter().any(|caller| stops_before(caller, callee))
        });
        groups.push(unused.collect());
    }
    groups
}

fn requires(service: &Service, other: &str) -> bool {
    has(&service.depends_on, other)
}

fn uses(service: &Service, other: &str) -> bool {
    requires(service, other) || has(&service.calls, other)
}

fn reach(services: &[&Service], leads_to: fn(&Service, &str) -> bool) -> Reach {
    let row = |service: &&Service| {
        services
            .iter()
            .map(|other| leads_to(service, &other.name))
            .collect()
    };
    let mut reach: Reach = services.iter().map(row).collect();
    for between in 0..services.len() {
        let further = reach[between].clone();
        for row in reach.iter_mut().filter(|row| row[between]) {
            row.iter_mut()
                .zip(&further)
                .for_each(|(leads, more)| *leads |= more);
        }
    }
    reach
}

impl Scheduler<'_> {
    fn tasks(&self, options: &UpOptions) -> Vec<Task> {
        let named: Vec<_> = (0..self.services.len())
            .filter(|service| options.includes(&self.services[*service].name))
            .collect();
        let mut tasks = Vec::new();
        for &service in named
            .iter()
            .filter(|service| !self.services[**service].is_job)
        {
            for (host, facts) in self.hosts.iter().enumerate() {
                tasks.extend(
                    facts
                        .action(&self.services[service].name)
                        .map(|action| Task {
                            service,
                            host,
                            action,
                        }),
                );
            }
        }
        let has_changes = tasks.iter().any(|task| task.action != Action::Check);
        for (service, job) in self
            .services
            .iter()
            .enumerate()
            .filter(|(_, job)| job.is_job && !options.deploy.no_jobs)
        {
            let is_wanted = named
                .iter()
                .any(|&other| other == service || self.requires[other][service]);
            for host in self.hosts_of_job(job) {
                let is_due = has_changes
                    || self.hosts[host].action(&job.name).is_some()
                    || has(&options.services, &job.name);
                tasks.extend((is_wanted && is_due).then_some(Task {
                    service,
                    host,
                    action: Action::Run,
                }));
            }
        }
        tasks
    }

    /// A job runs once, unless it prepares files that each host has for itself.
    fn hosts_of_job(&self, job: &Service) -> Vec<usize> {
        let able = (0..self.hosts.len()).filter(|host| {
            self.hosts[*host]
                .service(&job.name)
                .is_some_and(|job| job.is_local)
        });
        if job.shares.is_empty() {
            return able
                .min_by_key(|host| !has(&self.hosts[*host].listed, &job.name))
                .into_iter()
                .collect();
        }
        able.collect()
    }

    fn take_ready(&self, open: &mut Vec<Task>) -> Vec<Task> {
        let all = open.clone();
        // As on one host, a job does not wait for the replacement of a service that it merely names.
        let waits_for = |task: &Task, other: &Task| {
            let (own, theirs) = (task.service, other.service);
            let is_excused = self.uses[theirs][own]
                || (task.action == Action::Run && other.action == Action::Replace);
            (self.requires[own][theirs] && !self.requires[theirs][own])
                || (self.uses[own][theirs] && !is_excused)
        };
        let is_ready = |task: &Task| !all.iter().any(|other| waits_for(task, other));
        let is_goal = |task: &Task| match self.active_moves[..] {
            [] => task.action == Action::Run,
            _ => self.is_stopped_for_move(task),
        };
        let is_urgent = |task: &Task| {
            let is_awaited = |goal: &Task| {
                all.iter()
                    .any(|same| same.service == task.service && waits_for(goal, same))
            };
            is_goal(task) || all.iter().any(|goal| is_goal(goal) && is_awaited(goal))
        };
        let has_urgent = all.iter().any(|task| is_ready(task) && is_urgent(task));
        open.extract_if(.., |task| {
            is_ready(task) && (is_urgent(task) || !has_urgent)
        })
        .collect()
    }

    /// The position of the first open move that one of these tasks needs.
    fn due_move(&self, tasks: &[Task]) -> Option<usize> {
        let is_concerned = |name: &String| {
            let mut services = tasks.iter().map(|task| self.services[task.service]);
            services.any(|service| service.name == *name || service.shares.contains(name))
        };
        self.open_moves
            .iter()
            .position(|open| open.services.iter().any(is_concerned))
    }

    fn begin_move(&mut self, position: usize, ready: &mut Vec<Task>) {
        let planned = self.open_moves[position];
        let mut all_services = self.hosts.iter().flat_map(|host| &host.report.services);
        if planned.is_reversible && !all_services.any(|service| service.is_unmanaged) {
            // The health of the moved service may depend on these.
            self.add_first_starts(ready);
            self.active_moves.push(planned);
        }
        self.open_moves.remove(position);
        self.steps.push(Step::Move(planned.clone()));
    }

    fn is_stopped_for_move(&self, task: &Task) -> bool {
        let name = &self.services[task.service].name;
        self.active_moves
            .iter()
            .any(|active| active.services.contains(name))
    }

    /// Checks the moved services once all of them have started.
    fn check_moves(&mut self, open: &[Task]) {
        if open.iter().any(|task| self.is_stopped_for_move(task)) {
            return;
        }
        let (moved, others): (Vec<_>, Vec<_>) = self
            .unchecked
            .iter()
            .partition(|task| self.is_stopped_for_move(task));
        self.unchecked = others;
        self.add_step(StageKind::Check, &moved);
        self.active_moves.clear();
    }

    /// Takes out the tasks that start a service which runs nowhere, unless they wait for a move.
    fn add_first_starts(&mut self, tasks: &mut Vec<Task>) {
        let starts: Vec<_> = tasks
            .extract_if(.., |task| {
                task.action == Action::Start
                    && !self.serves(task.service)
                    && self.due_move(&[*task]).is_none()
            })
            .collect();
        self.add_step(StageKind::Start, &starts);
        self.unchecked.extend(starts);
    }

    fn add(&mut self, mut tasks: Vec<Task>) {
        self.add_first_starts(&mut tasks);
        self.unchecked
            .extend(tasks.extract_if(.., |task| task.action == Action::Check));

        // Only a replacement has a way back, so a further host gets a release that has passed.
        for action in [Action::Run, Action::Replace, Action::Start] {
            for host in 0..self.hosts.len() {
                let turn: Vec<_> = tasks
                    .extract_if(.., |task| (task.host, task.action) == (host, action))
                    .collect();
                let is_needed = |other: &mut Task| {
                    action == Action::Replace
                        && turn.iter().any(|task| {
                            task.service == other.service || self.uses[task.service][other.service]
                        })
                };
                let needed: Vec<_> = self.unchecked.extract_if(.., is_needed).collect();
                self.add_step(StageKind::Check, &needed);
                self.add_step(StageKind::Release, &turn);
            }
        }
    }

    /// Whether a host has an instance that takes calls until the new ones do.
    fn serves(&self, service: usize) -> bool {
        let name = &self.services[service].name;
        let is_moved = self.moves.iter().any(|moved| moved.services.contains(name));
        let runs = |host: &Host| {
            host.description.services.contains(name)
                && matches!(host.action(name), None | Some(Action::Replace))
        };
        !is_moved && self.hosts.iter().any(runs)
    }

    fn add_step(&mut self, kind: StageKind, tasks: &[Task]) {
        let mut stages = Vec::new();
        for host in 0..self.hosts.len() {
            let own = tasks.iter().filter(|task| task.host == host);
            let subjects: Vec<_> = own
                .map(|task| self.services[task.service].name.clone())
                .collect();
            if !subjects.is_empty() {
                stages.push((host, self.stage(host, kind, subjects)));
            }
        }
        self.steps
            .extend((!stages.is_empty()).then_some(Step::Release(stages)));
    }

    /// A service stays in the choice of its old host until the end. One with data is only in that of the host which has it.
    fn stage(&self, index: usize, kind: StageKind, subjects: Vec<String>) -> Stage {
        let host = &self.hosts[index];
        let moving: Vec<_> = self
            .moves
            .iter()
            .flat_map(|moved| moved.services.clone())
            .collect();
        let mut services = host.choice.clone();
        if kind != StageKind::Remove {
            services.extend(
                host.leaving()
                    .filter(|name| !matches!(host.data(name), Data::Here | Data::HandedOver))
                    .cloned(),
            );
        }
        for open in &self.open_moves {
            services.retain(|name| !open.services.contains(name));
            if open.from == index {
                services.extend_from_slice(&open.services);
            }
        }
        Stage {
            services,
            moving,
            kind,
            subjects,
            restarted: host.work.restarted.clone(),
        }
    }
}
