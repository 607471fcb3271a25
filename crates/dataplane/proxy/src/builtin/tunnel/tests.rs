//! Tests of the authentication. Those of streams are in `builtin::tests::tunnels`.

use catalog::TunnelKey;
use net::host_key::{KeyPair, derive_gossip_proof_key};
use tokio::net::{TcpListener, TcpStream};

use super::{tls_channel::PeerIdentity, *};

fn keyring(host: KeyPair) -> Keyring {
    Keyring::new(&[derive_gossip_proof_key(b"key")], host).unwrap()
}

fn host_pair(fill: u8) -> KeyPair {
    KeyPair::new(&TunnelKey([fill; 32]))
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
async fn hosts_prove_their_host_keys() {
    let client = keyring(host_pair(1)).new_client_connection().unwrap();
    let sides = handshake(client, &keyring(host_pair(2))).await;
    let proved = sides.map(|side| match side {
        Some(PeerIdentity::Unproven(host)) => host,
        other => panic!("{other:?}"),
    });
    assert_eq!(proved, [2, 1].map(|fill| host_pair(fill).fingerprint));
}

#[tokio::test]
async fn server_rejects_a_client_without_a_private_key() {
    let mut impostor = host_pair(3);
    let presented = host_pair(2).certified.cert.clone();
    impostor.certified =
        rustls::sign::CertifiedKey::new(presented, impostor.certified.key.clone()).into();
    let client = keyring(impostor).new_client_connection().unwrap();
    let [_, seen] = handshake(client, &keyring(host_pair(1))).await;
    assert!(seen.is_none(), "{seen:?}");
}
