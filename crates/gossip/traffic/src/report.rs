//! The traffic query and response exchanged between agents. Keys may be added, but never changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{latest::LatestCalls, table::ServiceTrafficRow};

/// The time windows that a summary can cover, as (name, seconds). There are only a few, so that API
/// clients can share cached summaries.
pub const SUMMARY_WINDOWS: [(&str, u64); 4] = [("10s", 10), ("1m", 60), ("10m", 600), ("1h", 3600)];
/// Time between two points of a service's call rate curve, which has [`RATE_CURVE_POINTS`] points.
pub(crate) const RATE_CURVE_STEP: Duration = Duration::from_secs(20);
pub(crate) const RATE_CURVE_POINTS: usize = 30;

/// Request for the calls of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficQuery {
    /// Length of the time window to report, in seconds up to now.
    pub window_seconds: u64,
    /// If set, only calls to this service are reported.
    pub service: Option<String>,
    /// Further services for which per-instance stats are requested. Those stats are always included
    /// for `service`, and for services with errors on the responding host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) instances_of: BTreeSet<String>,
}

impl TrafficQuery {
    /// Creates a query for the calls in the last `window_seconds`, either to `service` or, if that
    /// is `None`, to all services.
    pub fn new(window_seconds: u64, service: Option<String>) -> Self {
        Self {
            window_seconds,
            service,
            instances_of: BTreeSet::new(),
        }
    }
}

/// One host's response to a [`TrafficQuery`]: the calls that its clients have made.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostTrafficReport {
    /// Length of the period that the report covers, in seconds.
    pub(crate) seconds: f64,
    /// The period that the per-instance stats cover, if it is shorter than `seconds`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) instance_seconds: Option<f64>,
    /// Reason why a data plane cannot be read.
    pub(crate) trouble: Option<String>,
    /// Whether the host lacked a data plane that counts calls, now or for a part of the period.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) uncounted: bool,
    pub(crate) services: Vec<ServiceTrafficRow>,
    /// The latest calls by service, whatever the window. Missing before version 0.9.0.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) latest: BTreeMap<String, LatestCalls>,
    /// Names of the guests currently connected to the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) guests: Vec<String>,
}

/// Rounds to a number of significant digits, which keeps the JSON short.
pub(crate) fn round_to_significant_digits(number: f64, digits: i32) -> f64 {
    if !number.is_normal() {
        return 0.0;
    }
    let exponent = digits - 1 - number.abs().log10().floor() as i32;
    let scale = 10_f64.powi(exponent.clamp(0, 12));
    (number * scale).round() / scale
}
