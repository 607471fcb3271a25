//! Keeps clients' data away from the ephemeral ports of a host that has stopped responding, until its
//! agent has [confirmed](catalog::PortConfirmations) them.
//!
//! A connect is still made, since it carries no data and shows that the host is back. The connection
//! is then held until the confirmation. Dropping it would starve an instance with a full accept
//! queue, whose connects are all slow. Established connections need no care: a container that has
//! taken over their port resets them. Nor do tunnels, whose far end checks the service.
//!
//! Without an agent to ask, the proxy holds nothing back.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{ConfirmationRequests, PortConfirmations, is_ephemeral_port};
use tokio::sync::watch;

use super::upstream::Upstream;
use crate::lock;

/// A connect that takes this long has needed a second SYN, which Linux sends after 1 s.
pub(super) const REPEATED_SYN_AFTER: Duration = Duration::from_millis(900);
/// How long traffic waits for a confirmation. Gossip usually declares a host without an agent dead within
/// this time. A longer wait might never end, as behind a firewall that blocks the TCP gossip port.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(10);

/// The hosts whose ports await a confirmation. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct UnconfirmedPorts(watch::Sender<UnconfirmedHosts>);

impl UnconfirmedPorts {
    /// Applies the confirmations that came with routes. Call it after those routes are in force.
    pub(super) fn apply(&self, confirmations: Option<&Arc<PortConfirmations>>) {
        self.0.send_if_modified(|table| table.apply(confirmations));
    }

    /// Returns the requests that the agent should settle.
    pub(super) fn open(&self) -> ConfirmationRequests {
        self.0.borrow().open()
    }

    /// Requests a confirmation from the host of an endpoint that has not responded. Returns `false` if
    /// the endpoint needs none.
    pub(super) fn raise(&self, upstream: &Upstream) -> bool {
        let mut is_raised = false;
        if let Some(host) = host_of_ephemeral_port(upstream) {
            self.0.send_if_modified(|table| {
                is_raised = table.raise(&host).is_some();
                false
            });
        }
        is_raised
    }

    /// Holds a connection that was just established, for at most `limit`. Returns whether it may
    /// carry data. `is_replaced` tells whether the endpoint has left its route.
    pub(super) async fn confirm_connection(
        &self,
        upstream: &Upstream,
        limit: Duration,
        is_replaced: impl FnOnce() -> bool,
    ) -> bool {
        let Some(host) = host_of_ephemeral_port(upstream) else {
            return true;
        };
        if let Some((number, until)) = self.hold(&host, |entry| entry.newest) {
            let mut table_rx = self.0.subscribe();
            let settled = table_rx.wait_for(|table| table.is_settled(&host, number));
            let deadline = until.min(Instant::now() + limit);
            let is_late = tokio::time::timeout_at(deadline.into(), settled)
                .await
                .is_err();
            if is_late && deadline < until {
                return false;
            }
        }
        // A confirmation covers only the routes that came with it, and the endpoint may have been
        // selected from earlier ones.
        self.0.borrow().confirmations.is_none() || !is_replaced()
    }

    /// Returns whether a datagram may be sent. Datagrams cannot wait, so only a host's death holds
    /// them back, and not the slow connects of an overloaded neighbour.
    pub(super) fn admits_datagram(&self, upstream: &Upstream) -> bool {
        self.0.borrow().by_host.is_empty()
            || host_of_ephemeral_port(upstream)
                .is_none_or(|host| self.hold(&host, |entry| entry.of_death).is_none())
    }

    fn hold(&self, host: &str, number: fn(&UnconfirmedHost) -> u64) -> Option<(u64, Instant)> {
        let mut hold = None;
        self.0.send_if_modified(|table| {
            hold = table.hold(host, number, Instant::now());
            false
        });
        hold
    }
}

/// Returns the endpoint's host, if the proxy connects directly to a port that Docker may have chosen.
fn host_of_ephemeral_port(upstream: &Upstream) -> Option<String> {
    let destination = upstream.destination;
    let is_direct = destination.tunnel.is_none() && destination.address_ownership.is_none();
    if !is_direct || !is_ephemeral_port(destination.address.port()) {
        return None;
    }
    Some(lock(&upstream.instance).as_ref()?.name.host.clone())
}

/// The unconfirmed hosts. No I/O. It is bounded by the hosts of the routes and the dead ones.
#[derive(Debug, Default)]
struct UnconfirmedHosts {
    /// The agent's latest response; `None` without an agent.
    confirmations: Option<Arc<PortConfirmations>>,
    last_number: u64,
    by_host: BTreeMap<String, UnconfirmedHost>,
}

#[derive(Debug)]
struct UnconfirmedHost {
    /// Number of the newest request.
    newest: u64,
    /// The request that the host's death or return has raised; 0 if it has not been dead.
    of_death: u64,
    /// All requests up to this number are settled.
    settled: u64,
    is_dead: bool,
    /// When traffic was first held back since the agent's last update on the host.
    held_since: Option<Instant>,
}

impl UnconfirmedHosts {
    /// Returns whether anything has changed.
    fn apply(&mut self, confirmations: Option<&Arc<PortConfirmations>>) -> bool {
        if self.confirmations.as_ref() == confirmations {
            return false;
        }
        self.confirmations = confirmations.cloned();
        let Some(PortConfirmations { dead, settled }) = confirmations.map(Arc::as_ref) else {
            self.by_host.clear();
            return true;
        };
        let were_dead = self.by_host.iter().filter(|(_, entry)| entry.is_dead);
        let were_dead = were_dead.map(|(host, _)| host.clone()).collect();
        for host in dead.symmetric_difference(&were_dead) {
            if let Some(entry) = self.raise(host) {
                entry.is_dead = dead.contains(host);
                (entry.of_death, entry.held_since) = (entry.newest, None);
            }
        }
        self.by_host.retain(|host, entry| {
            // A higher number was meant for an earlier proxy process.
            let is_new = |number: &&u64| (entry.settled + 1..=entry.newest).contains(*number);
            if let Some(&number) = settled.get(host).filter(is_new) {
                (entry.settled, entry.held_since) = (number, None);
            }
            entry.is_dead || entry.settled < entry.newest
        });
        true
    }

    fn raise(&mut self, host: &str) -> Option<&mut UnconfirmedHost> {
        self.confirmations.as_ref()?;
        let entry = self
            .by_host
            .entry(host.to_owned())
            .or_insert(UnconfirmedHost {
                newest: 0,
                of_death: 0,
                settled: self.last_number,
                is_dead: false,
                held_since: None,
            });
        self.last_number += 1;
        entry.newest = self.last_number;
        Some(entry)
    }

    fn open(&self) -> ConfirmationRequests {
        let alive = self.by_host.iter().filter(|(_, entry)| !entry.is_dead);
        alive
            .map(|(host, entry)| (host.clone(), entry.newest))
            .collect()
    }

    fn is_settled(&self, host: &str, number: u64) -> bool {
        (self.by_host.get(host)).is_none_or(|entry| entry.settled >= number)
    }

    /// If traffic for `host` must wait for the request that `number` selects, returns that number and
    /// the time at which the traffic may go without a confirmation.
    fn hold(
        &mut self,
        host: &str,
        number: fn(&UnconfirmedHost) -> u64,
        now: Instant,
    ) -> Option<(u64, Instant)> {
        let entry = self.by_host.get_mut(host)?;
        let number = Some(number(entry)).filter(|number| *number > entry.settled)?;
        let until = *entry.held_since.get_or_insert(now) + CONFIRMATION_WAIT_MAX;
        (now < until).then_some((number, until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl UnconfirmedHosts {
        fn hear(&mut self, is_dead: bool, settled: u64) {
            self.apply(Some(&Arc::new(PortConfirmations {
                dead: is_dead.then(|| "a".to_owned()).into_iter().collect(),
                settled: [("a".to_owned(), settled)].into(),
            })));
        }

        fn holds(&mut self, now: Instant) -> bool {
            self.hold("a", |entry| entry.newest, now).is_some()
        }
    }

    fn with_request() -> UnconfirmedHosts {
        let mut table = UnconfirmedHosts::default();
        table.hear(false, 0);
        table.raise("a");
        table
    }

    #[test]
    fn confirmation_settles_only_the_requests_before_it() {
        let (mut table, now) = (with_request(), Instant::now());
        table.raise("a");
        table.hear(false, 57);
        assert!(!table.is_settled("a", 1), "the number of another proxy");
        table.hear(false, 1);
        assert!(table.is_settled("a", 1) && table.holds(now));
        assert_eq!(table.open(), [("a".to_owned(), 2)].into());
        table.hear(false, 2);
        assert!(table.by_host.is_empty());
        table.raise("a");
        assert!(table.is_settled("a", 2) && table.holds(now));
    }

    #[test]
    fn dead_host_is_asked_about_once_it_is_back() {
        let (mut table, now) = (with_request(), Instant::now());
        let holds_datagrams =
            |table: &mut UnconfirmedHosts| table.hold("a", |entry| entry.of_death, now).is_some();
        assert!(!holds_datagrams(&mut table));
        table.hear(true, 1);
        assert!(table.open().is_empty() && holds_datagrams(&mut table));
        table.hear(false, 2);
        assert!(table.holds(now) && holds_datagrams(&mut table));
        table.hear(false, table.open()["a"]);
        assert!(!table.holds(now) && !holds_datagrams(&mut table));
    }

    #[test]
    fn host_that_never_confirms_delays_traffic_once_until_it_dies() {
        let (mut table, start) = (with_request(), Instant::now());
        let end = start + CONFIRMATION_WAIT_MAX;
        assert!(table.holds(start) && !table.holds(end));
        table.raise("a");
        assert!(!table.holds(end));
        table.hear(true, 0);
        table.hear(false, 0);
        assert!(table.holds(end));
    }

    #[test]
    fn proxy_without_an_agent_holds_nothing_back() {
        let mut table = with_request();
        table.apply(None);
        assert!(table.raise("a").is_none() && !table.holds(Instant::now()));
    }
}
