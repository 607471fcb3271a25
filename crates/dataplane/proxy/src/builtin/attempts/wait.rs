//! How long a client waits, in any proxy mode, while no instance can serve it.
//!
//! | where | what the client waits for | at most |
//! |---|---|---|
//! | at a stand-in, before it is accepted | a service that is down to come up | 30 s, `STAND_IN_WAIT_MAX` |
//! | at a stand-in, once, when no endpoint is left | the routes to show that the instance has exited | 1 s, [`ROUTE_UPDATE_WAIT`] |
//! | after that | the next instance, if one is expected | 60 s, [`NEW_INSTANCE_WAIT_MAX`] |
//! | at any port, if no other endpoint is as suitable | an unresponsive host to return | 20 s, [`HOST_WAIT_MAX`] |
//! | within that time, at a port that Docker chose | the host's agent to confirm the port | 10 s, see [`crate::builtin::unconfirmed_ports`] |
//! | within that time, if the service has a primary | the primary and standby roles to settle after the host's return | 3 s, see [`crate::builtin::host_path`] |
//!
//! After each wait, the client tries all endpoints of the current routes again. It thus reaches the
//! old endpoint if that is back, or else its replacement. The time limit for an unresponsive host
//! matters only if the routes do not change, for example while the agent is down or a firewall
//! drops the packets for one port.
//!
//! A stand-in is a container that represents a project's service on this host.

use std::time::Duration;

use catalog::SILENT_HOST_GRACE_PERIOD;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// Maximum time that clients wait in a stand-in's accept queue while their service is down, usually
/// because it is being deployed or moved.
#[cfg(target_os = "linux")]
pub(in crate::builtin) const STAND_IN_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a client waits, after an instance has refused its connection, for a route update that
/// shows that the instance has exited.
const ROUTE_UPDATE_WAIT: Duration = Duration::from_secs(1);
/// Maximum time that a client waits for a new instance of its service. A limit is needed because an
/// instance may take arbitrarily long to start.
const NEW_INSTANCE_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum wait for an unresponsive host: the time gossip needs to declare it dead, plus the time
/// for which the routes keep its instances afterwards.
pub(super) const HOST_WAIT_MAX: Duration =
    Duration::from_secs(10).saturating_add(SILENT_HOST_GRACE_PERIOD);
/// Delay between attempts to reach an unresponsive host. Without it the client would spin, because
/// an attempt fails immediately while there is no network route to the host.
const HOST_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Whether an instance is likely to become available for a client that has reached none, so that
/// waiting is worthwhile. Set only for the ports of stand-ins (containers that represent a
/// project's service on this host).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::builtin) enum ExpectedAvailability {
    /// No instance is expected, so the client fails immediately.
    #[default]
    None,
    /// The service has a healthy instance, as far as this host knows.
    Routed,
    /// An instance is expected soon.
    Expected,
}

/// The subject of a client's wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum Wait {
    /// An unresponsive host, for one [`HOST_RETRY_DELAY`].
    Host,
    /// A new instance, if one is expected.
    Instance,
}

impl Wait {
    /// Waits. Returns `None` if trying again is pointless.
    pub(super) async fn finish(
        self,
        availability_tx: &watch::Sender<ExpectedAvailability>,
    ) -> Option<()> {
        use ExpectedAvailability::{Expected, Routed};
        if self == Self::Host {
            sleep(HOST_RETRY_DELAY).await;
            return Some(());
        }
        let mut availability_rx = availability_tx.subscribe();
        for (old, limit) in [
            (Routed, ROUTE_UPDATE_WAIT),
            (Expected, NEW_INSTANCE_WAIT_MAX),
        ] {
            drop(timeout(limit, availability_rx.wait_for(|new| *new != old)).await);
        }
        (*availability_tx.borrow() == Routed).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_follows_the_availability_within_its_limits() {
        use ExpectedAvailability::{Expected, None, Routed};
        // The availability at the start, after 0.5 s and after 5 s; whether the client retries, and
        // after how many milliseconds.
        for (wait, states, expected) in [
            (Wait::Host, [None; 3], (true, 250)),
            (Wait::Instance, [None; 3], (false, 0)),
            (Wait::Instance, [Routed; 3], (true, 1000)),
            (Wait::Instance, [Expected; 3], (false, 60_000)),
            (Wait::Instance, [Routed, Expected, Routed], (true, 5000)),
            (Wait::Instance, [Routed, Expected, None], (false, 5000)),
        ] {
            let availability_tx = watch::Sender::new(states[0]);
            let start = tokio::time::Instant::now();
            let waiting = async {
                let retries = wait.finish(&availability_tx).await.is_some();
                (retries, start.elapsed().as_millis())
            };
            let changing = async {
                for (millis, availability) in [(500, states[1]), (4500, states[2])] {
                    sleep(Duration::from_millis(millis)).await;
                    availability_tx.send_replace(availability);
                }
            };
            let (outcome, ()) = tokio::join!(waiting, changing);
            assert_eq!(outcome, expected, "{wait:?} {states:?}");
        }
    }
}
