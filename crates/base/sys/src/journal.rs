//! A bounded, numbered log of events, used for the event streams, the history and the webhooks.
//!
//! Entries have consecutive numbers from 1. A reader's cursor is the number of the last entry that
//! it has read. The journal does not track its readers, so a slow reader cannot block it or use
//! more memory. Such a reader misses the oldest entries, and is told how many.

use std::collections::{VecDeque, vec_deque::Iter};

use tokio::sync::watch;

/// A bounded log of consecutively numbered entries. It keeps the latest ones, oldest first.
#[derive(Debug)]
pub struct Journal<T> {
    entries: VecDeque<T>,
    capacity: usize,
    last: u64,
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

    /// Skips `lost` entry numbers, for events that were never stored. Also drops all stored
    /// entries, so that every existing reader notices the gap.
    pub fn record_lost_entries(&mut self, lost: u64) {
        self.entries.clear();
        self.last += lost;
    }

    /// Drops the oldest entries, as long as they have expired.
    pub fn drop_expired_entries(&mut self, has_expired: impl Fn(&T) -> bool) {
        while self.entries.front().is_some_and(&has_expired) {
            self.entries.pop_front();
        }
    }

    /// Returns the number of the latest entry; 0 before the first.
    pub fn last_entry_number(&self) -> u64 {
        self.last
    }

    /// Returns all kept entries.
    pub fn entries(&self) -> Iter<'_, T> {
        self.entries.iter()
    }

    /// Returns the entries whose numbers are greater than `cursor`. Returns `None` if some of them
    /// have already been dropped, or if `cursor` is greater than the number of the latest entry.
    pub fn entries_after(&self, cursor: u64) -> Option<Iter<'_, T>> {
        let unread = usize::try_from(self.last.checked_sub(cursor)?).ok()?;
        let read = self.entries.len().checked_sub(unread)?;
        Some(self.entries.range(read..))
    }
}

/// A journal that one task writes and others follow, each with a [`Cursor`].
pub type SharedJournal<T> = watch::Sender<Journal<T>>;

/// A reader of a [`SharedJournal`].
#[derive(Debug)]
pub struct Cursor<T> {
    journal_rx: watch::Receiver<Journal<T>>,
    position: u64,
}

/// Number of entries dropped before the reader got to them. The reader continues with the oldest
/// remaining entry.
#[derive(Debug, PartialEq, Eq)]
pub struct MissedEntryCount(pub u64);

impl<T: Clone> Cursor<T> {
    /// Creates a reader of the entries from now on.
    pub fn new(journal: &SharedJournal<T>) -> Self {
        Self {
            journal_rx: journal.subscribe(),
            position: journal.borrow().last,
        }
    }

    /// Skips all entries written so far.
    pub fn skip_unread(&mut self) {
        self.position = self.journal_rx.borrow().last;
    }

    /// Takes the next entry, if there is one.
    pub fn try_next(&mut self) -> Option<Result<T, MissedEntryCount>> {
        let journal = self.journal_rx.borrow_and_update();
        let Some(mut unread) = journal.entries_after(self.position) else {
            let missed = journal.last - journal.entries.len() as u64 - self.position;
            self.position += missed;
            return Some(Err(MissedEntryCount(missed)));
        };
        let entry = unread.next()?;
        self.position += 1;
        Some(Ok(entry.clone()))
    }

    /// Waits for the next entry; `None` after the last one of a journal that was dropped. Cancel
    /// safe.
    pub async fn next(&mut self) -> Option<Result<T, MissedEntryCount>> {
        // A reader with a long backlog must not block other tasks.
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(next) = self.try_next() {
                return Some(next);
            }
            self.journal_rx.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_continues_only_without_a_gap() {
        let mut journal = Journal::new(2);
        let after =
            |journal: &Journal<char>, cursor| journal.entries_after(cursor).map(String::from_iter);
        "abc".chars().for_each(|entry| journal.push(entry));
        let unread = [0, 1, 2, 3, 4].map(|cursor| after(&journal, cursor));
        let expected = [None, Some("bc"), Some("c"), Some(""), None];
        assert_eq!(unread.each_ref().map(Option::as_deref), expected);
        journal.record_lost_entries(2);
        journal.push('f');
        assert_eq!((after(&journal, 3), journal.last_entry_number()), (None, 6));
        assert_eq!(after(&journal, 5).unwrap(), "f");
    }

    #[tokio::test]
    async fn slow_reader_misses_the_oldest_entries_and_never_the_last() {
        let journal = SharedJournal::new(Journal::new(2));
        let push = |entry| journal.send_modify(|journal| journal.push(entry));
        push('a');
        let (mut slow, mut fast) = (Cursor::new(&journal), Cursor::new(&journal));
        for entry in "bcde".chars() {
            let (read, ()) = tokio::join!(biased; fast.next(), async { push(entry) });
            assert_eq!(read, Some(Ok(entry)));
        }
        drop(journal);
        for expected in [
            Some(Err(MissedEntryCount(2))),
            Some(Ok('d')),
            Some(Ok('e')),
            None,
        ] {
            assert_eq!(slow.next().await, expected);
        }
    }
}
