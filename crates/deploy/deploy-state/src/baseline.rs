//! How a service ran before a deploy, and what an exit of its container means against that.
//!
//! An exit with 0 is the normal end of a batch for one program, and a swallowed error for another. Only the service's own past
//! tells them apart. Where that is ambiguous, the exit causes a warning and no failure.

use std::time::Duration;

use crate::containers::{DeployedContainer, RunState};
use docker::LastRun;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use api_types::Behaviour;

/// A container that ran for longer than this before a restart had finished booting.
const BOOT_TIME_MAX: Duration = Duration::from_secs(40);
/// Two runs may differ by this time, plus a quarter.
const RUN_TIME_MARGIN: Duration = Duration::from_secs(2);
/// A program with a port that exits sooner is of little use to its clients.
const SERVING_TIME_MIN: Duration = Duration::from_secs(5);
/// Batches vary, so a run counts as usual unless it is this many times shorter than before.
const SHORTER_RUN_FACTOR: u32 = 4;

/// How a service ran on a host before a deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Baseline {
    /// `absent`, `steady`, `failing`, or `recycling` for one that exits with 0 and is restarted. Empty if it is unknown.
    pub behaviour: Behaviour,
    /// The length of a run of a recycling service.
    pub run_seconds: u64,
    /// Whether the deploy replaces its containers.
    pub is_replaced: bool,
}

/// The meaning of an exit after which Docker restarts the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitVerdict {
    Expected,
    /// It causes a warning.
    Suspicious,
    Crash,
}

impl Baseline {
    /// The one rule for the first watch of a container, the later checks and `status`.
    pub fn judge(&self, run: &LastRun, has_port: bool) -> ExitVerdict {
        if run.exit_code.is_none() && self.behaviour == Behaviour::Recycling {
            return ExitVerdict::Expected;
        }
        if !run.is_clean() {
            return ExitVerdict::Crash;
        }
        // The event of a start is lost only after some time.
        let ran_for = run.duration.unwrap_or(BOOT_TIME_MAX);
        let barely_served = has_port && ran_for < SERVING_TIME_MIN;
        let is_usual = ran_for * SHORTER_RUN_FACTOR >= self.run_time();
        match self.behaviour {
            Behaviour::Steady if has_port && self.is_replaced => ExitVerdict::Crash,
            _ if ran_for > BOOT_TIME_MAX => ExitVerdict::Expected,
            Behaviour::Recycling if is_usual && !barely_served => ExitVerdict::Expected,
            Behaviour::Recycling if !is_usual && barely_served && self.is_replaced => {
                ExitVerdict::Crash
            }
            Behaviour::Steady | Behaviour::Recycling => ExitVerdict::Suspicious,
            _ if barely_served => ExitVerdict::Crash,
            Behaviour::Absent | Behaviour::Other(_) if !has_port => ExitVerdict::Expected,
            _ => ExitVerdict::Suspicious,
        }
    }

    pub fn was_failing(&self) -> bool {
        self.behaviour == Behaviour::Failing
    }

    /// Whether the deploy replaces containers that worked, so that the new ones have no excuse for a crash.
    pub fn replaces_working(&self) -> bool {
        self.is_replaced && matches!(self.behaviour, Behaviour::Steady | Behaviour::Recycling)
    }

    /// Describes a container that does not fail. `self` is the baseline of the previous deploy.
    pub(super) fn observe(&self, container: &DeployedContainer) -> Self {
        let recycling = |run_time: Duration| Self {
            behaviour: Behaviour::Recycling,
            run_seconds: run_time.as_secs(),
            is_replaced: false,
        };
        match container.restart {
            _ if container.is_stopped() => Behaviour::Absent.into(),
            // The time since its start includes Docker's backoff.
            Some(restart) if container.state == RunState::Restarting => {
                recycling(restart.ran_for())
            }
            Some(restart) if restart.last_run.is_clean() || is_looping(container) => {
                recycling(restart.ran_for().max(container.uptime))
            }
            // It is too young to have exited.
            None if self.behaviour == Behaviour::Recycling
                && !has_outlasted(container.uptime, self.run_time()) =>
            {
                recycling(self.run_time())
            }
            _ => Behaviour::Steady.into(),
        }
    }

    fn run_time(&self) -> Duration {
        Duration::from_secs(self.run_seconds.min(u32::MAX.into()))
    }
}

impl From<Behaviour> for Baseline {
    fn from(behaviour: Behaviour) -> Self {
        Self {
            behaviour,
            ..Self::default()
        }
    }
}

/// Whether a container waits for a restart, or has not yet got past the point of its boot at which it last exited.
pub(super) fn is_looping(container: &DeployedContainer) -> bool {
    container.state == RunState::Restarting
        || container.restart.is_some_and(|restart| {
            restart.ran_for() <= BOOT_TIME_MAX
                && !has_outlasted(container.uptime, restart.ran_for())
        })
}

fn has_outlasted(uptime: Duration, earlier_run: Duration) -> bool {
    uptime > earlier_run * 5 / 4 + RUN_TIME_MARGIN
}
