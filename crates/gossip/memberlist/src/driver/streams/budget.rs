//! Memory budget shared by all streams.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::StreamError;
use crate::wire::DECOMPRESSED_STREAM_BYTES_MAX;

/// Memory limit shared by all streams, in KiB. It also covers received data that the application
/// has not dropped yet.
const STREAM_MEMORY_BUDGET_KIB: usize = 128 * 1024;
/// Memory for decoding, in KiB: two copies of the largest message, one inflated and one parsed.
pub(super) const DECODING_BUDGET_KIB: usize = 2 * DECOMPRESSED_STREAM_BYTES_MAX / 1024;
/// Part of the budget for received data; the rest is for decoding messages.
pub(super) const RECEIVE_BUDGET_KIB: usize = STREAM_MEMORY_BUDGET_KIB - DECODING_BUDGET_KIB;

/// Memory that a stream has reserved from the shared budget; released when dropped.
pub(super) struct MemoryReservation(OwnedSemaphorePermit);

impl MemoryReservation {
    /// Creates an empty reservation.
    pub(super) fn empty(budget: &Arc<Semaphore>) -> Self {
        let nothing = budget.clone().try_acquire_many_owned(0);
        Self(nothing.expect("invariant: the budget is never closed"))
    }

    /// Extends the reservation to at least `bytes`.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), StreamError> {
        let missing = bytes.div_ceil(1024).saturating_sub(self.0.num_permits());
        let missing = u32::try_from(missing).map_err(|_| StreamError::Budget)?;
        let budget = self.0.semaphore().clone();
        let more = budget.try_acquire_many_owned(missing);
        self.0.merge(more.map_err(|_| StreamError::Budget)?);
        Ok(())
    }

    /// Extends or reduces the reservation to `bytes`.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), StreamError> {
        drop(self.split_off(bytes));
        self.grow_to(bytes)
    }

    /// Splits this reservation: `self` keeps at most `bytes`, and the rest is returned as a
    /// separate reservation.
    pub(super) fn split_off(&mut self, bytes: usize) -> Self {
        let beyond = self.0.num_permits().saturating_sub(bytes.div_ceil(1024));
        let beyond = self.0.split(beyond);
        Self(beyond.expect("invariant: at most all permits"))
    }
}

/// Data for the application that keeps its share of the budget until it is dropped.
struct BudgetedBytes {
    bytes: Bytes,
    _reserved: MemoryReservation,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Wraps `bytes` so that their memory stays reserved until they are dropped. Any excess in
/// `reserved` is released at once.
pub(super) fn attach_reservation(bytes: Bytes, mut reserved: MemoryReservation) -> Bytes {
    // Release the part of the reservation that exceeds the length of `bytes`.
    drop(reserved.split_off(bytes.len()));
    Bytes::from_owner(BudgetedBytes {
        bytes,
        _reserved: reserved,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_memory_is_released_with_the_last_reference() {
        let budget = Arc::new(Semaphore::new(10));
        let mut reserved = MemoryReservation::empty(&budget);
        reserved.grow_to(1).unwrap();
        reserved.grow_to(8 * 1024 + 1).unwrap();
        assert_eq!(budget.available_permits(), 1);
        let refused = reserved.grow_to(10 * 1024 + 1);
        assert!(matches!(refused, Err(StreamError::Budget)));
        assert_eq!(budget.available_permits(), 1);
        reserved.resize(5 * 1024).unwrap();
        assert_eq!(budget.available_permits(), 5);
        let bytes = attach_reservation(vec![7; 3000].into(), reserved);
        assert_eq!(budget.available_permits(), 7);
        let part = bytes.slice(1..2);
        drop(bytes);
        assert_eq!(budget.available_permits(), 7);
        drop(part);
        assert_eq!(budget.available_permits(), 10);
    }
}
