//! Decides when a DNS name with several addresses gives up the one in use, and for which. Pure.

use std::{net::IpAddr, time::Duration};

use host::backoff::Backoff;
use tokio::time::Instant;

/// Time for which an address may accept no connection although a check passes. That check may use another address, or none.
const CLOSED_MAX: Duration = Duration::from_secs(10);
/// Time that each further address gets to pass the checks.
const TRIALS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(30));

/// Facts about the address in use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    /// Whether all instances with the name fail their checks.
    pub(super) fails_checks: bool,
    /// Number of the name's TCP ports.
    pub(super) ports: usize,
    /// Number of those that accept connections.
    pub(super) open_ports: usize,
}

/// A period in which the addresses of a name have not worked.
#[derive(Debug)]
pub(super) struct Outage {
    /// Since when the address in use has accepted no connection.
    closed_since: Option<Instant>,
    trials: Backoff,
    /// End of the trial of the address in use.
    tried_until: Instant,
}

impl Observation {
    fn is_closed(self) -> bool {
        self.ports > 0 && self.open_ports == 0
    }

    pub(super) fn is_working(self) -> bool {
        !self.fails_checks && !self.is_closed()
    }
}

impl Outage {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            closed_since: None,
            trials: TRIALS,
            tried_until: now,
        }
    }

    /// Returns the address to use from now on, if it is another. `alternatives` come with the number of their open ports.
    pub(super) fn next_address(
        &mut self,
        current: Observation,
        alternatives: impl IntoIterator<Item = (IpAddr, usize)>,
        now: Instant,
    ) -> Option<IpAddr> {
        self.closed_since = current
            .is_closed()
            .then(|| self.closed_since.unwrap_or(now));
        let is_due = match self.closed_since {
            Some(since) => current.fails_checks || now - since >= CLOSED_MAX,
            None => current.fails_checks && now >= self.tried_until,
        };
        let is_no_worse = |open_ports| {
            open_ports >= current.open_ports
                && !Observation {
                    open_ports,
                    ..current
                }
                .is_closed()
        };
        let mut alternatives = alternatives.into_iter();
        let (address, _) =
            alternatives.find(|(_, open_ports)| is_due && is_no_worse(*open_ports))?;
        self.closed_since = None;
        self.tried_until = now + self.trials.next_pause();
        Some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of two minutes at which the address changes, while the facts stay the same.
    fn switches(
        fails_checks: bool,
        ports: usize,
        open_ports: usize,
        open_elsewhere: usize,
    ) -> Vec<u64> {
        let current = Observation {
            fails_checks,
            ports,
            open_ports,
        };
        let (start, other) = (Instant::now(), IpAddr::from([10, 0, 0, 2]));
        let mut outage = Outage::new(start);
        Vec::from_iter((0..120).filter(|second| {
            let now = start + Duration::from_secs(*second);
            outage
                .next_address(current, [(other, open_elsewhere)], now)
                .is_some()
        }))
    }

    #[test]
    fn closed_address_is_left_when_its_checks_fail_or_after_ten_seconds() {
        assert_eq!(switches(true, 1, 0, 1)[0], 0);
        assert_eq!(switches(false, 1, 0, 1)[0], 10);
    }

    #[test]
    fn addresses_that_all_fail_their_checks_are_tried_less_and_less_often() {
        assert_eq!(switches(true, 1, 1, 1), [0, 5, 15, 35, 65, 95]);
        // Only a check can judge an address with UDP ports.
        assert_eq!(switches(true, 0, 0, 0), [0, 5, 15, 35, 65, 95]);
    }

    #[test]
    fn address_stays_if_it_works_or_the_others_have_fewer_open_ports() {
        for (fails_checks, ports, open_ports, open_elsewhere) in [
            (false, 2, 1, 2),
            (false, 0, 0, 0),
            (true, 1, 0, 0),
            (true, 2, 2, 1),
        ] {
            assert_eq!(
                switches(fails_checks, ports, open_ports, open_elsewhere),
                [0; 0]
            );
        }
    }
}
