//! Translates between two version numbers that both only grow. No I/O.

use std::collections::VecDeque;

/// Maximum number of versions that wait. Beyond it, the newest replaces the one before.
const WAITING_MAX: usize = 256;

/// Versions `V` that are served once a follower has applied a version `A` of its own.
///
/// Waiting only for the newest version might never end, since changes can come faster than the
/// follower applies them.
#[derive(Debug)]
pub(super) struct Backlog<A, V> {
    waiting: VecDeque<(A, V)>,
    served: Option<V>,
}

impl<A: Ord + Copy, V: Copy> Backlog<A, V> {
    pub(super) fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            served: None,
        }
    }

    pub(super) fn push(&mut self, needed: A, version: V) {
        self.waiting.truncate(WAITING_MAX - 1);
        self.waiting.push_back((needed, version));
    }

    /// Records that the follower has `applied` a version.
    pub(super) fn advance(&mut self, applied: A) {
        while let Some(&(needed, version)) = self.waiting.front()
            && needed <= applied
        {
            self.waiting.pop_front();
            self.served = Some(version);
        }
    }

    pub(super) fn served(&self) -> Option<V> {
        self.served
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_never_served_early_and_the_newest_is_served_in_the_end() {
        let mut backlog = Backlog::new();
        for version in 1..=1000 {
            backlog.push(version * 10, version);
        }
        let served = [9, 25, 9999, 10_000].map(|applied| {
            backlog.advance(applied);
            backlog.served()
        });
        assert_eq!(served, [None, Some(2), Some(255), Some(1000)]);
    }
}
