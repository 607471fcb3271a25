//! Status of the HAProxy data plane: for display only.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Status of HAProxy in `/api/v2/local`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HaproxyStatus {
    /// How the agent controls HAProxy: `classic` or `runtime`.
    #[serde(skip_deserializing)]
    pub mode: &'static str,
    /// Whether HAProxy runs the newest configuration.
    pub state: HaproxyConfigState,
    /// Current problem, as text; `None` if there is none.
    pub trouble: Option<String>,
    /// Current problem, with its remedy.
    #[serde(skip)]
    pub problem: Option<problem::Problem>,
    /// Whether a HAProxy process runs; `None` if unknown.
    pub is_running: Option<bool>,
    /// Time of the last reload or start, RFC 3339.
    pub last_reload: Option<String>,
    /// Number of reloads and starts.
    pub reloads: u64,
    /// Number of restarts after HAProxy was found dead.
    pub revivals: u64,
    /// Differences from the expected state that were found and repaired, such as manual changes.
    /// Counted only in runtime mode.
    pub repairs: u64,
    /// Number of failures, by the name of the step that failed.
    #[serde(skip_deserializing)]
    pub failures: BTreeMap<&'static str, u64>,
}

impl HaproxyStatus {
    /// Counts a start or reload of HAProxy. `is_restart_after_crash` means that HAProxy was started
    /// because it had died.
    pub fn count_reload(&mut self, is_restart_after_crash: bool) {
        self.reloads += 1;
        self.last_reload = Some(jiff::Timestamp::now().to_string());
        if is_restart_after_crash {
            self.revivals += 1;
            tracing::warn!("HAProxy was not running and has been started again");
        }
    }
}

/// Whether HAProxy runs the newest configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", rename = "HaproxyState")]
pub enum HaproxyConfigState {
    /// There are no routes yet. A running HAProxy stays unchanged.
    #[default]
    Waiting,
    /// HAProxy runs the newest configuration.
    Applied,
    /// A change failed. HAProxy runs the last applied configuration, and `trouble` gives the
    /// reason.
    Failed,
}
