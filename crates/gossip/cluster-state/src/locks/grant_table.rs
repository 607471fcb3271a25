//! The locks that this host has granted. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use serde::{Deserialize, Serialize};

/// Seconds without a renewal after which a lock expires.
const LOCK_EXPIRY_SECONDS: u32 = 30;
/// Seconds without a renewal after which the holder's machine is probed.
const PROBE_DELAY_SECONDS: u32 = 3;
/// Maximum number of locks that this host grants at a time.
const GRANTED_LOCKS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 512;

/// A lock request from a host to a grantor. Its JSON key distinguishes it from other peer queries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GrantorRequest {
    /// Takes or renews the lock, for the host with this gossip address.
    Lock {
        job: String,
        host: String,
        address: SocketAddr,
    },
    /// Releases the lock, if the host holds it.
    Unlock { job: String, host: String },
}

/// Response to a lock or unlock request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantorResponse {
    /// The host that has the lock now.
    pub holder: Option<String>,
}

/// The locks that this host has granted. Its serialised form is the file format.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GrantTable {
    /// The granted locks, by job name.
    locks: BTreeMap<String, GrantedLock>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct GrantedLock {
    holder: String,
    /// The holder's gossip address. It is stored because, after this agent restarts, gossip knows
    /// no address for a holder whose agent is down.
    address: SocketAddr,
    /// Seconds since the last renewal. Counted in ticks rather than read from a clock, so that no
    /// lock expires while this agent is down or suspended.
    #[serde(skip)]
    silent_seconds: u32,
}

impl GrantTable {
    /// Applies a request and returns the response; `None` if the request exceeds the limits.
    pub(super) fn apply_request(&mut self, request: &GrantorRequest) -> Option<GrantorResponse> {
        let (GrantorRequest::Lock { job, host, .. } | GrantorRequest::Unlock { job, host }) =
            request;
        let is_of_other = self.locks.get(job).is_some_and(|lock| lock.holder != *host);
        match request {
            _ if is_of_other => {}
            GrantorRequest::Lock { address, .. } => {
                let has_capacity =
                    self.locks.len() < GRANTED_LOCKS_MAX || self.locks.contains_key(job);
                if !(has_capacity && is_valid_name(job) && is_valid_name(host)) {
                    return None;
                }
                let lock = GrantedLock {
                    holder: host.clone(),
                    address: *address,
                    silent_seconds: 0,
                };
                self.locks.insert(job.clone(), lock);
            }
            GrantorRequest::Unlock { .. } => drop(self.locks.remove(job)),
        }
        let holder = self.locks.get(job).map(|lock| lock.holder.clone());
        Some(GrantorResponse { holder })
    }

    /// Returns the number of granted locks. Callers compare it to detect changes that must be
    /// stored. That works because a lock never passes to another holder in a single step.
    pub(super) fn len(&self) -> usize {
        self.locks.len()
    }

    /// The holders that have stopped renewing a lock, with their addresses.
    pub(super) fn holders_not_renewing(&self) -> BTreeMap<String, SocketAddr> {
        let locks = self.locks.values();
        let silent = locks.filter(|lock| lock.silent_seconds >= PROBE_DELAY_SECONDS);
        silent
            .map(|lock| (lock.holder.clone(), lock.address))
            .collect()
    }

    /// Advances time by one second. Locks of hosts in `without_agent` do not expire, as their jobs
    /// may still be running. Returns the expired locks as (job, holder).
    pub(super) fn age_and_expire_locks(
        &mut self,
        without_agent: &BTreeSet<String>,
    ) -> Vec<(String, String)> {
        let mut ended = Vec::new();
        self.locks.retain(|job, lock| {
            lock.silent_seconds = match without_agent.contains(&lock.holder) {
                true => PROBE_DELAY_SECONDS,
                false => lock.silent_seconds + 1,
            };
            let has_ended = lock.silent_seconds > LOCK_EXPIRY_SECONDS;
            if has_ended {
                ended.push((job.clone(), lock.holder.clone()));
            }
            !has_ended
        });
        ended
    }
}

fn is_valid_name(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(table: &mut GrantTable, job: &str, host: &str) -> Option<String> {
        let (job, host) = (job.to_owned(), host.to_owned());
        let address = SocketAddr::from(([10, 0, 0, 1], 7946));
        table
            .apply_request(&GrantorRequest::Lock { job, host, address })?
            .holder
    }

    fn pass(table: &mut GrantTable, seconds: u32, without_agent: &[&str]) -> usize {
        let hosts = without_agent.iter().map(ToString::to_string).collect();
        (0..seconds)
            .map(|_| table.age_and_expire_locks(&hosts).len())
            .sum()
    }

    #[test]
    fn each_job_has_one_holder_which_alone_releases_it() {
        let mut table = GrantTable::default();
        assert_eq!(lock(&mut table, "migrate", "a").unwrap(), "a");
        assert_eq!(lock(&mut table, "seed", "b").unwrap(), "b");
        for (releasing, holder) in [("b", "a"), ("a", "b")] {
            let (job, host) = ("migrate".to_owned(), releasing.to_owned());
            table.apply_request(&GrantorRequest::Unlock { job, host });
            assert_eq!(lock(&mut table, "migrate", "b").unwrap(), holder);
        }
    }

    #[test]
    fn lock_ends_without_renewals_of_its_holder() {
        let mut table = GrantTable::default();
        for _ in 0..3 {
            lock(&mut table, "migrate", "a");
            assert_eq!(pass(&mut table, LOCK_EXPIRY_SECONDS, &[]), 0);
        }
        assert_eq!(lock(&mut table, "migrate", "b").unwrap(), "a");
        assert_eq!(pass(&mut table, 1, &[]), 1);
        assert_eq!(lock(&mut table, "migrate", "b").unwrap(), "b");
    }

    #[test]
    fn host_without_its_agent_keeps_the_lock_and_has_time_to_renew_it() {
        let mut table = GrantTable::default();
        lock(&mut table, "migrate", "a");
        assert!(table.holders_not_renewing().is_empty());
        assert_eq!(pass(&mut table, 10 * LOCK_EXPIRY_SECONDS, &["a"]), 0);
        assert!(table.holders_not_renewing().contains_key("a"));
        assert_eq!(
            pass(&mut table, LOCK_EXPIRY_SECONDS - PROBE_DELAY_SECONDS, &[]),
            0
        );
        assert_eq!(pass(&mut table, 1, &[]), 1);
    }

    #[test]
    fn stored_table_and_questions_keep_their_format() {
        let stored = r#"{"locks":{"shop/migrate":{"holder":"a","address":"10.0.0.1:7946"}}}"#;
        let mut table: GrantTable = serde_json::from_str(stored).unwrap();
        let request = r#"{"lock":{"job":"shop/migrate","host":"b","address":"10.0.0.2:7946"}}"#;
        let answer = table.apply_request(&serde_json::from_str(request).unwrap());
        assert_eq!(serde_json::to_string(&answer).unwrap(), r#"{"holder":"a"}"#);
        assert_eq!(serde_json::to_string(&table).unwrap(), stored);
    }

    #[test]
    fn table_is_bounded_and_still_renews() {
        let mut table = GrantTable::default();
        assert_eq!(lock(&mut table, "job", "a\n"), None);
        assert_eq!(lock(&mut table, &"j".repeat(NAME_BYTES_MAX + 1), "a"), None);
        for job in 0..=GRANTED_LOCKS_MAX {
            lock(&mut table, &job.to_string(), "a");
        }
        assert_eq!(table.len(), GRANTED_LOCKS_MAX);
        assert_eq!(lock(&mut table, "0", "a").unwrap(), "a");
    }
}
