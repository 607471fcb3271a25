//! The numbered, bounded journal behind the history and the event streams of the API. Pure.
//!
//! Entries have consecutive numbers from 1. The cursor of a reader is the number of the last entry that it has read. The
//! journal does not know its readers, so a slow one costs nothing: it loses the oldest entries, and learns of the loss.

use std::collections::{VecDeque, vec_deque::Iter};

/// Default capacity, which is that of the history: 2 MB.
pub(crate) const EVENTS_MAX: usize = 10_000;

/// The latest entries, oldest first.
#[derive(Debug)]
pub struct Journal<T> {
    entries: VecDeque<T>,
    capacity: usize,
    last: u64,
}

impl<T> Default for Journal<T> {
    fn default() -> Self {
        Self::new(EVENTS_MAX)
    }
}

impl<T> Journal<T> {
    /// An empty journal for at most `capacity` entries.
    pub fn new(capacity: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            capacity,
            last: 0,
        }
    }

    /// Appends an entry. A full journal drops its oldest one.
    pub fn push(&mut self, entry: T) {
        if self.entries.len() == self.capacity {
            self.entries.pop_front();
        }
        self.entries.push_back(entry);
        self.last += 1;
    }

    /// Records that entries were lost: no earlier cursor can continue.
    pub fn skip(&mut self, lost: u64) {
        self.entries.clear();
        self.last += lost;
    }

    /// Drops the oldest entries, as long as they have expired.
    pub(crate) fn expire(&mut self, has_expired: impl Fn(&T) -> bool) {
        while self.entries.front().is_some_and(&has_expired) {
            self.entries.pop_front();
        }
    }

    /// Returns the number of the latest entry; 0 before the first.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns all kept entries.
    pub fn entries(&self) -> Iter<'_, T> {
        self.entries.iter()
    }

    /// Returns the entries after a cursor; `None` if some of them are no longer kept, or if it is ahead of the journal.
    pub fn after(&self, cursor: u64) -> Option<Iter<'_, T>> {
        let unread = usize::try_from(self.last.checked_sub(cursor)?).ok()?;
        let read = self.entries.len().checked_sub(unread)?;
        Some(self.entries.range(read..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_continues_only_without_a_gap() {
        let mut journal = Journal::new(2);
        let after = |journal: &Journal<char>, cursor| journal.after(cursor).map(String::from_iter);
        "abc".chars().for_each(|entry| journal.push(entry));
        let unread = [0, 1, 2, 3, 4].map(|cursor| after(&journal, cursor));
        let expected = [None, Some("bc"), Some("c"), Some(""), None];
        assert_eq!(unread.each_ref().map(Option::as_deref), expected);
        journal.skip(2);
        journal.push('f');
        assert_eq!((after(&journal, 3), journal.last()), (None, 6));
        assert_eq!(after(&journal, 5).unwrap(), "f");
    }
}
