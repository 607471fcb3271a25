use super::*;
use crate::http::tests::head;

const TOKEN: &str = "0123456789abcdef0123";

fn client(peer: &str, local: &str) -> Option<ConnectionAddresses> {
    Some(ConnectionAddresses {
        peer: peer.parse().unwrap(),
        local: local.parse().unwrap(),
    })
}

fn loopback() -> Option<ConnectionAddresses> {
    client("127.0.0.1:50000", "127.0.0.1:7777")
}

fn elsewhere() -> Option<ConnectionAddresses> {
    client("10.0.0.2:50000", "10.0.0.1:7777")
}

fn access(token: Option<&str>, token_reads: bool) -> AccessPolicy {
    let tokens_rx =
        token.map(|token| watch::channel(Arc::new(ApiTokens::from_single_token(token).unwrap())).1);
    let names = ["localhost", "web-01", "web-01.local", "*.example.com"];
    AccessPolicy::new(tokens_rx, token_reads, names.map(str::to_owned).to_vec())
}

const BEARER: (&str, &str) = ("authorization", "Bearer 0123456789abcdef0123");
const DRAIN: &str = "/api/v2/instances/1/drain";

#[test]
fn changes_require_a_local_client_or_a_token() {
    let lower = ("authorization", "bearer  0123456789abcdef0123 ");
    let wrong = ("authorization", "Bearer 0123456789abcdef0124");
    let basic = ("authorization", "Basic 0123456789abcdef0123");
    let own = client("10.0.0.1:50000", "10.0.0.1:7777");
    let mapped = client("[::ffff:10.0.0.1]:50000", "[::ffff:10.0.0.1]:7777");
    let loopback6 = client("[::1]:50000", "[::1]:7777");
    let mapped_loopback = client("[::ffff:127.0.0.1]:50000", "[::ffff:127.0.0.1]:7777");
    let neighbour6 = client("[fd00::2]:50000", "[fd00::1]:7777");
    let proxy = client("127.0.0.1:50000", "127.168.31.10:7777");
    let mapped_proxy = client("[::ffff:127.0.0.1]:50000", "[::ffff:127.168.31.10]:7777");
    use AccessError::{NoToken, NotLocal, WrongToken};
    for (token, client, headers, expected) in [
        (None, loopback(), &[][..], Ok(())),
        (None, loopback6, &[], Ok(())),
        (None, mapped_loopback, &[], Ok(())),
        (None, own, &[], Ok(())),
        (None, mapped, &[], Ok(())),
        (None, elsewhere(), &[], Err(NotLocal)),
        (None, neighbour6, &[], Err(NotLocal)),
        (None, None, &[], Err(NotLocal)),
        (None, proxy, &[], Err(NotLocal)),
        (None, mapped_proxy, &[], Err(NotLocal)),
        (Some(TOKEN), proxy, &[], Err(NoToken)),
        (Some(TOKEN), proxy, &[BEARER], Ok(())),
        (None, elsewhere(), &[BEARER], Err(NotLocal)),
        (Some(TOKEN), loopback(), &[], Ok(())),
        (Some(TOKEN), loopback(), &[wrong], Ok(())),
        (Some(TOKEN), elsewhere(), &[BEARER], Ok(())),
        (Some(TOKEN), elsewhere(), &[lower], Ok(())),
        (Some(TOKEN), None, &[BEARER], Ok(())),
        (Some(TOKEN), elsewhere(), &[], Err(NoToken)),
        (Some(TOKEN), elsewhere(), &[basic], Err(NoToken)),
        (Some(TOKEN), elsewhere(), &[wrong], Err(WrongToken)),
    ] {
        for path in [DRAIN, "/api/services/1/drain", "/api/services/1/undrain"] {
            let access = access(token, false);
            let decision = access.authorize(client, &head("POST", path, headers));
            assert_eq!(decision, expected, "{token:?} {client:?} {headers:?}");
        }
    }
}

#[test]
fn no_token_is_accepted_before_the_first_is_loaded() {
    let (tokens_tx, tokens_rx) = watch::channel(Arc::new(ApiTokens::default()));
    let access = AccessPolicy::new(Some(tokens_rx), false, vec![]);
    let drain = || access.authorize(elsewhere(), &head("POST", DRAIN, &[BEARER]));
    assert_eq!(drain(), Err(AccessError::WrongToken));
    tokens_tx.send_replace(Arc::new(ApiTokens::from_single_token(TOKEN).unwrap()));
    assert_eq!(drain(), Ok(()));
}

#[test]
fn reads_need_a_token_only_if_configured() {
    let read = |token_reads, client, path, headers: &[_]| {
        access(Some(TOKEN), token_reads).authorize(client, &head("GET", path, headers))
    };
    let documents = ["/api/state.json", "/watch", "/metrics", "/api/v2/routes"];
    for path in documents {
        assert_eq!(read(false, elsewhere(), path, &[]), Ok(()), "{path}");
        let decision = read(true, elsewhere(), path, &[]);
        assert_eq!(decision, Err(AccessError::NoToken), "{path}");
        assert_eq!(read(true, elsewhere(), path, &[BEARER]), Ok(()), "{path}");
        assert_eq!(read(true, loopback(), path, &[]), Ok(()), "{path}");
    }
    for path in ["/health", "/ready", "/ui/", "/ui/main.js"] {
        assert_eq!(read(true, elsewhere(), path, &[]), Ok(()), "{path}");
    }
}

#[test]
fn page_is_accepted_only_under_own_host_names() {
    let access = access(Some(TOKEN), false);
    for (host, is_own_name) in [
        ("web-01", true),
        ("WEB-01:7777", true),
        ("web-01.", true),
        ("web-01.local:7777", true),
        ("localhost:7777", true),
        ("10.9.8.7:7777", true),
        ("10.9.8.7", true),
        ("[fd00::1]:7777", true),
        ("[::1]", true),
        ("a.example.com", true),
        ("example.com", false),
        ("evil.example", false),
        ("web-01.evil.example:7777", false),
        ("localhost.evil.example", false),
        ("aexample.com", false),
        ("web-01:7777:evil", false),
        ("[evil.example]:7777", false),
        ("[::1]evil.example", false),
        ("127.0.0.1.evil.example", false),
        ("evil.example@127.0.0.1", false),
        (":7777", false),
        ("", false),
    ] {
        let misdirected = Err(AccessError::Misdirected(host.to_owned()));
        let expected = if is_own_name { Ok(()) } else { misdirected };
        let named = [("host", host)];
        for (method, path) in [
            ("POST", DRAIN),
            ("GET", "/api/v2/routes"),
            ("GET", "/ui/"),
            ("HEAD", "/ui"),
        ] {
            let decision = access.authorize(loopback(), &head(method, path, &named));
            assert_eq!(decision, expected, "{host} {method} {path}");
        }
        // The endpoints inherited from Go Sidecar do not require a valid `Host`.
        let decision = access.authorize(loopback(), &head("GET", "/api/state.json", &named));
        assert_eq!(decision, Ok(()), "{host}");
        // A foreign web page has no token, so a token makes any `Host` acceptable.
        let named = [named[0], BEARER];
        let decision = access.authorize(loopback(), &head("GET", "/api/v2/routes", &named));
        assert_eq!(decision, Ok(()), "{host}");
    }
    let twice = [("host", "web-01"), ("host", "evil.example")];
    let decision = access.authorize(loopback(), &head("POST", DRAIN, &twice));
    assert!(matches!(decision, Err(AccessError::Misdirected(_))));
}

#[test]
fn cross_origin_changes_are_rejected_despite_a_token() {
    let (access, host) = (access(Some(TOKEN), false), ("host", "web-01:7777"));
    let drain = |headers: &[_]| access.authorize(loopback(), &head("POST", DRAIN, headers));
    for origin in [
        "http://evil.example",
        "http://web-01:80",
        "null",
        "http://web-01.evil:7777",
    ] {
        let decision = drain(&[host, ("origin", origin), BEARER]);
        assert_eq!(decision, Err(AccessError::Origin), "{origin}");
    }
    let own = ("origin", "http://WEB-01:7777");
    assert_eq!(drain(&[own]), Err(AccessError::Origin));
    assert_eq!((drain(&[host]), drain(&[host, own])), (Ok(()), Ok(())));
}

#[test]
fn rejections_name_the_remedy() {
    use AccessError::{Misdirected, NoToken, NotLocal, WrongToken};
    let access = access(Some(TOKEN), false);
    let check = |refusal, fragments: &[&str]| {
        let message = access.rejection_message(&refusal, elsewhere());
        let has_all = fragments.iter().all(|fragment| message.contains(fragment));
        assert!(has_all && !message.contains("0123"), "{message}");
    };
    let names = ["\"evil.example\"", "web-01.local", "SIDECAR_API_HOSTS"];
    check(Misdirected("evil.example".to_owned()), &names);
    check(NotLocal, &["127.0.0.1", "SIDECAR_API_TOKEN_FILE"]);
    check(NotLocal, &["Authorization: Bearer"]);
    check(NoToken, &["SIDECAR_API_TOKEN", "127.0.0.1"]);
    check(WrongToken, &["SIDECAR_API_TOKEN_FILE"]);
}

const THIS_HOST: Option<ConnectionAddresses> = {
    let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7777);
    Some(ConnectionAddresses {
        peer: address,
        local: address,
    })
};

fn command_with(path: &str, header: &str) -> Parts {
    let request = axum::http::Request::post(path).header(header, "192.0.2.1");
    request.body(()).unwrap().into_parts().0
}

#[test]
fn forwarded_request_needs_a_token_for_homes_and_locks_only() {
    let access = AccessPolicy::new(None, false, Vec::new());
    let outcome = |path, header| access.authorize(THIS_HOST, &command_with(path, header));
    for header in ["Forwarded", "X-Forwarded-For"] {
        for path in [
            "/api/v2/homes/db",
            "/api/v2/homes/db/forget",
            "/api/v2/turns/db/take",
            "/api/v2/holds/db/take",
        ] {
            assert_eq!(outcome(path, header), Err(AccessError::Forwarded));
            assert_eq!(outcome(path, "X-Other"), Ok(()));
        }
        assert_eq!(outcome("/api/v2/host/drain", header), Ok(()));
    }
}

#[test]
fn forwarded_request_that_counts_as_local_is_a_problem_for_a_while() {
    let (access, start) = (AccessPolicy::new(None, false, Vec::new()), Instant::now());
    let has_problem_after = |client, header, now| {
        access.update_reverse_proxy_warning(client, &command_with("/", header).headers, now);
        sys::lock(&access.forwarded).is_some()
    };
    assert!(!has_problem_after(None, "Forwarded", start));
    assert!(has_problem_after(THIS_HOST, "Forwarded", start));
    assert!(has_problem_after(
        THIS_HOST,
        "X-Other",
        start + REVERSE_PROXY_WARNING_TTL
    ));
    assert!(!has_problem_after(
        THIS_HOST,
        "X-Other",
        start + 2 * REVERSE_PROXY_WARNING_TTL
    ));
}
