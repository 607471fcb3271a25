//! The queue from which the worker takes a job at each start. It learns of results that no later look would find.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use super::writes::{Promise, Store, Writes};
use crate::{Host, PATIENCE};

const PORT: u16 = 8400;

/// An HTTP server: `/take` returns the name of a new write, and `/NAME` acknowledges it.
pub(super) struct Queue {
    host: Arc<Host>,
    writes: Arc<Mutex<Writes>>,
    is_stopped: Arc<AtomicBool>,
}

impl Queue {
    pub(super) fn start(host: &Arc<Host>) -> Self {
        let queue = Self {
            host: Arc::clone(host),
            writes: Arc::default(),
            is_stopped: Arc::default(),
        };
        let listener = host.listen(queue.address());
        let writes = Arc::clone(&queue.writes);
        let is_stopped = Arc::clone(&queue.is_stopped);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                // A worker may be killed at any time.
                let _ = respond(&client, &writes);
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

    /// The record of all writes of the project, not only those of the worker.
    pub(super) fn writes(&self) -> MutexGuard<'_, Writes> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // The connection wakes the server.
        let _ = self.host.connect(self.address());
    }
}

fn respond(mut client: &TcpStream, writes: &Mutex<Writes>) -> io::Result<()> {
    client.set_read_timeout(Some(PATIENCE))?;
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else {
        return Ok(());
    };
    let mut writes = writes.lock().unwrap_or_else(PoisonError::into_inner);
    let body = match path.trim_start_matches('/') {
        "take" => writes.next(Store::Results),
        name => {
            writes.acknowledge(name, Store::Results, Promise::Exists);
            String::new()
        }
    };
    write!(
        client,
        "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}
