//! Catalog of Go Sidecar: its records, merge rules, announcements and expiry.
//!
//! Written from the behaviour of that program, independent of this project's catalog. Where its goroutines race, this
//! follows the better outcome: a change is announced as a change.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use super::{Timing, stamp};

/// Longest record that fits a datagram of Go Sidecar. A longer one blocks the records behind it in the queue.
const RECORD_BYTES_MAX: usize = 1395;
/// Nanoseconds between the timestamps of repeated announcements. Peers forward only newer records.
const STEP: i128 = 50;
const CHANGE_REPEATS: u32 = 5;
const TOMBSTONE_REPEATS: u32 = 10;
/// Older records are dropped.
const STALE: Duration = Duration::from_secs(3 * 3600 + 60);
/// Interval of the program's loops, and between repeated announcements.
const LOOP_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which a record that was not refreshed becomes a tombstone.
const LIFESPAN: Duration = Duration::from_secs(80);
const DRAINING_LIFESPAN: Duration = Duration::from_secs(600);

pub(super) const ALIVE: i64 = 0;
pub(super) const TOMBSTONE: i64 = 1;
pub(super) const UNHEALTHY: i64 = 2;
pub(super) const DRAINING: i64 = 4;

/// A port of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LegacyPort {
    /// `tcp` or `udp`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The port on the host.
    pub port: i64,
    /// The service port, 0 for none.
    pub service_port: i64,
    /// Its IP address.
    #[serde(rename = "IP")]
    pub ip: String,
}

/// A record as Go encodes it, with its keys in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[expect(missing_docs, reason = "the keys of the wire format")]
pub struct LegacyRecord {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub image: String,
    pub created: String,
    pub hostname: String,
    pub ports: Option<Vec<LegacyPort>>,
    pub updated: String,
    pub proxy_mode: String,
    pub status: i64,
}

impl LegacyRecord {
    /// Decodes a record with the checks of Go's decoder and of the code that uses it.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(format!("a record of {} bytes", bytes.len()));
        }
        let record: Self = serde_json::from_slice(bytes)
            .map_err(|error| format!("{error}: {}", String::from_utf8_lossy(bytes)))?;
        record.check()?;
        Ok(record)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let empty = [&self.id, &self.name, &self.hostname]
            .iter()
            .any(|field| field.is_empty());
        if empty || !(0..=4).contains(&self.status) {
            return Err(format!("invalid record: {self:?}"));
        }
        stamp::parse(&self.created)?;
        stamp::parse(&self.updated).map(drop)
    }

    fn stamp(&self) -> i128 {
        stamp::parse(&self.updated).expect("validated on arrival")
    }

    fn at(mut self, nanos: i128) -> Self {
        self.updated = stamp::format(nanos);
        self
    }

    fn encode(&self) -> Vec<u8> {
        escaped(&serde_json::to_string(self).expect("a record is JSON")).into_bytes()
    }
}

/// Escapes these characters as Go does. They occur only in strings.
fn escaped(json: &str) -> String {
    json.replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029")
}

/// The records of one host, with keys in the order of Go.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Server {
    name: String,
    pub(super) services: BTreeMap<String, LegacyRecord>,
    last_updated: String,
    last_changed: String,
}

/// State of a node, as sent to peers and API clients.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Document {
    pub(super) servers: BTreeMap<String, Server>,
    pub(super) last_changed: String,
    cluster_name: String,
    hostname: String,
}

impl Document {
    /// Decodes a state with the checks of Go's decoder and of the code that uses it.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let document: Self = serde_json::from_slice(bytes)
            .map_err(|error| format!("{error}: {}", String::from_utf8_lossy(bytes)))?;
        document.check()?;
        Ok(document)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        stamp::parse(&self.last_changed)?;
        for (host, server) in &self.servers {
            stamp::parse(&server.last_updated)?;
            stamp::parse(&server.last_changed)?;
            if server.name != *host {
                return Err(format!("server {:?} under {host:?}", server.name));
            }
            for (id, record) in &server.services {
                record.check()?;
                if record.id != *id || record.hostname != *host {
                    return Err(format!("{record:?} under {host:?} and {id:?}"));
                }
            }
        }
        Ok(())
    }
}

/// One repetition of an announcement.
struct Send {
    at: Instant,
    record: LegacyRecord,
    twice: bool,
}

/// The catalog of one node.
pub(super) struct Catalog {
    host: String,
    cluster: String,
    timing: Timing,
    /// Discovered instances of this host, with their health.
    local: BTreeMap<String, LegacyRecord>,
    records: BTreeMap<(String, String), LegacyRecord>,
    /// The alive records when a peer's record last made it reload its proxy.
    pub(super) proxied: Vec<LegacyRecord>,
    sends: Vec<Send>,
    /// Records for the gossip layer, which keeps no copy of them.
    outbox: Vec<Vec<u8>>,
    next_look: Instant,
    announced: Instant,
}

impl Catalog {
    pub(super) fn new(host: &str, cluster: &str, timing: Timing, now: Instant) -> Self {
        Self {
            host: host.to_owned(),
            cluster: cluster.to_owned(),
            timing,
            local: BTreeMap::new(),
            records: BTreeMap::new(),
            proxied: Vec::new(),
            sends: Vec::new(),
            outbox: Vec::new(),
            next_look: now,
            announced: now,
        }
    }

    /// Adds or updates a discovered instance of this host.
    pub(super) fn offer(&mut self, record: LegacyRecord) {
        self.local.insert(record.id.clone(), record);
    }

    /// Removes an instance of this host.
    pub(super) fn withdraw(&mut self, id: &str) {
        self.local.remove(id);
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &LegacyRecord> {
        self.records.values()
    }

    /// Records for the gossip layer, newest batch first.
    pub(super) fn take_outbox(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.outbox)
    }

    /// Merges a record from a peer. The newer timestamp wins, and a change is forwarded once.
    pub(super) fn merge(&mut self, mut record: LegacyRecord) {
        if record.stamp() < nanos_now() - STALE.as_nanos() as i128 {
            self.records.remove(&(record.hostname, record.id));
            return;
        }
        let key = (record.hostname.clone(), record.id.clone());
        if let Some(existing) = self.records.get(&key) {
            if record.stamp() <= existing.stamp() {
                return;
            }
            if existing.status == DRAINING && record.status == ALIVE {
                record.status = DRAINING;
            }
        }
        if record.hostname != self.host {
            self.outbox.push(record.encode());
        }
        let status = record.status;
        let replaced = self.records.insert(key, record);
        // A change of the ports alone is no event.
        if replaced.is_none_or(|replaced| replaced.status != status) {
            let alive = self
                .records
                .values()
                .filter(|record| record.status == ALIVE);
            self.proxied = alive.cloned().collect();
        }
    }

    /// Merges the state of a peer.
    pub(super) fn merge_state(&mut self, bytes: &[u8]) -> Result<(), String> {
        let document = Document::decode(bytes)?;
        for server in document.servers.into_values() {
            for record in server.services.into_values() {
                self.merge(record);
            }
        }
        Ok(())
    }

    /// State for a push/pull exchange.
    pub(super) fn state(&self) -> Vec<u8> {
        let mut servers = BTreeMap::new();
        let mut newest = 0;
        for record in self.records.values() {
            let host = &record.hostname;
            let server = servers.entry(host.clone()).or_insert_with(|| Server {
                name: host.clone(),
                services: BTreeMap::new(),
                last_updated: stamp::format(0),
                last_changed: stamp::format(0),
            });
            server.last_updated = server.last_updated.clone().max(record.updated.clone());
            server.last_changed = server.last_updated.clone();
            server.services.insert(record.id.clone(), record.clone());
            newest = newest.max(record.stamp());
        }
        let document = Document {
            servers,
            last_changed: stamp::format(newest),
            cluster_name: self.cluster.clone(),
            hostname: self.host.clone(),
        };
        escaped(&serde_json::to_string(&document).expect("a state is JSON")).into_bytes()
    }

    /// Writes tombstones for the records of a node that is dead or has left. Every remaining node does so.
    pub(super) fn node_left(&mut self, node: &str, now: Instant) {
        let of_node = |record: &&mut LegacyRecord| record.hostname == node;
        let living = self
            .records
            .values_mut()
            .filter(of_node)
            .any(|record| record.status != TOMBSTONE);
        if !living {
            return;
        }
        let mut tombstones = Vec::new();
        for record in self.records.values_mut().filter(of_node) {
            record.status = TOMBSTONE;
            record.updated = stamp::format(nanos_now());
            tombstones.push(record.clone());
        }
        self.repeat(tombstones, TOMBSTONE_REPEATS, false, now);
    }

    /// Runs the program's periodic tasks: discovery, announcements and expiry.
    pub(super) fn tick(&mut self, now: Instant) {
        let due = |send: &Send| send.at <= now;
        let (mut sending, waiting): (Vec<Send>, Vec<Send>) =
            std::mem::take(&mut self.sends).into_iter().partition(due);
        self.sends = waiting;
        sending.sort_by_key(|send| send.at);
        for send in sending {
            for _ in 0..=u8::from(send.twice) {
                self.outbox.push(send.record.encode());
            }
        }
        if now < self.next_look {
            return;
        }
        self.next_look = now + LOOP_INTERVAL;
        self.announce(now);
        self.expire(now);
    }

    fn announce(&mut self, now: Instant) {
        let stamp = nanos_now();
        let has_changed = |record: &LegacyRecord| {
            let key = (self.host.clone(), record.id.clone());
            let existing = self.records.get(&key);
            existing.is_none_or(|existing| existing.status != record.status)
        };
        let discovered: Vec<LegacyRecord> = self
            .local
            .values()
            .map(|record| record.clone().at(stamp))
            .collect();
        let (changed, unchanged): (Vec<_>, Vec<_>) = discovered
            .clone()
            .into_iter()
            .partition(|record| has_changed(record));
        let refresh = now >= self.announced + self.timing.refresh && !unchanged.is_empty();
        let repeats = if changed.is_empty() {
            1
        } else {
            CHANGE_REPEATS
        };
        let mut announced = changed;
        if refresh {
            announced.extend(unchanged);
        }
        if !announced.is_empty() {
            self.announced = now;
            self.repeat(announced, repeats, false, now);
        }
        for record in discovered {
            self.merge(record);
        }
    }

    fn expire(&mut self, now: Instant) {
        let stamp = nanos_now();
        let discovered: BTreeSet<&String> = self.local.keys().collect();
        let (mut gone, mut expired) = (Vec::new(), Vec::new());
        for record in self.records.values_mut() {
            if record.status == TOMBSTONE {
                continue;
            }
            let lifespan = match record.status {
                DRAINING => DRAINING_LIFESPAN,
                _ => LIFESPAN,
            };
            if record.hostname == self.host && !discovered.contains(&record.id) {
                record.status = TOMBSTONE;
                record.updated = stamp::format(stamp);
                gone.push(record.clone());
            } else if record.stamp() + (lifespan.as_nanos() as i128) < stamp {
                record.status = TOMBSTONE;
                // A newer record that was missed must still win.
                record.updated = stamp::format(record.stamp() + 1_000_000_000);
                expired.push(record.clone());
            }
        }
        self.repeat(gone, TOMBSTONE_REPEATS, true, now);
        self.repeat(expired, TOMBSTONE_REPEATS, false, now);
    }

    fn repeat(&mut self, records: Vec<LegacyRecord>, times: u32, twice: bool, now: Instant) {
        for record in records {
            for time in 0..times {
                let stamp = record.stamp() + i128::from(time) * STEP;
                self.sends.push(Send {
                    at: now + LOOP_INTERVAL * (time + 1),
                    record: record.clone().at(stamp),
                    twice,
                });
            }
        }
    }
}

pub(super) fn nanos_now() -> i128 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("the clock is past 1970").as_nanos() as i128
}
