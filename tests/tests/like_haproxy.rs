//! The built-in proxy compared with HAProxy: the same requests byte by byte, and the reason for each difference.

mod cases;
mod client;
mod origin;

use std::{collections::BTreeMap, time::Duration};

use blackbox::{AgentBuilder, Haproxy, Lab, haproxy_target};

use self::{
    cases::{Case, all},
    client::ask,
};

const ORIGIN: u16 = 8300;
const PORT: u16 = 10_001;
const SEEN: Duration = Duration::from_secs(20);

/// Differences by their reason in `docs/haproxy.md`, with the affected cases.
const REASONS: &[(&str, &[&str])] = &[
    (
        "HTTP/1.0 is passed on as HTTP/1.1",
        &["HTTP/1.0", "HTTP/1.0 kept", "HTTP/1.0 without Host"],
    ),
    (
        "HTTP/1.0 has no informational answers",
        &["HTTP/1.0 /hints"],
    ),
    (
        "fields of one connection stay on it",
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
        "what two readers could read differently is refused",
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
        "a target with a host becomes a path and `Host`",
        &[
            "target HTTP://W/x",
            "target http://other:81/x?y",
            "target http://w",
            "target http://w/x",
            "target https://w/x",
        ],
    ),
    (
        "letters beyond ASCII pass, and a fragment is cut off",
        &[
            "target /?a#b",
            "target /?ü",
            "target /a#b",
            "target /ümlaut",
        ],
    ),
    (
        "an answer that ends with its connection is given an end",
        &["GET /old", "GET /until-end"],
    ),
    (
        "`Max-Forwards` is counted",
        &["Max-Forwards", "Max-Forwards at its end"],
    ),
    (
        "`CONNECT` and `GET *` are refused",
        &["a tunnel", "target *"],
    ),
];

#[test]
fn requests_fare_as_with_haproxy_but_for_known_differences() {
    let lab = Lab::new(&["builtin", "haproxy"]);
    let haproxy = Haproxy::new(&lab, "run");
    let service = [haproxy_target("origin", "http", ORIGIN, PORT)];
    let agents = [0, 1].map(|host| {
        origin::start(lab.host(host), ORIGIN);
        let agent = AgentBuilder::new(&lab, host)
            .without("SIDECAR_SEEDS")
            .services(&service);
        let agent = match host {
            0 => agent,
            _ => agent
                .env("SIDECAR_PROXY", "haproxy")
                .env("SIDECAR_HAPROXY_PORTS", "10000-10010")
                .env("SIDECAR_HAPROXY_DIR", &haproxy.dir().display().to_string()),
        };
        agent.start()
    });
    for agent in &agents {
        blackbox::eventually("the origin is served", SEEN, || {
            let answer = ask(
                &agent.host,
                PORT,
                "GET",
                b"GET / HTTP/1.1\r\nHost: w\r\n\r\n",
            );
            answer.starts_with("200").then_some(()).ok_or(answer)
        });
    }
    let mut differences = BTreeMap::new();
    let cases = all();
    for Case {
        name,
        method,
        request,
    } in &cases
    {
        let [ours, theirs] = [0, 1].map(|host| ask(lab.host(host), PORT, method, request));
        if ours != theirs {
            differences.insert(
                name.as_str(),
                format!("\n  built-in {ours}\n  HAProxy  {theirs}"),
            );
        }
    }
    assert!(cases.len() > 200, "only {} requests", cases.len());
    let known = REASONS.iter().flat_map(|(_, names)| *names);
    for name in known {
        assert!(
            differences.remove(name).is_some(),
            "{name}: the difference is gone; its reason in docs/haproxy.md may be, too"
        );
    }
    let unknown: String = differences
        .iter()
        .map(|(name, difference)| format!("{name}{difference}\n"))
        .collect();
    assert!(
        unknown.is_empty(),
        "{} of {} differ:\n{unknown}",
        differences.len(),
        cases.len()
    );
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/haproxy.md");
    let manual = std::fs::read_to_string(manual);
    let manual = manual.expect("the manual is there");
    for (reason, _) in REASONS {
        assert!(manual.contains(reason), "docs/haproxy.md lacks {reason:?}");
    }
}
