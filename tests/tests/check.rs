//! Conditions that all topics poll.

use std::{fmt::Debug, time::Duration};

use blackbox::{Agent, Host, Route, eventually};

/// Timeout for a change to take effect. The machine may be busy.
pub(crate) const SETTLED: Duration = Duration::from_secs(40);

/// Outcome of one poll of a condition. The error describes the actual state.
pub(crate) type Check<T = ()> = Result<T, String>;

/// Polls a condition until it holds, for at most [`SETTLED`].
pub(crate) fn wait<T>(condition: &str, check: impl FnMut() -> Check<T>) -> T {
    eventually(condition, SETTLED, check)
}

pub(crate) fn ensure(holds: bool, actual: impl Debug) -> Check {
    holds.then_some(()).ok_or_else(|| format!("{actual:?}"))
}

pub(crate) fn equals<A: PartialEq<E> + Debug, E: Debug>(actual: A, expected: E) -> Check {
    ensure(
        actual == expected,
        format_args!("{actual:?}, not {expected:?}"),
    )
}

/// Checks that a ServicePort responds with `body`.
pub(crate) fn serves(host: &Host, port: u16, body: &str) -> Check {
    host.expect_route(port, &Route::Answer(body.to_owned()))
}

/// Sum of the series with this prefix.
pub(crate) fn metric(agent: &Agent, prefix: &str) -> Check<f64> {
    Ok(agent.metrics(prefix)?.values().sum())
}
