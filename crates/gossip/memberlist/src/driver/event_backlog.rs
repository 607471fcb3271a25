//! Backlog of membership events for a slow application. Later events are merged into earlier ones
//! of the same member, so that no change is lost and the backlog stays bounded.

use std::collections::{BTreeMap, VecDeque};

use crate::node::Event;

/// Events by member name, in order of arrival for each name.
#[derive(Debug, Default)]
pub(super) struct EventBacklog {
    by_name: BTreeMap<String, VecDeque<Event>>,
    /// Name conflict events, at most one per name. Kept apart because conflicts do not change the
    /// membership.
    conflicts: BTreeMap<String, Event>,
}

impl EventBacklog {
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.conflicts.is_empty()
    }

    /// Adds a membership or conflict event. `Event::Message` and `Event::RemoteState` are ignored.
    pub(super) fn push(&mut self, event: Event) {
        let name = match &event {
            Event::Joined(member) | Event::Updated(member) | Event::Left(member) => {
                member.name.clone()
            }
            Event::Conflict { name, .. } => {
                self.conflicts.insert(name.clone(), event.clone());
                return;
            }
            Event::Contested => {
                // Store this event under the empty name, which no member has, so that it sorts
                // before all conflicts.
                self.conflicts.insert(String::new(), event);
                return;
            }
            Event::Message(_) | Event::RemoteState { .. } => return,
        };
        let queue = self.by_name.entry(name.clone()).or_default();
        match (queue.pop_back(), event) {
            // The member joined and left before the application was notified.
            (Some(Event::Joined(_)), Event::Left(_)) => {}
            (Some(Event::Joined(_)), Event::Updated(member) | Event::Joined(member)) => {
                queue.push_back(Event::Joined(member));
            }
            (Some(Event::Left(gone)), event) => queue.extend([Event::Left(gone), event]),
            (_, event) => queue.push_back(event),
        }
        if queue.is_empty() {
            self.by_name.remove(&name);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Event> {
        if let Some(mut first) = self.by_name.first_entry() {
            let event = first.get_mut().pop_front();
            if first.get().is_empty() {
                first.remove();
            }
            return event;
        }
        self.conflicts.pop_first().map(|(_, event)| event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Member;
    use crate::wire::message::{NodeState, ProtocolVersions};
    use bytes::Bytes;

    fn member(incarnation: u32) -> Member {
        Member {
            name: "a".to_owned(),
            addr: ([127, 0, 0, 1], 1).into(),
            meta: Bytes::new(),
            incarnation,
            state: NodeState::Alive,
            versions: ProtocolVersions::SUPPORTED,
            silent_since: None,
        }
    }

    fn merged(events: impl IntoIterator<Item = Event>) -> Vec<Event> {
        let mut backlog = EventBacklog::default();
        for event in events {
            backlog.push(event);
        }
        std::iter::from_fn(|| backlog.pop()).collect()
    }

    #[test]
    fn later_events_are_merged_into_earlier_ones() {
        use Event::{Joined, Left, Updated};
        let m = member;
        let rows = [
            (vec![Joined(m(1)), Updated(m(2))], vec![Joined(m(2))]),
            (vec![Joined(m(1)), Left(m(1))], vec![]),
            (vec![Updated(m(1)), Updated(m(2))], vec![Updated(m(2))]),
            (vec![Updated(m(1)), Left(m(1))], vec![Left(m(1))]),
            (
                vec![Left(m(1)), Joined(m(2))],
                vec![Left(m(1)), Joined(m(2))],
            ),
            (vec![Left(m(1)), Joined(m(2)), Left(m(2))], vec![Left(m(1))]),
            (
                vec![Left(m(1)), Joined(m(2)), Updated(m(3))],
                vec![Left(m(1)), Joined(m(3))],
            ),
        ];
        for (pushed, expected) in rows {
            assert_eq!(merged(pushed.clone()), expected, "{pushed:?}");
        }
    }

    #[test]
    fn flapping_member_has_at_most_two_events() {
        let flaps = (1..1000).flat_map(|n| [Event::Left(member(n)), Event::Joined(member(n + 1))]);
        let merged = merged(flaps);
        assert_eq!(
            merged,
            [Event::Left(member(1)), Event::Joined(member(1000))]
        );
    }
}
