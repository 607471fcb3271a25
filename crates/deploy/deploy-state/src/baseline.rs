//! How a service ran before a deploy (its baseline), and how container exits are evaluated against
//! that.
//!
//! Exit code 0 is the normal end of a batch for one service, and a swallowed error for another.
//! Only the service's own history tells them apart. If the history is ambiguous, the exit causes a
//! warning rather than a failure.

use std::time::Duration;

use crate::containers::{DeployedContainer, RunState};
use docker::LastContainerRun;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use api_types::PreDeployBehaviour;

/// Longest time that a container is assumed to need for starting up. An exit after a longer run is
/// not a failed start.
const STARTUP_TIME_MAX: Duration = Duration::from_secs(40);
/// A margin for deciding that a restarted container has outlasted its previous run. Its uptime must
/// exceed the duration of that run by 25% plus this margin.
const OUTLAST_MARGIN: Duration = Duration::from_secs(2);
/// If a container with a port exits sooner than this after its start, it is assumed not to have
/// served its clients.
const SERVING_UPTIME_MIN: Duration = Duration::from_secs(5);
/// A run of a container counts as unusually short only if the service's runs before the deploy
/// lasted more than this many times as long. The factor is large because batch durations vary.
const SHORT_RUN_FACTOR: u32 = 4;

/// How a service ran on a host before a deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Baseline")]
pub struct PreDeployBaseline {
    /// How the service behaved: `absent`, `steady`, `failing`, or `recycling` (it regularly exits
    /// with code 0 and is restarted). Empty if unknown.
    pub behaviour: PreDeployBehaviour,
    /// For a `recycling` service, how many seconds it ran before exiting.
    pub run_seconds: u64,
    /// Whether the deploy replaces the service's containers.
    pub is_replaced: bool,
}

/// The classification of a container exit that Docker follows with a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerExitVerdict {
    Expected,
    /// The exit may be a crash; it causes a warning but no failure.
    Suspicious,
    Crash,
}

impl PreDeployBaseline {
    /// Decides whether a container's exit is expected, suspicious or a crash, given how its service
    /// ran before the deploy. The initial watch of a new container, the later checks and `sidecar
    /// status` all use this rule.
    pub fn classify_exit(&self, run: &LastContainerRun, has_port: bool) -> ContainerExitVerdict {
        if run.exit_code.is_none() && self.behaviour == PreDeployBehaviour::Recycling {
            return ContainerExitVerdict::Expected;
        }
        if !run.succeeded_after_min_duration() {
            return ContainerExitVerdict::Crash;
        }
        // The duration is unknown only if Docker has discarded the start event. That takes a while,
        // so assume a long run.
        let ran_for = run.duration.unwrap_or(STARTUP_TIME_MAX);
        let barely_served = has_port && ran_for < SERVING_UPTIME_MIN;
        let is_usual = ran_for * SHORT_RUN_FACTOR >= self.usual_run_duration();
        match self.behaviour {
            PreDeployBehaviour::Steady if has_port && self.is_replaced => {
                ContainerExitVerdict::Crash
            }
            _ if ran_for > STARTUP_TIME_MAX => ContainerExitVerdict::Expected,
            PreDeployBehaviour::Recycling if is_usual && !barely_served => {
                ContainerExitVerdict::Expected
            }
            PreDeployBehaviour::Recycling if !is_usual && barely_served && self.is_replaced => {
                ContainerExitVerdict::Crash
            }
            PreDeployBehaviour::Steady | PreDeployBehaviour::Recycling => {
                ContainerExitVerdict::Suspicious
            }
            _ if barely_served => ContainerExitVerdict::Crash,
            PreDeployBehaviour::Absent | PreDeployBehaviour::Other(_) if !has_port => {
                ContainerExitVerdict::Expected
            }
            _ => ContainerExitVerdict::Suspicious,
        }
    }

    /// Explains why a run that ended with code 0 at once counts as a crash, and how to change a
    /// task that is meant to end. Returns `None` for any other run.
    pub fn explain_instant_exit(&self, run: &LastContainerRun, has_port: bool) -> Option<String> {
        if run.exit_code != Some(0) || run.succeeded_after_min_duration() {
            return None;
        }
        let fix = match (has_port, self.replaces_working_containers()) {
            (true, _) => "",
            // A container that stays stopped would not pass as the successor of a running one.
            (false, true) => " (if it is meant to exit, end its command with a `sleep`)",
            (false, false) => {
                " (if it is meant to exit, end its command with a `sleep`, or set `restart: \
                 on-failure` to run it once)"
            }
        };
        Some(format!(
            "exited with code 0 within a second, and its restart policy starts it again{fix}"
        ))
    }

    pub fn was_failing(&self) -> bool {
        self.behaviour == PreDeployBehaviour::Failing
    }

    /// Whether the deploy replaces containers that worked, so that a crash of the new ones is a
    /// regression.
    pub fn replaces_working_containers(&self) -> bool {
        self.is_replaced
            && matches!(
                self.behaviour,
                PreDeployBehaviour::Steady | PreDeployBehaviour::Recycling
            )
    }

    /// Derives how a service runs now from one of its containers that is not failing. `self`
    /// describes how the service ran before the previous deploy.
    pub(super) fn updated_from_container(&self, container: &DeployedContainer) -> Self {
        let recycling = |run_time: Duration| Self {
            behaviour: PreDeployBehaviour::Recycling,
            run_seconds: run_time.as_secs(),
            is_replaced: false,
        };
        match container.restart {
            _ if container.is_stopped() => PreDeployBehaviour::Absent.into(),
            // Ignore the uptime, which includes Docker's restart backoff.
            Some(restart) if container.state == RunState::Restarting => {
                recycling(restart.ran_for())
            }
            Some(restart)
                if restart.last_run.succeeded_after_min_duration()
                    || is_in_restart_loop(container) =>
            {
                recycling(restart.ran_for().max(container.uptime))
            }
            // The container has not yet run long enough to reach its usual exit.
            None if self.behaviour == PreDeployBehaviour::Recycling
                && !has_outlasted_earlier_run(container.uptime, self.usual_run_duration()) =>
            {
                recycling(self.usual_run_duration())
            }
            _ => PreDeployBehaviour::Steady.into(),
        }
    }

    fn usual_run_duration(&self) -> Duration {
        Duration::from_secs(self.run_seconds.min(u32::MAX.into()))
    }
}

impl From<PreDeployBehaviour> for PreDeployBaseline {
    fn from(behaviour: PreDeployBehaviour) -> Self {
        Self {
            behaviour,
            ..Self::default()
        }
    }
}

/// Whether a container is in a restart loop: it is waiting to be restarted, or has not yet passed
/// the point in its startup at which it last exited.
pub(super) fn is_in_restart_loop(container: &DeployedContainer) -> bool {
    container.state == RunState::Restarting
        || container.restart.is_some_and(|restart| {
            restart.ran_for() <= STARTUP_TIME_MAX
                && !has_outlasted_earlier_run(container.uptime, restart.ran_for())
        })
}

fn has_outlasted_earlier_run(uptime: Duration, earlier_run: Duration) -> bool {
    uptime > earlier_run * 5 / 4 + OUTLAST_MARGIN
}
