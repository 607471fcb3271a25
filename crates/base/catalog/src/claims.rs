//! An index of which instances ask for which service port. Such a request is called a *claim*.
//! Tombstones make no claims.
//!
//! The index answers two questions in logarithmic time: does a claim conflict with another one, and
//! which instances are involved?

use std::sync::Arc;

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use serde::{Deserialize, Serialize};

use crate::{InstanceRecord, Port, Protocol, ProxyMode, ServicePortOwnership};

/// A service's claim on a service port. Instances of the service that use different proxy modes
/// make separate claims.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServicePortClaim {
    /// Protocol of the port.
    pub protocol: Protocol,
    /// The service port.
    pub port: u16,
    /// Name of the service.
    pub service: String,
    /// Proxy mode of the claiming instances. UDP ports have none.
    pub mode: Option<ProxyMode>,
}

impl ServicePortClaim {
    /// Returns the service port that `port` of `record` asks for, as a claim. Returns `None` if the
    /// port has no service port, or if its protocol or proxy mode is unknown.
    pub fn from_port(record: &InstanceRecord, port: &Port) -> Option<Self> {
        let protocol = port.protocol().filter(|_| port.service_port != 0)?;
        let mode = match protocol {
            Protocol::Tcp => Some(record.parsed_proxy_mode()?),
            Protocol::Udp => None,
        };
        Some(Self {
            protocol,
            port: port.service_port,
            service: record.name.clone(),
            mode,
        })
    }

    /// Whether two requests for a service port conflict, so that only one can be routed. They do if
    /// two services ask for the same port, or if one service asks for two proxy modes.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        match self.service == other.service {
            true => matches!((self.mode, other.mode), (Some(one), Some(other)) if one != other),
            false => self.has_same_port(other),
        }
    }

    /// Whether both claims are for the same protocol and port number.
    pub fn has_same_port(&self, other: &Self) -> bool {
        (self.protocol, self.port) == (other.protocol, other.port)
    }

    /// Returns the smallest possible claim for the same port, as a lower bound for range queries.
    #[must_use]
    pub fn lowest_for_port(&self) -> Self {
        Self {
            service: String::new(),
            mode: None,
            ..*self
        }
    }
}

/// Selects a group of instances from the index of which instances ask for which service port.
/// Tombstones are in no group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortClaimantFilter {
    /// The instances of this service that claim any port.
    OfService(String),
    /// The instances of this service that are part of a Compose project. They are reached by the
    /// service's name, and need no service port.
    InProject(String),
    /// The instances that own this service port, including those that only use it while the
    /// previous owner's host is down.
    Holding(Protocol, u16),
    /// The instances that ask for this service port but cannot use it yet, because of a conflict
    /// with other instances.
    Waiting(Protocol, u16),
}

/// Host and ID of an instance, shared by all of its entries in the index.
type InstanceKey = Arc<(String, String)>;

/// Index of which instances ask for which service port. Tombstones are left out.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServicePortClaimIndex {
    /// For each claim (a service's request to use a service port), the number of instance ports
    /// that make it. `modes` counts the same ports by service and proxy mode.
    claims: RedBlackTreeMapSync<ServicePortClaim, usize>,
    modes: RedBlackTreeMapSync<(String, ProxyMode), usize>,
    claimants: RedBlackTreeSetSync<(PortClaimantFilter, InstanceKey)>,
}

impl ServicePortClaimIndex {
    /// Updates the index for a changed instance: removes the service ports that its previous record
    /// `before` asked for, and adds those of its current record `now`. Both are records as
    /// snapshots show them.
    pub(crate) fn replace_record(
        &mut self,
        before: Option<&InstanceRecord>,
        now: Option<&InstanceRecord>,
    ) {
        let [before, now] =
            [before, now].map(|record| record.filter(|record| !record.is_tombstone()));
        if matches!((before, now), (Some(before), Some(now)) if before.has_same_content(now)) {
            return;
        }
        for (record, step) in [(before, -1), (now, 1)] {
            let Some(record) = record else { continue };
            let key = Arc::new((record.hostname.clone(), record.id.clone()));
            if record.tags.is_in_compose_project() {
                self.update_claimant(
                    PortClaimantFilter::InProject(record.name.clone()),
                    &key,
                    step,
                );
            }
            for port in record.port_list() {
                let Some(claim) = ServicePortClaim::from_port(record, port) else {
                    continue;
                };
                let of_port = match port.claim_state {
                    ServicePortOwnership::Waiting => {
                        PortClaimantFilter::Waiting(claim.protocol, claim.port)
                    }
                    _ => PortClaimantFilter::Holding(claim.protocol, claim.port),
                };
                for group in [
                    of_port,
                    PortClaimantFilter::OfService(claim.service.clone()),
                ] {
                    self.update_claimant(group, &key, step);
                }
                if let Some(mode) = claim.mode {
                    adjust_count(&mut self.modes, (claim.service.clone(), mode), step);
                }
                adjust_count(&mut self.claims, claim, step);
            }
        }
    }

    fn update_claimant(&mut self, group: PortClaimantFilter, key: &InstanceKey, step: isize) {
        let entry = (group, key.clone());
        if step > 0 {
            self.claimants.insert_mut(entry);
        } else {
            self.claimants.remove_mut(&entry);
        }
    }

    /// Returns the host and ID of each instance in a group.
    pub(crate) fn claimant_keys(
        &self,
        group: PortClaimantFilter,
    ) -> impl Iterator<Item = &(String, String)> {
        let entries = self
            .claimants
            .range((group.clone(), InstanceKey::default())..);
        let entries = entries.take_while(move |(other, _)| *other == group);
        entries.map(|(_, key)| &**key)
    }

    /// Whether `claim` (a service's request to use a service port) conflicts with that of any
    /// instance that is not a tombstone. This includes instances that are still waiting to get
    /// their service port.
    pub(crate) fn has_conflicting_claim(&self, claim: &ServicePortClaim) -> bool {
        let claims = self.claims.range(claim.lowest_for_port()..);
        let mut of_port = claims.take_while(|(other, _)| other.has_same_port(claim));
        // Find all modes of this service. The range starts at the default mode, which sorts first.
        let modes = self
            .modes
            .range((claim.service.clone(), ProxyMode::default())..);
        let mut of_service = modes.take_while(|((service, _), _)| *service == claim.service);
        of_port.any(|(other, _)| other.conflicts_with(claim))
            || of_service.any(|((_, mode), _)| claim.mode.is_some_and(|own| own != *mode))
    }
}

fn adjust_count<Key: Ord>(counts: &mut RedBlackTreeMapSync<Key, usize>, key: Key, step: isize) {
    let before = counts.get(&key).copied().unwrap_or_default();
    match before.saturating_add_signed(step) {
        0 => drop(counts.remove_mut(&key)),
        count => counts.insert_mut(key, count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Status, record::tests::service};

    #[test]
    fn claimant_follows_its_claim_state_and_its_end() {
        let holder = service("a", "1", 1, Status::Alive);
        let waiting = holder
            .clone()
            .with_claim_state(ServicePortOwnership::Waiting);
        let claim = ServicePortClaim::from_port(&holder, &holder.port_list()[0]).unwrap();
        let groups = [
            PortClaimantFilter::OfService(claim.service),
            PortClaimantFilter::Holding(claim.protocol, claim.port),
            PortClaimantFilter::Waiting(claim.protocol, claim.port),
        ];
        let mut index = ServicePortClaimIndex::default();
        for (before, now, expected) in [
            (None, Some(&holder), [1, 1, 0]),
            (Some(&holder), Some(&waiting), [1, 0, 1]),
            (Some(&waiting), None, [0, 0, 0]),
        ] {
            index.replace_record(before, now);
            let counts = groups
                .clone()
                .map(|group| index.claimant_keys(group).count());
            assert_eq!(counts, expected);
        }
    }

    #[test]
    fn claim_has_a_rival_while_another_service_or_mode_exists() {
        let web = service("a", "1", 1, Status::Alive);
        let claim = ServicePortClaim::from_port(&web, &web.port_list()[0]).unwrap();
        let (mut other_service, mut other_mode) = (web.clone(), web.clone());
        other_service.name = "wiki".into();
        other_mode.proxy_mode = "tcp".into();
        other_mode.ports.get_or_insert_default()[0].service_port = 1;
        for rival in [other_service, other_mode] {
            let mut index = ServicePortClaimIndex::default();
            index.replace_record(None, Some(&web));
            assert!(!index.has_conflicting_claim(&claim));
            index.replace_record(None, Some(&rival));
            index.replace_record(None, Some(&rival));
            index.replace_record(Some(&rival), None);
            assert!(index.has_conflicting_claim(&claim));
            let gone = InstanceRecord {
                status: Status::Tombstone,
                ..rival.clone()
            };
            index.replace_record(Some(&rival), Some(&gone));
            assert!(!index.has_conflicting_claim(&claim));
        }
    }
}
