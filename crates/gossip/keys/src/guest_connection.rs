//! The beginning of a guest's connection to a member. The handshake proves the guest, and the pass in the member's greeting proves
//! the member. The crate `guest` has the messages that follow.

use std::{collections::BTreeSet, io};

use catalog::{Fingerprint, TunnelKey};
use memberlist::Turn;
use net::host_key::{Pass, has_pass};
use tokio::net::TcpStream;

use crate::{
    guest_line::GuestLine,
    now,
    peer_connection::{Greeting, OwnHost, PeerConnection, Purpose},
    roster::Guest,
    store::KeyStore,
    trust::Refusal,
};

/// A guest as a client.
#[derive(Debug, Clone)]
pub struct GuestHost {
    own: OwnHost,
    pass_key: TunnelKey,
}

/// Error of a guest's connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// A member says that the invitation is over.
    #[error(transparent)]
    Ended(Refusal),
    /// This machine does not serve the guest. Another one may.
    #[error(transparent)]
    Refused(Refusal),
    /// There was no answer.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl From<Refusal> for ConnectError {
    /// Sorts the refusal of a proven member.
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Expired(_) | Refusal::GuestExpelled(_) => Self::Ended(refusal),
            _ => Self::Refused(refusal),
        }
    }
}

impl GuestHost {
    /// Returns the guest with this line.
    ///
    /// # Errors
    /// If the TLS library rejects a setting.
    pub fn new(line: &GuestLine) -> io::Result<Self> {
        Ok(Self {
            own: OwnHost::new("", &line.host_key(), "", "")?,
            pass_key: line.pass_key(),
        })
    }

    /// Greets a member. Returns the connection with the name of the member.
    ///
    /// # Errors
    /// If the other side is no member, is one of the `expelled` hosts, or does not serve this guest.
    pub async fn connect(
        &self,
        tcp: TcpStream,
        purpose: Purpose,
        expelled: &BTreeSet<Fingerprint>,
    ) -> Result<(PeerConnection, String), ConnectError> {
        let mut connection = self.own.begin(tcp).await?;
        if expelled.contains(&connection.peer) {
            return Err(ConnectError::Refused(Refusal::NotServing));
        }
        let greeting = Greeting {
            guest: Some(purpose),
            ..Greeting::default()
        };
        connection.send(&greeting).await?;
        let (theirs, peer) = connection.receive_greeting().await?;
        // Before its refusal counts: a stranger must not end the guest.
        if !has_pass(peer.fingerprint, &peer.passes, &self.pass_key) {
            return Err(ConnectError::Refused(Refusal::UnknownGuest));
        }
        match theirs.refusal {
            Some(refusal) => Err(refusal.into()),
            None => Ok((connection, peer.name)),
        }
    }
}

/// A client that claims to be a guest, and waits for the member's greeting.
#[derive(Debug)]
pub struct IncomingGuest {
    pub(crate) connection: PeerConnection,
    pub(crate) purpose: Purpose,
    /// Strangers count against the limits of gossip.
    pub(crate) _turn: Turn,
}

impl IncomingGuest {
    /// The key that it has proved.
    pub fn fingerprint(&self) -> Fingerprint {
        self.connection.peer
    }

    /// Greets it, and refuses it unless this agent `is_serving`. Returns the connection if the guest goes on with it.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn greet(
        mut self,
        store: &KeyStore,
        is_serving: bool,
    ) -> io::Result<Option<PeerConnection>> {
        let (trust, own) = (store.trust(), store.own());
        let greeting = match trust.roster.guests.get(&self.connection.peer) {
            Some(guest) => Greeting {
                refusal: match store.judge_guest(self.connection.peer) {
                    Ok(_) => (!is_serving).then_some(Refusal::NotServing),
                    Err(refusal) => Some(refusal),
                },
                ..own.greeting(vec![Pass::new(&guest.access.key, own.fingerprint)])
            },
            None => Greeting {
                refusal: Some(Refusal::UnknownGuest),
                ..Greeting::default()
            },
        };
        self.connection.send(&greeting).await?;
        let goes_on = greeting.refusal.is_none() && self.purpose == Purpose::Follow;
        Ok(goes_on.then_some(self.connection))
    }
}

impl KeyStore {
    /// Returns the guest with this key.
    ///
    /// # Errors
    /// If this host may not serve it now.
    pub fn judge_guest(&self, fingerprint: Fingerprint) -> Result<Guest, Refusal> {
        // An expelled host has no current news, not even of the guest's end.
        self.require_membership().map_err(|_| Refusal::NotServing)?;
        self.trust().judge_guest(fingerprint, now()).cloned()
    }
}
