//! Decides when a DNS name with several addresses fails over from the address in use, and to which
//! one. Pure.
//!
//! A health check only tests the address in use, so the others have to be tried in turn. If all
//! fail, the first address is used again until the next round of attempts, since the others may be
//! replicas that never pass the check.

use std::{net::IpAddr, time::Duration};

use sys::backoff::Backoff;
use tokio::time::Instant;

/// If an address refuses all connections for this long, the DNS name fails over to another address
/// even if the health check passes. This is needed because the check may target another address, or
/// not connect at all.
const CLOSED_PORTS_FAILOVER_DELAY: Duration = Duration::from_secs(10);
/// Backoff between rounds of trying all other addresses.
const FAILOVER_ROUND_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(10), Duration::from_secs(60));

/// Combined health check result of all instances that use the DNS name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DnsNameInstancesHealth {
    /// At least one instance is healthy, or not known to be failing.
    Passing,
    /// All instances are failing, but the failures are from an earlier address: not all have been
    /// checked at the current one yet.
    Pending,
    Failed,
}

/// The health of the address that is currently announced for a DNS name.
#[derive(Debug, Clone, Copy)]
pub(super) struct AddressHealth {
    pub(super) address: IpAddr,
    pub(super) checks: DnsNameInstancesHealth,
    /// Number of the name's TCP ports.
    pub(super) ports: usize,
    /// Number of TCP ports that accept connections.
    pub(super) open_ports: usize,
}

/// A period in which the addresses of a name have not worked.
#[derive(Debug)]
pub(super) struct DnsNameOutage {
    /// When the address in use stopped accepting connections on all ports.
    closed_since: Option<Instant>,
    /// The address that was in use first. It is used again between rounds of trying the other
    /// addresses.
    first_address: Option<IpAddr>,
    delays: Backoff,
    next_trial: Instant,
}

impl AddressHealth {
    fn are_all_ports_closed(self) -> bool {
        self.ports > 0 && self.open_ports == 0
    }

    pub(super) fn is_healthy_and_not_all_closed(self) -> bool {
        self.checks == DnsNameInstancesHealth::Passing && !self.are_all_ports_closed()
    }
}

impl DnsNameOutage {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            closed_since: None,
            first_address: None,
            delays: FAILOVER_ROUND_BACKOFF,
            next_trial: now,
        }
    }

    /// Returns the address to switch to, if any. `alternatives` holds the other addresses with
    /// their number of open ports, in the order in which to try them.
    pub(super) fn next_failover_address(
        &mut self,
        current: AddressHealth,
        alternatives: &[(IpAddr, usize)],
        now: Instant,
    ) -> Option<IpAddr> {
        self.closed_since = current
            .are_all_ports_closed()
            .then(|| self.closed_since.unwrap_or(now));
        let mut candidates = alternatives.iter().filter_map(|&(address, open_ports)| {
            let is_closed = AddressHealth {
                open_ports,
                ..current
            }
            .are_all_ports_closed();
            (open_ports >= current.open_ports && !is_closed).then_some(address)
        });
        let next = candidates.clone().next()?;
        let can_return = |first: &IpAddr| candidates.any(|address| address == *first);
        let first = self.first_address.take().into_iter().find(can_return);
        self.first_address = first.or(Some(current.address));

        let is_due = match self.closed_since {
            Some(since) => {
                current.checks == DnsNameInstancesHealth::Failed
                    || now - since >= CLOSED_PORTS_FAILOVER_DELAY
            }
            None => {
                current.checks == DnsNameInstancesHealth::Failed
                    && (first.is_some() || now >= self.next_trial)
            }
        };
        if !is_due {
            return None;
        }
        self.closed_since = None;
        if first == Some(next) {
            self.next_trial = now + self.delays.next_delay();
        }
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates three minutes with one server per entry of `open_ports` (out of two ports). A
    /// check takes 1 s. Returns the second of each switch, and the server switched to.
    fn switches(checks: DnsNameInstancesHealth, open_ports: &[usize]) -> Vec<(u64, u8)> {
        let (start, address) = (Instant::now(), |server| IpAddr::from([10, 0, 0, server]));
        let servers = u8::try_from(open_ports.len()).unwrap();
        let mut outage = DnsNameOutage::new(start);
        let (mut server, mut switches) = (0, Vec::new());
        for second in 0..180 {
            let is_new = switches.last().is_some_and(|(at, _)| at + 1 == second);
            let current = AddressHealth {
                address: address(server),
                checks: if is_new {
                    checks.min(DnsNameInstancesHealth::Pending)
                } else {
                    checks
                },
                ports: 2,
                open_ports: open_ports[usize::from(server)],
            };
            let others = (1..servers).map(|offset| (server + offset) % servers);
            let others = Vec::from_iter(
                others.map(|other| (address(other), open_ports[usize::from(other)])),
            );
            if let Some(next) =
                outage.next_failover_address(current, &others, start + Duration::from_secs(second))
            {
                server = (0..servers)
                    .find(|server| address(*server) == next)
                    .unwrap();
                switches.push((second, server));
            }
        }
        switches
    }

    #[test]
    fn closed_address_is_left_when_its_checks_fail_or_after_ten_seconds() {
        assert_eq!(
            switches(DnsNameInstancesHealth::Failed, &[0, 0, 2]),
            [(0, 2)]
        );
        assert_eq!(
            switches(DnsNameInstancesHealth::Passing, &[0, 2]),
            [(10, 1)]
        );
    }

    #[test]
    fn first_address_is_used_between_trials_that_become_rarer() {
        let trial = |at| [(at, 1), (at + 2, 2), (at + 4, 0)];
        let expected = [0, 14, 38, 82, 146].map(trial).concat();
        assert_eq!(
            switches(DnsNameInstancesHealth::Failed, &[2, 2, 2]),
            expected
        );
    }

    #[test]
    fn address_stays_if_it_works_or_the_others_have_fewer_open_ports() {
        for (checks, open_ports) in [
            (DnsNameInstancesHealth::Passing, [1, 2]),
            (DnsNameInstancesHealth::Failed, [0, 0]),
            (DnsNameInstancesHealth::Failed, [2, 1]),
        ] {
            assert_eq!(switches(checks, &open_ports), []);
        }
    }
}
