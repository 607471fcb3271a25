//! Tests of a host that is closed to clients with public addresses.

use super::*;
use crate::api_tokens::Tokens;

const TOKEN: &str = "0123456789abcdef0123";
const BEARER: (&str, &str) = ("authorization", "Bearer 0123456789abcdef0123");
const OWN: &str = "203.0.113.1";
const STRANGER: &str = "203.0.113.9";
const OVERVIEW: &str = "/api/v2/overview";

/// A host that is open until the sender closes it.
fn host(token: Option<&str>) -> (Arc<RequestHandler>, watch::Sender<bool>, Agent) {
    let ((mut api, agent), (closed_tx, closed_rx)) = (api(empty()), watch::channel(false));
    let tokens_rx = token.map(|token| watch::channel(Arc::new(Tokens::one(token).unwrap())).1);
    let access = Access::new(tokens_rx, false, vec!["web-01".to_owned()]);
    api.access = Arc::new(access.with_closed_to_public(closed_rx));
    let handler = RequestHandler::new(api, WATCHERS, CancellationToken::new());
    (Arc::new(handler), closed_tx, agent)
}

fn client(peer: &str, local: &str) -> ClientAddresses {
    let [peer, local] =
        [peer, local].map(|ip| std::net::SocketAddr::new(ip.parse().unwrap(), 7777));
    ClientAddresses { peer, local }
}

fn request(client: ClientAddresses, path: &str, headers: &[(&str, &str)]) -> Parts {
    let mut head = head("GET", path, headers);
    head.extensions.insert(client);
    head
}

#[tokio::test]
async fn only_clients_that_may_be_public_need_the_token() {
    let (handler, closed_tx, _agent) = host(Some(TOKEN));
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
        ("172.17.0.2", OWN, 200),
        ("100.101.102.103", "100.64.0.1", 200),
        ("::ffff:10.0.0.2", "::ffff:10.0.0.1", 200),
        ("fd00::2", "fd00::1", 200),
    ] {
        for (is_closed, headers, expected) in [
            (false, &[][..], 200),
            (true, &[], closed_status),
            (true, &[BEARER], 200),
        ] {
            closed_tx.send_replace(is_closed);
            let reply = handler
                .send(request(client(peer, local), OVERVIEW, headers))
                .await;
            assert_eq!(
                reply.status, expected,
                "{peer} {local} {is_closed} {headers:?}"
            );
        }
    }
    assert_eq!(handler.document(OVERVIEW).await["closed_to_public"], true);
}

#[tokio::test]
async fn public_client_gets_only_probes_and_the_files_of_the_page() {
    let (handler, closed_tx, _agent) = host(Some(TOKEN));
    closed_tx.send_replace(true);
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
        (
            None,
            &[][..],
            403,
            "restart it with one in SIDECAR_API_TOKEN",
            "",
        ),
        (None, &[BEARER], 403, "this agent has none", ""),
        (
            Some(TOKEN),
            &[],
            403,
            "public addresses need a token",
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
        let (handler, closed_tx, _agent) = host(token);
        closed_tx.send_replace(true);
        let reply = handler
            .send(request(client(STRANGER, OWN), OVERVIEW, headers))
            .await;
        reply.assert_error(status, fragment);
        assert_eq!(reply.header("www-authenticate"), challenge);
        assert!(!reply.text().contains("web-01"), "{}", reply.text());
    }
}

#[tokio::test(start_paused = true)]
async fn closing_ends_the_open_streams_of_public_clients() {
    let (handler, closed_tx, _agent) = host(Some(TOKEN));
    let follow = async |peer, header: &str| {
        let (mut near, far) = tokio::io::duplex(1 << 16);
        let (client, stop) = (Some(client(peer, OWN)), CancellationToken::new());
        let task = tokio::spawn(connection::serve(far, client, handler.clone(), None, stop));
        let request = format!("GET /api/v2/events HTTP/1.1\r\n{header}\r\n");
        near.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        near.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        (near, task)
    };
    let (public, private) = (follow(STRANGER, "").await, follow("10.0.0.2", "").await);
    closed_tx.send_replace(true);
    let patience = Duration::from_secs(1);
    timeout(patience, public.1).await.unwrap().unwrap();

    // Neither the same value again nor the end of its sender ends a stream.
    let with_token = follow(STRANGER, &format!("Authorization: Bearer {TOKEN}\r\n")).await;
    closed_tx.send_replace(true);
    drop(closed_tx);
    assert!(timeout(patience, private.1).await.is_err());
    assert!(timeout(patience, with_token.1).await.is_err());
}
