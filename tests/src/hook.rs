//! A webhook receiver that records requests and responds with a configurable status.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU16, Ordering},
    },
    thread,
};

use serde_json::Value;

use crate::Host;

/// A request: its path, its cookie and its document.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "described above")]
pub struct HookRequest {
    pub path: String,
    pub cookie: String,
    pub body: Value,
}

/// A receiver that listens until the test ends.
#[derive(Debug)]
pub struct Hook {
    received: Arc<Mutex<Vec<HookRequest>>>,
    status: Arc<AtomicU16>,
}

impl Hook {
    /// Listens on all addresses of a host.
    ///
    /// # Panics
    /// When the port is in use.
    pub fn start(host: &Host, port: u16) -> Self {
        let listener = host.listen((Ipv4Addr::UNSPECIFIED, port).into());
        let hook = Self {
            received: Arc::default(),
            status: Arc::new(AtomicU16::new(200)),
        };
        let (received, status) = (Arc::clone(&hook.received), Arc::clone(&hook.status));
        thread::spawn(move || serve(&listener, &received, &status));
        hook
    }

    /// Sets the status of all further responses.
    pub fn set_status(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    /// All requests so far with any response status, the oldest first.
    ///
    /// # Panics
    /// When the receiver panicked.
    pub fn requests(&self) -> Vec<HookRequest> {
        self.received
            .lock()
            .expect("the lock is not poisoned")
            .clone()
    }
}

fn serve(listener: &TcpListener, received: &Mutex<Vec<HookRequest>>, status: &AtomicU16) {
    for mut stream in listener.incoming().flatten() {
        let Some(event) = read(&stream) else { continue };
        received
            .lock()
            .expect("the lock is not poisoned")
            .push(event);
        let status = status.load(Ordering::SeqCst);
        let response = format!("HTTP/1.1 {status} Scripted\r\ncontent-length: 0\r\n\r\n");
        // The client may have disconnected.
        let _ = stream.write_all(response.as_bytes());
    }
}

fn read(stream: &TcpStream) -> Option<HookRequest> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let path = line.strip_prefix("POST ")?.split(' ').next()?.to_owned();
    let (mut cookie, mut length) = (String::new(), 0);
    loop {
        let mut header = String::new();
        reader.read_line(&mut header).ok()?;
        let Some((name, value)) = header.trim_end().split_once(": ") else {
            break;
        };
        match name.to_ascii_lowercase().as_str() {
            "cookie" => value.clone_into(&mut cookie),
            "content-length" => length = value.parse().ok()?,
            _ => {}
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let body = serde_json::from_slice(&body).ok()?;
    Some(HookRequest { path, cookie, body })
}
