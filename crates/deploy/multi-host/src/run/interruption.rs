//! Handles Ctrl-C during the steps of `sidecar up`. The signal arrives in another thread while the
//! run waits for a host.

use std::sync::{Arc, Mutex};

use compose::{
    options::DeployStageKind,
    rules::{ServiceDataPresence, ServiceDeployAction},
};
use sys::{lock, text::format_list};

use crate::{
    plan::{Host, RunStep},
    transport::session::InputCloser,
};

#[derive(Debug, Clone, Default)]
pub struct DeployInterruptHandle(Arc<Mutex<InterruptionState>>);

#[derive(Debug, Default)]
struct InterruptionState {
    inputs: Vec<Arc<dyn InputCloser>>,
    /// Describes what an interruption would undo at this moment.
    effect: Option<String>,
    is_requested: bool,
}

impl DeployInterruptHandle {
    pub(super) fn add_input_to_close(&self, input: Arc<dyn InputCloser>) {
        lock(&self.0).inputs.push(input);
    }

    pub(super) fn set_current_deploy_step(&self, step: Option<&RunStep>, hosts: &[Host]) {
        lock(&self.0).effect = step.and_then(|step| describe_interruption(step, hosts));
    }

    /// Says what [`DeployInterruptHandle::interrupt_hosts`] does to the present step.
    pub fn describe_effect(&self) -> String {
        let effect = lock(&self.0).effect.clone();
        effect.unwrap_or_else(|| "stopping, with nothing to roll back".to_owned())
    }

    /// Interrupts the run by closing the input of every host's session. The hosts still print their
    /// rollback, and respond to the last request.
    pub fn interrupt_hosts(&self) {
        let mut state = lock(&self.0);
        state.is_requested = true;
        state.inputs.iter().for_each(|input| input.close());
    }

    pub fn is_requested(&self) -> bool {
        lock(&self.0).is_requested
    }
}

fn describe_interruption(step: &RunStep, hosts: &[Host]) -> Option<String> {
    match step {
        RunStep::Copy(_) => None,
        RunStep::Move(planned) => Some(format!(
            "cancelling the move, and restarting {} on {} unless its copy is complete",
            format_list(&planned.services),
            hosts[planned.from].destination
        )),
        RunStep::Stages(stages) => {
            let (host, stage) = stages
                .iter()
                .find(|(_, stage)| stage.kind == DeployStageKind::Rollout)?;
            let (host, services) = (&hosts[*host], format_list(&stage.subjects));
            let has_data =
                |name: &String| host.service_data_presence(name) != ServiceDataPresence::None;
            Some(match host.action_for(stage.subjects.first()?) {
                Some(ServiceDeployAction::Run) | None => format!(
                    "stopping, but {services} keeps running on {}",
                    host.destination
                ),
                // Only the host knows whether the new version has touched the data yet. It says
                // whether it rolls back.
                Some(_) if stage.subjects.iter().any(has_data) => {
                    format!("stopping the deploy of {services} on {}", host.destination)
                }
                Some(_) => format!("rolling back {services} on {}", host.destination),
            })
        }
    }
}
