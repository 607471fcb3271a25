//! The built-in proxy compared with HAProxy: the same requests byte by byte and from curl, and the reason for each difference.

mod cases;
mod client;
mod curl;
mod message;
mod origin;

use std::{
    collections::BTreeMap,
    fs,
    io::{BufReader, Read as _, Write as _},
    sync::mpsc::Receiver,
    thread,
};

use blackbox::{Agent, Lab, project_root};

use crate::fixtures::{agent::cli_ok, check::*, plane::*};

const ORIGIN: u16 = 8300;
const PORT: u16 = 10_001;

/// Differences by their reason in `docs/integrations/haproxy-and-envoy.md`, with the affected cases.
const REASONS: &[(&str, &[&str])] = &[
    (
        "HTTP/1.0 is passed on as HTTP/1.1",
        &["HTTP/1.0", "HTTP/1.0 kept", "HTTP/1.0 without Host"],
    ),
    (
        "HTTP/1.0 clients get no 1xx responses",
        &["HTTP/1.0 /hints"],
    ),
    (
        "HTTP/1.0 clients get no chunks, and so no trailers",
        &[
            "HTTP/1.0 /trailers",
            "HTTP/1.0 /unannounced-trailers",
            "HTTP/1.0 /folded-trailer",
        ],
    ),
    (
        "hop-by-hop headers are not forwarded",
        &[
            "GET /fields",
            "HEAD /fields",
            "HTTP/1.0 /fields",
            "field Connection: Close, x-hop\\r\\nX-Hop: a",
            "field Connection: x-hop\\r\\nX-Hop: a",
            "field Keep-Alive: timeout=5",
            "field Proxy-Connection: keep-alive",
            "field Upgrade: h2c\\r\\nConnection: upgrade, http2-settings\\r\\nHTTP2-Settings: AAMAAABk",
            "field Upgrade: x",
        ],
    ),
    (
        "ambiguous or malformed requests are rejected",
        &[
            "HTTP/1.0 with chunks",
            "HTTP/1.1 without Host",
            "HTTP/1.2",
            "HTTP/3.0",
            "field Content-Length: 0, 0",
            "field Host: w",
            "field X-Fold: a\\r\\n b",
            "field X-Null: a\\0b",
            "target /a\u{7f}b",
            "target http://u:p@w/",
            "two blanks",
        ],
    ),
    (
        "an absolute URL is split into a path and a `Host` header",
        &[
            "target HTTP://W/x",
            "target http://other:81/x?y",
            "target http://w",
            "target http://w/x",
            "target https://w/x",
        ],
    ),
    (
        "non-ASCII characters in URLs are forwarded, and fragments are removed",
        &[
            "target /?a#b",
            "target /?ü",
            "target /a#b",
            "target /ümlaut",
        ],
    ),
    (
        "a response delimited by connection close is forwarded with explicit framing",
        &["GET /old", "GET /until-end"],
    ),
    (
        "`Max-Forwards` is decremented",
        &["Max-Forwards", "Max-Forwards at its end"],
    ),
    (
        "`CONNECT` and `GET *` are refused",
        &["a tunnel", "target *"],
    ),
];

fn assert_documented(reason: &str) {
    const PAGE: &str = "docs/integrations/haproxy-and-envoy.md";
    let manual = fs::read_to_string(project_root().join(PAGE)).unwrap();
    assert!(manual.contains(reason), "{PAGE} lacks {reason:?}");
}

/// Starts an origin behind the proxy of a host. Returns the agent, and the origin's reports of uploads.
fn start(lab: &Lab, host: usize, proxy: &Proxy<'_>) -> (Agent, Receiver<Option<usize>>) {
    let uploads_rx = origin::start(lab.host(host), ORIGIN);
    let agent = proxy.agent(&[target("origin", "http", ORIGIN, PORT)]);
    let agent = agent.env_remove("SIDECAR_SEEDS").start();
    wait("the origin is served", || {
        agent.host.count_responses(PORT, 1)
    });
    (agent, uploads_rx)
}

#[test]
fn built_in_proxy_differs_from_haproxy_only_as_documented() {
    let lab = Lab::new(&["builtin", "haproxy"]);
    let proxies = [Plane::Builtin.on(&lab, 0), Plane::Runtime.on(&lab, 1)];
    let _origins = [0, 1].map(|host| start(&lab, host, &proxies[host]));
    let cases = cases::all();
    assert!(cases.len() > 200, "only {} requests", cases.len());
    let mut differences = BTreeMap::new();
    for (name, request) in &cases {
        let [built_in, haproxy] = [0, 1].map(|host| client::send(lab.host(host), PORT, request));
        if built_in != haproxy {
            differences.insert(name.as_str(), [built_in, haproxy]);
        }
    }
    for (reason, names) in REASONS {
        assert_documented(reason);
        for name in *names {
            let differs = differences.remove(name).is_some();
            assert!(
                differs,
                "{name} is the same now; check {reason:?} in docs/integrations/haproxy-and-envoy.md"
            );
        }
    }
    assert!(
        differences.is_empty(),
        "built-in proxy and HAProxy: {differences:#?}"
    );
}

#[test]
fn upload_that_stalls_after_it_was_accepted_is_logged_and_arrives_whole() {
    const UPLOAD_BYTES: usize = 32 << 20;
    let lab = Lab::new(&["builtin"]);
    let (host, proxy) = (lab.host(0), Plane::Builtin.on(&lab, 0));
    let listener = host.listen(any(ORIGIN));
    let agent = proxy
        .agent(&[target("origin", "http", ORIGIN, PORT)])
        .start();
    wait_ready(&agent);
    cli_ok(host, "wait origin");

    let head = format!("PUT / HTTP/1.1\r\nHost: w\r\nContent-Length: {UPLOAD_BYTES}\r\n\r\n");
    let mut client = host.connect(proxied(PORT)).unwrap();
    client.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    client.write_all(head.as_bytes()).unwrap();
    let (mut instance, _) = listener.accept().unwrap();
    instance
        .write_all(b"HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n")
        .unwrap();
    thread::scope(|scope| {
        scope.spawn(|| client.write_all(&vec![0; UPLOAD_BYTES]).unwrap());
        wait("the log warns", || {
            contains(agent.log(), "an upload has stalled")
        });
        let received = BufReader::new(&instance).bytes().map(Result::unwrap);
        // The head has no zero byte.
        assert_eq!(
            received
                .filter(|byte| *byte == 0)
                .take(UPLOAD_BYTES)
                .count(),
            UPLOAD_BYTES
        );
    });
}
