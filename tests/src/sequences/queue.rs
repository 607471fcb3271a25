//! The queue from which containers take their writes, and to which they report the acknowledged ones.
//!
//! The worker takes a job at each start, so the queue learns of results that no later look would find. While a command runs, the
//! worker and `web` also write in the background.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use super::{
    project::{CLERK, Service},
    writes::{Promise, Store, Writes},
};
use crate::{CONNECT_TIMEOUT, Host};

const PORT: u16 = 8400;
/// The delay before each write to a service that moves, and to the clerk. It is short enough for writes to meet the stop and the copy.
const INTERVAL_DURING_MOVE: Duration = Duration::from_millis(200);
/// The delay for other services, which saves processor time.
const INTERVAL: Duration = Duration::from_secs(1);

/// The writes in the background.
#[derive(Debug, Default)]
pub(super) struct Load {
    pub(super) stores: Vec<Store>,
    pub(super) moving: Vec<Service>,
}

impl Load {
    fn interval(&self, service: &str) -> Duration {
        if service == CLERK || self.moving.iter().any(|moving| moving.name() == service) {
            INTERVAL_DURING_MOVE
        } else {
            INTERVAL
        }
    }
}

/// An HTTP server.
///
/// | path | effect |
/// |---|---|
/// | `/job` | returns a write for the worker's start |
/// | `/done/WRITE` | acknowledges that write |
/// | `/migrate/RELEASE` | records that the `pre_start` of a release of `web` has run |
/// | `/schema/RELEASE` | returns `migrated` if it has |
/// | `/next/SERVICE/RESULT` | records the last write in the background, or `failed`; waits for the next one, and returns it |
pub(super) struct Queue {
    host: Arc<Host>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    writes: Mutex<Writes>,
    control: Mutex<Control>,
    control_changed: Condvar,
}

#[derive(Default)]
struct Control {
    load: Load,
    is_stopped: bool,
}

impl Queue {
    pub(super) fn start(host: &Arc<Host>) -> Self {
        let queue = Self {
            host: Arc::clone(host),
            shared: Arc::default(),
        };
        let listener = host.listen(queue.address());
        let shared = Arc::clone(&queue.shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if lock(&shared.control).is_stopped {
                    return;
                }
                let shared = Arc::clone(&shared);
                // A container may be killed at any time, so errors are normal.
                thread::spawn(move || shared.respond(&client));
            }
        });
        queue
    }

    fn address(&self) -> SocketAddr {
        (self.host.ip, PORT).into()
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// The record of all writes of the project, not only those of the queue.
    pub(super) fn writes(&self) -> MutexGuard<'_, Writes> {
        lock(&self.shared.writes)
    }

    /// Hands out writes while `act` runs.
    pub(super) fn under_load<T>(&self, load: Load, act: impl FnOnce() -> T) -> T {
        lock(&self.shared.control).load = load;
        self.shared.control_changed.notify_all();
        let result = act();
        lock(&self.shared.control).load = Load::default();
        result
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        lock(&self.shared.control).is_stopped = true;
        self.shared.control_changed.notify_all();
        // The connection wakes the server.
        let _ = self.host.connect(self.address());
    }
}

impl Shared {
    fn respond(&self, mut client: &TcpStream) -> io::Result<()> {
        client.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        let lines = BufReader::new(client).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let path = head.first().and_then(|line| line.split(' ').nth(1));
        let body = match Vec::from_iter(path.unwrap_or_default().split('/'))[..] {
            ["", "job"] => lock(&self.writes).next(Store::Results),
            ["", "done", write] => {
                lock(&self.writes).acknowledge(write, Promise::Exists);
                String::new()
            }
            ["", "migrate", release] => {
                lock(&self.writes).migrated.insert(release.to_owned());
                String::new()
            }
            ["", "schema", release] => match lock(&self.writes).migrated.contains(release) {
                true => "migrated".to_owned(),
                false => String::new(),
            },
            ["", "next", service, result] => {
                match result {
                    "" => {}
                    "failed" => lock(&self.writes).note_failure(),
                    write => lock(&self.writes).acknowledge(write, Promise::IsServed),
                }
                self.await_write_to(service).unwrap_or_default()
            }
            _ => return Ok(()),
        };
        write!(
            client,
            "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }

    /// Waits until the load has a write for this service. Returns `None` when the queue stops.
    fn await_write_to(&self, service: &str) -> Option<String> {
        let interval = lock(&self.control).load.interval(service);
        thread::sleep(interval);
        let mut control = lock(&self.control);
        while !control.is_stopped {
            let mut stores = control.load.stores.clone();
            stores.retain(|store| store.writer() == service);
            if let Some(write) = lock(&self.writes).next_among(&stores) {
                return Some(write);
            }
            let woken = self.control_changed.wait(control);
            control = woken.unwrap_or_else(PoisonError::into_inner);
        }
        None
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
