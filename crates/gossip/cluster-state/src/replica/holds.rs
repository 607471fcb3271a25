//! Holds, by which a deploy keeps calls from the new instances of a service until it has judged them.
//!
//! A held instance is announced as draining, from its first record on, while another instance can take its calls. A hold is
//! independent of drains. It is not stored and expires soon, since the deploy may be killed.

use std::time::{Duration, Instant};

use catalog::{Claimants, Now, Service};

use super::{InstanceKey, Replica, key_of};

/// Time for which a hold lasts without a renewal.
const HOLD_TTL: Duration = Duration::from_secs(5);
/// Maximum number of services with a hold.
pub const HOLDS_MAX: usize = 256;

/// A change to the hold of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HoldOrder {
    /// Start or renew it.
    Take {
        /// IDs of the instances that it does not cover.
        except: Vec<String>,
    },
    /// End it.
    End,
}

/// Refusal of a hold beyond [`HOLDS_MAX`]. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManyHolds;

#[derive(Debug)]
pub(super) struct Hold {
    service: String,
    except: Vec<String>,
    pub(super) until: Instant,
    /// Whether its instances get calls, for lack of others.
    is_suspended: bool,
}

impl Replica {
    /// Starts, renews or ends the hold of a service.
    pub(crate) fn order_hold(
        &mut self,
        service: &str,
        order: HoldOrder,
        now: Now,
    ) -> Result<(), TooManyHolds> {
        let index = self.holds.iter().position(|hold| hold.service == service);
        let previous = index.map(|index| self.holds.swap_remove(index));
        if let HoldOrder::Take { except } = order {
            if self.holds.len() >= HOLDS_MAX {
                return Err(TooManyHolds);
            }
            let mut hold = Hold {
                service: service.to_owned(),
                is_suspended: previous
                    .is_some_and(|hold| hold.is_suspended && hold.except == except),
                except,
                until: now.monotonic + HOLD_TTL,
            };
            hold.is_suspended = self.must_suspend(&hold);
            self.holds.push(hold);
        }
        self.announce_service(service, now);
        Ok(())
    }

    /// Ends the holds that have expired, and decides on the others again after an input.
    pub(crate) fn review_holds(&mut self, now: Now) {
        for index in (0..self.holds.len()).rev() {
            let hold = &self.holds[index];
            let is_suspended = self.must_suspend(hold);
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

    /// Whether a hold keeps calls from an own instance.
    pub(super) fn is_held(&self, instance: &Service) -> bool {
        let mut holds = self.holds.iter();
        holds.any(|hold| !hold.is_suspended && self.covers(hold, instance))
    }

    fn covers(&self, hold: &Hold, instance: &Service) -> bool {
        instance.name == hold.service
            && instance.hostname == self.hostname
            && !hold.except.contains(&instance.id)
    }

    /// An instance that has begun to serve goes on. Otherwise those of two hosts would make way for each other without end.
    fn must_suspend(&self, hold: &Hold) -> bool {
        let groups = [Claimants::InProject, Claimants::OfService];
        let mut has_substitute = false;
        for group in groups {
            let instances = self.state.claimants(group(hold.service.clone()));
            for instance in instances.filter(|instance| instance.is_alive()) {
                if !self.covers(hold, instance) {
                    has_substitute |= self.can_substitute(instance);
                } else if hold.is_suspended {
                    return true;
                }
            }
        }
        !has_substitute
    }

    /// Whether a healthy instance can take the calls of one on this host.
    fn can_substitute(&self, instance: &Service) -> bool {
        if instance.hostname != self.hostname {
            return !instance.traits.has_data() && !instance.lacks_tunnel();
        }
        // One that is stopping is alive only because the held ones are not.
        let own = self.instances.get(&key_of(instance));
        own.is_none_or(|own| !own.can_serve)
    }

    fn announce_service(&mut self, service: &str, now: Now) {
        let instances = self.instances.of_service(service);
        let keys: Vec<InstanceKey> = instances.map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.announce(&key, now);
        }
    }
}

#[cfg(test)]
mod tests;
