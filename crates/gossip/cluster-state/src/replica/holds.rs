//! Holds, with which a deploy keeps traffic away from a service's new instances until it has
//! verified them.
//!
//! A held instance is announced as draining, from its first record on, as long as another instance
//! can take its traffic. A hold is independent of drains. It is not stored and expires quickly,
//! since the deploy may be killed.

use std::time::{Duration, Instant};

use catalog::{InstanceRecord, Moment, PortClaimantFilter};

use super::{CatalogReplica, InstanceKey, key_of};

/// How long a deploy's hold keeps traffic away from new instances unless it is renewed.
const TRAFFIC_HOLD_TTL: Duration = Duration::from_secs(5);
/// Maximum number of services whose new instances a deploy can keep out of traffic at one time.
pub const HELD_SERVICES_MAX: usize = 256;

/// A command that starts, renews or ends the hold on a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrafficHoldOperation {
    /// Start or renew the hold.
    Take {
        /// IDs of the instances that the hold does not cover.
        except: Vec<String>,
    },
    /// End the hold.
    End,
}

/// Error: a hold was rejected because [`HELD_SERVICES_MAX`] is reached. Nothing has
/// changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManyTrafficHolds;

#[derive(Debug)]
pub(super) struct TrafficHold {
    service: String,
    except: Vec<String>,
    pub(super) until: Instant,
    /// Whether the held instances get traffic anyway, because there are no others.
    is_suspended: bool,
}

impl CatalogReplica {
    /// Starts, renews or ends a hold, which keeps traffic away from the service's new instances.
    pub(crate) fn apply_traffic_hold(
        &mut self,
        service: &str,
        operation: TrafficHoldOperation,
        now: Moment,
    ) -> Result<(), TooManyTrafficHolds> {
        let index = self.holds.iter().position(|hold| hold.service == service);
        let previous = index.map(|index| self.holds.swap_remove(index));
        if let TrafficHoldOperation::Take { except } = operation {
            if self.holds.len() >= HELD_SERVICES_MAX {
                return Err(TooManyTrafficHolds);
            }
            let mut hold = TrafficHold {
                service: service.to_owned(),
                is_suspended: previous
                    .is_some_and(|hold| hold.is_suspended && hold.except == except),
                except,
                until: now.monotonic + TRAFFIC_HOLD_TTL,
            };
            hold.is_suspended = self.held_instances_must_serve(&hold);
            self.start_or_renew_watch(service, &hold.except, now.monotonic);
            self.holds.push(hold);
        } else if let Some(ended) = previous {
            self.start_or_renew_watch(service, &ended.except, now.monotonic);
        }
        self.announce_service(service, now);
        Ok(())
    }

    /// Ends expired traffic holds. For each remaining hold, decides again whether its instances
    /// must serve anyway. Call this after every input.
    pub(crate) fn reevaluate_traffic_holds(&mut self, now: Moment) {
        for index in (0..self.holds.len()).rev() {
            let hold = &self.holds[index];
            let is_suspended = self.held_instances_must_serve(hold);
            if hold.until <= now.monotonic {
                let expired = self.holds.swap_remove(index);
                self.announce_service(&expired.service, now);
            } else if is_suspended != hold.is_suspended {
                let service = hold.service.clone();
                self.holds[index].is_suspended = is_suspended;
                self.announce_service(&service, now);
            }
        }
    }

    /// Whether a hold keeps traffic away from a local instance.
    pub(super) fn is_traffic_withheld_from(&self, instance: &InstanceRecord) -> bool {
        let mut holds = self.holds.iter();
        holds.any(|hold| !hold.is_suspended && self.hold_covers(hold, instance))
    }

    fn hold_covers(&self, hold: &TrafficHold, instance: &InstanceRecord) -> bool {
        instance.name == hold.service
            && instance.hostname == self.hostname
            && !hold.except.contains(&instance.id)
    }

    /// Whether the instances that `hold` keeps out of traffic must get traffic anyway, because no
    /// other instance can take it.
    ///
    /// Once such an instance is serving, it keeps serving. Otherwise, instances on two hosts would
    /// take turns giving way to each other forever.
    fn held_instances_must_serve(&self, hold: &TrafficHold) -> bool {
        let groups = [PortClaimantFilter::InProject, PortClaimantFilter::OfService];
        let mut has_substitute = false;
        for group in groups {
            let instances = self.state.port_claimants(group(hold.service.clone()));
            for instance in instances.filter(|instance| instance.is_alive()) {
                if !self.hold_covers(hold, instance) {
                    has_substitute |= self.can_replace_held_instances(instance);
                } else if hold.is_suspended {
                    return true;
                }
            }
        }
        !has_substitute
    }

    /// Whether the healthy `instance` can serve in place of the new local instances that a deploy
    /// keeps out of traffic.
    fn can_replace_held_instances(&self, instance: &InstanceRecord) -> bool {
        if instance.hostname != self.hostname {
            return !instance.tags.stores_local_data() && !instance.has_port_without_tunnel();
        }
        // A stopping local instance cannot take the traffic. It is announced as alive only because
        // the deploy still keeps the new instances out of traffic.
        let own = self.instances.get(&key_of(instance));
        own.is_none_or(|own| !own.can_serve)
    }

    pub(super) fn announce_service(&mut self, service: &str, now: Moment) {
        let instances = self.instances.of_service(service);
        let keys: Vec<InstanceKey> = instances.map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.announce_if_changed(&key, now);
        }
    }
}

#[cfg(test)]
mod tests;
