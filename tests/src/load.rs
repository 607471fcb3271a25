//! Clients that send requests while a function runs.

use std::{
    borrow::Borrow,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, SystemTime},
};

use crate::{Host, Route};

/// Pause of a client between two requests. Without it, two clients would use the whole machine.
const PAUSE: Duration = Duration::from_millis(4);

/// [`under_load_from`] one host.
pub fn under_load(host: &Host, ports: &[u16], act: impl FnOnce()) -> usize {
    under_load_from(&[host], ports, act)
}

/// Runs a function while one client for each of these hosts and service ports sends requests, each on a new connection.
/// Returns the number of requests.
///
/// # Panics
/// When a request failed.
pub fn under_load_from(hosts: &[impl Borrow<Host>], ports: &[u16], act: impl FnOnce()) -> usize {
    let (done, requests) = (AtomicBool::new(false), AtomicUsize::new(0));
    let send = |host: &Host, port| {
        let mut failures = Vec::new();
        while !done.load(Ordering::Relaxed) {
            requests.fetch_add(1, Ordering::Relaxed);
            match host.route(port) {
                Route::Answer(_) => {}
                other => failures.push((host.name.clone(), port, other, SystemTime::now())),
            }
            thread::sleep(PAUSE);
        }
        failures
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (hosts.iter().map(Borrow::borrow))
            .flat_map(|host| ports.iter().map(move |&port| (host, port)))
            .map(|(host, port)| scope.spawn(move || host.within(|| send(host, port))))
            .collect();
        // Stop the clients also after a panic.
        let acted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(act));
        done.store(true, Ordering::Relaxed);
        for client in clients {
            let failures = client.join().expect("a client does not panic");
            let (count, first) = (failures.len(), failures.first());
            assert_eq!(count, 0, "requests failed, the first: {first:?}");
        }
        if let Err(panic) = acted {
            std::panic::resume_unwind(panic);
        }
    });
    requests.into_inner()
}
