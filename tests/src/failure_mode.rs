//! Misbehaviour of a server that still passes its health check. `lab-backend` and the servers of the fault test share it.
//!
//! `GET /sickness/NAME` sets a failure mode, and `GET /sickness/` clears it. The response lists the
//! numbers of the calls that its latest failure mode has affected, so that a test can tell these
//! failures from all others.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::Notify, time::sleep};

use crate::{Host, faults::Random};

/// Response time of a [`FailureMode::Slow`] server.
const SLOW: Duration = Duration::from_secs(1);
/// Maximum number of listed calls. A test takes the failure of a further one for that of the proxy.
const AFFECTED_MAX: usize = 100_000;
pub(crate) const CONTROL_PATH: &str = "/sickness/";

/// A server's injected failure mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureMode {
    /// Answers 500 at once.
    Fails,
    /// Answers 503 at once.
    Unavailable,
    /// Takes its usual time, and answers a random half of the requests with 500.
    FailsHalf,
    /// Answers after a second.
    Slow,
    /// Answers when it recovers.
    Hangs,
    /// Closes the connection at once, without a byte.
    Closes,
}

impl FailureMode {
    const ALL: [Self; 6] = [
        Self::Fails,
        Self::Unavailable,
        Self::FailsHalf,
        Self::Slow,
        Self::Hangs,
        Self::Closes,
    ];
}

impl Host {
    /// Sets or clears a failure mode. Returns the numbers of the calls that its latest failure mode
    /// has affected. A repetition changes nothing.
    ///
    /// # Errors
    /// When the server does not respond.
    pub fn set_failure_mode(
        &self,
        server: SocketAddr,
        failure_mode: Option<FailureMode>,
    ) -> Result<BTreeSet<u128>, String> {
        let name =
            failure_mode.map_or_else(String::new, |failure_mode| format!("{failure_mode:?}"));
        let response = self.get(server, &format!("{CONTROL_PATH}{name}"));
        let body = response.map_err(|error| format!("{server}: {error}"))?.body;
        serde_json::from_str(&body).map_err(|error| format!("{error}: {body}"))
    }
}

/// The way in which a server ends a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reaction {
    Answer,
    Fail { status: u16 },
    Close,
}

/// The state of a server, which all its connections share.
#[derive(Debug)]
pub(crate) struct Health {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    failure_mode: Option<FailureMode>,
    affected: Vec<u128>,
    coin: Random,
}

impl Health {
    pub(crate) fn new() -> Self {
        let state = State {
            failure_mode: None,
            affected: Vec::new(),
            coin: Random(1),
        };
        Self {
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Executes a request for [`CONTROL_PATH`] followed by `name`, and returns the body of its response.
    pub(crate) fn control(&self, name: &str) -> String {
        let mut known = FailureMode::ALL.into_iter();
        let failure_mode = known.find(|failure_mode| format!("{failure_mode:?}") == name);
        let mut state = self.state();
        if state.failure_mode != failure_mode {
            state.failure_mode = failure_mode;
            if failure_mode.is_some() {
                state.affected.clear();
            }
            self.changed.notify_waiters();
        }
        format!("{:?}", state.affected)
    }

    /// Takes the time of a call, which is `work` for a healthy server. `number` is that which its client gave it.
    pub(crate) async fn react(&self, number: Option<u128>, work: Duration) -> Reaction {
        let failure = |status| Reaction::Fail { status };
        let (delay, reaction) = match self.failure_mode_for(number) {
            None => (work, Reaction::Answer),
            Some(FailureMode::Fails) => (Duration::ZERO, failure(500)),
            Some(FailureMode::Unavailable) => (Duration::ZERO, failure(503)),
            Some(FailureMode::FailsHalf) => (work, failure(500)),
            Some(FailureMode::Slow) => (SLOW, Reaction::Answer),
            Some(FailureMode::Closes) => (Duration::ZERO, Reaction::Close),
            Some(FailureMode::Hangs) => {
                // It receives notifications from its creation on, so no recovery is missed.
                let changed = self.changed.notified();
                if self.state().failure_mode == Some(FailureMode::Hangs) {
                    changed.await;
                }
                (Duration::ZERO, Reaction::Answer)
            }
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
        reaction
    }

    /// Decides whether a failure mode affects a call, and lists the call if so.
    fn failure_mode_for(&self, number: Option<u128>) -> Option<FailureMode> {
        let mut state = self.state();
        let failure_mode = state.failure_mode?;
        if failure_mode == FailureMode::FailsHalf && state.coin.below(2) == 0 {
            return None;
        }
        if state.affected.len() < AFFECTED_MAX {
            state.affected.extend(number);
        }
        Some(failure_mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_calls_of_the_latest_sickness_are_listed() {
        let health = Health::new();
        assert_eq!(health.failure_mode_for(Some(1)), None);
        health.control("Closes");
        assert_eq!(health.failure_mode_for(Some(2)), Some(FailureMode::Closes));
        assert_eq!(health.control("Closes"), "[2]");
        assert_eq!(health.control(""), "[2]");
        assert_eq!(health.failure_mode_for(Some(3)), None);
        assert_eq!(health.control(""), "[2]");
        assert_eq!(health.control("FailsHalf"), "[]");
        let failed = (0..1_000).filter(|call| health.failure_mode_for(Some(*call)).is_some());
        let failed = Vec::from_iter(failed);
        assert!((450..550).contains(&failed.len()), "{}", failed.len());
        assert_eq!(health.control(""), format!("{failed:?}"));
    }
}
