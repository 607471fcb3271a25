//! An instance's check policy: interval, timeout, and rise and fall thresholds. Valid per-instance
//! settings override the agent's defaults. Pure.

use std::{ops::RangeInclusive, time::Duration};

use discovery::{CheckSpec, Diagnostic};
use sys::text::values::{format_duration, parse_duration};

/// Each setting's label, and its description for messages.
pub(super) const INTERVAL_SETTING: (&str, &str) = ("HealthCheckInterval", "health check interval");
pub(super) const TIMEOUT_SETTING: (&str, &str) = ("HealthCheckTimeout", "health check timeout");
pub(super) const RISE_SETTING: (&str, &str) = ("HealthCheckRise", "number of successes");
pub(super) const FALL_SETTING: (&str, &str) = ("HealthCheckFall", "number of failures");

/// The allowed intervals between health checks. A shorter interval would only add load, and a
/// longer one would detect failures too late.
const ALLOWED_CHECK_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(3600);
/// Allowed timeouts of a check.
const ALLOWED_CHECK_TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(300);
/// Allowed values of the rise and fall thresholds.
const ALLOWED_RISE_FALL_COUNTS: RangeInclusive<u32> = 1..=100;

/// Maximum length of an invalid value in a message, in characters.
const SHOWN_VALUE_CHARS_MAX: usize = 64;

/// Policy for the checks of one instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CheckPolicy {
    /// Time from the start of one check to the start of the next.
    pub(super) interval: Duration,
    /// Timeout of a check.
    pub(super) timeout: Duration,
    /// Consecutive successes that make an instance alive; at least 1.
    pub(super) rise: u32,
    /// Consecutive failures that make an instance unhealthy; at least 1.
    pub(super) fall: u32,
}

/// Parses an instance's policy settings. Missing and invalid ones are taken from `agent`, and
/// invalid ones also yield a diagnostic.
pub(super) fn parse_policy(spec: &CheckSpec, agent: CheckPolicy) -> (CheckPolicy, Vec<Diagnostic>) {
    let mut bad = Vec::new();
    let mut duration = |name, text: &Option<String>, range: RangeInclusive<Duration>, agent| {
        let [least, most] = [range.start(), range.end()].map(|limit| format_duration(*limit));
        let expected = format!(
            "a duration from {least} to {most} such as \"3s\"; using {}",
            format_duration(agent)
        );
        let parse = |text: &str| parse_duration(text).filter(|value| range.contains(value));
        parse_setting(name, text, parse, &expected, &mut bad).unwrap_or(agent)
    };
    let interval = duration(
        INTERVAL_SETTING,
        &spec.interval,
        ALLOWED_CHECK_INTERVALS,
        agent.interval,
    );
    let timeout = duration(
        TIMEOUT_SETTING,
        &spec.timeout,
        ALLOWED_CHECK_TIMEOUTS,
        agent.timeout,
    );
    let mut count = |name, text: &Option<String>, agent: u32| {
        let (least, most) = ALLOWED_RISE_FALL_COUNTS.into_inner();
        let expected = format!("a whole number from {least} to {most}; using {agent}");
        let parse = |text: &str| {
            text.parse()
                .ok()
                .filter(|value| ALLOWED_RISE_FALL_COUNTS.contains(value))
        };
        parse_setting(name, text, parse, &expected, &mut bad).unwrap_or(agent)
    };
    let rise = count(RISE_SETTING, &spec.rise, agent.rise);
    let fall = count(FALL_SETTING, &spec.fall, agent.fall);
    (
        CheckPolicy {
            interval,
            timeout,
            rise,
            fall,
        },
        bad,
    )
}

/// Parses one setting. Returns `None` if it is unset or invalid, and adds a diagnostic to `bad` in
/// the latter case.
fn parse_setting<T>(
    (label, description): (&str, &str),
    text: &Option<String>,
    parse: impl Fn(&str) -> Option<T>,
    expected: &str,
    bad: &mut Vec<Diagnostic>,
) -> Option<T> {
    let text = text
        .as_deref()
        .map(str::trim)
        .filter(|text| !text.is_empty())?;
    parse(text).or_else(|| {
        let value: String = text.chars().take(SHOWN_VALUE_CHARS_MAX).collect();
        let diagnostic = Diagnostic::new(format!(
            "{description} ({label}) {value:?} is not {expected}"
        ));
        let seconds = format!("{text}s");
        bad.push(match parse(&seconds) {
            Some(_) => diagnostic.set_label(label, seconds),
            None => diagnostic.with_label_removal_fix(label),
        });
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGENT: CheckPolicy = CheckPolicy {
        interval: Duration::from_secs(3),
        timeout: Duration::from_millis(2999),
        rise: 1,
        fall: 1,
    };

    fn spec(interval: &str, timeout: &str, rise: &str, fall: &str) -> CheckSpec {
        CheckSpec {
            interval: Some(interval.to_owned()),
            timeout: Some(timeout.to_owned()),
            rise: Some(rise.to_owned()),
            fall: Some(fall.to_owned()),
            ..CheckSpec::default()
        }
    }

    #[test]
    fn instance_settings_override_agent_defaults() {
        assert_eq!(
            parse_policy(&CheckSpec::default(), AGENT),
            (AGENT, Vec::new())
        );
        assert_eq!(
            parse_policy(&spec("", " ", "", ""), AGENT),
            (AGENT, Vec::new())
        );
        let policy = CheckPolicy {
            interval: Duration::from_secs(90),
            timeout: Duration::from_millis(500),
            rise: 3,
            fall: 100,
        };
        assert_eq!(
            parse_policy(&spec("1m30s", "500ms", " 3", "100"), AGENT),
            (policy, Vec::new())
        );
    }

    #[test]
    fn invalid_setting_is_reported_and_the_default_used() {
        for (label, value, instead) in [
            ("Interval", "3", "3s"),
            ("Interval", "99ms", "3s"),
            ("Interval", "61m", "3s"),
            ("Timeout", "0", "2.999s"),
            ("Timeout", "-1s", "2.999s"),
            ("Timeout", "6m", "2.999s"),
            ("Rise", "0", "1"),
            ("Rise", "two", "1"),
            ("Fall", "101", "1"),
            ("Fall", "1.5", "1"),
        ] {
            let of = |setting| if setting == label { value } else { "" };
            let spec = spec(of("Interval"), of("Timeout"), of("Rise"), of("Fall"));
            let (policy, bad) = parse_policy(&spec, AGENT);
            assert_eq!(policy, AGENT);
            assert_eq!(bad.len(), 1, "{bad:?}");
            let notice = bad[0].to_string();
            let fault = format!("(HealthCheck{label}) {value:?} is not ");
            assert!(notice.contains(&fault), "{notice}");
            assert!(notice.ends_with(&format!("; using {instead}")), "{notice}");
        }
        let (_, bad) = parse_policy(&spec("soon", "", "", ""), AGENT);
        assert_eq!(
            bad[0].to_string(),
            "health check interval (HealthCheckInterval) \"soon\" is not a duration from 100ms to \
             1h0m0s such as \"3s\"; using 3s"
        );
    }

    #[test]
    fn all_invalid_settings_are_reported() {
        assert_eq!(parse_policy(&spec("a", "b", "c", "d"), AGENT).1.len(), 4);
    }
}
