//! Notes which ports have had clients, so that the periodic check can skip the others. A host may
//! serve thousands of ports, and call only a few of them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const WORD_BITS: u16 = 64;

/// A set of port numbers, to which any thread can add without a lock.
#[derive(Debug)]
pub(in crate::builtin) struct CalledPorts(Box<[AtomicU64]>);

impl Default for CalledPorts {
    fn default() -> Self {
        Self(
            (0..=u16::MAX / WORD_BITS)
                .map(|_| AtomicU64::new(0))
                .collect(),
        )
    }
}

impl CalledPorts {
    pub(in crate::builtin) fn mark(&self, port: u16) {
        self.0[usize::from(port / WORD_BITS)].fetch_or(1 << (port % WORD_BITS), Relaxed);
    }

    /// Returns the ports that were marked since the last call.
    pub(super) fn take(&self) -> Vec<u16> {
        let mut ports = Vec::new();
        for (word, first) in self.0.iter().zip((0..=u16::MAX).step_by(WORD_BITS.into())) {
            let mut bits = word.swap(0, Relaxed);
            while bits != 0 {
                ports.push(first + bits.trailing_zeros() as u16);
                bits &= bits - 1;
            }
        }
        ports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_marked_port_is_taken_once() {
        let called = CalledPorts::default();
        for port in [u16::MAX, 64, 0, 63, 64] {
            called.mark(port);
        }
        assert_eq!(called.take(), [0, 63, 64, u16::MAX]);
        assert_eq!(called.take(), [0_u16; 0]);
    }
}
