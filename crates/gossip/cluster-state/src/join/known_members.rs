//! Persists the cluster's members, so that a restarted agent finds them even if its seeds are gone,
//! and keeps trying to reconnect to those that failed. Members that left are stored only to be
//! listed when the gossip keys change. A missing or malformed file counts as empty.
//!
//! The stored members are valid only for the cluster name and seeds that they were written with: a
//! host with other settings may have moved to another cluster. The file also keeps the cluster ID
//! for each of the last few seed lists, so that a host returns to its cluster when a wrong seed
//! list is corrected.
//!
//! The file may have been copied as part of a machine image. The cluster IDs are therefore valid
//! only for the host name and address that wrote them. If the name or the address has changed, the
//! stored members are contacted only if no seed responds. If both have changed, they are never
//! contacted.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use memberlist::{ClusterAffiliation, ClusterId, Handle, LostMember, Member};
use serde::{Deserialize, Serialize};
use sys::files::state_file::{
    RecoveryPolicy, StateDirectory, StateFile, was_written_by_other_host,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::join::seeds::Seed;
use crate::member_meta;

const MEMBERS_FILE: StateFile = StateFile {
    name: "members.json",
    version: 1,
    // Fits 768 members with names of maximum length.
    bytes_max: 384 << 10,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "the agent finds its cluster only by the seeds",
};
/// Maximum number of live members in the file. The same limit applies separately to failed members
/// and to those that left. The file need not list every member, because a restarted agent learns of
/// all others from any one that it reaches.
const STORED_MEMBERS_MAX: usize = 256;
/// Maximum number of seed lists for which a cluster identity is stored.
const STORED_CLUSTER_IDS_MAX: usize = 4;
/// Delay between a change of the members and writing the file, to batch changes. See also
/// [`WRITE_INTERVAL_MIN`], the minimum time between two writes while the cluster ID is unchanged.
const FILE_WRITE_DEBOUNCE: Duration = Duration::from_millis(300);
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct MembersFile {
    cluster: String,
    seeds: Vec<String>,
    /// Live and failed members, by name.
    members: BTreeMap<String, MemberEntry>,
    /// Members that left, by name. They are stored apart from `members`, because an agent of
    /// version 0.1.0 that reads this file tries to contact every entry in `members`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    left: BTreeMap<String, MemberEntry>,
    /// Name and address of the host that wrote the file. Files from earlier versions have neither
    /// this field nor `identities`.
    #[serde(default)]
    host: Option<(String, IpAddr)>,
    /// The cluster identity for each recent seed list, newest first.
    #[serde(default)]
    identities: Vec<ClusterIdEntry>,
    /// Whether the host was closed to its network, so that it did not meet these members in
    /// plain-text gossip.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    closed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ClusterIdEntry {
    /// Hash of the seed list; see [`hash_seeds`].
    seeds: u32,
    cluster: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct MemberEntry {
    address: SocketAddr,
    /// Time of the failure or leave, in seconds since 1970; `None` if the member was alive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failed: Option<u64>,
}

fn unix_time() -> Duration {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default()
}

/// Hash of a list of seeds in any order; 0 for an empty list.
fn hash_seeds(seeds: &[String]) -> u32 {
    let seeds: BTreeSet<&str> = seeds.iter().map(String::as_str).collect();
    crc32fast::hash(Vec::from_iter(seeds).join(",").as_bytes())
}

/// In-memory copy of this agent's `members.json`.
#[derive(Debug, Clone)]
pub struct KnownMembers {
    name: String,
    written: MembersFile,
    /// The host's name in the stored file, which lists the host too. It differs after a rename.
    written_by: Option<String>,
    /// Whether this host has the same name and address as the host that wrote the file.
    pub is_same_host: bool,
    /// Addresses of the members that this host knew before its seeds were changed. They may belong
    /// to a cluster that it has left, so gossip ignores them at first; see
    /// [`memberlist::Config::outsiders`].
    pub outsiders: Vec<SocketAddr>,
    /// Whether this host is closed to its network. The next agent learns it from the file.
    pub is_closed: bool,
}

impl KnownMembers {
    /// Creates an empty member list, as for a host that has no `members.json` yet.
    pub fn new(cluster_name: &str, seeds: &[Seed], name: &str, ip: IpAddr) -> Self {
        let written = MembersFile {
            cluster: cluster_name.to_owned(),
            seeds: seeds.iter().map(ToString::to_string).collect(),
            host: Some((name.to_owned(), ip)),
            ..MembersFile::default()
        };
        Self {
            name: name.to_owned(),
            written,
            written_by: None,
            is_same_host: true,
            outsiders: Vec::new(),
            is_closed: false,
        }
    }

    /// Loads the file in `directory`, as the previous agent left it.
    pub fn load(&mut self, directory: &StateDirectory) {
        let stored = directory.load_json(MEMBERS_FILE);
        if let Some(stored) = stored {
            self.adopt_valid_parts(&stored);
        }
    }

    /// Deletes `members.json` after this host has moved to another cluster. The file would
    /// otherwise still count as valid if the seeds are unchanged. Blocks.
    pub fn delete_file(directory: &StateDirectory) {
        if let Some(path) = directory.path() {
            // A failure is harmless: the old cluster's members, which the file lists, will reject
            // this host.
            let _ = fs::remove_file(path.join(MEMBERS_FILE.name));
        }
    }

    /// Takes over the previous agent's members from memory instead of from the file. Used by
    /// simulated hosts.
    pub fn adopt_previous_members(&mut self, previous: &Self) {
        self.adopt_valid_parts(&previous.written);
    }

    /// Takes the parts of the previous agent's state that are valid for this host and its settings.
    fn adopt_valid_parts(&mut self, stored: &MembersFile) {
        let own = &mut self.written;
        let Some((name, ip)) = &own.host else { return };
        let is_clone = stored
            .host
            .as_ref()
            .is_some_and(|writer| was_written_by_other_host(writer, name, *ip));
        if is_clone || stored.cluster != own.cluster {
            return;
        }
        let is_listed = stored
            .members
            .get(name)
            .is_some_and(|entry| entry.address.ip() == *ip);
        self.is_same_host = stored.host == own.host || stored.host.is_none() && is_listed;
        self.written_by = stored.host.as_ref().map(|(name, _)| name.clone());
        if self.is_same_host {
            own.identities.clone_from(&stored.identities);
        }
        if hash_seeds(&stored.seeds) == hash_seeds(&own.seeds) {
            own.members.clone_from(&stored.members);
            own.left.clone_from(&stored.left);
            own.closed = stored.closed;
        } else if stored.host.is_some() {
            let others = stored.members.iter().filter(|(member, _)| *member != name);
            self.outsiders = others.map(|(_, entry)| entry.address).collect();
        }
    }

    /// Returns the stored cluster ID and the hash of the seeds, which this host announces at
    /// startup.
    pub fn cluster_id_and_seed_hash(&self) -> ClusterAffiliation {
        let seeds = hash_seeds(&self.written.seeds);
        let stored = self
            .written
            .identities
            .iter()
            .find(|entry| entry.seeds == seeds);
        ClusterAffiliation {
            cluster: stored.and_then(|entry| ClusterId::parse(&entry.cluster)),
            seeds,
        }
    }

    /// Whether the previous agent had live peers.
    pub fn previous_agent_had_peers(&self) -> bool {
        let mut members = self.written.members.iter();
        !self.outsiders.is_empty()
            || members.any(|(name, entry)| *name != self.name && entry.failed.is_none())
    }

    /// Whether the previous agent knew other members from plain-text gossip. Those that failed or
    /// left count too, since they may only be restarting.
    pub fn remembers_plain_text_members(&self) -> bool {
        let mut names = self.written.members.keys().chain(self.written.left.keys());
        let own = self.written_by.as_ref().unwrap_or(&self.name);
        !self.written.closed && names.any(|name| name != own)
    }

    /// Forgets the members known to the previous agent.
    pub fn forget_members(&mut self) {
        self.written.members.clear();
        self.written.left.clear();
        self.outsiders.clear();
    }

    /// Returns the members known to the previous agent, as lost members to reconnect to.
    pub fn lost_members(&self) -> Vec<LostMember> {
        let now = unix_time();
        let members = self.written.members.iter().map(|entry| (entry, false));
        let left = self.written.left.iter().map(|entry| (entry, true));
        let lost = members
            .chain(left)
            .map(|((name, entry), has_left)| LostMember {
                name: name.clone(),
                addr: entry.address,
                failed: entry
                    .failed
                    .map(|at| now.saturating_sub(Duration::from_secs(at))),
                has_left,
            });
        lost.collect()
    }

    /// Writes the members after each change, and a last time at `shutdown`.
    pub async fn persist_changes(
        mut self,
        state: StateDirectory,
        gossip: Handle,
        shutdown: CancellationToken,
    ) {
        let mut members_rx = gossip.watch_members();
        let mut is_running = true;
        while is_running {
            is_running = shutdown
                .run_until_cancelled(sleep(FILE_WRITE_DEBOUNCE))
                .await
                .is_some();
            let members = members_rx.borrow_and_update().clone();
            if self.update_member_lists(&members, gossip.lost_members().await) {
                state.save_json(MEMBERS_FILE, &self.written).await;
            }
            // Write the file without delay if the cluster ID changes, or if this host gains its
            // first peer or loses its last. The next agent must know both facts.
            let urgent_facts = |members: &[Member]| {
                (
                    member_meta::cluster_id_of(&self.name, members),
                    members.len() > 1,
                )
            };
            let is_urgent =
                |newest: &Arc<Vec<Member>>| urgent_facts(newest) != urgent_facts(&members);
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = sleep(WRITE_INTERVAL_MIN) => {}
                Ok(_) = members_rx.wait_for(is_urgent) => {}
            }
        }
    }

    /// Updates the in-memory copy. Returns whether it changed and must be written.
    pub fn update_member_lists(&mut self, live: &[Member], lost: Vec<LostMember>) -> bool {
        let before = self.written.clone();
        self.written.closed = self.is_closed;
        // Keep the stored members while this host is alone under a new name or address: they may
        // not have been contacted yet.
        if live.len() <= 1 && lost.is_empty() && !self.is_same_host {
            return self.written != before;
        }
        let now = unix_time();
        let (left, failed): (Vec<LostMember>, _) =
            lost.into_iter().partition(|member| member.has_left);
        let entries = |lost: Vec<LostMember>, before: &BTreeMap<String, MemberEntry>| {
            let entries = lost.into_iter().take(STORED_MEMBERS_MAX).map(|lost| {
                // Keep the stored failure time. Recomputing it could give a result that differs by
                // a second each time.
                let before = before.get(&lost.name).and_then(|member| member.failed);
                let time = |since| before.unwrap_or_else(|| now.saturating_sub(since).as_secs());
                let entry = MemberEntry {
                    address: lost.addr,
                    failed: lost.failed.map(time),
                };
                (lost.name, entry)
            });
            entries.collect::<BTreeMap<_, _>>()
        };
        let left = entries(left, &self.written.left);
        let mut members = entries(failed, &self.written.members);
        for member in live.iter().take(STORED_MEMBERS_MAX) {
            let entry = MemberEntry {
                address: member.addr,
                failed: None,
            };
            members.insert(member.name.clone(), entry);
        }
        self.written.members = members;
        self.written.left = left;
        if let Some(own) = live.iter().find(|member| member.name == self.name) {
            self.written.host = Some((own.name.clone(), own.addr.ip()));
        }
        if let Some(cluster) = member_meta::cluster_id_of(&self.name, live) {
            let (seeds, cluster) = (hash_seeds(&self.written.seeds), cluster.to_string());
            let identities = &mut self.written.identities;
            identities.retain(|entry| entry.seeds != seeds);
            identities.insert(0, ClusterIdEntry { seeds, cluster });
            identities.truncate(STORED_CLUSTER_IDS_MAX);
        }
        self.written != before
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn load(directory: &tempfile::TempDir, seed: &str) -> KnownMembers {
        load_at(directory, seed, "me", 1)
    }

    fn load_at(directory: &tempfile::TempDir, seed: &str, name: &str, host: u8) -> KnownMembers {
        let seed = Seed {
            host: seed.to_owned(),
            port: 7946,
        };
        let mut stored = KnownMembers::new("default", &[seed], name, [10, 0, 0, host].into());
        stored.load(&StateDirectory::open(directory.path(), true));
        stored
    }

    fn write(directory: &std::path::Path, stored: &KnownMembers) {
        let content = MEMBERS_FILE.encode(&stored.written);
        MEMBERS_FILE.write(directory, &content, None).unwrap();
    }

    fn lost(name: &str, failed: Option<u64>) -> LostMember {
        LostMember {
            name: name.to_owned(),
            addr: "10.0.0.2:7946".parse().unwrap(),
            failed: failed.map(Duration::from_secs),
            has_left: false,
        }
    }

    #[test]
    fn members_are_restored_only_with_the_same_seeds() {
        let directory = tempfile::tempdir().unwrap();
        let mut stored = load(&directory, "one");
        assert_eq!(stored.lost_members(), []);
        assert!(stored.update_member_lists(&[], vec![lost("a", None), lost("b", Some(100))]));
        assert!(!stored.update_member_lists(&[], vec![lost("a", None), lost("b", Some(170))]));
        write(directory.path(), &stored);
        let restored = load(&directory, "one").lost_members();
        assert_eq!(restored[0], lost("a", None));
        let failed = restored[1].failed.unwrap().as_secs();
        assert!((100..110).contains(&failed), "{failed}");
        assert_eq!(load(&directory, "two").lost_members(), [], "other seeds");
    }

    #[test]
    fn members_that_left_are_kept_apart() {
        let directory = tempfile::tempdir().unwrap();
        let mut stored = load(&directory, "one");
        let left = LostMember {
            has_left: true,
            ..lost("b", Some(100))
        };
        assert!(stored.update_member_lists(&[], vec![lost("a", None), left]));
        write(directory.path(), &stored);
        let restored = load(&directory, "one").lost_members();
        assert_eq!(restored[0], lost("a", None));
        assert!(restored[1].has_left && restored[1].name == "b");
        assert!(!stored.written.members.contains_key("b"));
    }

    #[test]
    fn members_count_as_plain_text_until_a_closed_host_writes_them() {
        let directory = tempfile::tempdir().unwrap();
        let own = [crate::test_cluster::member("me", 1, bytes::Bytes::new())];
        let left = LostMember {
            has_left: true,
            ..lost("b", Some(100))
        };
        for (others, is_closed, expected) in [
            (vec![], false, false),
            (vec![lost("a", None)], false, true),
            (vec![lost("a", None)], true, false),
            (vec![left], false, true),
        ] {
            let mut stored = load(&directory, "one");
            stored.is_closed = is_closed;
            assert!(stored.update_member_lists(&own, others));
            write(directory.path(), &stored);
            for name in ["me", "renamed"] {
                let next = load_at(&directory, "one", name, 1);
                assert_eq!(next.remembers_plain_text_members(), expected, "{name}");
            }
            assert!(!load_at(&directory, "one", "clone", 9).remembers_plain_text_members());
        }
    }

    #[test]
    fn damaged_or_future_file_counts_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let future = r#"{"version":2,"cluster":"default","seeds":["one:7946"],
        "members":{"a":{"address":"10.0.0.2:7946"},"me":{"address":"10.0.0.1:7946"}}}"#;
        for content in ["", "{}", "[]", r#"{"version":2,"members":[]}"#, future] {
            fs::write(directory.path().join(MEMBERS_FILE.name), content).unwrap();
            let stored = load(&directory, "one");
            assert_eq!(stored.lost_members(), [], "{content}");
        }
    }

    /// Stores the state of the host `me` as a member of this cluster.
    fn store(directory: &tempfile::TempDir, seed: &str, cluster: &str) {
        let mut stored = load(directory, seed);
        let affiliation = ClusterAffiliation {
            cluster: ClusterId::parse(cluster),
            ..stored.cluster_id_and_seed_hash()
        };
        let mut meta = member_meta::MemberMeta::new("default");
        meta.affiliation = Some(affiliation);
        let meta = meta.encode().unwrap();
        let own = crate::test_cluster::member("me", 1, meta);
        stored.update_member_lists(&[own], vec![lost("a", None)]);
        write(directory.path(), &stored);
    }

    #[test]
    fn corrected_seeds_restore_the_earlier_identity() {
        let directory = tempfile::tempdir().unwrap();
        store(&directory, "right", "a1");
        assert_eq!(
            load(&directory, "wrong").cluster_id_and_seed_hash().cluster,
            None
        );
        store(&directory, "wrong", "b2");
        let corrected = load(&directory, "right");
        assert_eq!(
            corrected.cluster_id_and_seed_hash().cluster,
            ClusterId::parse("a1")
        );
        assert_eq!(corrected.lost_members(), []);
        assert_eq!(corrected.outsiders, [lost("a", None).addr]);
    }

    #[test]
    fn copy_of_the_file_has_no_identity() {
        let directory = tempfile::tempdir().unwrap();
        store(&directory, "one", "a1");
        for (name, host, members) in [("clone", 9, 0), ("me", 9, 2), ("renamed", 1, 2)] {
            let stored = load_at(&directory, "one", name, host);
            assert_eq!(
                (
                    stored.cluster_id_and_seed_hash().cluster,
                    stored.lost_members().len()
                ),
                (None, members),
                "{name}"
            );
        }
    }

    #[test]
    fn file_of_a_released_version_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let content = r#"{"version":1,"cluster":"default","seeds":["one:7946"],
        "members":{"a":{"address":"10.0.0.2:7946"},"me":{"address":"10.0.0.1:7946"}}}"#;
        fs::write(directory.path().join(MEMBERS_FILE.name), content).unwrap();
        let stored = load(&directory, "one");
        assert!(stored.is_same_host && stored.previous_agent_had_peers());
        assert_eq!(stored.lost_members()[0], lost("a", None));
        assert!(!load_at(&directory, "one", "clone", 9).is_same_host);
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(MEMBERS_FILE, |directory| {
            MEMBERS_FILE.encode(&directory.load_json::<MembersFile>(MEMBERS_FILE).unwrap())
        });
    }
}
