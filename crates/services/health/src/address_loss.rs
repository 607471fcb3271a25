//! Ignores check failures during a brief loss of this host's own IP address, as in a DHCP renewal.
//! Checks to that address then fail although the instances are healthy. If the failures counted,
//! other hosts would hear of them just when this host is back, and would needlessly send their
//! waiting clients to a backup instance.

use catalog::SILENT_HOST_GRACE_PERIOD;
use tokio::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdvertisedIpPresence {
    /// The advertised address was on no local interface at startup, as on a host behind NAT.
    Elsewhere,
    Present,
    MissingSince(Instant),
}

impl AdvertisedIpPresence {
    pub(super) fn new(is_present: bool) -> Self {
        match is_present {
            true => Self::Present,
            false => Self::Elsewhere,
        }
    }

    /// Updates the state after a check. Returns true if the check failed while this host's
    /// advertised address is briefly missing from its interfaces. Such a failure must be ignored.
    pub(super) fn should_ignore_failure(
        &mut self,
        has_failed: bool,
        is_present: impl FnOnce() -> bool,
        now: Instant,
    ) -> bool {
        let since = match *self {
            Self::Present if has_failed => now,
            Self::MissingSince(since) => since,
            Self::Present | Self::Elsewhere => return false,
        };
        if is_present() {
            *self = Self::Present;
            return false;
        }
        *self = Self::MissingSince(since);
        has_failed && now < since + SILENT_HOST_GRACE_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_counts_unless_the_address_has_just_gone() {
        let (mut address, now) = (AdvertisedIpPresence::new(true), Instant::now());
        let later = now + SILENT_HOST_GRACE_PERIOD;
        assert!(!address.should_ignore_failure(true, || true, now));
        assert!(address.should_ignore_failure(true, || false, now));
        assert!(!address.should_ignore_failure(true, || false, later));
        assert!(!address.should_ignore_failure(false, || true, later));
        assert!(address.should_ignore_failure(true, || false, later));
        assert!(!AdvertisedIpPresence::new(false).should_ignore_failure(true, || false, now));
    }
}
