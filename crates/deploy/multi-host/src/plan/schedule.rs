//! Schedules the stages of a deploy across hosts. [`DependencyGraph::indices_of_next_work`] decides
//! the order of the services.
//!
//! A running service is replaced on one host at a time. A service that runs nowhere starts on all
//! its hosts at once. Its health is checked as late as possible, since it may depend on a service
//! that starts later. Nothing is removed until everything else has passed.
//!
//! A service that moves with its data is down until it starts on its new host. To keep that time
//! short, the new host starts its stand-ins before the move, and starts the service before any
//! unrelated work. The service's health is checked at once, while the old container still exists
//! for a rollback.
//!
//! That early check needs the services that it calls to be reachable from the new host. They are
//! not if plain Compose still runs them. In that case the moved services start together and are
//! checked late, like a first start.

use std::collections::{BTreeMap, BTreeSet};

use compose::{
    options::{DeployStage, DeployStageKind},
    rules::{
        DependencyGraph, PendingServiceAction, ServiceDataPresence, ServiceDeployAction,
        UndeclaredCallOrder,
    },
};

use super::{
    facts::{Host, UpOptions, all_services, contains_name},
    inputs::ReadOnlyMountCopy,
    moves::DataMove,
};
use crate::messages::Service;

#[derive(Debug, Clone)]
pub enum RunStep {
    Copy(ReadOnlyMountCopy),
    Move(DataMove),
    /// Batches of deploy work that run in parallel, each paired with the index of its host.
    Stages(Vec<(usize, DeployStage)>),
}

impl RunStep {
    /// Whether the step does more than check the health of existing containers.
    pub fn makes_changes(&self, hosts: &[Host]) -> bool {
        let Self::Stages(stages) = self else {
            return true;
        };
        stages.iter().any(|(_, stage)| match stage.kind {
            DeployStageKind::Check => false,
            DeployStageKind::Remove => hosts.iter().any(|host| host.work.has_more),
            DeployStageKind::Start | DeployStageKind::Rollout => true,
        })
    }

    pub(super) fn stage_for(&self, host: usize) -> Option<&DeployStage> {
        let Self::Stages(stages) = self else {
            return None;
        };
        stages
            .iter()
            .find(|(other, _)| *other == host)
            .map(|(_, stage)| stage)
    }
}

/// An action for a service, on the host with this index.
#[derive(Debug, Clone, Copy)]
struct HostServiceAction<'a> {
    service: &'a Service,
    host: usize,
    action: ServiceDeployAction,
}

struct Scheduler<'a> {
    hosts: &'a [Host],
    graph: DependencyGraph<'a>,
    moves: &'a [DataMove],
    pending_moves: Vec<&'a DataMove>,
    /// The moves whose services start and are checked before any other work.
    active_moves: Vec<&'a DataMove>,
    unchecked: Vec<HostServiceAction<'a>>,
    steps: Vec<RunStep>,
}

pub fn schedule_steps(hosts: &[Host], moves: &[DataMove], options: &UpOptions) -> Vec<RunStep> {
    let mut scheduler = Scheduler {
        hosts,
        graph: dependency_graph(all_services(hosts)),
        moves,
        pending_moves: moves.iter().collect(),
        active_moves: Vec::new(),
        unchecked: Vec::new(),
        steps: Vec::new(),
    };
    let mut open = scheduler.collect_service_actions(options);
    while !open.is_empty() {
        let mut ready = scheduler.take_ready_actions(&mut open);
        if let Some(position) = scheduler.first_blocking_move(&ready) {
            scheduler.schedule_data_move(position, &mut ready);
            open.splice(..0, ready);
        } else {
            scheduler.schedule_service_actions(ready);
            scheduler.schedule_move_checks(&open);
        }
    }
    // Schedule the data moves that are still pending because no service start depended on them.
    // This happens if a forced move returns a service to a host on which it still runs, so that
    // there is nothing to start.
    scheduler.steps.extend(
        scheduler
            .pending_moves
            .drain(..)
            .cloned()
            .map(RunStep::Move),
    );
    let unchecked = std::mem::take(&mut scheduler.unchecked);
    scheduler.add_step_for_assignments(DeployStageKind::Check, &unchecked);
    let has_changes = !scheduler.steps.is_empty() || hosts.iter().any(|host| host.work.has_more);
    if has_changes && options.services.is_empty() {
        let stages = (0..hosts.len()).map(|host| {
            (
                host,
                scheduler.build_stage(host, DeployStageKind::Remove, Vec::new()),
            )
        });
        scheduler.steps.push(RunStep::Stages(stages.collect()));
    }
    scheduler.steps
}

/// The services that `sidecar down` removes, in groups that stop together. Callers come before
/// their callees, on whichever hosts they run.
pub fn teardown_order(hosts: &[Host]) -> Vec<Vec<String>> {
    let services = || hosts.iter().flat_map(|host| &host.teardown.dependencies);
    let graph = dependency_graph(services());
    // Orphans (services no longer in the Compose file) stop first, since nothing depends on them.
    let is_orphan = |name: &str| services().all(|service| service.name != name);
    let stops_before = |caller: &str, callee: &str| {
        graph.starts_after(caller, callee) || (is_orphan(caller) && !is_orphan(callee))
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

fn dependency_graph<'a>(services: impl IntoIterator<Item = &'a Service>) -> DependencyGraph<'a> {
    let services = BTreeMap::from_iter(services.into_iter().map(|one| (&*one.name, one)));
    DependencyGraph::new(
        &Vec::from_iter(services.keys().copied()),
        |name, other| contains_name(&services[name].depends_on, other),
        |name, other| contains_name(&services[name].calls, other),
        UndeclaredCallOrder::Binding,
    )
}

impl<'a> Scheduler<'a> {
    fn collect_service_actions(&self, options: &UpOptions) -> Vec<HostServiceAction<'a>> {
        let (all, mut tasks) = (all_services(self.hosts), Vec::new());
        let named = || {
            all.iter()
                .filter(|service| options.deploys_service(&service.name))
        };
        for service in named().filter(|service| !service.is_job) {
            for (host, facts) in self.hosts.iter().enumerate() {
                tasks.extend(
                    facts
                        .action_for(&service.name)
                        .map(|action| HostServiceAction {
                            service,
                            host,
                            action,
                        }),
                );
            }
        }
        let has_changes = tasks
            .iter()
            .any(|task| task.action != ServiceDeployAction::Check);
        let is_wanted = |job: &str| {
            !options.deploy.no_jobs
                && named().any(|other| other.name == job || self.graph.requires(&other.name, job))
        };
        for job in all.iter().filter(|job| job.is_job && is_wanted(&job.name)) {
            for host in self.hosts_of_job(job) {
                let is_due = has_changes
                    || self.hosts[host].action_for(&job.name).is_some()
                    || contains_name(&options.services, &job.name);
                tasks.extend(is_due.then_some(HostServiceAction {
                    service: job,
                    host,
                    action: ServiceDeployAction::Run,
                }));
            }
        }
        tasks
    }

    /// Returns the indices of the hosts that should run a job. This is normally a single host. It
    /// is several if the job prepares files that each host needs locally.
    fn hosts_of_job(&self, job: &Service) -> Vec<usize> {
        let able = (0..self.hosts.len()).filter(|host| {
            self.hosts[*host]
                .service(&job.name)
                .is_some_and(|job| job.is_local)
        });
        if job.shares.is_empty() {
            return able
                .min_by_key(|host| !contains_name(&self.hosts[*host].listed, &job.name))
                .into_iter()
                .collect();
        }
        able.collect()
    }

    fn take_ready_actions(
        &self,
        open: &mut Vec<HostServiceAction<'a>>,
    ) -> Vec<HostServiceAction<'a>> {
        let pending = Vec::from_iter(open.iter().map(|task| PendingServiceAction {
            service: &task.service.name,
            action: task.action,
            companions: &[],
        }));
        let is_priority = |work: &PendingServiceAction<'_>| match self.active_moves[..] {
            [] => work.action == ServiceDeployAction::Run,
            _ => self.is_stopped_for_move(work.service),
        };
        let urgent = self.graph.services_to_deploy_first(&pending, is_priority);
        let next = self.graph.indices_of_next_work(&pending, &urgent, |_| ());
        let mut is_next = (0..).map(|position| next.contains(&position));
        Vec::from_iter(open.extract_if(.., |_| is_next.next() == Some(true)))
    }

    /// Returns the index of the first pending move that one of these tasks depends on.
    fn first_blocking_move(&self, tasks: &[HostServiceAction<'a>]) -> Option<usize> {
        let is_concerned = |name: &String| {
            let mut services = tasks.iter().map(|task| task.service);
            services.any(|service| service.name == *name || service.shares.contains(name))
        };
        self.pending_moves
            .iter()
            .position(|open| open.services.iter().chain(&open.readers).any(is_concerned))
    }

    fn schedule_data_move(&mut self, position: usize, ready: &mut Vec<HostServiceAction<'a>>) {
        let planned = self.pending_moves[position];
        let mut all_services = self.hosts.iter().flat_map(|host| &host.report.services);
        if planned.is_reversible && !all_services.any(|service| service.is_unmanaged) {
            // Start new services first, since the moved service's health may depend on them.
            self.schedule_first_starts(ready);
            self.active_moves.push(planned);
        }
        self.schedule_stand_ins(planned);
        self.pending_moves.remove(position);
        self.steps.push(RunStep::Move(planned.clone()));
    }

    /// Adds a step that starts only the stand-ins on a data move's new host, if no earlier step has
    /// started them. No step is added for a host with an old copy of the data, because the move
    /// must first decide which copy is current.
    fn schedule_stand_ins(&mut self, planned: &DataMove) {
        let host = &self.hosts[planned.to];
        let has_old_copy = planned
            .services
            .iter()
            .any(|name| host.service_data_presence(name) == ServiceDataPresence::Here);
        let is_prepared = self
            .steps
            .iter()
            .any(|step| step.stage_for(planned.to).is_some());
        if !has_old_copy && !is_prepared {
            let stage = self.build_stage(planned.to, DeployStageKind::Start, Vec::new());
            self.steps.push(RunStep::Stages(vec![(planned.to, stage)]));
        }
    }

    fn is_stopped_for_move(&self, name: &str) -> bool {
        self.active_moves
            .iter()
            .any(|active| contains_name(&active.services, name))
    }

    /// Schedules the health checks of the services that moved with their data. Does nothing while
    /// `open`, the work not yet scheduled, still includes one of those services.
    fn schedule_move_checks(&mut self, open: &[HostServiceAction<'a>]) {
        let is_moved = |task: &HostServiceAction<'a>| self.is_stopped_for_move(&task.service.name);
        if open.iter().any(is_moved) {
            return;
        }
        let (moved, others): (Vec<_>, Vec<_>) = self.unchecked.iter().copied().partition(is_moved);
        self.unchecked = others;
        self.add_step_for_assignments(DeployStageKind::Check, &moved);
        self.active_moves.clear();
    }

    /// Takes from `tasks` those that start a service which runs on no host yet, and schedules them
    /// as one step. Tasks that wait for a move are left in `tasks`.
    fn schedule_first_starts(&mut self, tasks: &mut Vec<HostServiceAction<'a>>) {
        let starts: Vec<_> = tasks
            .extract_if(.., |task| {
                task.action == ServiceDeployAction::Start
                    && !self.is_served_during_deploy(task.service)
                    && self.first_blocking_move(&[*task]).is_none()
            })
            .collect();
        self.add_step_for_assignments(DeployStageKind::Start, &starts);
        self.unchecked.extend(starts);
    }

    fn schedule_service_actions(&mut self, mut tasks: Vec<HostServiceAction<'a>>) {
        self.schedule_first_starts(&mut tasks);
        self.unchecked
            .extend(tasks.extract_if(.., |task| task.action == ServiceDeployAction::Check));

        // Replace a service's running containers before starting it on additional hosts. Only a
        // replacement can be rolled back, so the new version should pass its checks there first.
        for action in [
            ServiceDeployAction::Run,
            ServiceDeployAction::Replace,
            ServiceDeployAction::Start,
        ] {
            for host in 0..self.hosts.len() {
                let batch: Vec<_> = tasks
                    .extract_if(.., |task| (task.host, task.action) == (host, action))
                    .collect();
                let is_needed = |other: &mut HostServiceAction<'a>| {
                    action == ServiceDeployAction::Replace
                        && batch.iter().any(|task| {
                            let (own, theirs) = (&task.service.name, &other.service.name);
                            own == theirs || self.graph.uses_transitively(own, theirs)
                        })
                };
                let needed: Vec<_> = self.unchecked.extract_if(.., is_needed).collect();
                self.add_step_for_assignments(DeployStageKind::Check, &needed);
                self.add_step_for_assignments(DeployStageKind::Rollout, &batch);
            }
        }
    }

    /// Whether some host already runs the service, and keeps serving its calls until the new
    /// containers are ready.
    fn is_served_during_deploy(&self, Service { name, .. }: &Service) -> bool {
        let is_moved = self.moves.iter().any(|moved| moved.services.contains(name));
        let runs = |host: &Host| {
            host.description.services.contains(name)
                && matches!(
                    host.action_for(name),
                    None | Some(ServiceDeployAction::Replace)
                )
        };
        !is_moved && self.hosts.iter().any(runs)
    }

    fn add_step_for_assignments(&mut self, kind: DeployStageKind, tasks: &[HostServiceAction<'a>]) {
        let mut stages = Vec::new();
        for host in 0..self.hosts.len() {
            let own = tasks.iter().filter(|task| task.host == host);
            let subjects: Vec<_> = own.map(|task| task.service.name.clone()).collect();
            if !subjects.is_empty() {
                stages.push((host, self.build_stage(host, kind, subjects)));
            }
        }
        self.steps
            .extend((!stages.is_empty()).then_some(RunStep::Stages(stages)));
    }

    /// Builds one stage (a batch of deploy work) for the host at `index`, including the list of
    /// services that the host has at that point.
    ///
    /// A stateful service is listed only on the host that has its data. Any other service that
    /// leaves the host stays in the list until the last stage.
    fn build_stage(
        &self,
        index: usize,
        kind: DeployStageKind,
        subjects: Vec<String>,
    ) -> DeployStage {
        let host = &self.hosts[index];
        let moving: Vec<_> = self
            .moves
            .iter()
            .flat_map(|moved| moved.services.clone())
            .collect();
        let mut services = host.placement.clone();
        if kind != DeployStageKind::Remove {
            services.extend(
                host.services_leaving_host()
                    .filter(|name| {
                        !matches!(
                            host.service_data_presence(name),
                            ServiceDataPresence::Here | ServiceDataPresence::HandedOver
                        )
                    })
                    .cloned(),
            );
        }
        for open in &self.pending_moves {
            services.retain(|name| !open.services.contains(name));
            if open.from == index {
                services.extend_from_slice(&open.services);
            }
        }
        let arriving = self.pending_moves.iter().filter(|open| open.to == index);
        let reversible = self.moves.iter().filter(|moved| moved.is_reversible);
        let changed = self.hosts.iter().flat_map(Host::changed_mounts);
        DeployStage {
            services,
            changed_mounts: changed
                .filter(|mount| moving.contains(&mount.service))
                .collect(),
            moving,
            reversible: reversible
                .flat_map(|moved| moved.services.clone())
                .collect(),
            arriving: arriving.flat_map(|open| open.services.clone()).collect(),
            announced_stops: host
                .work
                .stops
                .iter()
                .map(|stop| stop.service.clone())
                .collect(),
            kind,
            subjects,
            restarted: host.work.restarted.clone(),
            ..DeployStage::default()
        }
    }
}
