//! Stores the departed hosts on disk, so that a dead host and its services are still listed after
//! the agents restart.

use std::{cmp::Reverse, time::Duration};

use catalog::{DepartedHost, DepartureKind, Timestamp, json};
use memberlist::LostMember;
use sys::files::state_file::{RecoveryPolicy, StateDirectory, StateFile};

use crate::join::known_members::KnownMembers;

/// Maximum total size of the instance records in the file, and in a response to a peer.
const STORED_INSTANCES_BYTES_MAX: usize = 2 << 20;

pub(crate) const DEPARTED_HOSTS_FILE: StateFile = StateFile {
    name: "departed.json",
    // Version 1 is a JSON list, which has no place for a version number. A later version must be an
    // object.
    version: 1,
    // `STORED_INSTANCES_BYTES_MAX`, plus space for the host entries with names of maximum length.
    bytes_max: 3 << 20,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "the agent knows the services of dead hosts only from other agents",
};

/// Returns the departed hosts that the previous agent knew. Blocks.
pub fn load(
    directory: &StateDirectory,
    members: &KnownMembers,
    now: Timestamp,
) -> Vec<DepartedHost> {
    if !members.is_same_host {
        return Vec::new();
    }
    let stored = directory.load_json(DEPARTED_HOSTS_FILE);
    reconcile_with_members(stored.unwrap_or_default(), &members.lost_members(), now)
}

/// Keeps only the departed hosts that are also in the stored member list, and adds the failed
/// members that have no entry. The member list is discarded when this host may have moved to
/// another cluster, so the old cluster's departed hosts are then dropped too.
fn reconcile_with_members(
    mut stored: Vec<DepartedHost>,
    members: &[LostMember],
    now: Timestamp,
) -> Vec<DepartedHost> {
    stored.retain(|host| members.iter().any(|member| member.name == host.name));
    // Add the failed members that have no entry: earlier agent versions stored only the member
    // list, not the departed hosts.
    for member in members.iter().filter(|member| member.failed.is_some()) {
        if stored.iter().all(|host| host.name != member.name) {
            stored.push(from_lost_member(member, now));
        }
    }
    stored
}

/// Builds a departed-host entry for a lost member, of which only name and address are known.
pub(crate) fn from_lost_member(member: &LostMember, now: Timestamp) -> DepartedHost {
    let since = now.minus(member.failed.unwrap_or(Duration::ZERO));
    DepartedHost {
        name: member.name.clone(),
        address: member.addr,
        kind: None,
        departure: match member.has_left {
            true => DepartureKind::Left,
            false => DepartureKind::Dead,
        },
        since,
        last_heard: member.has_left.then_some(since),
        instances: Vec::new(),
    }
}

/// Sorts hosts by departure, newest first, and drops the instance lists that no longer fit into
/// [`STORED_INSTANCES_BYTES_MAX`].
pub(crate) fn sort_and_limit_size(mut hosts: Vec<DepartedHost>) -> Vec<DepartedHost> {
    hosts.sort_unstable_by_key(|host| Reverse(host.since));
    let mut bytes_left = STORED_INSTANCES_BYTES_MAX;
    for host in &mut hosts {
        let sizes = host.instances.iter();
        let bytes: usize = sizes.map(|record| json::encode_record(record).len()).sum();
        match bytes_left.checked_sub(bytes) {
            Some(rest) => bytes_left = rest,
            None => host.instances.clear(),
        }
    }
    hosts
}

/// Encodes the departed hosts as the contents of `departed.json`.
pub(crate) fn encode(hosts: Vec<DepartedHost>) -> Vec<u8> {
    sys::json::encode(&sort_and_limit_size(hosts))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(name: &str, failed: Option<u64>) -> LostMember {
        LostMember {
            name: name.to_owned(),
            addr: ([10, 0, 0, 2], 7946).into(),
            failed: failed.map(Duration::from_secs),
            has_left: false,
        }
    }

    #[test]
    fn entries_are_restored_for_stored_members_only() {
        let now = Timestamp::EPOCH.plus(Duration::from_secs(1000));
        let known = DepartedHost {
            last_heard: Some(now),
            ..from_lost_member(&lost("known", Some(0)), now)
        };
        let stranger = from_lost_member(&lost("of another cluster", Some(0)), now);
        let stored = serde_json::from_slice(&encode(vec![known.clone(), stranger])).unwrap();
        let members = [
            lost("alive", None),
            lost("known", Some(5)),
            lost("older", Some(100)),
        ];
        let restored = reconcile_with_members(stored, &members, now);
        let [first, older] = restored.as_slice() else {
            panic!("{restored:?}");
        };
        assert_eq!(*first, known);
        assert!(older.is_dead());
        // The time of the death is not that of the last contact.
        assert_eq!(
            (now.since(older.since).as_secs(), older.last_heard),
            (100, None)
        );
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(DEPARTED_HOSTS_FILE, |directory| {
            encode(directory.load_json(DEPARTED_HOSTS_FILE).unwrap())
        });
    }
}
