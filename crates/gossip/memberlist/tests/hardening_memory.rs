//! Measures the memory that thirty simultaneous compression bombs cost a member, as reported by the
//! system.
//!
//! A separate test binary with a single test, because the measurement covers the whole process. The
//! limit is 128 MiB for all data received on streams, regardless of the size that it inflates to.
//! The test re-executes itself with allocator settings that release freed memory at once, so that
//! memory cached by the allocator is not measured.
#![cfg(all(feature = "driver", target_os = "linux"))]

#[allow(dead_code, unused_imports, reason = "shared with other programs")]
mod support;

use tokio::task::JoinSet;

use crate::support::*;

const BUDGET: usize = 128 * MIB;
/// Memory for everything except streams: threads, sockets, buffers of data being written.
const NON_STREAM_MEMORY: usize = 16 * MIB;

const NAME: &str = "concurrent_bombs_stay_within_the_budget";
/// Settings of glibc; other allocators ignore them.
const GIVE_BACK_AT_ONCE: [(&str, &str); 3] = [
    ("MALLOC_ARENA_MAX", "1"),
    ("MALLOC_MMAP_THRESHOLD_", "65536"),
    ("MALLOC_TRIM_THRESHOLD_", "65536"),
];

#[test]
fn concurrent_bombs_stay_within_the_budget() {
    if GIVE_BACK_AT_ONCE
        .iter()
        .any(|(name, _)| std::env::var_os(name).is_none())
    {
        let itself = std::env::current_exe().expect("own path");
        let again = std::process::Command::new(itself)
            .args(["--exact", NAME, "--nocapture"])
            .envs(GIVE_BACK_AT_ONCE)
            .output()
            .expect("started");
        let output =
            String::from_utf8_lossy(&again.stdout) + String::from_utf8_lossy(&again.stderr);
        assert!(
            again.status.success() && output.contains("1 passed"),
            "{output}"
        );
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(throw_bombs());
}

async fn throw_bombs() {
    const BOMBS: u8 = 30;
    let (a, mut events_rx) =
        start_a(|config| (config.members_max, config.tcp_timeout) = (100, PATIENCE)).await;
    let nodes = (0..PUSH_PULL_ENTRIES_MAX / 8).map(|number| PushPullEntry {
        meta: vec![0; 512].into(),
        ..entry(&number.to_string(), 1, 1)
    });
    let longest_state = exchange(false, vec![], vec![0; 20 * MIB]);
    // They inflate to the maximum size, to more than that, to the longest state, to a long table
    // and to a long message: 640 MiB in total.
    let bombs = [
        bomb(40 * MIB - 1),
        bomb(41 * MIB),
        longest_state.clone(),
        exchange(false, nodes.collect(), ""),
        encode_stream(&StreamMessage::User(vec![0; MIB].into()), "", true),
    ];
    // Resets the peak.
    std::fs::write("/proc/self/clear_refs", "5").expect("writable");
    let before = peak("VmHWM");
    let mut storm = JoinSet::new();
    for number in 0..BOMBS {
        let (a, bomb) = (a.clone(), bombs[usize::from(number) % bombs.len()].clone());
        storm.spawn(async move { drop(ask(2 + number, &a, &bomb).await) });
    }
    // An application that keeps all received data.
    let mut kept = Vec::new();
    let all = async {
        loop {
            tokio::select! {
                Some(event) = events_rx.recv() => kept.push(event),
                done = storm.join_next() => match done {
                    Some(done) => done.expect("no panic"),
                    None => return,
                },
            }
        }
    };
    with_timeout("the storm", all).await;
    let grown = peak("VmHWM") - before;
    let stats = a.stats();
    assert_eq!((stats.streams_in, stats.streams_refused), (BOMBS.into(), 0));
    assert!(
        grown < BUDGET + NON_STREAM_MEMORY,
        "{} MiB: {stats:?}",
        grown / MIB
    );
    // The budget was really used: some exchanges succeeded, and others found it exhausted.
    assert!(stats.exchanges_in > 0, "{stats:?}");
    assert!(count(&a, "stream_budget") > 0, "{stats:?}");
    assert!(count(&a, "compression") > 0, "{stats:?}");
    // All memory is released.
    drop(kept);
    while events_rx.try_recv().is_ok() {}
    assert_ne!(ask(2, &a, &longest_state).await, b"");
    until("one more exchange", || {
        a.stats().exchanges_in > stats.exchanges_in
    })
    .await;
}
