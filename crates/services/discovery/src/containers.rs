//! Maps IP addresses and cgroups to this host's containers, to identify the callers of services.
//! Pure.
//!
//! Docker reuses a stopped container's IP address immediately, and traffic is attributed seconds
//! after it happened. Each address therefore has a history of *leases*: the periods during which a
//! container held it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, SystemTime},
};

/// How long a lease (the period during which a container held an IP address or cgroup) is kept
/// after it has ended. The next constant limits the number of such leases.
const ENDED_LEASE_RETENTION: Duration = Duration::from_secs(300);
const ENDED_CALLER_LEASES_MAX: usize = 4096;

/// Finds a running or recently stopped container by its IP address or cgroup. Includes containers
/// that are not announced as services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallerIndex {
    leases: BTreeMap<CallerKey, Vec<CallerLease>>,
    pub(crate) has_host_network: bool,
}

/// The property of a connection that identifies the calling container: its IP address or cgroup ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallerKey {
    Address(IpAddr),
    ControlGroup(u64),
}

/// The period during which one container held an IP address or cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CallerLease {
    /// Full container ID.
    container: String,
    name: String,
    since: SystemTime,
    until: Option<SystemTime>,
}

/// The service name, IP addresses and cgroups of a running container.
#[derive(Debug)]
pub(crate) struct RunningContainerIdentity {
    /// The container's service name.
    pub(crate) name: String,
    pub(crate) caller_keys: BTreeSet<CallerKey>,
    /// The earliest time at which the container can have acquired any of its new IP addresses or
    /// cgroups in `caller_keys`. It is recorded as holding them from this time on.
    pub(crate) since: SystemTime,
}

impl CallerIndex {
    /// Returns the service name of the container that had this address at this time.
    pub fn service_name_at(&self, ip: IpAddr, time: SystemTime) -> Option<&str> {
        let leases = self.leases.get(&CallerKey::Address(ip))?.iter();
        let covering = leases
            .filter(|lease| lease.since <= time && lease.until.is_none_or(|until| time <= until));
        // If several containers are recorded as holding the address at that time, pick the one
        // whose period ends first. The end of a period is exact, whereas its start may be too
        // early.
        let earliest = covering.min_by_key(|lease| (lease.until.is_none(), lease.until));
        earliest.map(|lease| lease.name.as_str())
    }

    /// Returns the service name of the container with this control group (version 2).
    pub fn name_by_cgroup(&self, control_group: u64) -> Option<&str> {
        let leases = self.leases.get(&CallerKey::ControlGroup(control_group))?;
        leases.last().map(|lease| lease.name.as_str())
    }

    /// Returns whether any container uses host networking, including stopped ones and those about
    /// to start.
    pub fn has_host_network_container(&self) -> bool {
        self.has_host_network
    }

    /// Records the `running` containers, which are keyed by full ID. If `is_complete` is set, every
    /// container that is missing from `running` is recorded as exited. Returns whether the index
    /// changed.
    pub(crate) fn record_running(
        &mut self,
        running: &BTreeMap<&str, RunningContainerIdentity>,
        is_complete: bool,
        now: SystemTime,
    ) -> bool {
        let mut is_changed = false;
        for (origin, leases) in &mut self.leases {
            for lease in leases.iter_mut().filter(|lease| lease.until.is_none()) {
                match running.get(lease.container.as_str()) {
                    None if !is_complete => continue,
                    Some(container) if container.caller_keys.contains(origin) => {
                        if lease.name == container.name {
                            continue;
                        }
                        lease.name.clone_from(&container.name);
                    }
                    _ => lease.until = Some(now),
                }
                is_changed = true;
            }
        }
        for (id, container) in running {
            for origin in &container.caller_keys {
                let leases = self.leases.entry(*origin).or_default();
                let is_current =
                    |lease: &CallerLease| lease.until.is_none() && lease.container == *id;
                if !leases.iter().any(is_current) {
                    leases.push(CallerLease {
                        container: (*id).to_owned(),
                        name: container.name.clone(),
                        since: container.since,
                        until: None,
                    });
                    is_changed = true;
                }
            }
        }
        self.prune_leases(now) || is_changed
    }

    /// Records that a container exited at `time`, and so released its IP addresses and cgroups.
    /// This replaces any later end time that [`Self::record_running`] has recorded.
    /// Returns whether anything changed.
    pub(crate) fn record_exit(&mut self, id: &str, time: SystemTime) -> bool {
        let leases = self.leases.values_mut().flatten();
        let mut is_changed = false;
        for lease in leases.filter(|lease| lease.container == id && lease.since <= time) {
            if lease.until.is_none_or(|until| time < until) {
                lease.until = Some(time);
                is_changed = true;
            }
        }
        is_changed
    }

    /// Returns whether this container has an address or a control group now.
    pub(crate) fn is_running(&self, id: &str) -> bool {
        let mut leases = self.leases.values().flatten();
        leases.any(|lease| lease.until.is_none() && lease.container == id)
    }

    /// Removes the leases (periods during which a container held an IP address or cgroup) that
    /// ended long ago. If too many ended leases remain, also removes the oldest of them. Returns
    /// whether any lease was removed.
    fn prune_leases(&mut self, now: SystemTime) -> bool {
        let leases = self.leases.values().flatten();
        let mut ends: Vec<SystemTime> = leases.filter_map(|lease| lease.until).collect();
        ends.sort_unstable();
        let surplus = ends.iter().rev().nth(ENDED_CALLER_LEASES_MAX).copied();
        let last_expired = surplus.max(now.checked_sub(ENDED_LEASE_RETENTION));
        let is_expired = |until: SystemTime| Some(until) <= last_expired;
        self.leases.retain(|_, leases| {
            leases.retain(|lease| !lease.until.is_some_and(is_expired));
            !leases.is_empty()
        });
        ends.first().copied().is_some_and(is_expired)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000 + seconds)
    }

    /// A container with its name as its ID, the address [`IP`] and this control group.
    fn running(name: &str, group: u64, since: u64) -> BTreeMap<&str, RunningContainerIdentity> {
        let container = RunningContainerIdentity {
            name: name.to_owned(),
            caller_keys: [CallerKey::Address(IP), CallerKey::ControlGroup(group)].into(),
            since: at(since),
        };
        [(name, container)].into()
    }

    #[test]
    fn reused_address_has_the_name_of_its_holder_at_each_time() {
        let mut containers = CallerIndex::default();
        assert!(containers.record_running(&running("job", 7, 10), false, at(11)));
        assert!(!containers.record_running(&running("job", 7, 10), true, at(12)));
        // A listing shows the next container before the old one's exit event is read. The new
        // container was created long before it started.
        containers.record_running(&running("web", 8, 5), true, at(30));
        assert!(containers.record_exit("job", at(20)));
        assert!(!containers.record_exit("job", at(21)));
        let names = [4, 15, 20, 21, 99].map(|time| containers.service_name_at(IP, at(time)));
        let [job, web] = ["job", "web"].map(Some);
        assert_eq!(names, [None, job, job, web, web]);
        let names = [7, 8, 9].map(|group| containers.name_by_cgroup(group));
        assert_eq!(names, [job, web, None]);
        assert!(containers.is_running("web") && !containers.is_running("job"));
    }

    #[test]
    fn address_has_no_name_between_two_holders() {
        let mut containers = CallerIndex::default();
        containers.record_running(&running("before", 7, 10), false, at(10));
        containers.record_exit("before", at(11));
        containers.record_running(&running("after", 8, 13), false, at(13));
        assert_eq!(containers.service_name_at(IP, at(12)), None);
    }

    #[test]
    fn ended_leases_are_bounded_in_time_and_number() {
        let mut containers = CallerIndex::default();
        let mut many = running("web", 0, 0);
        let groups = (1..ENDED_CALLER_LEASES_MAX as u64).map(CallerKey::ControlGroup);
        many.get_mut("web").unwrap().caller_keys.extend(groups);
        containers.record_running(&running("job", u64::MAX, 0), true, at(0));
        containers.record_running(&many, true, at(1));
        many.get_mut("web").unwrap().caller_keys.clear();
        many.append(&mut running("db", 0, 2));
        containers.record_running(&many, true, at(2));
        assert_eq!(containers.name_by_cgroup(u64::MAX), None);
        assert!(containers.leases.values().flatten().count() <= ENDED_CALLER_LEASES_MAX + 2);

        containers.record_exit("db", at(3));
        containers.record_running(&BTreeMap::new(), true, at(4));
        assert_eq!(containers.name_by_cgroup(0), Some("db"));
        assert!(containers.record_running(&BTreeMap::new(), true, at(3) + ENDED_LEASE_RETENTION));
        assert_eq!(containers, CallerIndex::default());
    }
}
