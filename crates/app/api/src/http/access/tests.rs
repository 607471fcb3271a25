use net::http_server::ConnectionAddresses;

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
    let readers = match token_reads {
        true => Readers::Host,
        false => Readers::Everybody,
    };
    AccessPolicy::new(AccessRules {
        tokens_rx,
        readers,
        ..AccessRules::open(names())
    })
}

fn names() -> HostNames {
    let own = ["localhost", "web-01", "web-01.local"];
    HostNames {
        own: own.map(str::to_owned).to_vec(),
        listed: vec!["*.example.com".to_owned()],
    }
}

impl AccessPolicy {
    fn decide(&self, client: Option<ConnectionAddresses>, head: &Parts) -> Result<(), AccessError> {
        let mut head = head.clone();
        head.extensions.remove::<ConnectionAddresses>();
        if let Some(client) = client {
            head.extensions.insert(client);
        }
        self.authorize(&head)
    }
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
    use AccessError::{NotLocal, WrongToken};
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
        (Some(TOKEN), proxy, &[], Err(NotLocal)),
        (Some(TOKEN), proxy, &[BEARER], Ok(())),
        (None, elsewhere(), &[BEARER], Err(NotLocal)),
        (Some(TOKEN), loopback(), &[], Ok(())),
        (Some(TOKEN), loopback(), &[wrong], Ok(())),
        (Some(TOKEN), elsewhere(), &[BEARER], Ok(())),
        (Some(TOKEN), elsewhere(), &[lower], Ok(())),
        (Some(TOKEN), None, &[BEARER], Ok(())),
        (Some(TOKEN), elsewhere(), &[], Err(NotLocal)),
        (Some(TOKEN), elsewhere(), &[basic], Err(NotLocal)),
        (Some(TOKEN), elsewhere(), &[wrong], Err(WrongToken)),
    ] {
        for path in [DRAIN, "/api/services/1/drain", "/api/services/1/undrain"] {
            let access = access(token, false);
            let decision = access.decide(client, &head("POST", path, headers));
            assert_eq!(decision, expected, "{token:?} {client:?} {headers:?}");
        }
    }
}

#[test]
fn no_token_is_accepted_before_the_first_is_loaded() {
    let (tokens_tx, tokens_rx) = watch::channel(Arc::new(ApiTokens::default()));
    let access = AccessPolicy::new(AccessRules {
        tokens_rx: Some(tokens_rx),
        ..AccessRules::open(names())
    });
    let drain = || access.decide(elsewhere(), &head("POST", DRAIN, &[BEARER]));
    assert_eq!(drain(), Err(AccessError::WrongToken));
    tokens_tx.send_replace(Arc::new(ApiTokens::from_single_token(TOKEN).unwrap()));
    assert_eq!(drain(), Ok(()));
}

#[test]
fn reads_need_a_token_only_if_configured() {
    let read = |token_reads, client, path, headers: &[_]| {
        access(Some(TOKEN), token_reads).decide(client, &head("GET", path, headers))
    };
    let documents = ["/api/state.json", "/watch", "/metrics", "/api/v2/routes"];
    for path in documents {
        assert_eq!(read(false, elsewhere(), path, &[]), Ok(()), "{path}");
        let decision = read(true, elsewhere(), path, &[]);
        assert_eq!(decision, Err(AccessError::NotLocal), "{path}");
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
            let decision = access.decide(loopback(), &head(method, path, &named));
            assert_eq!(decision, expected, "{host} {method} {path}");
        }
        // The endpoints inherited from Go Sidecar do not require a valid `Host`.
        let decision = access.decide(loopback(), &head("GET", "/api/state.json", &named));
        assert_eq!(decision, Ok(()), "{host}");
        // A foreign web page has no token, so a token makes any `Host` acceptable.
        let named = [named[0], BEARER];
        let decision = access.decide(loopback(), &head("GET", "/api/v2/routes", &named));
        assert_eq!(decision, Ok(()), "{host}");
    }
    let twice = [("host", "web-01"), ("host", "evil.example")];
    let decision = access.decide(loopback(), &head("POST", DRAIN, &twice));
    assert!(matches!(decision, Err(AccessError::Misdirected(_))));
}

#[test]
fn cross_origin_changes_are_rejected_despite_a_token() {
    let (access, host) = (access(Some(TOKEN), false), ("host", "web-01:7777"));
    let drain = |headers: &[_]| access.decide(loopback(), &head("POST", DRAIN, headers));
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
    use AccessError::{Misdirected, NotInCluster, NotLocal, WrongToken};
    let check = |refusal: AccessError, fragments: &[&str]| {
        let message = refusal.message(Client::Hidden, "web-01.local", true);
        let has_all = fragments.iter().all(|fragment| message.contains(fragment));
        assert!(has_all && !message.contains("0123"), "{message}");
    };
    let names = ["\"evil.example\"", "web-01.local", "SIDECAR_API_HOSTS"];
    check(Misdirected("evil.example".to_owned()), &names);
    check(NotLocal, &["127.0.0.1", "SIDECAR_API_TOKEN_FILE"]);
    check(NotLocal, &["Authorization: Bearer"]);
    check(NotInCluster, &["SIDECAR_API_TOKEN_READS=false", "Bearer"]);
    check(WrongToken, &["SIDECAR_API_TOKEN_FILE"]);
}

#[test]
fn visitor_of_a_reverse_proxy_is_no_operator() {
    let access = access(Some(TOKEN), false);
    let mut old = head("POST", DRAIN, &[]);
    old.version = axum::http::Version::HTTP_10;
    let mut of_web_server = head("POST", DRAIN, &[]);
    of_web_server.extensions.insert(WebServerAccount);
    let with = |name| head("POST", DRAIN, &[(name, "192.0.2.1")]);
    let marked = ["forwarded", "x-forwarded-for", "x-real-ip", "via"].map(with);
    for mut request in marked.into_iter().chain([old, of_web_server]) {
        assert_eq!(access.authorize(&request), Err(AccessError::NotLocal));
        assert_eq!(access.audience_of(&request), ClientTrustLevel::Anonymous);
        let token = HeaderValue::from_static(BEARER.1);
        request.headers.insert(header::AUTHORIZATION, token);
        assert_eq!(access.authorize(&request), Ok(()));
    }
    assert_eq!(access.authorize(&with("x-other")), Ok(()));
}

#[test]
fn web_server_account_reads_unless_it_forwards() {
    let access = access(Some(TOKEN), true);
    for (headers, expected) in [(&[][..], true), (&[("via", "1.1 nginx")], false)] {
        let mut request = head("GET", "/metrics", headers);
        request.extensions.insert(WebServerAccount);
        assert_eq!(access.authorize(&request).is_ok(), expected);
    }
}

#[test]
fn closed_host_checks_the_host_header_wherever_a_browser_may_ask() {
    let access = AccessPolicy::new(AccessRules {
        is_closed: true,
        ..AccessRules::open(names())
    });
    let (host, language) = (("host", "evil.example"), ("accept-language", "*"));
    let node = [host, language, ("sec-fetch-mode", "cors")];
    for (client, path, headers, is_accepted) in [
        (loopback(), "/api/state.json", &[host][..], false),
        (
            loopback(),
            "/api/state.json",
            &[("host", "localhost")],
            true,
        ),
        (loopback(), "/metrics", &[host], true),
        (loopback(), "/metrics", &[host, language], false),
        (loopback(), "/ready", &[host, language], true),
        (elsewhere(), "/watch", &[host], true),
        (elsewhere(), "/watch", &[host, language], false),
        (elsewhere(), "/watch", &node, true),
    ] {
        let decision = access.decide(client, &head("GET", path, headers));
        assert_eq!(
            decision.is_ok(),
            is_accepted,
            "{client:?} {path} {headers:?}"
        );
    }
}
