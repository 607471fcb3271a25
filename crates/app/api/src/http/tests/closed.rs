//! Tests of a closed host.

use super::*;
use crate::api_tokens::ApiTokens;

const TOKEN: &str = "0123456789abcdef0123";
const BEARER: (&str, &str) = ("authorization", "Bearer 0123456789abcdef0123");
const OWN: &str = "203.0.113.1";
const MEMBER: &str = "203.0.113.2";
const STRANGER: &str = "203.0.113.9";
const OVERVIEW: &str = "/api/v2/overview";

fn host(token: Option<&str>, is_closed: bool) -> (Arc<RequestHandler>, Agent) {
    let (mut api, agent) = api(empty());
    let tokens_rx =
        token.map(|token| watch::channel(Arc::new(ApiTokens::from_single_token(token).unwrap())).1);
    api.access = Arc::new(AccessPolicy::new(AccessRules {
        tokens_rx,
        readers: match is_closed {
            true => Readers::Cluster,
            false => Readers::Everybody,
        },
        is_in_cluster: Box::new(|client| client.ip().to_string() == MEMBER),
        is_closed,
        names: HostNames {
            own: vec!["web-01".to_owned()],
            listed: vec!["*.team.example".to_owned()],
        },
    }));
    let handler = RequestHandler::new(api, WATCHERS, CancellationToken::new());
    (Arc::new(handler), agent)
}

fn client(peer: &str, local: &str) -> ConnectionAddresses {
    let [peer, local] =
        [peer, local].map(|ip| std::net::SocketAddr::new(ip.parse().unwrap(), 7777));
    ConnectionAddresses { peer, local }
}

fn request(client: ConnectionAddresses, path: &str, headers: &[(&str, &str)]) -> Parts {
    let mut head = head("GET", path, headers);
    head.extensions.insert(client);
    head
}

#[tokio::test]
async fn clients_outside_the_cluster_need_the_token() {
    let (open, closed) = (host(Some(TOKEN), false), host(Some(TOKEN), true));
    for (peer, local, closed_status) in [
        (STRANGER, OWN, 403),
        // Behind NAT.
        (STRANGER, "10.0.0.1", 403),
        ("::ffff:203.0.113.9", "::ffff:203.0.113.1", 403),
        ("2001:db8::9", "2001:db8::1", 403),
        // Through a data plane.
        ("127.0.0.1", "127.168.31.10", 403),
        (OWN, OWN, 200),
        ("127.0.0.1", "127.0.0.1", 200),
        (MEMBER, OWN, 200),
        ("100.101.102.103", "100.64.0.1", 403),
        ("::ffff:10.0.0.2", "::ffff:10.0.0.1", 403),
        ("fd00::2", "fd00::1", 403),
    ] {
        for (is_closed, headers, expected) in [
            (false, &[][..], 200),
            (true, &[], closed_status),
            (true, &[BEARER], 200),
        ] {
            let (handler, _) = if is_closed { &closed } else { &open };
            let reply = handler
                .send(request(client(peer, local), OVERVIEW, headers))
                .await;
            assert_eq!(
                reply.status, expected,
                "{peer} {local} {is_closed} {headers:?}"
            );
        }
    }
    assert_eq!(closed.0.document(OVERVIEW).await["closed_to_public"], true);
    assert_eq!(closed.0.document(OVERVIEW).await["network"], "closed");
    assert_eq!(open.0.document(OVERVIEW).await["network"], "open");
    let forwarded = request(client(MEMBER, OWN), OVERVIEW, &[("via", "1.1 proxy")]);
    closed
        .0
        .send(forwarded)
        .await
        .assert_error(403, "reverse proxy");
}

#[tokio::test]
async fn only_pages_of_listed_sites_read() {
    let (open, closed) = (host(Some(TOKEN), false), host(Some(TOKEN), true));
    let listed = "https://board.team.example:8443";
    for path in ["/api/state.json", "/api/services.json", "/api/v2/routes"] {
        let ask = |origin| request(client(OWN, OWN), path, &[("origin", origin), BEARER]);
        for origin in [
            "http://evil.example",
            "http://web-01:8080",
            "http://10.0.0.9",
            "null",
        ] {
            let reply = closed.0.send(ask(origin)).await;
            reply.assert_error(403, "SIDECAR_API_HOSTS");
            assert_eq!(reply.header("access-control-allow-origin"), "");
            let reply = open.0.send(ask(origin)).await;
            assert_eq!(reply.header("access-control-allow-origin"), "*");
        }
        let reply = closed.0.send(ask(listed)).await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.header("access-control-allow-origin"), listed);
        // A browser may keep this response, and hand it to a page later.
        let reply = closed.0.send(request(client(OWN, OWN), path, &[])).await;
        assert_eq!(reply.header("access-control-allow-origin"), "");
    }
}

#[tokio::test]
async fn public_client_gets_only_probes_and_the_files_of_the_page() {
    let (handler, _agent) = host(Some(TOKEN), true);
    let description = handler.document("/api/v2/openapi.json").await;
    let mut open = Vec::new();
    for (template, operations) in description["paths"].as_object().unwrap() {
        let path = template.replace(['{', '}'], "");
        let response = handler
            .handle(&request(client(STRANGER, OWN), &path, &[]))
            .await;
        if !operations["get"].is_null() && response.status() != 403 {
            open.push(path);
        }
    }
    open.sort();
    assert_eq!(open, ["/", "/health", "/ready", "/ui/", "/ui/index.html"]);
    let script = handler
        .send(request(client(STRANGER, OWN), "/ui/main.js", &[]))
        .await;
    assert_eq!(script.status, 200);
}

#[tokio::test]
async fn refusal_names_the_remedy_and_not_the_host() {
    let wrong = ("authorization", "Bearer another-token-0123456789");
    for (token, headers, status, fragment, challenge) in [
        (None, &[][..], 403, "SIDECAR_API_TOKEN_READS=false", ""),
        (None, &[BEARER], 403, "set a token in SIDECAR_API_TOKEN", ""),
        (
            Some(TOKEN),
            &[],
            403,
            "SIDECAR_API_TOKEN_READS=false",
            "Bearer",
        ),
        (
            Some(TOKEN),
            &[wrong],
            403,
            "not one of this agent's",
            "Bearer",
        ),
        (None, &[("host", "other.example")], 421, "API_HOSTS", ""),
    ] {
        let (handler, _agent) = host(token, true);
        let reply = handler
            .send(request(client(STRANGER, OWN), OVERVIEW, headers))
            .await;
        reply.assert_error(status, fragment);
        assert_eq!(reply.header("www-authenticate"), challenge);
        assert!(!reply.text().contains("web-01"), "{}", reply.text());
    }
}
