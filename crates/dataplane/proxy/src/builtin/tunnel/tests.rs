//! Tests of the authentication. Those of streams are in `builtin::tests::tunnels`.

use catalog::TunnelKey;
use net::host_key::{KeyPair, derive_gossip_proof_key};
use tokio::net::{TcpListener, TcpStream};

use super::{tls_channel::PeerIdentity, *};

/// A host without a `host_key` is like one of version 0.3.0.
fn keyring(gossip_keys: &[&str], host_key: Option<u8>) -> Keyring {
    let keys = gossip_keys
        .iter()
        .map(|key| derive_gossip_proof_key(key.as_bytes()));
    let host_key = host_key.map(|fill| TunnelKey([fill; 32]));
    Keyring::new(&Vec::from_iter(keys), host_key.as_ref()).unwrap()
}

fn host_pair(fill: u8) -> KeyPair {
    KeyPair::new(&TunnelKey([fill; 32]))
}

fn shared_pair(gossip_key: &str) -> KeyPair {
    KeyPair::new(&derive_gossip_proof_key(gossip_key.as_bytes()))
}

/// Returns the identities that the client and the server see; `None` for a side whose handshake
/// fails.
async fn handshake(client: rustls::Connection, server: &Keyring) -> [Option<PeerIdentity>; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let near = TcpStream::connect(address).await.unwrap();
    let (far, peer) = listener.accept().await.unwrap();
    let (client, server) = tokio::join!(
        TlsChannel::establish(near, client, address),
        TlsChannel::establish(far, server.new_server_connection().unwrap(), peer)
    );
    [client, server].map(|side| Some(lock(&side.ok()?.peer).identity.clone()))
}

#[tokio::test]
async fn peer_without_a_host_key_needs_the_pair_of_a_common_key() {
    let common = shared_pair("current").fingerprint;
    for (client_key, server_key) in [(None, None), (Some(1), None), (None, Some(2))] {
        let client = keyring(&["next", "current"], client_key);
        let server = keyring(&["old", "current"], server_key);
        let mut outcomes = Vec::new();
        for client in client.new_client_connections() {
            let sides = handshake(client.unwrap(), &server).await;
            outcomes
                .push(sides.map(
                    |side| matches!(side, Some(PeerIdentity::Shared(pair)) if pair == common),
                ));
        }
        assert_eq!(outcomes, [[false, false], [true, true]]);
    }
}

#[tokio::test]
async fn hosts_with_host_keys_prove_those() {
    let client = keyring(&["key"], Some(1))
        .new_client_connections()
        .next()
        .unwrap();
    let sides = handshake(client.unwrap(), &keyring(&["key"], Some(2))).await;
    let proved = sides.map(|side| match side {
        Some(PeerIdentity::Unproven(host)) => host,
        other => panic!("{other:?}"),
    });
    assert_eq!(proved, [2, 1].map(|fill| host_pair(fill).fingerprint));
}

#[tokio::test]
async fn server_rejects_a_client_without_a_private_key() {
    let (member, stranger) = (shared_pair("cluster"), shared_pair("stranger"));
    let cluster = keyring(&["cluster"], None);
    for (own, presented, is_accepted) in [
        (&member, &member, true),
        (&stranger, &stranger, false),
        (&stranger, &member, false),
    ] {
        let [_, seen] = handshake(cluster.impostor_client(own, presented), &cluster).await;
        let is_valid =
            matches!(seen, Some(PeerIdentity::Shared(pair)) if cluster.has_shared_key(pair));
        assert_eq!(is_valid, is_accepted);
    }
    let cluster = keyring(&["cluster"], Some(1));
    let [_, seen] = handshake(
        cluster.impostor_client(&host_pair(3), &host_pair(2)),
        &cluster,
    )
    .await;
    assert!(seen.is_none(), "{seen:?}");
}
