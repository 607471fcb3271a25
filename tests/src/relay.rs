//! A TCP relay in front of a daemon's socket, which can close a connection in the middle of an
//! event.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
};

use crate::host::Host;

/// Relays connections from its port to a socket until the test ends.
#[derive(Debug, Clone)]
pub struct Relay(Arc<Control>);

#[derive(Debug, Default)]
struct Control {
    cut_next_event: AtomicBool,
    cuts: AtomicUsize,
}

impl Relay {
    /// Listens at `at` and connects to the socket at this path.
    ///
    /// # Panics
    /// When the address is in use.
    pub fn start(host: &Host, at: SocketAddr, socket: &str) -> Self {
        let relay = Self(Arc::default());
        let (listener, socket) = (host.listen(at), socket.to_owned());
        let control = Arc::clone(&relay.0);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // An error closes the client's connection.
                drop(relay_connection(client, &socket, &control));
            }
        });
        relay
    }

    /// Forwards half of the daemon's next event and then closes the connection.
    pub fn cut_next_event(&self) {
        self.0.cut_next_event.store(true, Ordering::SeqCst);
    }

    /// Number of cut events.
    pub fn cuts(&self) -> usize {
        self.0.cuts.load(Ordering::SeqCst)
    }
}

/// Relays both directions of a connection. When either side closes it or fails, both are closed.
fn relay_connection(client: TcpStream, socket: &str, control: &Arc<Control>) -> io::Result<()> {
    let daemon = UnixStream::connect(socket)?;
    let (mut from_client, mut to_daemon) = (client.try_clone()?, daemon.try_clone()?);
    let is_events = Arc::new(AtomicBool::new(false));
    let (is_watching, control) = (Arc::clone(&is_events), Arc::clone(control));
    thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = from_client.read(&mut buffer) {
            let request = &buffer[..length];
            let path = request
                .split(|byte| *byte == b' ')
                .nth(1)
                .unwrap_or_default();
            if path.windows(7).any(|part| part == b"/events") {
                is_watching.store(true, Ordering::SeqCst);
            }
            if to_daemon.write_all(request).is_err() {
                break;
            }
        }
        let _ = to_daemon.shutdown(Shutdown::Both);
    });
    let (mut from_daemon, mut to_client) = (daemon, client);
    thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = from_daemon.read(&mut buffer) {
            let data = &buffer[..length];
            let is_event = is_events.load(Ordering::SeqCst)
                && data.windows(8).any(|part| part == b"\"Action\"");
            if is_event && control.cut_next_event.swap(false, Ordering::SeqCst) {
                let _ = to_client.write_all(&data[..length / 2]);
                control.cuts.fetch_add(1, Ordering::SeqCst);
                break;
            }
            if to_client.write_all(data).is_err() {
                break;
            }
        }
        let _ = from_daemon.shutdown(Shutdown::Both);
        let _ = to_client.shutdown(Shutdown::Both);
    });
    Ok(())
}
