//! TLS connections between agents on their gossip ports. Both sides authenticate with their host
//! keys. Each message is a four-byte length followed by JSON, and each side starts with a
//! [`Hello`].

use std::{io, net::SocketAddr, sync::Arc};

use catalog::{Fingerprint, TunnelKey};
use memberlist::{APP_CONNECTION_FIRST_BYTE, KeysInUse};
use net::{
    handshake_packets::HandshakeStream,
    host_key::{GossipKeyProof, KeyPair, client_config, peer_fingerprint, server_config},
};
use rustls::{
    client::AlwaysResolvesClientRawPublicKeys, pki_types::ServerName,
    server::AlwaysResolvesServerRawPublicKeys,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use zeroize::Zeroizing;

use crate::{
    roster::Id,
    token::InvitationSecret,
    trust::{PeerCredentials, TrustRejection},
};

/// Name and version of the protocol, for ALPN.
const ALPN_PROTOCOL: &[u8] = b"sidecar-call/1";
/// Maximum length of a hello message. Small, because any untrusted machine may send one.
const HELLO_BYTES_MAX: usize = 8 << 10;
/// Maximum length of a message from a trusted peer.
const TRUSTED_MESSAGE_BYTES_MAX: usize = 32 << 20;

/// This host's identity and TLS configuration for peer connections.
#[derive(Clone, derive_more::Debug)]
#[debug("HostIdentity({:?}, {})", self.name, self.fingerprint)]
pub struct HostIdentity {
    /// Name of this host.
    pub name: String,
    /// Fingerprint of this host's key pair.
    pub fingerprint: Fingerprint,
    /// Name and gossip label of this host's cluster.
    pub(crate) cluster: (String, String),
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

/// The first message that each side sends. It contains no secret, except for an invitation, which
/// is only sent to its inviter.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Hello {
    pub(crate) name: String,
    pub(crate) cluster: (String, String),
    pub(crate) passes: Vec<GossipKeyProof>,
    /// Digest of the sender's expulsions; `None` to always request the whole roster.
    pub(crate) expulsions: Option<Id>,
    /// The secret of an invitation. Sent only by a client that redeems it for the gossip keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) invitation: Option<InvitationSecret>,
    /// The client's gossip address. Sent only when it [tests a join line](crate::join::trial_join).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) candidate: Option<SocketAddr>,
    /// The purpose of the connection. Sent only by a guest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) guest: Option<GuestConnectPurpose>,
    /// Whether the client is detached: members cannot reach it, and so may consider it offline.
    /// Such a client connects on its own after each key change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_detached: bool,
    /// Why the server rejects the client, if it does. The connection is then closed.
    #[serde(rename = "refusal", skip_serializing_if = "Option::is_none")]
    pub(crate) rejection: Option<TrustRejection>,
    /// The server's encryption settings. Sent only by a server with operator-managed keys, which
    /// then closes the connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) own_keys: Option<GossipEncryptionFlags>,
}

/// Why a guest connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestConnectPurpose {
    /// The guest subscribes to the catalog and its changes.
    Follow,
    /// The guest only tests whether this host is reachable. The connection closes after the
    /// hello messages.
    Probe,
}

/// Whether a host enforces gossip encryption in each direction.
#[derive(Serialize, Deserialize)]
pub(crate) struct GossipEncryptionFlags {
    /// Whether the host rejects plain text.
    pub(crate) incoming: bool,
    /// Whether the host encrypts outgoing gossip.
    pub(crate) outgoing: bool,
}

impl GossipEncryptionFlags {
    pub(crate) fn from_keys(keys: &KeysInUse) -> Self {
        Self {
            incoming: keys.verify_incoming,
            outgoing: keys.verify_outgoing,
        }
    }
}

/// An established TLS connection to another agent or a guest.
#[derive(derive_more::Debug)]
#[debug("PeerConnection({})", self.peer)]
pub struct PeerConnection {
    tls: TlsStream<HandshakeStream>,
    /// Fingerprint of the key that the peer authenticated with.
    pub peer: Fingerprint,
    partial: PartialMessage,
}

/// A partially received message.
#[derive(Default)]
struct PartialMessage {
    length: [u8; 4],
    json: Zeroizing<Vec<u8>>,
    /// Number of bytes received so far, across `length` and `json`.
    filled: usize,
}

impl HostIdentity {
    /// Creates the identity from the `seed` of the host's key pair, and its cluster's name and
    /// gossip label.
    ///
    /// # Errors
    /// If the TLS library rejects a setting.
    pub fn new(name: &str, seed: &TunnelKey, cluster: &str, label: &str) -> io::Result<Self> {
        let pair = KeyPair::new(seed);
        let as_client = AlwaysResolvesClientRawPublicKeys::new(pair.certified.clone());
        let as_server = AlwaysResolvesServerRawPublicKeys::new(pair.certified);
        Ok(Self {
            name: name.to_owned(),
            fingerprint: pair.fingerprint,
            cluster: (cluster.to_owned(), label.to_owned()),
            connector: client_config(Arc::new(as_client), &[ALPN_PROTOCOL])?.into(),
            acceptor: server_config(Arc::new(as_server), &[ALPN_PROTOCOL], Vec::new())?.into(),
        })
    }

    /// Builds this host's hello message. `passes` are the proofs that this host has the gossip
    /// keys.
    pub(crate) fn hello(&self, passes: Vec<GossipKeyProof>) -> Hello {
        Hello {
            name: self.name.clone(),
            cluster: self.cluster.clone(),
            passes,
            ..Hello::default()
        }
    }

    /// Performs the TLS handshake as the client.
    pub(crate) async fn connect(&self, mut tcp: TcpStream) -> io::Result<PeerConnection> {
        tcp.set_nodelay(true)?;
        tcp.write_all(&[APP_CONNECTION_FIRST_BYTE]).await?;
        // Using an IP address as the server name omits SNI from the handshake.
        let name = ServerName::from(tcp.peer_addr()?.ip());
        PeerConnection::from_tls(
            self.connector
                .connect(name, HandshakeStream::new(tcp))
                .await?
                .into(),
        )
    }

    /// Performs the TLS handshake as the server. Nothing may have been read from `tcp` yet.
    pub(crate) async fn accept(&self, mut tcp: TcpStream) -> io::Result<PeerConnection> {
        tcp.set_nodelay(true)?;
        let _mark = tcp.read_u8().await?;
        PeerConnection::from_tls(
            self.acceptor
                .accept(HandshakeStream::new(tcp))
                .await?
                .into(),
        )
    }
}

impl PeerConnection {
    fn from_tls(mut tls: TlsStream<HandshakeStream>) -> io::Result<Self> {
        tls.get_mut().0.end_handshake();
        let peer = peer_fingerprint(tls.get_ref().1).ok_or(io::ErrorKind::PermissionDenied)?;
        Ok(Self {
            tls,
            peer,
            partial: PartialMessage::default(),
        })
    }

    /// Sends a message.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_bytes(&Zeroizing::new(serde_json::to_vec(message)?))
            .await
    }

    async fn send_bytes(&mut self, json: &[u8]) -> io::Result<()> {
        let length = u32::try_from(json.len()).map_err(io::Error::other)?;
        let framed = Zeroizing::new([&length.to_be_bytes(), json].concat());
        self.tls.write_all(&framed).await?;
        self.tls.flush().await
    }

    /// Receives a message of a trusted peer. Cancel safe.
    ///
    /// # Errors
    /// If the connection fails, or the message is too long or malformed.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.receive_up_to(TRUSTED_MESSAGE_BYTES_MAX).await
    }

    /// Like [`Self::receive`], but accepts at most `bytes_max` bytes, for less trusted peers.
    ///
    /// # Errors
    /// As [`Self::receive`].
    pub async fn receive_up_to<T: DeserializeOwned>(&mut self, bytes_max: usize) -> io::Result<T> {
        decode(&self.receive_bytes(bytes_max).await?)
    }

    /// Receives the hello message, and returns it with the peer that it describes.
    pub(crate) async fn receive_hello(&mut self) -> io::Result<(Hello, PeerCredentials)> {
        let hello: Hello = self.receive_up_to(HELLO_BYTES_MAX).await?;
        let peer = PeerCredentials {
            fingerprint: self.peer,
            name: hello.name.clone(),
            passes: hello.passes.clone(),
        };
        Ok((hello, peer))
    }

    async fn receive_bytes(&mut self, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
        loop {
            let PartialMessage {
                length,
                json,
                filled,
            } = &mut self.partial;
            let missing = match filled.checked_sub(length.len()) {
                None => &mut length[*filled..],
                Some(received) => {
                    let length = u32::from_be_bytes(*length) as usize;
                    if length > bytes_max {
                        let text =
                            format!("a message of {length} bytes, expected at most {bytes_max}");
                        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                    }
                    json.resize(length, 0);
                    &mut json[received..]
                }
            };
            if missing.is_empty() {
                return Ok(std::mem::take(&mut self.partial).json);
            }
            match self.tls.read(missing).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => *filled += count,
            }
        }
    }
}

fn decode<T: DeserializeOwned>(json: &[u8]) -> io::Result<T> {
    // Discard the parser's error message, which may quote a secret.
    let malformed = |_| io::Error::new(io::ErrorKind::InvalidData, "a malformed message");
    serde_json::from_slice(json).map_err(malformed)
}
