//! Compares the record of one endpoint with those of its peers.

use super::{
    entry::Entry,
    rate::Gap,
    standing::{Fault, Peers},
};

/// An endpoint is worse than its peers if it is worse than one in this many of them, by weight. The
/// best of many peers would often be so by luck.
const PEERS_PER_BETTER_PEER: u32 = 3;
/// Slowness moves no calls to peers that have less than one in this many parts of the endpoint's
/// weight. A canary may be fast only because it is idle.
const WEIGHT_RATIO_MAX: u32 = 4;
/// The excess of unserved calls, relative and absolute, that chance can explain.
const SHEDDING_FACTOR: f64 = 1.5;
const SHEDDING_MARGIN: f64 = 0.01;

/// Describes the peers of the endpoint at index `at`.
pub(super) fn compare(entries: &[Entry], at: usize) -> Peers {
    let errors = |peer: &Entry| peer.standing.record().rate(Fault::Errors).expected();
    let none = Peers {
        has_reserve: false,
        lowest_errors: 1.0,
    };
    peers(entries, at).fold(none, |seen, peer| Peers {
        has_reserve: seen.has_reserve || peer.is_reserve(),
        lowest_errors: seen.lowest_errors.min(errors(peer)),
    })
}

/// The endpoints that can be reached, except the one at `at`.
fn peers(entries: &[Entry], at: usize) -> impl Iterator<Item = &Entry> {
    let others = entries[..at].iter().chain(&entries[at + 1..]);
    others.filter(|peer| !peer.standing.is_unreachable())
}

/// Compares the endpoint at `at` with the peers that could take its calls.
pub(super) fn gap(entries: &[Entry], at: usize, fault: Fault) -> Gap {
    let own = &entries[at];
    let record = own.standing.record();
    // An instance may rightly decline more calls than its peers, as one of another release does.
    if fault == Fault::Declines && record.declining_since().is_none() {
        return Gap::None;
    }
    let rate = record.rate(fault);
    let mut all = 0;
    // For each gap, the weight of the peers to which the gap is at least that wide.
    let mut better = [Gap::Clear, Gap::Marked, Gap::Slight].map(|gap| (gap, 0));
    for peer in peers(entries, at) {
        let is_further = peer.is_reserve() && !own.is_reserve();
        let may_go_further = fault == Fault::Errors && !own.role.is_loopback;
        if is_further && !may_go_further {
            continue;
        }
        let weight = u32::from(if is_further { own } else { peer }.weight());
        all += weight;
        if fault == Fault::Slowness && (!peer.can_relieve(own) || sheds_load(peer, own)) {
            continue;
        }
        let peers_rate = peer.standing.record().rate(fault);
        // The reserve has no calls to show. It gets a chance, and its first errors end that.
        let gap = rate.gap_to(match is_further {
            true => peers_rate.expected(),
            false => peers_rate.expected().max(peers_rate.uncertainty()),
        });
        for (_, sum) in better.iter_mut().filter(|(least, _)| gap >= *least) {
            *sum += weight;
        }
    }
    let is_enough = |weight: u32| {
        weight > 0
            && weight * PEERS_PER_BETTER_PEER >= all
            && (fault != Fault::Slowness || weight * WEIGHT_RATIO_MAX >= own.weight().into())
    };
    let found = better.into_iter().find(|(_, weight)| is_enough(*weight));
    found.map_or(Gap::None, |(gap, _)| gap)
}

/// Whether the faster `peer` leaves even a few more calls unserved than `own`. It may be turning
/// down the very calls that it has taken over, and a late answer is better than none.
fn sheds_load(peer: &Entry, own: &Entry) -> bool {
    let unserved = |entry: &Entry| entry.standing.record().unserved().usual();
    unserved(peer) > SHEDDING_FACTOR * unserved(own) + SHEDDING_MARGIN
}
