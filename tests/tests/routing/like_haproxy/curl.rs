//! The comparison with curl as the client, which reacts to a response while it sends. What works directly and through
//! HAProxy has to work through the built-in proxy.

use std::{fs, net::SocketAddr, sync::mpsc::Receiver};

use blackbox::{Host, Lab};

use super::{ORIGIN, PORT, assert_documented, client, origin, start};
use crate::fixtures::{check::*, plane::*};

const HTTP1: &str = "--http1.1";
const HTTP2: &str = "--http2-prior-knowledge";
/// More than the sockets buffer before the response arrives.
const UPLOAD_BYTES: usize = 3_000_000;

/// Irregular responses that do not pass, by their reason in the manual. Some versions of HAProxy reject them too.
const REASONS: &[(&str, &[&str])] = &[
    (
        "responses with ambiguous framing",
        &[
            "folded-length",
            "list-of-lengths",
            "old-chunks",
            "line-feeds-in-chunks",
        ],
    ),
    (
        "responses with an unknown version, or control characters in a header",
        &["version-2", "control-character"],
    ),
    ("trailers that control the message", &["cookie-in-trailers"]),
];

/// Result of a run of curl.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    is_success: bool,
    status: String,
    /// Words of the origin's own header fields and trailers, in lower case.
    fields: Vec<String>,
    body: String,
}

/// A way from curl to an origin.
struct Path<'a> {
    lab: &'a Lab,
    host: &'a Host,
    address: SocketAddr,
    uploads_rx: &'a Receiver<Option<usize>>,
}

impl Path<'_> {
    fn curl(&self, version: &str, options: &[&str], target: &str) -> Outcome {
        let file = self.lab.dir().join("fields");
        fs::write(&file, "").unwrap();
        let (url, limit) = (
            format!("http://{}{target}", self.address),
            WAIT_TIMEOUT.as_secs().to_string(),
        );
        let command = [
            "curl",
            "-s",
            version,
            "-m",
            &limit,
            "-w",
            "%{stderr}%{http_code}",
            "-D",
            file.to_str().unwrap(),
            &url,
        ];
        let output = self.host.run(&[&command, options].concat());
        let text = String::from_utf8_lossy(&fs::read(file).unwrap()).to_lowercase();
        let is_own = |line: &&str| {
            ["x-", "set-cookie", " ", "\t"]
                .iter()
                .any(|start| line.starts_with(start))
        };
        let words = text.lines().filter(is_own).flat_map(str::split_whitespace);
        Outcome {
            is_success: output.status.success(),
            status: String::from_utf8_lossy(&output.stderr).into(),
            fields: words.map(str::to_owned).collect(),
            body: String::from_utf8_lossy(&output.stdout).into(),
        }
    }

    /// Waits for the end of an upload at the origin, and returns its length if it is whole.
    fn upload(&self) -> Option<usize> {
        self.uploads_rx.recv_timeout(WAIT_TIMEOUT).unwrap()
    }
}

/// Runs `test` with three paths: the direct one, that through HAProxy, and that through the built-in proxy.
fn with_paths(test: impl FnOnce([Path<'_>; 3])) {
    let lab = Lab::new(&["builtin", "haproxy"]);
    let proxies = [Plane::Builtin.on(&lab, 0), Plane::Runtime.on(&lab, 1)];
    let origins = [0, 1].map(|host| start(&lab, host, &proxies[host]));
    let direct = SocketAddr::from(([127, 0, 0, 1], ORIGIN));
    let paths = [(0, direct), (1, proxied(PORT)), (0, proxied(PORT))];
    test(paths.map(|(host, address)| Path {
        lab: &lab,
        host: lab.host(host),
        address,
        uploads_rx: &origins[host].1,
    }));
}

#[test]
fn responses_that_pass_haproxy_pass_the_built_in_proxy() {
    const REGULAR: [&str; 9] = [
        "/answer/204",
        "/answer/404",
        "/chunked",
        "/until-end",
        "/hints",
        "/trailers",
        "/unannounced-trailers",
        "/folded",
        "/folded-trailer",
    ];
    for (reason, _) in REASONS {
        assert_documented(reason);
    }
    with_paths(|[direct, haproxy, built_in]| {
        let irregular = origin::IRREGULAR.map(|(name, ..)| format!("/irregular/{name}"));
        for target in REGULAR
            .into_iter()
            .chain(irregular.iter().map(String::as_str))
        {
            let expected = direct.curl(HTTP1, &[], target);
            let name = target.strip_prefix("/irregular/");
            let is_documented =
                name.is_some_and(|name| REASONS.iter().any(|(_, names)| names.contains(&name)));
            for version in [HTTP1, HTTP2] {
                let outcome = built_in.curl(version, &[], target);
                if is_documented {
                    assert_ne!(outcome, expected, "{target} passes now: check the manual");
                } else if name.is_none()
                    || expected.is_success && haproxy.curl(version, &[], target) == expected
                {
                    assert_eq!(outcome, expected, "{version} {target}");
                }
            }
        }
    });
}

#[test]
fn uploads_continue_after_an_early_response() {
    with_paths(|[direct, haproxy, built_in]| {
        let (body, file) = ("x".repeat(UPLOAD_BYTES), direct.lab.dir().join("upload"));
        fs::write(&file, &body).unwrap();
        let upload = |field| {
            [
                "--limit-rate",
                "20M",
                "--expect100-timeout",
                "0.1",
                "-H",
                field,
                "-T",
                file.to_str().unwrap(),
            ]
        };
        for (field, target) in [
            ("Expect:", "/early/answer/202"),
            ("Expect:", "/early/answer/204"),
            ("Expect:", "/early/trailers"),
            ("Expect: 100-continue", "/early/answer/202"),
            ("Expect: 100-continue", "/early/answer/202?silent"),
            ("Transfer-Encoding: chunked", "/early/answer/202"),
        ] {
            let run = |path: &Path<'_>, version| {
                (path.curl(version, &upload(field), target), path.upload())
            };
            let expected = run(&direct, HTTP1);
            // Some versions of curl stop sending at any complete response.
            let is_whole = expected.1 == Some(UPLOAD_BYTES);
            if is_whole || run(&haproxy, HTTP1) == expected {
                assert_eq!(run(&built_in, HTTP1), expected, "{field} {target}");
            }
            if is_whole {
                assert_eq!(run(&built_in, HTTP2), expected, "HTTP/2 {field} {target}");
            }
        }
        // A client that reads only after it has sent everything.
        for status in ["202", "413"] {
            let head = format!(
                "PUT /early/answer/{status} HTTP/1.1\r\nHost: w\r\nContent-Length: {UPLOAD_BYTES}"
            );
            let summary = client::send(built_in.host, PORT, &format!("{head}\r\n\r\n{body}"));
            assert!(summary.starts_with(status), "{summary}");
            assert_eq!(built_in.upload(), Some(UPLOAD_BYTES), "{status}");
        }
        for version in [HTTP1, HTTP2] {
            let outcome = built_in.curl(version, &upload("Expect:"), "/early/answer/413");
            assert_eq!(
                (&*outcome.status, &*outcome.body),
                ("413", "body"),
                "{version}"
            );
        }
    });
}
