//! Body of the fuzz target `guest`. It panics if it finds a bug.

use std::time::Instant;

use routes::Routes;

use crate::{
    messages::{ClusterStateDelta, GuestHeartbeat},
    mirror::ClusterMirror,
};

/// Parses each line as a message from either side. Updates must yield routes, and a report must
/// survive an encoding round trip.
pub fn run(input: &[u8]) {
    let mut mirror = None;
    for line in input.split(|byte| *byte == b'\n') {
        if let Ok(report) = serde_json::from_slice::<GuestHeartbeat>(line) {
            assert!(serde_json::from_slice::<GuestHeartbeat>(&sys::json::encode(&report)).is_ok());
        }
        let Ok(update) = serde_json::from_slice::<ClusterStateDelta>(line) else {
            continue;
        };
        mirror = mirror.or_else(|| update.invitation.clone().map(ClusterMirror::new));
        if let Some(mirror) = &mut mirror {
            mirror.apply(update);
            let snapshot = mirror.snapshot(1, |_| ([192, 0, 2, 1], 7946).into(), Instant::now());
            drop(Routes::from_snapshot(&snapshot));
        }
    }
}
