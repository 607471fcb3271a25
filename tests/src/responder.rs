//! A service with scripted responses: a health endpoint that fails on command, and records the time of each request.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Instant,
};

use crate::{host::Host, lab::Lab};

/// Response of a path.
#[derive(Debug, Clone)]
pub struct MockResponse {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: String,
}

impl MockResponse {
    /// 200 with a body.
    pub fn ok(body: &str) -> Self {
        Self {
            status: 200,
            body: body.to_owned(),
        }
    }

    /// A status, with its number as the body.
    pub fn status(status: u16) -> Self {
        Self {
            status,
            body: format!("{status}\n"),
        }
    }

    fn serialise(&self) -> String {
        let Self { status, body } = self;
        let length = body.len();
        format!(
            "HTTP/1.1 {status} X\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n\r\n{body}"
        )
    }
}

#[derive(Debug, Default)]
struct Script {
    /// Serialised responses by path.
    responses: HashMap<String, String>,
    requests: HashMap<String, Vec<Instant>>,
    closed: bool,
}

/// A listening service on a host. Paths without a scripted response return 200 and the path.
#[derive(Debug)]
pub struct Responder {
    /// Listen address.
    pub at: SocketAddr,
    script: Arc<Mutex<Script>>,
    host: Arc<Host>,
}

impl Responder {
    /// Starts a service.
    ///
    /// # Panics
    /// When the address is in use.
    pub fn start(host: &Arc<Host>, at: SocketAddr) -> Self {
        let listener = host.listen(at);
        let script = Arc::new(Mutex::new(Script::default()));
        let shared = Arc::clone(&script);
        thread::spawn(move || serve(&listener, &shared));
        Self {
            at,
            script,
            host: Arc::clone(host),
        }
    }

    /// Starts a service on each host of a lab. It responds to `/` with the host's name.
    ///
    /// # Panics
    /// When the port is in use.
    pub fn on_each(lab: &Lab, port: u16) -> Vec<Self> {
        let services = lab.hosts().iter().map(|host| {
            let service = Self::start(host, (Ipv4Addr::UNSPECIFIED, port).into());
            service.set("/", MockResponse::ok(&host.name));
            service
        });
        services.collect()
    }

    /// Sets the response of `path`.
    pub fn set(&self, path: &str, response: MockResponse) {
        self.set_raw(path, &response.serialise());
    }

    /// Sets the bytes of the response of `path`. With none, the client waits.
    pub fn set_raw(&self, path: &str, response: &str) {
        let responses = &mut lock(&self.script).responses;
        responses.insert(path.to_owned(), response.to_owned());
    }

    /// Times of the requests for `path`, oldest first.
    pub fn request_times(&self, path: &str) -> Vec<Instant> {
        let times = lock(&self.script).requests.get(path).cloned();
        times.unwrap_or_default()
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        lock(&self.script).closed = true;
        // A connection wakes the accepting thread.
        let _ = self.host.connect(self.at);
    }
}

fn lock(script: &Mutex<Script>) -> MutexGuard<'_, Script> {
    script.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(listener: &TcpListener, script: &Arc<Mutex<Script>>) {
    for stream in listener.incoming() {
        if lock(script).closed {
            return;
        }
        let (Ok(stream), script) = (stream, Arc::clone(script)) else {
            continue;
        };
        thread::spawn(move || {
            // The client may disconnect at any time.
            let _ = respond(stream, &script);
        });
    }
}

fn respond(mut stream: TcpStream, script: &Mutex<Script>) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut request = String::new();
        if reader.read_line(&mut request)? == 0 {
            return Ok(());
        }
        let mut header = String::from("-");
        while !header.trim_end().is_empty() {
            header.clear();
            if reader.read_line(&mut header)? == 0 {
                return Ok(());
            }
        }
        let path = request.split(' ').nth(1).unwrap_or("/").to_owned();
        let response = {
            let mut script = lock(script);
            let times = script.requests.entry(path.clone()).or_default();
            times.push(Instant::now());
            script.responses.get(&path).cloned()
        };
        let response =
            response.unwrap_or_else(|| MockResponse::ok(&format!("{path}\n")).serialise());
        stream.write_all(response.as_bytes())?;
    }
}
