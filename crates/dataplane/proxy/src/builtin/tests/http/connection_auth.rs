//! Tests of NTLM and Negotiate, which authenticate a connection and not a request.

use super::*;

fn login(scheme: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: web\r\n{scheme} abc\r\n\r\n")
}

/// Checks that a request arrives on this connection of the endpoint, and responds.
async fn round_trip(client: &mut TcpStream, endpoint: &mut TcpStream, request: &str) {
    send(client, request).await;
    read_head(endpoint).await;
    respond(endpoint, client).await;
}

#[tokio::test]
async fn authenticated_connection_belongs_to_its_client() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    for scheme in [
        "Authorization: NTLM",
        "authorization: negotiate",
        "Proxy-Authorization: NTLM",
    ] {
        let (mut alice, mut of_alice) = (rig.send(&login(scheme)).await, peer.request().await);
        respond(&mut of_alice, &mut alice).await;
        let (mut bob, mut of_bob) = (rig.send(GET).await, peer.request().await);
        respond(&mut of_bob, &mut bob).await;

        // The other connection was used last, and a request that cannot be repeated prefers a new
        // one.
        sleep(Duration::from_millis(150)).await;
        round_trip(&mut alice, &mut of_alice, &post(0, "")).await;

        drop(alice);
        assert_eq!(rest(&mut of_alice).await, "", "{scheme}");
        round_trip(&mut bob, &mut of_bob, GET).await;
    }
}

#[tokio::test]
async fn login_keeps_its_endpoint_until_that_leaves_the_route() {
    let (mut rig, mut first) = Rig::scripted(quick()).await;
    let mut client = rig.send(&login("Authorization: NTLM")).await;
    let mut endpoint = first.request().await;
    respond(&mut endpoint, &mut client).await;

    let other = named("other").await;
    rig.route(&[first.address, other]).await;
    for _ in 0..5 {
        round_trip(&mut client, &mut endpoint, GET).await;
    }
    rig.route(&[other]).await;
    assert_eq!(rest(&mut endpoint).await, "", "an idle one is closed");
    get(&mut client, "other").await;
}

#[tokio::test]
async fn login_of_an_http2_client_lasts_for_one_request() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = streams::client(&rig).await;
    let request = hyper::Request::get("http://web/").header("authorization", "Negotiate abc");
    let (response, _) = streams::start(&mut sender, request, true);
    let _rejected = peer.reject_http2().await;
    let mut endpoint = peer.request().await;
    send(&mut endpoint, OK).await;
    assert_eq!(streams::status(response).await, 200);
    assert_eq!(rest(&mut endpoint).await, "");
}
