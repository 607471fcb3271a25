//! The HTTP side of the scripted API server, with one thread per connection.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    sync::PoisonError,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{
    Cluster, Cut, Fault, Script, recordings,
    store::{Selector, event, kind},
};

/// Polling interval of a watch, for its timeout and for the end of the server.
const LOOK: Duration = Duration::from_millis(100);
/// Size of the chunks in which a server sends a list.
const CHUNK_BYTES: usize = 2048;

/// Path, query and `Authorization` header of a request.
struct Request {
    path: String,
    query: Vec<(String, String)>,
    authorization: String,
}

impl Request {
    fn value(&self, name: &str) -> Option<&str> {
        let pair = self.query.iter().find(|(key, _)| key == name);
        pair.map(|(_, value)| value.as_str())
    }

    fn is_watch(&self) -> bool {
        self.value("watch") == Some("true")
    }

    fn selector(&self) -> Option<Selector> {
        let path = self.path.strip_prefix("/api/v1/")?.trim_end_matches('/');
        let (namespace, plural) = match path.strip_prefix("namespaces/") {
            Some(rest) => {
                let (namespace, plural) = rest.split_once('/')?;
                (Some(namespace.to_owned()), plural)
            }
            None => (None, path),
        };
        let text = |name| self.value(name).unwrap_or_default().to_owned();
        Some(Selector {
            plural: super::PLURALS.into_iter().find(|name| *name == plural)?,
            namespace,
            fields: text("fieldSelector"),
            labels: text("labelSelector"),
        })
    }
}

/// Serves the requests of a connection until either side closes it.
pub(super) fn converse(stream: impl Read + Write, cluster: &Cluster) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read(&mut stream)? {
        let out = stream.get_mut();
        let refusal = refusal(&mut cluster.script(), &request);
        match refusal {
            Some(Fault::HangUp) => return Ok(()),
            Some(Fault::Answer(name)) => {
                play(out, name)?;
                continue;
            }
            None => {}
        }
        let selector = request.selector().expect("other paths are refused");
        if request.is_watch() {
            return watch(out, cluster, &request, &selector);
        }
        let mut script = cluster.script();
        while script.is_holding && !script.is_closed {
            let waited = cluster.changed.wait(script);
            script = waited.unwrap_or_else(PoisonError::into_inner);
        }
        // A listing from the watch cache (`resourceVersion=0`) ignores `limit`, and 0 is none.
        let is_cached = request.value("resourceVersion") == Some("0");
        let limit = request.value("limit").and_then(|limit| limit.parse().ok());
        let limit = limit.filter(|limit| *limit > 0 && !is_cached);
        let cache = script.cache.as_ref().filter(|_| is_cached);
        let store = cache.unwrap_or(&script.store);
        let page = store.list(&selector, limit, request.value("continue"));
        drop(script);
        match page {
            Ok(page) => {
                out.write_all(HEAD)?;
                for piece in page.to_string().as_bytes().chunks(CHUNK_BYTES) {
                    chunk(out, piece)?;
                }
                end(out)?;
            }
            Err(_) => play(out, "410-continue")?,
        }
    }
    Ok(())
}

/// The error for a request that gets no objects.
fn refusal(script: &mut Script, request: &Request) -> Option<Fault> {
    let Request {
        path,
        query,
        authorization,
    } = request;
    script
        .requests
        .push(format!("{path} {query:?} {authorization}"));
    if let Some(fault) = script.faults.pop_front() {
        return Some(fault);
    }
    let token = script.token.as_ref().map(|token| format!("Bearer {token}"));
    let verb = if request.is_watch() { "watch" } else { "list" };
    let is_allowed = |selector: &Selector| {
        let rules = script.rules.as_ref();
        rules.is_none_or(|rules| rules.allow(verb, selector.plural, selector.namespace.as_deref()))
    };
    let name = match request.selector() {
        _ if token.is_some() && authorization.is_empty() => "403-anonymous",
        _ if token.is_some_and(|token| token != *authorization) => "401-expired",
        None => "404-resource",
        Some(selector) if !is_allowed(&selector) => "403-right",
        Some(_) => return None,
    };
    Some(Fault::Answer(name))
}

fn read(stream: &mut impl BufRead) -> io::Result<Option<Request>> {
    let mut line = String::new();
    if stream.read_line(&mut line)? == 0 {
        return Ok(None);
    }
    let target = line.split(' ').nth(1).unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let mut request = Request {
        path: path.to_owned(),
        query: pairs
            .map(|(name, value)| (name.to_owned(), decoded(value)))
            .collect(),
        authorization: String::new(),
    };
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let line = line.trim_end();
        if line.is_empty() {
            return Ok(Some(request));
        }
        if let Some((name, value)) = line.split_once(": ")
            && name.eq_ignore_ascii_case("authorization")
        {
            value.clone_into(&mut request.authorization);
        }
    }
}

fn decoded(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let hex: Vec<u8> = if byte == b'%' {
            rest.by_ref().take(2).collect()
        } else {
            Vec::new()
        };
        let hex = str::from_utf8(&hex)
            .ok()
            .and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(hex.unwrap_or(byte));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Head of a list or a watch.
const HEAD: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Sends events until the watch is cut or times out.
fn watch(
    out: &mut impl Write,
    cluster: &Cluster,
    request: &Request,
    selector: &Selector,
) -> io::Result<()> {
    let number = |name| {
        request
            .value(name)
            .and_then(|digits| digits.parse::<u64>().ok())
    };
    let seconds = number("timeoutSeconds").unwrap_or(300);
    let ends_at = Instant::now() + Duration::from_secs(seconds);
    let mut script = cluster.script();
    let mut version = number("resourceVersion").unwrap_or(script.store.version);
    let (cuts, mut bookmarks) = (script.cuts, script.bookmarks);
    if script.store.since(selector, version).is_err() {
        drop(script);
        return play(out, "watch-410-cache");
    }
    out.write_all(HEAD)?;
    out.flush()?;
    loop {
        let changes = script.store.since(selector, version);
        let is_cut = (script.cuts != cuts).then_some(script.cut);
        let is_marked = std::mem::replace(&mut bookmarks, script.bookmarks) != script.bookmarks;
        drop(script);
        let (events, now) = match changes {
            // Changes since the last event follow the cut, so that a client that resumes receives them.
            _ if is_cut.is_some() => (Vec::new(), version),
            Ok(changes) => changes,
            Err(_) => return end(out),
        };
        version = now;
        for event in &events {
            chunk(out, format!("{event}\n").as_bytes())?;
        }
        if is_marked {
            let meta = json!({ "resourceVersion": version.to_string() });
            let object = json!({ "kind": kind(selector.plural), "apiVersion": "v1", "metadata": meta,
                "spec": { "containers": null }, "status": {} });
            chunk(out, format!("{}\n", event("BOOKMARK", &object)).as_bytes())?;
        }
        match is_cut {
            Some(Cut::InTheMiddle) => {
                out.write_all(b"400\r\n{\"type\":\"MODIFIED\",\"object\":{\"metadata\":{\"na")?;
                return out.flush();
            }
            Some(Cut::AtAnEnd) => return end(out),
            None if Instant::now() >= ends_at => return end(out),
            None => {}
        }
        script = cluster.script();
        if script.store.version == version && script.cuts == cuts && script.bookmarks == bookmarks {
            let waited = cluster.changed.wait_timeout(script, LOOK);
            script = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        if script.is_closed {
            return Ok(());
        }
    }
}

/// Sends a recorded response.
fn play(out: &mut impl Write, name: &str) -> io::Result<()> {
    out.write_all(&recordings::recorded_raw_response(name))?;
    out.flush()
}

fn end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"0\r\n\r\n")?;
    out.flush()
}

fn chunk(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    write!(out, "{:x}\r\n", bytes.len())?;
    out.write_all(bytes)?;
    out.write_all(b"\r\n")?;
    out.flush()
}
