//! Plans sequences in which every ordered pair of events occurs. Pure.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, VecDeque},
};

use super::events::{Event, Situation};
use crate::faults::Random;

/// Events in a sequence after the first deploy. Longer sequences save resets, and take longer to replay.
const SEQUENCE_LENGTH: usize = 20;

/// The kinds of two consecutive events.
pub(super) type Pair = (&'static str, &'static str);

/// Returns the pairs that can occur in some sequence.
pub(super) fn possible_pairs() -> BTreeSet<Pair> {
    let mut pairs = BTreeSet::new();
    search(Situation::FIRST, &Event::all(), |pair| {
        pairs.insert(pair);
        false
    });
    pairs
}

/// Returns the pairs in a sequence, which follows the first deploy.
pub(super) fn pairs_in(events: &[Event]) -> impl Iterator<Item = Pair> {
    let predecessors = [Situation::FIRST.last]
        .into_iter()
        .chain(events.iter().copied());
    predecessors
        .zip(events)
        .map(|(first, second)| (first.kind(), second.kind()))
}

/// Returns sequences that cover the `missing` pairs, if each event goes as intended.
pub(super) fn plan(mut missing: BTreeSet<Pair>, random: &mut Random) -> Vec<Vec<Event>> {
    let mut sequences = Vec::new();
    while !missing.is_empty() {
        let mut sequence = Vec::new();
        let mut situation = Situation::FIRST;
        while sequence.len() < SEQUENCE_LENGTH && !missing.is_empty() {
            let event = next_event(situation, &missing, random);
            missing.remove(&(situation.last.kind(), event.kind()));
            sequence.push(event);
            situation = situation.after(event);
        }
        sequences.push(sequence);
    }
    sequences
}

/// Returns the first event on a shortest way to a missing pair.
fn next_event(now: Situation, missing: &BTreeSet<Pair>, random: &mut Random) -> Event {
    let mut events = Event::all();
    random.shuffle(&mut events);
    // An event that begins many missing pairs is the least likely to need a detour after it.
    events.sort_by_cached_key(|event| {
        Reverse(
            missing
                .iter()
                .filter(|(first, _)| *first == event.kind())
                .count(),
        )
    });
    let event = search(now, &events, |pair| missing.contains(&pair));
    event.expect("each situation leads to every possible pair")
}

/// Searches breadth first for a step whose pair `is_wanted`, and returns the first event on the way to it.
fn search(
    start: Situation,
    events: &[Event],
    mut is_wanted: impl FnMut(Pair) -> bool,
) -> Option<Event> {
    let mut seen = BTreeSet::from([start]);
    let mut queue = VecDeque::from([(start, None)]);
    while let Some((situation, first)) = queue.pop_front() {
        for &event in events.iter().filter(|event| situation.allows(**event)) {
            let first = first.unwrap_or(event);
            if is_wanted((situation.last.kind(), event.kind())) {
                return Some(first);
            }
            let next = situation.after(event);
            if seen.insert(next) {
                queue.push_back((next, Some(first)));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_covers_every_possible_pair_with_few_detours() {
        let possible = possible_pairs();
        let sequences = plan(possible.clone(), &mut Random(1));
        let steps = Vec::from_iter(sequences.iter().flat_map(|events| pairs_in(events)));
        assert_eq!(BTreeSet::from_iter(steps.iter().copied()), possible);
        assert!(
            steps.len() < possible.len() * 5 / 4,
            "{} steps",
            steps.len()
        );
        let subjects = BTreeSet::from_iter(sequences.concat());
        assert_eq!(subjects, BTreeSet::from_iter(Event::all()));
    }

    #[test]
    fn only_these_pairs_cannot_occur() {
        let possible = possible_pairs();
        let kinds = BTreeSet::from_iter(Event::all().into_iter().map(Event::kind));
        let pairs = kinds
            .iter()
            .flat_map(|first| kinds.iter().map(|second| (*first, *second)));
        let impossible = pairs.filter(|pair| pair.1 != "follow-advice" && !possible.contains(pair));
        let expected = [
            ("add-host", "add-host"),
            ("move", "remove-host"),
            ("remove-host", "move-back"),
            ("remove-host", "remove-host"),
        ];
        assert_eq!(Vec::from_iter(impossible), expected);
    }

    #[test]
    fn seed_alone_decides_the_events() {
        let planned = |seed| plan(possible_pairs(), &mut Random(seed));
        assert_eq!(planned(1), planned(1));
        assert_ne!(planned(1), planned(2));
    }
}
