//! Tests of the authentication. Those of streams are in `builtin::tests::tunnels`.

use tokio::net::{TcpListener, TcpStream};

use super::*;

fn keyring(gossip_keys: &[&str]) -> Keyring {
    let keys = gossip_keys.iter().map(|key| derive_key(key.as_bytes()));
    Keyring::new(&Vec::from_iter(keys)).unwrap()
}

/// Returns whether the client and the server complete the handshake.
async fn handshake(client: rustls::Connection, server: &Keyring) -> (bool, bool) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let near = TcpStream::connect(address).await.unwrap();
    let (far, peer) = listener.accept().await.unwrap();
    let (client, server) = tokio::join!(
        Channel::establish(near, client, address),
        Channel::establish(far, server.server().unwrap(), peer)
    );
    (client.is_ok(), server.is_ok())
}

#[tokio::test]
async fn handshake_succeeds_only_with_a_common_key() {
    let (client, server) = (keyring(&["next", "current"]), keyring(&["old", "current"]));
    let mut outcomes = Vec::new();
    for client in client.clients() {
        outcomes.push(handshake(client.unwrap(), &server).await);
    }
    assert_eq!(outcomes, [(false, false), (true, true)]);
}

#[tokio::test]
async fn server_rejects_a_client_without_a_private_key() {
    let (cluster, stranger) = (keyring(&["cluster"]), keyring(&["stranger"]));
    for (own, presented, is_accepted) in [
        (&cluster, &cluster, true),
        (&stranger, &stranger, false),
        (&stranger, &cluster, false),
    ] {
        let (_, has_accepted) = handshake(cluster.impostor(own, presented), &cluster).await;
        assert_eq!(has_accepted, is_accepted);
    }
}

/// Hosts of different versions must agree on it.
#[test]
fn key_is_hkdf_sha256_of_the_gossip_key() {
    assert_eq!(
        derive_key(b"0123456789abcdef").0[..8],
        [166, 102, 163, 97, 232, 100, 142, 245]
    );
}
