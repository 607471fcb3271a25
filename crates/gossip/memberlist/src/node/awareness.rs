//! Local health score of Lifeguard. It slows the probes of this node while the node itself seems to
//! be at fault.

use std::time::Duration;

/// The local health score, in `0..max`. Higher is worse.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalHealth {
    score: u32,
    max: u32,
}

impl LocalHealth {
    /// Creates a score of 0 that always stays below `max`, which must be at least 1.
    pub(super) fn new(max: u32) -> Self {
        Self { score: 0, max }
    }

    pub(super) fn adjust_score(&mut self, delta: i32) {
        self.score = self.score.saturating_add_signed(delta).min(self.max - 1);
    }

    pub(super) fn score(self) -> u32 {
        self.score
    }

    /// Returns the probe interval multiplied by the score plus one, so that an unhealthy node
    /// probes more slowly.
    pub(super) fn scale_probe_interval(self, interval: Duration) -> Duration {
        interval.saturating_mul(self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_is_clamped_at_both_ends() {
        let mut awareness = LocalHealth::new(8);
        let scores: Vec<u32> = [0, -1, -10, 1, -1, 10, -1]
            .into_iter()
            .map(|delta| {
                awareness.adjust_score(delta);
                awareness.score()
            })
            .collect();
        assert_eq!(scores, [0, 0, 0, 1, 0, 7, 6]);
        assert_eq!(
            awareness.scale_probe_interval(Duration::from_secs(1)),
            Duration::from_secs(7)
        );
    }
}
