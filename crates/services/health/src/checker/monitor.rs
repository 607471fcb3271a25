//! Starts or restarts an instance's check, and carries results over when the instance changes.

use std::{collections::BTreeSet, time::Duration};

use catalog::InstanceRecord;
use discovery::Instance;
use problem::ProblemReporter;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{
    CheckResultDetails, HealthChecker, MonitoredInstance,
    task::{CheckOutcome, CheckTask},
};
use crate::{
    LocalInstanceUpdate,
    check::CheckPlan,
    flap_damping::InstanceHealthState,
    listening::{self, ConnectionRefusalCause},
    named_ports::StandInTargetPortProber,
    probe::{Probe, ProbeFailure},
    status::CheckResultReport,
    timeout_grace::TimeoutGrace,
};

/// How long a new container may fail its health checks before the failure is logged.
pub(super) const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The parts of a [`MonitoredInstance`], besides the check state, that are carried over when the
/// instance changes.
#[derive(Default)]
struct CarriedOverMonitorState {
    last: Option<CheckResultReport>,
    details: CheckResultDetails,
    /// The instance's problem reporter. It is carried over because a new reporter would log each
    /// ongoing problem as resolved, and then as new.
    reporter: ProblemReporter,
    starting_until: Option<Instant>,
    refusal_cause: Option<ConnectionRefusalCause>,
    refusing: Option<Vec<u16>>,
}

impl<P: Probe> HealthChecker<P> {
    /// Starts to check an instance, or restarts the check after a change. A changed instance keeps
    /// its status until the new check has decided, since the old results are the best available. An
    /// instance that replaces a `predecessor` likewise starts with that one's status.
    pub(super) fn start_monitoring(
        &mut self,
        mut instance: Instance,
        predecessor: Option<&str>,
    ) -> Option<LocalInstanceUpdate> {
        instance.is_leaving |= self.config.withdrawal.is_cancelled();
        let (id, name) = (&instance.record.id, &instance.record.name);
        let url = self.nat.local_webhook_url(&instance);
        self.publish_webhook_url(id, url.map(|url| (format!("Service({name}-{id})"), url)));
        let mut previous = self.monitored.remove(id);
        let plan = self.plan_check(&instance, previous.as_ref());

        // A change that does not affect the check leaves its task running, and so keeps its
        // schedule.
        let unaffected = previous
            .take_if(|previous| previous.plan == plan && previous.record == instance.record);
        if let Some(mut monitored) = unaffected {
            let update = monitored.update_in_place(instance);
            self.monitored
                .insert(monitored.record.id.clone(), monitored);
            return update;
        }

        if let Some(previous) = &previous {
            self.services.remove(previous);
        }
        // Discard the previous results if the container has crashed or has restarted after a crash:
        // they describe a different process.
        let has_crashed = plan.container_crash().is_some();
        let opened_ports = previous.as_mut().and_then(|one| one.opened_ports.take());
        previous.take_if(|previous| previous.plan.container_crash().is_some() != has_crashed);
        let state =
            self.initial_health_state(&instance.record, &plan, previous.as_ref(), predecessor);
        let carried_over = match previous {
            Some(previous) => previous.into_carried_over(&plan),
            None => CarriedOverMonitorState {
                starting_until: instance
                    .hints
                    .is_new
                    .then(|| Instant::now() + STARTUP_GRACE_PERIOD),
                ..CarriedOverMonitorState::default()
            },
        };
        let mut monitored = self.spawn_monitoring_tasks(instance, plan, state, carried_over);
        monitored.opened_ports = opened_ports.or_else(|| (!has_crashed).then(BTreeSet::new));
        if has_crashed {
            monitored.settle_ports_at_exit();
        }
        Some(self.register_instance(monitored))
    }

    fn plan_check(&self, instance: &Instance, previous: Option<&MonitoredInstance>) -> CheckPlan {
        let mut plan = self.nat.plan_check(instance, &self.defaults);
        // If the previous plan had already fallen back to a TCP check for this port, do not send
        // the port another HTTP request.
        if let (Some(trial), Some(previous)) = (&plan.protocol_detection, previous)
            && trial.fallback == previous.plan.check
            && previous.plan.default_notice.is_some()
        {
            plan.fall_back_to_tcp();
        }
        plan
    }

    /// Returns the check state with which `plan` starts, based on the instance's `previous` state
    /// or that of its `predecessor`.
    fn initial_health_state(
        &self,
        record: &InstanceRecord,
        plan: &CheckPlan,
        previous: Option<&MonitoredInstance>,
        predecessor: Option<&str>,
    ) -> InstanceHealthState {
        let mut state = match previous {
            Some(previous) => previous.state.clone(),
            None => self.inherited_state(predecessor),
        };
        // If the check has changed, keep the status but reset the streak: results of the old check
        // must not count towards the new check's thresholds.
        if !previous.is_some_and(|previous| previous.plan.is_same_check(plan)) {
            let (name, instance) = (&record.name, &record.id);
            let (kind, check) = (plan.kind.as_str(), &plan.check);
            tracing::debug!(service = %name, %instance, kind, %check, "checking instance");
            state.reset_streak();
        }
        state
    }

    /// Starts an instance's check task and, if needed, the examination of its listening sockets.
    fn spawn_monitoring_tasks(
        &mut self,
        instance: Instance,
        plan: CheckPlan,
        state: InstanceHealthState,
        carried_over: CarriedOverMonitorState,
    ) -> MonitoredInstance {
        // Outcomes of the previous task may still be queued. The new generation makes
        // `handle_outcome` drop them.
        self.generation += 1;
        let container = listening::RefusingContainer::from_instance(&instance)
            .filter(|_| plan.container_crash().is_none());
        let (refusal_cause, examination) = match container {
            // Discovery already knows on which sockets a container of a multi-host project listens,
            // so they need not be read again here.
            Some(container) if instance.record.tags.is_in_compose_project() => {
                (container.find_loopback_only_fault(&plan.sockets), None)
            }
            // Keep the known reason why the container refuses connections until its sockets have
            // been examined again.
            Some(container) => {
                let watch =
                    container.diagnose_until_open(self.generation, self.examined_tx.clone());
                let examination = AbortOnDropHandle::new(sys::task::spawn(watch));
                (carried_over.refusal_cause, Some(examination))
            }
            None => (None, None),
        };
        MonitoredInstance {
            task: self.spawn_check(&instance.record, &plan),
            container_names: instance.stable_names(),
            has_dns_names: instance.written_ports.is_some(),
            record: instance.record,
            is_leaving: instance.is_leaving,
            is_unlabelled: instance.is_unlabelled,
            hints: instance.hints,
            plan,
            state,
            grace: TimeoutGrace::default(),
            reporter: carried_over.reporter,
            starting_until: carried_over.starting_until,
            start_reporter: ProblemReporter::default(),
            refusing_ports: carried_over.refusing,
            opened_ports: None,
            refusal_cause,
            examination,
            generation: self.generation,
            details: carried_over.details,
            last: carried_over.last,
        }
    }

    /// Stores an instance whose check has started, and publishes its status and problems. Returns
    /// the update for the catalog.
    fn register_instance(&mut self, mut monitored: MonitoredInstance) -> LocalInstanceUpdate {
        monitored.report_problems();
        let update = monitored.to_local_instance_update();
        let id = monitored.record.id.clone();
        let crash = monitored.plan.container_crash().map(|crash| CheckOutcome {
            id: id.clone(),
            generation: monitored.generation,
            result: Err(ProbeFailure::Crashed(crash.clone())),
            took: Duration::ZERO,
            has_fallen_back: false,
        });
        self.config.status_tx.send_modify(|checks| {
            checks
                .by_instance
                .insert(id.clone(), monitored.build_check_status());
        });
        self.services.insert(&monitored);
        self.monitored.insert(id, monitored);
        // A crash is known without a check, and takes effect at once.
        let crashed = crash.and_then(|crash| self.handle_outcome(crash));
        crashed.unwrap_or(update)
    }

    /// Returns the initial check state of a new instance: a copy of its predecessor's state, if it
    /// replaces one.
    fn inherited_state(&self, predecessor: Option<&str>) -> InstanceHealthState {
        let former = predecessor.and_then(|id| self.monitored.get(id));
        let mut state = former.map_or_else(InstanceHealthState::new, |former| former.state.clone());
        // Reset the predecessor's flap penalty, since the replacement may have fixed the cause of
        // the flapping.
        state.clear_flap_penalty();
        state
    }

    fn spawn_check(
        &self,
        record: &InstanceRecord,
        plan: &CheckPlan,
    ) -> Option<AbortOnDropHandle<()>> {
        if plan.container_crash().is_some() || plan.is_deferred {
            return None;
        }
        let task = CheckTask {
            id: record.id.clone(),
            generation: self.generation,
            probe: self.probe.clone(),
            ports: StandInTargetPortProber::from_record(record),
            reports_tx: self.reports_tx.clone(),
        };
        let run = task.run(
            plan.check.clone(),
            plan.protocol_detection.clone(),
            plan.policy,
        );
        Some(AbortOnDropHandle::new(sys::task::spawn(run)))
    }
}

impl MonitoredInstance {
    /// Applies changes to an instance that do not affect its check. Returns an update if the
    /// catalog needs one.
    fn update_in_place(&mut self, instance: Instance) -> Option<LocalInstanceUpdate> {
        let container_names = instance.stable_names();
        let differs =
            self.is_leaving != instance.is_leaving || self.container_names != container_names;
        self.is_leaving = instance.is_leaving;
        self.container_names = container_names;
        let update = differs.then(|| self.to_local_instance_update());
        self.is_unlabelled = instance.is_unlabelled;
        self.hints = instance.hints;
        self.report_problems();
        update
    }

    /// Aborts the instance's tasks, and returns the state to carry over to the `next` plan.
    fn into_carried_over(self, next: &CheckPlan) -> CarriedOverMonitorState {
        CarriedOverMonitorState {
            last: self.last,
            details: match self.plan.check == next.check {
                true => self.details,
                false => CheckResultDetails::default(),
            },
            reporter: self.reporter,
            starting_until: self.starting_until,
            refusal_cause: self.refusal_cause,
            refusing: self.refusing_ports,
        }
    }
}
