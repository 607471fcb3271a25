//! Maintains the catalog's list of hosts that have died or left.

use std::sync::Arc;

use super::{CatalogState, FUTURE_CLOCK_SKEW_MAX, Moment};
use crate::{DEPARTED_HOST_LIFESPAN, DepartedHost, Timestamp, departed::DEPARTED_HOSTS_MAX};

impl CatalogState {
    /// Merges a departed-host entry from this agent, from stored state, or from a peer. Ignores it
    /// if the host is a member, if a later entry is known, or if its times are impossible.
    pub fn merge_departed_host(&mut self, mut host: DepartedHost, now: Moment) {
        let latest = host.last_heard.unwrap_or(host.since).max(host.since);
        let is_impossible = latest > now.wall.plus(FUTURE_CLOCK_SKEW_MAX);
        let is_member = self.view.members.contains_key(&*host.name);
        if is_member || is_impossible || is_expired(&host, now.wall) {
            return;
        }
        if let Some(known) = self.view.departed.get(&*host.name) {
            if !host.supersedes(known) {
                return;
            }
            // If the new entry lists no instances, keep those already known. A peer leaves the
            // instances out when its response would be too long.
            if host.instances.is_empty() {
                host.instances.clone_from(&known.instances);
            }
        }
        if !host.is_dead() {
            self.end_grace_period(&host.name);
        }
        host.normalize_tombstones();
        let departed = &mut self.view.departed;
        departed.insert_mut(host.name.as_str().into(), Arc::new(host));
        if departed.size() > DEPARTED_HOSTS_MAX {
            let hosts = departed.iter();
            let least_useful = hosts.min_by_key(|(_, host)| (host.is_dead(), host.since));
            if let Some(name) = least_useful.map(|(name, _)| name.clone()) {
                departed.remove_mut(&name);
            }
        }
        self.view.version += 1;
    }

    /// Forgets the hosts that died or left more than [`DEPARTED_HOST_LIFESPAN`] ago.
    pub fn expire_departed_hosts(&mut self, now: Moment) {
        for (name, host) in &self.view.departed.clone() {
            if is_expired(host, now.wall) {
                self.view.departed.remove_mut(name);
                self.view.version += 1;
            }
        }
    }

    /// Removes all departed-host entries.
    pub fn clear_departed_hosts(&mut self) {
        self.view.departed = rpds::RedBlackTreeMapSync::new_sync();
        self.view.version += 1;
    }
}

fn is_expired(host: &DepartedHost, now: Timestamp) -> bool {
    host.since.plus(DEPARTED_HOST_LIFESPAN) <= now
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::{DepartureKind, InstanceRecord, RecordExpiryPolicy, json};

    fn time(seconds: u64) -> Timestamp {
        Timestamp::EPOCH.plus(Duration::from_secs(1_800_000_000 + seconds))
    }

    fn at(seconds: u64) -> Moment {
        Moment {
            wall: time(seconds),
            monotonic: Instant::now(),
        }
    }

    fn instance(hostname: &str, id: &str) -> Arc<InstanceRecord> {
        let (created, updated) = (time(0), time(0));
        let record = format!(
            r#"{{"ID":"{id}","Name":"web","Hostname":"{hostname}","Status":0,"Created":"{created}","Updated":"{updated}"}}"#
        );
        Arc::new(json::decode_record(record.as_bytes()).unwrap())
    }

    fn dead(name: &str, last_heard: Option<u64>, since: u64) -> DepartedHost {
        DepartedHost {
            name: name.to_owned(),
            address: ([10, 0, 0, 2], 7946).into(),
            kind: None,
            departure: DepartureKind::Dead,
            since: time(since),
            last_heard: last_heard.map(time),
            instances: vec![instance(name, "2"), instance(name, "1")],
        }
    }

    fn left(name: &str, since: u64) -> DepartedHost {
        DepartedHost {
            departure: DepartureKind::Left,
            ..dead(name, Some(since), since)
        }
    }

    fn merged(hosts: impl IntoIterator<Item = DepartedHost>) -> CatalogState {
        let mut state = CatalogState::new("a", "lab");
        state.mark_member_up("a", RecordExpiryPolicy::Membership, at(0));
        for host in hosts {
            state.merge_departed_host(host, at(1000));
        }
        state
    }

    fn down(state: &CatalogState) -> Vec<&str> {
        let snapshot = state.snapshot();
        let down = snapshot
            .instances_with_departed()
            .filter(|record| snapshot.is_tombstoned_by_host_death(record));
        down.map(|record| record.id.as_str()).collect()
    }

    #[test]
    fn instances_of_a_dead_host_are_listed_and_are_no_records() {
        let mut host = dead("b", Some(5), 9);
        host.instances.push(instance("c", "of another host"));
        let stored = serde_json::to_string(&host).unwrap();
        let mut state = merged([serde_json::from_str(&stored).unwrap()]);
        assert_eq!(down(&state), ["1", "2"]);
        assert_eq!(state.snapshot().instances().count(), 0);
        state.mark_member_up("b", RecordExpiryPolicy::Membership, at(1000));
        assert_eq!(state.snapshot().instances_with_departed().count(), 0);
    }

    #[test]
    fn later_news_wins_in_any_order() {
        for (earlier, later) in [
            (dead("b", None, 90), dead("b", Some(5), 9)),
            (dead("b", Some(4), 10), dead("b", Some(5), 9)),
            // The first observer was cut off while the host left.
            (dead("b", Some(5), 30), left("b", 20)),
            (left("b", 20), dead("b", Some(50), 55)),
        ] {
            let expected = merged([later.clone()]).snapshot().departed.clone();
            for hosts in [[&earlier, &later], [&later, &earlier]] {
                assert_eq!(
                    merged(hosts.map(Clone::clone)).snapshot().departed,
                    expected
                );
            }
        }
        assert!(down(&merged([dead("b", Some(5), 9), left("b", 20)])).is_empty());
        let brief = dead("b", Some(6), 9).without_instances();
        assert_eq!(down(&merged([dead("b", Some(5), 9), brief])), ["1", "2"]);
    }

    #[test]
    fn members_and_future_times_are_ignored() {
        let state = merged([
            dead("a", Some(5), 9),
            dead("b", Some(9000), 9),
            left("c", 9000),
        ]);
        assert!(state.snapshot().departed.is_empty());
    }

    #[test]
    fn entries_are_bounded_in_age_and_number() {
        let leavers = (0..300).map(|number| left(&format!("left-{number}"), 10 + number));
        let mut state = merged([dead("b", Some(5), 9)].into_iter().chain(leavers));
        assert_eq!(state.snapshot().departed.size(), DEPARTED_HOSTS_MAX);
        let end = 9 + DEPARTED_HOST_LIFESPAN.as_secs();
        state.expire_departed_hosts(at(end - 1));
        assert_eq!(down(&state), ["1", "2"]);
        state.expire_departed_hosts(at(end));
        state.merge_departed_host(dead("b", Some(5), 9), at(end));
        assert!(down(&state).is_empty());
    }
}
