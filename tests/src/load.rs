//! Clients that send requests while a function runs.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use crate::{Host, Route};

/// Pause of a client between two requests. Without it, two clients would use the whole machine.
const PAUSE: Duration = Duration::from_millis(4);

/// Runs a function while one client for each of these service ports of a host sends requests, each on a new connection.
/// Returns the number of requests.
///
/// # Panics
/// When a request failed.
pub fn under_load(host: &Host, ports: &[u16], act: impl FnOnce()) -> usize {
    let (done, requests) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let clients: Vec<_> = ports
            .iter()
            .map(|&port| {
                let (done, requests) = (&done, &requests);
                scope.spawn(move || {
                    let mut failures = Vec::new();
                    while !done.load(Ordering::Relaxed) {
                        requests.fetch_add(1, Ordering::Relaxed);
                        match host.route(port) {
                            Route::Answer(_) => {}
                            other => failures.push((port, other, std::time::SystemTime::now())),
                        }
                        thread::sleep(PAUSE);
                    }
                    failures
                })
            })
            .collect();
        // Stop the clients also after a panic.
        let acted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(act));
        done.store(true, Ordering::Relaxed);
        for client in clients {
            let failures = client.join().expect("a client does not panic");
            assert!(
                failures.is_empty(),
                "{} requests of {} failed, the first with its time: {:?}",
                failures.len(),
                host.name,
                failures[0]
            );
        }
        if let Err(panic) = acted {
            std::panic::resume_unwind(panic);
        }
    });
    requests.into_inner()
}
