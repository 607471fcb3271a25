//! The handshake between a guest (a non-member machine that may use the cluster's services) and a
//! member. TLS authenticates the guest. The member authenticates itself with a pass, a proof of key
//! possession, in its hello message. The `guest` crate defines the later messages.

use std::{collections::BTreeSet, io};

use catalog::{Fingerprint, TunnelKey};
use memberlist::ConnectionPermit;
use net::host_key::{GossipKeyProof, has_valid_proof};
use tokio::net::TcpStream;

use crate::{
    guest_line::GuestJoinLine,
    now,
    peer_connection::{GuestConnectPurpose, Hello, HostIdentity, PeerConnection},
    roster::Guest,
    store::KeyStore,
    trust::TrustRejection,
};

/// The client side of a guest connection.
#[derive(Debug, Clone)]
pub struct GuestClient {
    own: HostIdentity,
    pass_key: TunnelKey,
}

/// Error of a guest's connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// A member reports that the invitation has expired or was revoked.
    #[error(transparent)]
    Ended(TrustRejection),
    /// The contacted host does not serve the guest. Another host may.
    #[error(transparent)]
    Refused(TrustRejection),
    /// The connection failed or the host did not respond.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl From<TrustRejection> for ConnectError {
    /// Classifies a rejection from an authenticated member.
    fn from(rejection: TrustRejection) -> Self {
        match rejection {
            TrustRejection::Expired(_) | TrustRejection::GuestExpelled(_) => Self::Ended(rejection),
            _ => Self::Refused(rejection),
        }
    }
}

impl GuestClient {
    /// Creates the client from a guest's join line.
    ///
    /// # Errors
    /// If the TLS library rejects a setting.
    pub fn new(line: &GuestJoinLine) -> io::Result<Self> {
        Ok(Self {
            own: HostIdentity::new("", &line.key_pair_seed(), "", "")?,
            pass_key: line.member_auth_key(),
        })
    }

    /// Performs the handshake with a member. Returns the connection and the member's name.
    ///
    /// # Errors
    /// If the other side is no member, is one of the `expelled` hosts, or does not serve this
    /// guest.
    pub async fn connect(
        &self,
        tcp: TcpStream,
        purpose: GuestConnectPurpose,
        expelled: &BTreeSet<Fingerprint>,
    ) -> Result<(PeerConnection, String), ConnectError> {
        let mut connection = self.own.connect(tcp).await?;
        if expelled.contains(&connection.peer) {
            return Err(ConnectError::Refused(TrustRejection::NotServing));
        }
        let hello = Hello {
            guest: Some(purpose),
            ..Hello::default()
        };
        connection.send(&hello).await?;
        let (theirs, peer) = connection.receive_hello().await?;
        // Authenticate the peer before believing its rejection: an untrusted host must not be able
        // to make the guest give up.
        if !has_valid_proof(peer.fingerprint, &peer.passes, &self.pass_key) {
            return Err(ConnectError::Refused(TrustRejection::UnknownGuest));
        }
        match theirs.rejection {
            Some(rejection) => Err(rejection.into()),
            None => Ok((connection, peer.name)),
        }
    }
}

/// A client that claims to be a guest, and waits for the member's hello message.
#[derive(Debug)]
pub struct IncomingGuest {
    pub(crate) connection: PeerConnection,
    pub(crate) purpose: GuestConnectPurpose,
    /// Connection permit, held so that unauthenticated clients count against the connection limits
    /// of the gossip port.
    pub(crate) _permit: ConnectionPermit,
}

impl IncomingGuest {
    /// Fingerprint of the key that the client authenticated with.
    pub fn fingerprint(&self) -> Fingerprint {
        self.connection.peer
    }

    /// Sends the member's hello message, which rejects the guest unless this agent `is_serving`.
    /// Returns the connection if the guest was accepted and wants to follow the catalog.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn send_hello(
        mut self,
        store: &KeyStore,
        is_serving: bool,
    ) -> io::Result<Option<PeerConnection>> {
        let (trust, own) = (store.trust_state(), store.identity());
        let hello = match trust.roster.guests.get(&self.connection.peer) {
            Some(guest) => Hello {
                rejection: match store.authorize_guest(self.connection.peer) {
                    Ok(_) => (!is_serving).then_some(TrustRejection::NotServing),
                    Err(rejection) => Some(rejection),
                },
                ..own.hello(vec![GossipKeyProof::new(
                    &guest.access.key,
                    own.fingerprint,
                )])
            },
            None => Hello {
                rejection: Some(TrustRejection::UnknownGuest),
                ..Hello::default()
            },
        };
        self.connection.send(&hello).await?;
        let goes_on = hello.rejection.is_none() && self.purpose == GuestConnectPurpose::Follow;
        Ok(goes_on.then_some(self.connection))
    }
}

impl KeyStore {
    /// Authorises the guest with this fingerprint, and returns its roster entry.
    ///
    /// # Errors
    /// If the guest is unknown, expired or revoked, or this host is not a cluster member.
    pub fn authorize_guest(&self, fingerprint: Fingerprint) -> Result<Guest, TrustRejection> {
        // An expelled host must not serve guests. It gets no roster updates, so it would not know
        // if the guest was revoked.
        self.require_membership()
            .map_err(|_| TrustRejection::NotServing)?;
        self.trust_state()
            .authorize_guest(fingerprint, now())
            .cloned()
    }
}
