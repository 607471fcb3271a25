//! Weighted round robin: expands a service's endpoints into a cycle of slots ("turns").
//!
//! The kernel counts the connections of each service and looks up the slot in a map. Unlike random
//! choice, and as in the other data planes, round robin gives exact shares even with few
//! connections. Each service has its own counter, so that clients of several services cannot fall
//! into lockstep with a shared one.

use std::{collections::BTreeMap, net::SocketAddr};

/// Maximum number of slots per round-robin cycle, unless there are more endpoints. Weights that
/// need more are rounded.
pub const SLOTS_PER_CYCLE_MAX: u64 = 1024;

/// The weighted round-robin cycle of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RoundRobinCycle {
    /// The endpoint in each slot of the cycle.
    pub(super) order: Vec<SocketAddr>,
    /// Number of slots of each endpoint: its weight, reduced to lowest terms.
    pub(super) weights: BTreeMap<SocketAddr, u64>,
}

impl RoundRobinCycle {
    /// Builds the cycle. There must be at least one endpoint, and all weights must be at least 1.
    pub(super) fn new(weights: &BTreeMap<SocketAddr, u8>) -> Self {
        let weights = slot_counts(weights);
        let mut order: Vec<(u64, SocketAddr)> = weights
            .iter()
            .flat_map(|(address, weight)| {
                // Spread the slots of each endpoint evenly over the cycle.
                (0..*weight).map(move |slot| (((2 * slot + 1) << 32) / weight, *address))
            })
            .collect();
        order.sort_unstable();
        Self {
            order: order.into_iter().map(|(_, address)| address).collect(),
            weights,
        }
    }

    /// Makes the cycle begin at this slot: see [`routes::first_turn`].
    pub(super) fn starting_at(mut self, turn: usize) -> Self {
        let slots = self.order.len();
        self.order.rotate_left(turn % slots);
        self
    }

    /// Returns each endpoint once.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.weights.keys().copied()
    }

    pub(super) fn contains(&self, address: SocketAddr) -> bool {
        self.weights.contains_key(&address)
    }
}

fn slot_counts(weights: &BTreeMap<SocketAddr, u8>) -> BTreeMap<SocketAddr, u64> {
    let divisor = weights
        .values()
        .fold(0, |a, b| gcd(a, u64::from(*b)))
        .max(1);
    let total = weights.values().copied().map(u64::from).sum::<u64>() / divisor;
    let weights = weights.iter();
    weights
        .map(|(address, weight)| {
            let weight = u64::from(*weight) / divisor;
            let weight = if total > SLOTS_PER_CYCLE_MAX {
                (weight * SLOTS_PER_CYCLE_MAX + total / 2) / total
            } else {
                weight
            };
            (*address, weight.max(1))
        })
        .collect()
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(weights: &[u8]) -> RoundRobinCycle {
        let addresses = (0..=255).map(|host| SocketAddr::from(([10, 0, 0, host], 80)));
        RoundRobinCycle::new(&addresses.zip(weights.iter().copied()).collect())
    }

    fn order(weights: &[u8]) -> String {
        let turns = turns(weights);
        let host = |address: &SocketAddr| address.ip().to_string().replace("10.0.0.", "");
        turns.order.iter().map(host).collect()
    }

    #[test]
    fn turns_are_proportional_to_weights_and_spread_evenly() {
        assert_eq!(order(&[1]), "0");
        assert_eq!(order(&[7, 7, 7]), "012");
        assert_eq!(order(&[10, 30]), "1011");
        assert_eq!(order(&[1, 2, 3]), "210212");
        assert_eq!(turns(&[255, 1]).order.len(), 256);
        let cycle = turns(&[1, 1, 1]);
        assert_eq!(cycle.clone().starting_at(7).order[0], cycle.order[1]);
    }

    #[test]
    fn turns_are_bounded_and_include_every_endpoint() {
        let weights: Vec<u8> = (0..40).map(|host| 255 - host % 3).chain([1]).collect();
        let turns = turns(&weights);
        assert!(turns.order.len() <= 1100, "{}", turns.order.len());
        let included = std::collections::BTreeSet::from_iter(&turns.order);
        assert_eq!(included.len(), weights.len());
        let last = SocketAddr::from(([10, 0, 0, 40], 80));
        assert_eq!(turns.order.iter().filter(|slot| **slot == last).count(), 1);
    }
}
