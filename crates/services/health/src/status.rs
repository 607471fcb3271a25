//! Status of the checks, with the evidence of each last result.
//!
//! The health checker writes this status; the API and the metrics read it. No decision depends on
//! it.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use catalog::Status;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::time::Instant;

use crate::flap_damping::HELD_BACK_TEXT;

/// Maximum length of a check's output in a message, in characters.
const QUOTED_OUTPUT_CHARS_MAX: usize = 160;

/// The status of all checks of this host.
#[derive(Debug, Clone, Default)]
pub struct CheckStatuses {
    /// The status of each check, by instance ID.
    pub by_instance: BTreeMap<String, CheckStatus>,
    /// Results by kind of check, since the agent started.
    pub results: BTreeMap<Cow<'static, str>, CheckTotals>,
}

/// Status of an instance's check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "Check")]
pub struct CheckStatus {
    /// Name of the service.
    pub service: String,
    /// The type of check: `HttpGet`, `Tcp` and so on.
    pub kind: Cow<'static, str>,
    /// The check's argument after template evaluation, with credentials removed from URLs.
    pub args: String,
    /// Notices about the check's configuration, for the service's owner.
    pub notices: Vec<String>,
    /// Interval between checks, in milliseconds; 0 for a check that is updated by events.
    pub interval_ms: u64,
    /// Timeout of a check, in milliseconds.
    pub timeout_ms: u64,
    /// Number of consecutive successes that make the instance alive.
    pub rise: u32,
    /// Number of consecutive failures that make the instance unhealthy.
    pub fall: u32,
    /// The status according to the check results: `Alive`, `Unhealthy`, or `Unknown` until there
    /// are enough results.
    pub status: Status,
    /// Number of equal results in a row, the last one included.
    pub in_a_row: u64,
    /// The last result; `None` before the first.
    pub last: Option<CheckResultReport>,
    /// Set while flap damping delays the instance's return to `Alive`.
    pub damped: Option<FlapDampingStatus>,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CheckEvidence")]
pub struct CheckResultReport {
    /// Whether the instance passed the check.
    pub healthy: bool,
    /// End of the check, RFC 3339.
    pub at: String,
    /// When the check ended, by the monotonic clock; serialised as the result's age in
    /// milliseconds.
    #[serde(
        rename = "age_ms",
        serialize_with = "serialize_age",
        deserialize_with = "deserialize_age"
    )]
    #[schemars(with = "u64")]
    pub ended: Instant,
    /// Duration of the check; shown in milliseconds.
    #[serde(
        rename = "duration_ms",
        serialize_with = "serialize_millis",
        deserialize_with = "deserialize_millis"
    )]
    #[schemars(with = "u64")]
    pub took: Duration,
    /// Status code, exit status or error, in a few words.
    pub summary: String,
    /// Like `summary`, but without any part of the check's arguments or output.
    #[serde(skip)]
    pub verdict: String,
    /// Beginning of the output of the instance or the command; empty if there is none.
    pub output: String,
}

impl CheckStatus {
    /// Describes why the instance is unhealthy now; `None` if it is not, or has no result yet.
    pub fn unhealthy_reason(&self) -> Option<String> {
        let last = self.last.as_ref()?;
        match (last.healthy, &self.damped) {
            (false, _) => Some(last.summary_with_output()),
            (true, Some(_)) => Some(HELD_BACK_TEXT.to_owned()),
            (true, None) => (self.status == Status::Unhealthy).then(|| {
                format!(
                    "its check passes again, but must pass {} times in a row",
                    self.rise
                )
            }),
        }
    }
}

impl CheckResultReport {
    /// Returns the summary and the beginning of the output, on one line. An HTML page is left out.
    pub fn summary_with_output(&self) -> String {
        if self.output.is_empty() || is_html(&self.output) {
            return self.summary.clone();
        }
        let mut output = Vec::from_iter(self.output.split_whitespace()).join(" ");
        if let Some((end, _)) = output.char_indices().nth(QUOTED_OUTPUT_CHARS_MAX) {
            output.replace_range(end.., "…");
        }
        format!("{} ({output})", self.summary)
    }
}

fn is_html(output: &str) -> bool {
    let output = output.to_ascii_lowercase();
    let tags = ["<!doctype", "<html", "<head", "<body", "<title", "<h1"];
    output.starts_with('<') && tags.iter().any(|tag| output.contains(tag))
}

/// The results of all checks of one kind since the agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckTotals {
    /// Number of passed checks.
    pub passed: u64,
    /// Number of failed checks.
    pub failed: u64,
    /// Total duration of all checks.
    pub duration: Duration,
}

/// Flap damping that delays a change of the status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Damped")]
pub struct FlapDampingStatus {
    /// The flap damping rule, in words.
    pub rule: String,
    /// When the damping ends unless the instance fails again, in RFC 3339 format.
    pub until: String,
}

fn deserialize_age<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Instant, D::Error> {
    let now = Instant::now();
    Ok(now
        .checked_sub(deserialize_millis(deserializer)?)
        .unwrap_or(now))
}

fn deserialize_millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    u64::deserialize(deserializer).map(Duration::from_millis)
}

fn serialize_age<S: Serializer>(ended: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
    serialize_millis(&ended.elapsed(), serializer)
}

fn serialize_millis<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(whole_millis(*duration))
}

/// Converts a duration to whole milliseconds, as API responses show it.
pub(crate) fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl CheckStatuses {
    /// Records a result; it is dropped if the instance is gone.
    pub(crate) fn record_result(&mut self, id: &str, evidence: CheckResultReport, in_a_row: u64) {
        let Some(check) = self.by_instance.get_mut(id) else {
            return;
        };
        let results = self.results.entry(check.kind.clone()).or_default();
        if evidence.healthy {
            results.passed += 1;
        } else {
            results.failed += 1;
        }
        results.duration += evidence.took;
        check.in_a_row = in_a_row;
        check.last = Some(evidence);
    }

    /// Sets an instance's health status and its flap damping. Does nothing if the instance is gone.
    pub(crate) fn set_status(
        &mut self,
        id: &str,
        status: Status,
        damped: Option<FlapDampingStatus>,
    ) {
        if let Some(check) = self.by_instance.get_mut(id) {
            check.status = status;
            check.damped = damped;
        }
    }

    /// Counts the checks by kind and status.
    pub fn count_by_kind_and_status(&self) -> BTreeMap<(&str, Status), u64> {
        let mut counts = BTreeMap::new();
        for check in self.by_instance.values() {
            *counts.entry((&*check.kind, check.status)).or_default() += 1;
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(kind: &'static str) -> CheckStatus {
        CheckStatus {
            service: "web".to_owned(),
            kind: kind.into(),
            args: "http://:1/".to_owned(),
            notices: Vec::new(),
            interval_ms: 3000,
            timeout_ms: 2999,
            rise: 1,
            fall: 1,
            status: Status::Unknown,
            in_a_row: 0,
            last: None,
            damped: None,
        }
    }

    fn evidence(healthy: bool) -> CheckResultReport {
        CheckResultReport {
            healthy,
            at: "2026-02-03T09:16:02Z".to_owned(),
            ended: Instant::now(),
            took: Duration::from_millis(20),
            summary: "status 503".to_owned(),
            verdict: String::new(),
            output: "busy".to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn status_has_evidence_until_the_instance_is_gone() {
        let mut checks = CheckStatuses::default();
        checks.by_instance.insert("abc".into(), check("HttpGet"));
        checks.record_result("abc", evidence(false), 3);
        checks.set_status("abc", Status::Unhealthy, None);
        tokio::time::advance(Duration::from_millis(1500)).await;
        let status = serde_json::to_value(&checks.by_instance["abc"]).unwrap();
        assert_eq!(status["status"], "Unhealthy");
        assert_eq!(status["in_a_row"], 3);
        assert_eq!(status["last"]["age_ms"], 1500);
        assert_eq!(status["last"]["output"], "busy");
        checks.by_instance.clear();
        // A late result is dropped.
        checks.record_result("abc", evidence(false), 4);
        checks.set_status("abc", Status::Alive, None);
        assert!(checks.by_instance.is_empty());
    }

    #[test]
    fn message_quotes_one_line_of_output_and_no_html() {
        let long = format!("status 503 ({}…)", "é".repeat(QUOTED_OUTPUT_CHARS_MAX));
        for (output, expected) in [
            ("no\n  database\n", "status 503 (no database)"),
            ("<!DOCTYPE html>\n<p>Oops", "status 503"),
            ("<HTML><HEAD>", "status 503"),
            ("<nil> pointer", "status 503 (<nil> pointer)"),
            (&"é".repeat(500), &long),
        ] {
            let output = output.to_owned();
            let last = CheckResultReport {
                output,
                ..evidence(false)
            };
            assert_eq!(last.summary_with_output(), expected);
        }
    }

    #[test]
    fn checks_and_results_are_counted_by_kind() {
        let mut checks = CheckStatuses::default();
        for (id, kind) in [("a", "Tcp"), ("b", "Tcp"), ("c", "Grpc")] {
            checks.by_instance.insert(id.into(), check(kind));
        }
        checks.record_result("a", evidence(true), 1);
        checks.record_result("a", evidence(false), 1);
        checks.record_result("b", evidence(false), 1);
        checks.set_status("a", Status::Alive, None);
        assert_eq!(
            checks.count_by_kind_and_status(),
            BTreeMap::from([
                (("Grpc", Status::Unknown), 1),
                (("Tcp", Status::Alive), 1),
                (("Tcp", Status::Unknown), 1)
            ])
        );
        let results = CheckTotals {
            passed: 1,
            failed: 2,
            duration: Duration::from_millis(60),
        };
        assert_eq!(checks.results, BTreeMap::from([("Tcp".into(), results)]));
    }
}
