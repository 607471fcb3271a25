//! Test cases: more than a hundred requests with and without bodies, with different targets, headers and responses.

const METHODS: [&str; 12] = [
    "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "PROPFIND", "M-SEARCH",
    "QUERY", "get",
];

/// Headers and bodies of requests.
const BODIES: [(&str, &str); 7] = [
    ("no body", "\r\n"),
    ("an empty body", "Content-Length: 0\r\n\r\n"),
    ("a length", "Content-Length: 3\r\n\r\nabc"),
    (
        "chunks",
        "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    ),
    (
        "an extension",
        "Transfer-Encoding: chunked\r\n\r\n3;a=\"b\"\r\nabc\r\n0\r\n\r\n",
    ),
    (
        "trailers",
        "Transfer-Encoding: chunked\r\nTrailer: x-sum\r\n\r\n3\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n",
    ),
    (
        "a length and chunks",
        "Content-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    ),
];

const TARGETS: [&str; 44] = [
    "/",
    "//",
    "/a/../b/./c",
    "/a//b",
    "/a%2fb%00c",
    "/%zz",
    "/a;b=c;d",
    "/?",
    "/??",
    "/?a=b&a=c&&",
    "/?startkey=\"bravo\"",
    "/?q={\"a\":[1,2]}",
    "/?q=<b>",
    "/?q=a|b",
    "/?q=a`b",
    "/?q=a^b",
    "/?q=a\\b",
    "/?q=a'b",
    "/?q=a b",
    "/a\"b",
    "/a<b>",
    "/a|b",
    "/a`b",
    "/a^b",
    "/a\\b",
    "/{a}",
    "/[a]",
    "/a#b",
    "/?a#b",
    "/~a!$&'()*+,;=:@-._",
    "/ümlaut",
    "/?ü",
    "*",
    "a",
    "a:80",
    "?a",
    "http://w/x",
    "http://other:81/x?y",
    "http://w",
    "http://w?x",
    "http://u:p@w/",
    "https://w/x",
    "HTTP://W/x",
    "/a\x7fb",
];

const FIELDS: [&str; 92] = [
    "",
    "X-Empty:",
    "X-Blank:   ",
    "X-Around:  a  ",
    "X-Tab:\ta\tb\t",
    "X-Twice: a\r\nX-Twice: b",
    "X-UPPER: a",
    "x_under: a",
    "X-Latin: \u{fc}",
    "X-Quote: \"a, b\"",
    "X-Null: a\0b",
    "X-Return: a\rb",
    "X-Space : a",
    "X Y: a",
    ": a",
    "X-None",
    "X-Fold: a\r\n b",
    "X-(: a",
    "Cookie: a=1",
    "Cookie: a=1\r\nCookie: b=2",
    "Host: w",
    "Host: v",
    "Accept-Encoding: gzip, br",
    "Authorization: Basic YTpi",
    "Range: bytes=0-1",
    "If-None-Match: \"x\"",
    "Referer: http://a/?\"<>",
    "User-Agent: (a) b/1 \"c\"",
    "Connection: keep-alive",
    "Connection: close",
    "Connection: Close, x-hop\r\nX-Hop: a",
    "Connection: x-hop\r\nX-Hop: a",
    "Connection: cookie\r\nCookie: a=1",
    "Connection: host",
    "Connection: ,,",
    "Proxy-Connection: keep-alive",
    "Keep-Alive: timeout=5",
    "TE: trailers",
    "TE: trailers\r\nConnection: te",
    "TE: gzip",
    "Trailer: x",
    "Upgrade: x",
    "Upgrade: x\r\nConnection: upgrade",
    "Upgrade: h2c\r\nConnection: upgrade, http2-settings\r\nHTTP2-Settings: AAMAAABk",
    "Max-Forwards: 3",
    "Forwarded: for=1.1.1.1",
    "X-Forwarded-Host: a",
    "X-Forwarded-Port: 1",
    "X-Real-IP: 1.1.1.1",
    "Expect: x",
    "Content-Type: text/plain; charset=\"a\"",
    "Content-Encoding: gzip",
    "Content-Length: x",
    "Content-Length: -1",
    "Content-Length: +1",
    "Content-Length: 0, 0",
    "Content-Length: 1, 2",
    "Content-Length: 0\r\nContent-Length: 0",
    "Content-Length: 0\r\nContent-Length: 1",
    "Content-Length: 99999999999999999999",
    "Content-Length:",
    "Transfer-Encoding: gzip",
    "Transfer-Encoding: identity",
    "Transfer-Encoding: chunked, identity",
    "Transfer-Encoding: xchunked",
    "Transfer-Encoding:",
    "Transfer-Encoding : chunked",
    "Origin: null",
    "Origin: http://a",
    "Sec-Fetch-Mode: cors",
    "Sec-WebSocket-Key: a",
    "DNT: 1",
    "Via: 1.0 a",
    "X-Request-Id: 1",
    "Traceparent: 00-a-b-01",
    "Accept: */*",
    "Accept: a/b;q=0.5, */*",
    "Accept-Language: de, en;q=0.8",
    "Cache-Control: no-cache",
    "Pragma: no-cache",
    "If-Modified-Since: x",
    "If-Match: *",
    "From: a@b",
    "Date: x",
    "Warning: 199 - \"a\"",
    "Accept-Charset: utf-8",
    "X-Dot.ted: a",
    "X-1: 1",
    "1: 1",
    "X-Tilde~: a",
    "X-Star*: a",
    "X-Bar|: a",
];

/// Paths that select the origin's response; see `origin`.
const RESPONSES: [&str; 27] = [
    "/answer/200",
    "/answer/201",
    "/answer/204",
    "/answer/205",
    "/answer/206",
    "/answer/301",
    "/answer/304",
    "/answer/400",
    "/answer/401",
    "/answer/404",
    "/answer/413",
    "/answer/418",
    "/answer/500",
    "/answer/503",
    "/answer/599",
    "/answer/999",
    "/chunked",
    "/trailers",
    "/unannounced-trailers",
    "/folded",
    "/folded-trailer",
    "/until-end",
    "/old",
    "/hints",
    "/fields",
    "/no-reason",
    "/zero",
];

/// Complete requests of other forms.
const OTHERS: [(&str, &str); 16] = [
    ("HTTP/1.0", "GET / HTTP/1.0\r\nHost: w\r\n\r\n"),
    ("HTTP/1.0 without Host", "GET / HTTP/1.0\r\n\r\n"),
    (
        "HTTP/1.0 kept",
        "GET / HTTP/1.0\r\nHost: w\r\nConnection: keep-alive\r\n\r\n",
    ),
    (
        "HTTP/1.0 with chunks",
        "POST / HTTP/1.0\r\nHost: w\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ),
    ("HTTP/1.1 without Host", "GET / HTTP/1.1\r\n\r\n"),
    ("HTTP/1.2", "GET / HTTP/1.2\r\nHost: w\r\n\r\n"),
    ("HTTP/3.0", "GET / HTTP/3.0\r\nHost: w\r\n\r\n"),
    ("http/1.1", "GET / http/1.1\r\nHost: w\r\n\r\n"),
    (
        "an empty line before",
        "\r\nGET / HTTP/1.1\r\nHost: w\r\n\r\n",
    ),
    ("line feeds alone", "GET / HTTP/1.1\nHost: w\n\n"),
    ("two blanks", "GET  / HTTP/1.1\r\nHost: w\r\n\r\n"),
    ("a blank before", " GET / HTTP/1.1\r\nHost: w\r\n\r\n"),
    ("a tunnel", "CONNECT a:1 HTTP/1.1\r\nHost: a:1\r\n\r\n"),
    (
        "Max-Forwards at its end",
        "OPTIONS / HTTP/1.1\r\nHost: w\r\nMax-Forwards: 0\r\n\r\n",
    ),
    (
        "Max-Forwards",
        "OPTIONS / HTTP/1.1\r\nHost: w\r\nMax-Forwards: 2\r\n\r\n",
    ),
    (
        "a bad chunk",
        "POST / HTTP/1.1\r\nHost: w\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
    ),
];

/// Name and text of all requests.
pub(super) fn all() -> Vec<(String, String)> {
    let plain =
        |method: &str, target: &str| format!("{method} {target} HTTP/1.1\r\nHost: w\r\n\r\n");
    let mut cases = Vec::from(OTHERS.map(|(name, request)| (name.to_owned(), request.to_owned())));
    cases.push(("OPTIONS *".to_owned(), plain("OPTIONS", "*")));
    cases.push(("two at once".to_owned(), plain("GET", "/a").repeat(2)));
    cases.extend(TARGETS.map(|target| (format!("target {target}"), plain("GET", target))));
    for method in METHODS {
        for (kind, body) in BODIES {
            let request = format!("{method} / HTTP/1.1\r\nHost: w\r\n{body}");
            cases.push((format!("{method} with {kind}"), request));
        }
        cases.push((format!("{method} plain"), plain(method, "/answer/200")));
    }
    for field in FIELDS {
        let line = if field.is_empty() { "" } else { "\r\n" };
        let request = format!("GET / HTTP/1.1\r\nHost: w\r\n{field}{line}\r\n");
        cases.push((format!("field {}", field.escape_debug()), request));
    }
    for target in RESPONSES {
        for method in ["GET", "HEAD"] {
            cases.push((format!("{method} {target}"), plain(method, target)));
        }
        let request = format!("GET {target} HTTP/1.0\r\nHost: w\r\n\r\n");
        cases.push((format!("HTTP/1.0 {target}"), request));
    }
    cases
}
