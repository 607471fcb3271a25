//! The format of a deploy's progress lines. Hosts print them, scripts search them, and a laptop
//! parses them to draw its terminal UI.
//!
//! | line | meaning |
//! |---|---|
//! | `✓   1.2 s  web: wait until healthy` | a step, with its [`StepStatus`] |
//! | `! …` | the user may need to act |
//! | `· …` | a routine fact |

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

pub const WARNING_PREFIX: &str = "! ";
pub const NOTE_PREFIX: &str = "· ";

/// The action text in the progress line for an image build. `PULL_ACTION` is the text for an image
/// pull.
pub const BUILD_ACTION: &str = "build";
pub const PULL_ACTION: &str = "pull";
/// The action text in the progress line for watching a new container's error rate under traffic.
pub const WATCH_ERROR_RATE_ACTION: &str = "watch under calls";
/// The start of the message that a progress line shows if the error rate watch
/// ([`WATCH_ERROR_RATE_ACTION`]) saw no traffic.
pub const NO_REQUESTS_REASON: &str = "no requests seen";
/// The word for stand-ins in a progress line, which gives their number instead of their names.
pub const STAND_IN_NOUN: &str = "stand-in";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepStatus {
    Running,
    Done,
    Failed,
    /// The step neither passed nor failed.
    Inconclusive,
}

impl StepStatus {
    const ALL: [Self; 4] = [Self::Running, Self::Done, Self::Failed, Self::Inconclusive];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "…",
            Self::Done => "✓",
            Self::Failed => "✗",
            Self::Inconclusive => "?",
        }
    }
}

/// A parsed progress line, which reports one step of one or more services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepLine<'a> {
    pub sign: StepStatus,
    pub time: Duration,
    /// The services, separated by commas.
    pub subject: &'a str,
    /// The action, optionally followed by a colon and why it is waiting or inconclusive.
    pub text: &'a str,
}

impl<'a> StepLine<'a> {
    pub fn parse(line: &'a str) -> Option<Self> {
        let (sign, rest) = line.split_once(' ')?;
        let (seconds, rest) = rest.trim_start().split_once(" s  ")?;
        let (subject, text) = rest.split_once(": ")?;
        Some(Self {
            sign: StepStatus::ALL
                .into_iter()
                .find(|known| known.as_str() == sign)?,
            time: Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?,
            subject,
            text,
        })
    }

    pub fn services(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.subject.split(", ")
    }
}

pub fn format_step(sign: StepStatus, time: Duration, text: &str) -> String {
    format!("{} {:5.1} s  {text}", sign.as_str(), time.as_secs_f64())
}

pub fn format_note(text: &str) -> String {
    format!("{NOTE_PREFIX}{text}")
}

/// A service whose old container stops before its new one starts. This type is part of the SSH
/// protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StopFirstNotice {
    pub service: String,
    pub reason: String,
}

impl StopFirstNotice {
    /// Groups the services by reason, and returns each reason with one sentence for all its
    /// services.
    pub fn summarize_by_reason<'a>(
        stops: impl IntoIterator<Item = &'a Self>,
    ) -> Vec<(&'a str, String)> {
        let mut by_reason = BTreeMap::<&str, BTreeSet<&str>>::new();
        for Self { service, reason } in stops {
            by_reason.entry(reason).or_default().insert(service);
        }
        let summaries = by_reason.into_iter().map(|(reason, services)| {
            let each = if services.len() > 1 { "each of " } else { "" };
            let services = Vec::from_iter(services).join(", ");
            (
                reason,
                format!("{each}{services} stops before its new container starts, because {reason}"),
            )
        });
        summaries.collect()
    }
}

/// Formats a size in decimal units, as Docker does.
pub fn format_size(bytes: u64) -> String {
    sys::text::units::format_bytes(bytes as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_is_read_back() {
        for sign in StepStatus::ALL {
            let time = Duration::from_millis(123_500);
            let line = format_step(sign, time, "api, web: wait until healthy: it is paused");
            let (subject, text) = ("api, web", "wait until healthy: it is paused");
            assert_eq!(
                StepLine::parse(&line),
                Some(StepLine {
                    sign,
                    time,
                    subject,
                    text
                })
            );
        }
    }

    #[test]
    fn other_lines_are_no_steps() {
        for line in [
            "",
            "✓   1.0 s  take down web",
            "… wait",
            "✓  -1.0 s  a: b",
            "  web-1 | ✓ 1.0 s  a: b",
            "#5 0.3 s  a: b",
        ] {
            assert_eq!(StepLine::parse(line), None, "{line}");
        }
    }

    #[test]
    fn services_with_one_reason_share_a_sentence() {
        let stops = [
            ("db", "it is stateful"),
            ("cron", "it has no port"),
            ("cache", "it is stateful"),
            ("db", "it is stateful"),
        ]
        .map(|(service, reason)| StopFirstNotice {
            service: service.into(),
            reason: reason.into(),
        });
        let texts = Vec::from_iter(
            StopFirstNotice::summarize_by_reason(&stops)
                .into_iter()
                .map(|(_, text)| text),
        );
        assert_eq!(
            texts,
            [
                "cron stops before its new container starts, because it has no port",
                "each of cache, db stops before its new container starts, because it is stateful",
            ]
        );
    }
}
