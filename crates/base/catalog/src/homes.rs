//! Data homes. The home of a stateful service is the host whose volume holds its data; all callers
//! are routed to that host.
//!
//! A home is stored as a decision with a generation number. A new decision gets a higher generation
//! than any that the deciding host knows, and the highest generation wins. Homes therefore depend
//! neither on clocks nor on running containers. Merging is commutative, associative and idempotent,
//! so hosts agree once they have exchanged their decisions.
//!
//! A new decision marks all earlier ones that its host knows as replaced. If a decision loses
//! without having this mark, it was made on the other side of a network partition, and the home
//! that it named may have accepted writes. It counts as *conflicting* until the next decision.

use std::{cmp::Reverse, collections::BTreeMap};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{InstanceRecord, Timestamp};

/// Maximum number of services with a home.
pub const SERVICES_WITH_HOME_MAX: usize = 1024;
/// Number of decisions that are kept for one service.
const DECISIONS_PER_SERVICE_MAX: usize = 8;
/// Maximum length of the name of a service or host.
const NAME_BYTES_MAX: usize = 255;

/// Why a host was chosen as the home of a service (the host that holds its data).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum HomeReason {
    /// The service ran on this host alone when an agent first saw it.
    FirstStart,
    /// The service already ran on several hosts when an agent first saw it, so the host with the
    /// oldest instance was chosen.
    Oldest,
    /// The home host was renamed.
    Rename,
    /// `sidecar compose` found a copy of the service's volume on this host.
    Move,
    /// `sidecar compose` started the service on this host, to replace a lost or abandoned home.
    Restore,
    /// An operator ran `sidecar home`.
    Command,
    /// A reason that only a newer version of sidecar knows.
    #[serde(other)]
    Other,
}

/// One decision on the home of a service: which host holds its data and gets its traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeDecision {
    /// Sequence number of the decision, starting at 1. The decision with the highest generation is
    /// in effect.
    pub generation: u64,
    /// The host that holds the service's data; `None` if an operator has cleared the home.
    pub host: Option<String>,
    /// Why the decision was made.
    pub reason: HomeReason,
    /// Time of the decision, by the clock of the host that made it. For display only.
    pub since: Timestamp,
    /// Number of cluster members that the deciding host saw. Between two decisions of the same
    /// generation, the one from the larger side of a network partition wins.
    pub members: usize,
    /// Whether a later decision was made by a host that knew of this one. If this decision is not
    /// in effect and the flag is false, the two were made independently and conflict.
    #[serde(default)]
    pub is_replaced: bool,
    /// The name of the host that made the decision, plus the client if the request came from
    /// another machine. For display only. Agents before 0.6.0 drop this field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
}

/// The most recent decisions about which host holds one service's data. The list is never empty,
/// and its first decision is in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Home(Vec<HomeDecision>);

/// The data home (the host that holds the data) of each stateful service, by service name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, Vec<HomeDecision>>")]
pub struct Homes(BTreeMap<String, Home>);

/// Metadata recorded with a home decision: who made it, why and when.
#[derive(Debug, Clone, Copy)]
pub struct HomeDecisionMetadata<'a> {
    /// Who made the decision; see [`HomeDecision::by`].
    pub by: &'a str,
    /// Why the decision was made.
    pub reason: HomeReason,
    /// Time of the decision; see [`HomeDecision::since`].
    pub now: Timestamp,
    /// Number of cluster members that the deciding host sees; see [`HomeDecision::members`].
    pub members: usize,
}

/// Why a decision cannot be recorded in the table.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HomeError {
    /// The table already has [`SERVICES_WITH_HOME_MAX`] services.
    #[error("the cluster has homes for {SERVICES_WITH_HOME_MAX} services, which is the limit")]
    Full,
    /// A name is empty or too long.
    #[error("{0:?} is no name: expected 1 to {NAME_BYTES_MAX} bytes without control characters")]
    InvalidName(String),
}

impl HomeReason {
    /// Whether an operator has made the decision.
    pub fn is_operator_decision(self) -> bool {
        !matches!(self, Self::FirstStart | Self::Oldest | Self::Rename)
    }

    /// Returns the reason as the end of a sentence such as "its home is n1, because …".
    pub fn explanation(self) -> &'static str {
        match self {
            Self::FirstStart => "it first ran there",
            Self::Oldest => "its oldest copy ran there",
            Self::Rename => "its host was renamed",
            Self::Move => "it was moved there",
            Self::Restore => "it was restored there",
            Self::Command => "an operator named that host",
            Self::Other => "a later version decided so",
        }
    }
}

impl HomeDecision {
    /// Describes the reason for the decision and who made it, for operators.
    pub fn describe(&self) -> String {
        let reason = match self.host {
            Some(_) => self.reason.explanation(),
            None => "an operator had it forgotten",
        };
        match self.by.as_str() {
            "" => reason.to_owned(),
            by => format!("by {by}: {reason}"),
        }
    }

    /// Whether both decisions name the same home in the same generation. It does not matter which
    /// hosts made them.
    fn names_same_home(&self, other: &Self) -> bool {
        (self.generation, &self.host) == (other.generation, &other.host)
    }

    fn precedence_key(&self) -> impl Ord + use<> {
        let is_explicit = self.reason.is_operator_decision();
        (
            self.generation,
            is_explicit,
            self.members,
            self.host.clone(),
        )
    }

    fn merge_duplicate_decision(&mut self, same: &Self) {
        // Of two copies of the same decision, keep all fields of one, rather than merging them
        // field by field. A mix of fields could rank differently against other decisions than
        // either copy does.
        let order = |one: &Self| {
            (
                one.precedence_key(),
                one.reason,
                Reverse(one.since),
                one.by.clone(),
            )
        };
        let is_replaced = self.is_replaced || same.is_replaced;
        if order(same) > order(self) {
            self.clone_from(same);
        }
        self.is_replaced = is_replaced;
    }
}

impl Home {
    /// Returns the decision that is currently in effect.
    pub fn decision(&self) -> &HomeDecision {
        &self.0[0]
    }

    /// The decisions that are kept, the latest first.
    pub fn decisions(&self) -> &[HomeDecision] {
        &self.0
    }

    /// Returns the host that holds the service's data; `None` if an operator has cleared the home.
    pub fn host(&self) -> Option<&str> {
        self.decision().host.as_deref()
    }

    /// Returns the hosts that conflicting decisions named as the service's home. A conflicting
    /// decision is one that lost to the current decision, although neither was made with knowledge
    /// of the other.
    pub fn conflicting_hosts(&self) -> Vec<&str> {
        self.former_home_hosts_where(|decision| !decision.is_replaced)
    }

    /// Returns the other hosts that were once the service's home, most recent first.
    pub fn former_hosts(&self) -> Vec<&str> {
        self.former_home_hosts_where(|_| true)
    }

    fn former_home_hosts_where(&self, is_wanted: impl Fn(&HomeDecision) -> bool) -> Vec<&str> {
        let wanted = self.0.iter().filter(|decision| is_wanted(decision));
        let mut hosts = Vec::new();
        for host in wanted.filter_map(|decision| decision.host.as_deref()) {
            if Some(host) != self.host() && !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        hosts
    }

    fn merge(&mut self, decisions: &[HomeDecision]) {
        for decision in decisions {
            match self.0.iter_mut().find(|own| own.names_same_home(decision)) {
                Some(own) => own.merge_duplicate_decision(decision),
                None => self.0.push(decision.clone()),
            }
        }
        self.0
            .sort_by_cached_key(|own| Reverse(own.precedence_key()));
        self.0.truncate(DECISIONS_PER_SERVICE_MAX);
    }

    fn shares_decision_with(&self, other: &Self) -> bool {
        let is_shared =
            |own: &HomeDecision| other.0.iter().any(|theirs| own.names_same_home(theirs));
        self.0.iter().any(is_shared)
    }
}

impl Homes {
    /// Whether no home decision is recorded for any service.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the decisions on which host holds a service's data.
    pub fn get(&self, service: &str) -> Option<&Home> {
        self.0.get(service)
    }

    /// Returns the host that holds a service's data, if one is recorded.
    pub fn host_of(&self, service: &str) -> Option<&str> {
        self.get(service)?.host()
    }

    /// All services with a decision, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Home)> {
        self.0.iter().map(|(service, home)| (&**service, home))
    }

    /// Returns a `(service, host)` pair for each service that has a home.
    pub fn service_host_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter()
            .filter_map(|(service, home)| Some((service, home.host()?)))
    }

    /// Whether an instance must not get traffic, because it stores data locally but runs on another
    /// host than the service's home.
    pub fn is_away_from_home(&self, instance: &InstanceRecord) -> bool {
        instance.tags.is_routed_only_at_home()
            && self
                .host_of(&instance.name)
                .is_some_and(|home| home != instance.hostname)
    }

    /// Returns a copy with only the services that `is_wanted` accepts.
    #[must_use]
    pub fn filtered_by_service(&self, is_wanted: impl Fn(&str) -> bool) -> Self {
        let mut homes = self.clone();
        homes.0.retain(|service, _| is_wanted(service));
        homes
    }

    /// Returns a hash with which two agents can check that they hold the same home decisions.
    pub fn digest(&self) -> u64 {
        // Leave the `by` field out of the hash. Agents before 0.6.0 drop that field, so their
        // hashes would otherwise never match ours.
        let mut common = self.clone();
        for decision in common.0.values_mut().flat_map(|home| &mut home.0) {
            decision.by.clear();
        }
        // Plain values can always be encoded.
        xxh3_64(&serde_json::to_vec(&common).unwrap_or_default())
    }

    /// Makes `host` the home of a service, or clears the home if `host` is `None`. If the home is
    /// already as requested, a new decision is recorded only if it is needed to settle a conflict
    /// between earlier decisions.
    ///
    /// # Errors
    /// If a name is invalid, or the table is full.
    pub fn record_decision(
        &mut self,
        service: &str,
        host: Option<&str>,
        metadata: HomeDecisionMetadata<'_>,
    ) -> Result<(), HomeError> {
        let mut names = [service].into_iter().chain(host);
        if let Some(name) = names.find(|name| !is_valid_name(name)) {
            return Err(HomeError::InvalidName(name.to_owned()));
        }
        let known = self.get(service);
        if self.host_of(service) == host
            && known.is_none_or(|home| home.conflicting_hosts().is_empty())
        {
            return Ok(());
        }
        let mut decisions = known.map(|home| home.0.clone()).unwrap_or_default();
        let latest = decisions.first().map_or(0, |latest| latest.generation);
        for decision in &mut decisions {
            decision.is_replaced = true;
        }
        decisions.push(HomeDecision {
            generation: latest.saturating_add(1),
            host: host.map(str::to_owned),
            reason: metadata.reason,
            since: metadata.now,
            members: metadata.members,
            is_replaced: false,
            by: metadata.by.to_owned(),
        });
        self.merge_decisions(service, &decisions)
    }

    /// Merges the decisions of another host, as far as they fit into the table.
    pub fn merge(&mut self, other: &Self) {
        for (service, home) in other.iter() {
            // If the table is full, skip the service. The agent reports a full table elsewhere,
            // when it finds a stateful service without a home.
            let _ = self.merge_decisions(service, &home.0);
        }
    }

    /// Like [`Self::merge`], for when this host leaves one cluster and joins another. `cluster`
    /// holds the homes of the new cluster.
    ///
    /// Generation numbers from different clusters are not comparable. This host therefore drops its
    /// own decisions for a service if `cluster` has a home for the same service name and the two
    /// histories share no decision.
    pub fn merge_on_cluster_join(&mut self, cluster: &Self) {
        self.0.retain(|service, own| {
            let theirs = cluster.get(service);
            theirs.is_none_or(|theirs| own.shares_decision_with(theirs))
        });
        self.merge(cluster);
    }

    fn merge_decisions(
        &mut self,
        service: &str,
        decisions: &[HomeDecision],
    ) -> Result<(), HomeError> {
        if let Some(home) = self.0.get_mut(service) {
            home.merge(decisions);
            return Ok(());
        }
        let mut home = Home(Vec::new());
        home.merge(decisions);
        if self.0.len() >= SERVICES_WITH_HOME_MAX {
            // The table is full, so evict a service whose home was cleared. Do so only if the new
            // entry names a host. Otherwise agents would keep replacing one cleared entry with
            // another.
            let forgotten = self.iter().find(|(_, other)| other.host().is_none());
            let forgotten = forgotten.filter(|_| home.host().is_some());
            let name = forgotten.ok_or(HomeError::Full)?.0.to_owned();
            self.0.remove(&name);
        }
        self.0.insert(service.to_owned(), home);
        Ok(())
    }
}

/// Builds the table from data read from a file or a peer. Sorts the decisions and enforces the size
/// limits.
impl From<BTreeMap<String, Vec<HomeDecision>>> for Homes {
    fn from(table: BTreeMap<String, Vec<HomeDecision>>) -> Self {
        let mut homes = Self::default();
        for (service, mut decisions) in table {
            decisions.truncate(DECISIONS_PER_SERVICE_MAX);
            decisions.retain(|decision| decision.host.as_deref().is_none_or(is_valid_name));
            for decision in decisions
                .iter_mut()
                .filter(|decision| !is_valid_name(&decision.by))
            {
                decision.by.clear();
            }
            if is_valid_name(&service) && !decisions.is_empty() {
                // This cannot overflow the table for valid input, because no agent stores or sends
                // more than `SERVICES_WITH_HOME_MAX` homes. Ignore any excess.
                let _ = homes.merge_decisions(&service, &decisions);
            }
        }
        homes
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
