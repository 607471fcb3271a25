//! Conditions on the API, the log and the routes of agents, for [`eventually`].

use std::{fmt::Display, time::Duration};

use blackbox::{Agent, AgentBuilder, Host, eventually};
use serde_json::Value;

use crate::agent_fixtures::document;
use crate::check::{SETTLED, ensure};

/// Adds environment variables to an agent.
pub(crate) fn with_variables<'lab>(
    agent: AgentBuilder<'lab>,
    variables: &[(&str, &str)],
) -> AgentBuilder<'lab> {
    let variables = variables.iter();
    variables.fold(agent, |agent, (name, value)| agent.env(name, value))
}

/// The status of an agent's sources, checks and problems.
#[track_caller]
pub(crate) fn local(agent: &Agent) -> Value {
    document(agent, "/api/v2/local").unwrap()
}

/// The first record of a service in Go Sidecar's format; null if there is none.
pub(crate) fn record(agent: &Agent, service: &str) -> Value {
    document(agent, "/api/services.json").unwrap()["Services"][service][0].clone()
}

/// Waits until a source has this state in the API and in the metrics, and returns its status.
pub(crate) fn await_source(agent: &Agent, source: &str, state: &str) -> Value {
    eventually(&format!("{source} is {state}"), SETTLED, || {
        let status = local(agent)["sources"][source].take();
        ensure(status["state"] == state, &status)?;
        let series = format!("sidecar_source_up{{source=\"{source}\"}}");
        let up = agent.metrics(&series)?.remove(&series);
        ensure(
            up == Some(f64::from(state == "following")),
            format!("up is {up:?}"),
        )?;
        Ok(status)
    })
}

/// Checks that a text has all parts of a pattern, which are separated by ` … `.
pub(crate) fn has_parts(text: impl Display, pattern: &str) -> Result<(), String> {
    let text = text.to_string();
    let has_all = pattern.split(" … ").all(|part| text.contains(part));
    ensure(has_all, format_args!("{pattern:?} is not in:\n{text}"))
}

/// Asserts [`has_parts`].
#[track_caller]
pub(crate) fn assert_parts(text: impl Display, pattern: &str) {
    if let Err(missing) = has_parts(text, pattern) {
        panic!("{missing}");
    }
}

/// Checks that each pattern of [`has_parts`] matches one line of a log.
pub(crate) fn has_lines(log: &str, patterns: &[&str]) -> Result<(), String> {
    patterns.iter().try_for_each(|pattern| {
        let matches = log.lines().any(|line| has_parts(line, pattern).is_ok());
        ensure(matches, format_args!("no line has {pattern:?}:\n{log}"))
    })
}

/// Waits until the log of an agent has these lines; see [`has_lines`].
pub(crate) fn await_lines(agent: &Agent, patterns: &[&str]) {
    eventually("the log has the lines", SETTLED, || {
        has_lines(&agent.log(), patterns)
    });
}

/// Checks that requests to a service port are spread over exactly the instances with these pages, in alphabetical order.
pub(crate) fn served_by(host: &Host, port: u16, pages: &[&str]) -> Result<(), String> {
    let counts = host.answers(port, 6 * pages.len())?;
    let is_spread = counts.keys().eq(pages) && counts.values().all(|count| *count >= 3);
    ensure(
        is_spread,
        format!("{} is served by {counts:?}, not by {pages:?}", host.name),
    )
}

/// Polls a condition that starts programs, at a lower rate than [`eventually`] does: they need much processor time.
pub(crate) fn eventually_by_command<T>(
    description: &str,
    mut condition: impl FnMut() -> Result<T, String>,
) -> T {
    eventually(description, 2 * SETTLED, || {
        condition().inspect_err(|_| std::thread::sleep(COMMAND_POLL))
    })
}

/// Polling interval of conditions that start programs.
pub(crate) const COMMAND_POLL: Duration = Duration::from_millis(500);
