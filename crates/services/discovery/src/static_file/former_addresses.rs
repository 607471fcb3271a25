//! Distinguishes a DNS failover from round-robin rotation, to decide which addresses a name has
//! left for good. Pure.
//!
//! Connections to a former primary must be closed, but those to the replicas behind a rotating
//! reader endpoint may stay. A single change looks the same in both cases, so the rate of changes
//! decides.
//!
//! After a failover, the record names the old address, and the proxy of every host closes its
//! connections to it (`proxy::builtin::close_on_failure`).

use std::{net::IpAddr, time::Duration};

use tokio::time::Instant;

/// Address changes that are at least this far apart count as unrelated.
const BURST_GAP_MAX: Duration = Duration::from_secs(300);
/// Maximum number of closely spaced address changes that still count as failovers: one failover,
/// and the switch back. A DNS name with more changes counts as round-robin.
const FAILOVER_CHANGES_MAX: u32 = 2;
/// A DNS name stops counting as round-robin once its address has been stable for this multiple of
/// the longest gap between its changes.
const STABLE_GAP_MULTIPLE: u32 = 3;
/// Minimum time for which a DNS name's address must be stable before the name stops counting as
/// round-robin. After a failover, name servers with inconsistent caches briefly make a name look
/// like a round-robin one.
const STABLE_TIME_MIN: Duration = Duration::from_secs(15);
/// Maximum number of former addresses to remember per DNS name. They are gossiped, and a name may
/// keep resolving to new ones indefinitely.
const ADDRESSES_PER_NAME_MAX: usize = 4;

/// The recent addresses of one name.
#[derive(Debug, Default)]
pub(super) struct FormerDnsAddresses {
    /// The name's previous addresses, oldest first. Excludes the current one.
    addresses: Vec<IpAddr>,
    burst: Option<DnsAddressChangeBurst>,
    /// When the DNS name stops counting as round-robin, unless its address changes again before
    /// then.
    rotates_until: Option<Instant>,
}

/// A series of address changes, each less than [`BURST_GAP_MAX`] after the
/// previous one.
#[derive(Debug, Clone, Copy)]
struct DnsAddressChangeBurst {
    changes: u32,
    last_change: Instant,
    longest_gap: Duration,
}

impl FormerDnsAddresses {
    /// Records that the address in use has changed from `old` to `new`, for whatever reason.
    pub(super) fn record_former_address(&mut self, old: IpAddr, new: IpAddr) {
        self.addresses
            .retain(|address| ![old, new].contains(address));
        self.addresses.push(old);
        if self.addresses.len() > ADDRESSES_PER_NAME_MAX {
            self.addresses.remove(0);
        }
    }

    /// Records that DNS has stopped listing the address in use.
    pub(super) fn count_dns_address_change(&mut self, now: Instant) {
        let burst = match self.burst {
            Some(burst) if now - burst.last_change < BURST_GAP_MAX => DnsAddressChangeBurst {
                changes: burst.changes.saturating_add(1),
                last_change: now,
                longest_gap: burst.longest_gap.max(now - burst.last_change),
            },
            _ => DnsAddressChangeBurst {
                changes: 1,
                last_change: now,
                longest_gap: Duration::ZERO,
            },
        };
        let quiet_time =
            (burst.longest_gap * STABLE_GAP_MULTIPLE).clamp(STABLE_TIME_MIN, BURST_GAP_MAX);
        self.rotates_until = (burst.changes > FAILOVER_CHANGES_MAX).then(|| now + quiet_time);
        self.burst = Some(burst);
    }

    /// Stops treating the DNS name as round-robin if its address has stayed the same for long
    /// enough. Returns whether the name has just stopped counting as round-robin.
    pub(super) fn end_rotation_if_overdue(&mut self, now: Instant) -> bool {
        self.rotates_until.take_if(|until| *until <= now).is_some()
    }

    pub(super) fn is_round_robin(&self) -> bool {
        self.rotates_until.is_some()
    }

    /// Returns the former addresses whose connections should be closed. Empty while the DNS name
    /// counts as round-robin, since its earlier addresses are then still valid.
    pub(super) fn addresses_to_disconnect(&self) -> &[IpAddr] {
        if self.is_round_robin() {
            &[]
        } else {
            &self.addresses
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs an hour in which the name goes to the next of `servers` addresses at these seconds.
    /// Returns the seconds at which a client loses its connection, after which it connects to the
    /// current address.
    fn disconnects(servers: u8, changes_at: impl Fn(u64) -> bool) -> Vec<u64> {
        let (start, address) = (Instant::now(), |server| IpAddr::from([10, 0, 0, server]));
        let mut former = FormerDnsAddresses::default();
        let (mut current, mut connected, mut disconnects) = (0, 0, Vec::new());
        for second in 1..3600 {
            let now = start + Duration::from_secs(second);
            if changes_at(second) {
                let next = (current + 1) % servers;
                former.record_former_address(address(current), address(next));
                former.count_dns_address_change(now);
                current = next;
            }
            former.end_rotation_if_overdue(now);
            assert!(!former.addresses_to_disconnect().contains(&address(current)));
            assert!(former.addresses.len() <= ADDRESSES_PER_NAME_MAX);
            if former
                .addresses_to_disconnect()
                .contains(&address(connected))
            {
                connected = current;
                disconnects.push(second);
            }
        }
        disconnects
    }

    #[test]
    fn every_failover_and_failback_closes_connections_at_once() {
        for changes in [&[100, 700, 1300, 1900][..], &[100, 130, 1000, 1001]] {
            assert_eq!(disconnects(2, |second| changes.contains(&second)), changes);
        }
    }

    #[test]
    fn rotation_closes_connections_only_at_its_first_two_changes() {
        for (servers, period) in [(2, 5), (2, 60), (3, 5), (15, 60), (250, 5), (2, 240)] {
            let disconnects = disconnects(servers, |second| second % period == 0);
            assert_eq!(disconnects, [period, 2 * period], "{servers} {period}");
        }
    }

    #[test]
    fn failover_with_disagreeing_name_servers_ends_at_the_new_primary() {
        let changes = [100, 102, 106, 108, 110];
        assert_eq!(
            disconnects(2, |second| changes.contains(&second)),
            [100, 102, 125]
        );
    }
}
