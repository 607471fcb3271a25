//! The exchange of gossip keys and rosters between two agents over TLS. Both sides are up to date
//! afterwards.
//!
//! ```text
//! client                            server
//!   hello                 ──▶       authorises and enrols the client, or redeems its invitation
//!   authorises, enrols    ◀──       hello
//!   keys, roster          ──▶       merges and saves
//!   merges, saves         ◀──       keys, roster, whether they are saved
//! ```
//!
//! An expulsion may arrive while the connection is open. So just before a side sends its keys and
//! roster, it authorises the peer again against exactly that state.

mod all_members;

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use catalog::Fingerprint;
use memberlist::{Handle, Key, NonGossipConnection};
use serde::{Deserialize, Serialize};
use sys::task::run_blocking_work;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};
use tracing::{debug, info};

use crate::{
    guest_connection::IncomingGuest,
    key_document::KeyDocument,
    now,
    peer_connection::{GossipEncryptionFlags, Hello, HostIdentity, PeerConnection},
    roster::{Id, Roster},
    store::KeyStore,
    token::{InvitationCredentials, InvitationSecret},
    trust::{PeerCredentials, TrustRejection, TrustState, key_proofs},
};

/// Timeout for connecting, including the TLS handshake. Linux retransmits a lost SYN after 1 s and
/// after 3 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a whole exchange. An agent saves the keys before it responds, and its disk may be
/// busy.
pub(crate) const KEY_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting back to a host that asks to join, to test its reachability. Allows for
/// one lost SYN.
const CONNECT_BACK_TIMEOUT: Duration = Duration::from_millis(1500);

/// Wire form of the key document and the roster.
#[derive(Serialize, Deserialize)]
struct TrustMessage {
    document: String,
    roster: Roster,
}

/// The server's final message in an exchange.
#[derive(Serialize, Deserialize)]
struct KeyExchangeResponse {
    #[serde(rename = "share")]
    trust: TrustMessage,
    #[serde(rename = "holding")]
    status: PeerKeyStatus,
}

/// The status of an agent, which it reports along with its gossip keys in a key exchange.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PeerKeyStatus {
    /// Whether the agent would still have the keys after a restart.
    pub(crate) survives_restart: bool,
    /// Names of the members that the agent considers offline; see [`KeyStore::lost_member_names`].
    pub(crate) absent: BTreeSet<String>,
    /// Names of the hosts that members cannot connect to, but that have fetched the current key
    /// from this agent themselves; see [`KeyStore::current_key_fetchers`].
    #[serde(default)]
    pub(crate) supplied: BTreeSet<String>,
    /// For a client that asks to join: why the server could not connect back to its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cannot_connect: Option<String>,
}

/// How a host's operator-managed keys compare with the client's keys.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ManualKeyComparison {
    /// Whether the host accepts the new key that the client is distributing in a key rotation.
    /// `true` if the client has no such key.
    pub(crate) has_next: bool,
    /// Whether the host has the same primary key as the client.
    pub(crate) encrypts_with_key: bool,
    /// Whether the host rejects gossip in plain text.
    pub(crate) verify_incoming: bool,
    /// Whether the host encrypts outgoing gossip.
    pub(crate) verify_outgoing: bool,
}

impl ManualKeyComparison {
    /// Compares a host's keys with the client's `document`. `has_key` tells whether the host
    /// accepts a key.
    fn new(
        document: &KeyDocument,
        has_key: &dyn Fn(&Key) -> bool,
        encrypts_with_key: bool,
        encryption: GossipEncryptionFlags,
    ) -> Self {
        Self {
            has_next: document.next_key().is_none_or(has_key),
            encrypts_with_key,
            verify_incoming: encryption.incoming,
            verify_outgoing: encryption.outgoing,
        }
    }
}

/// Result of a successful key exchange with another agent.
#[derive(Debug)]
pub(crate) enum KeyExchangeOutcome {
    /// The peer has this agent's keys, or had newer ones, which this agent has adopted.
    Synced(PeerKeyStatus),
    /// The peer's keys are operator-managed.
    ManualKeys(ManualKeyComparison),
}

/// Error of a key exchange with another agent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    /// The other host does not trust this one.
    #[error(transparent)]
    Refused(TrustRejection),
    /// This host does not trust the other one.
    #[error("it has no valid gossip key")]
    Untrusted(TrustRejection),
    #[error("another host answers at its address")]
    OtherHost,
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl ExchangeError {
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Failed(error) if error.kind() == io::ErrorKind::TimedOut)
    }
}

/// The host that a client expects at an address.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ExpectedPeerName<'a> {
    /// Only the host with this name. The name is checked because the address may now belong to a
    /// host of another cluster that has the same gossip key.
    Named(&'a str),
    /// Any host. Used for seeds, whose names are unknown.
    Any,
}

/// How much of the roster an exchange transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RosterSyncScope {
    /// The host list is sent only if the two sides know different expulsions.
    Updates,
    /// The server always sends its host list.
    WithHostList,
}

impl TrustMessage {
    /// Builds the message with this agent's keys and roster for a peer. Fails if the peer is not
    /// trusted. `expulsions` is the hash of the expulsions that the peer knows, from its hello
    /// message. If both sides know the same expulsions, the roster's host list is omitted.
    fn for_peer(
        trust: &TrustState,
        peer: &PeerCredentials,
        expulsions: Option<Id>,
    ) -> Result<Self, TrustRejection> {
        trust.authorize_key_access(peer)?;
        let roster = match expulsions == Some(trust.roster.expulsions_digest()) {
            true => trust.roster.without_hosts(),
            false => trust.roster.clone(),
        };
        let document = trust.document.encode().to_string();
        Ok(Self { document, roster })
    }

    fn decode(self) -> io::Result<TrustState> {
        let text = zeroize::Zeroizing::new(self.document);
        let document = KeyDocument::decode(&text).ok_or(io::ErrorKind::InvalidData)?;
        let roster = self.roster;
        Ok(TrustState { document, roster })
    }
}

async fn with_timeout<T, E: From<io::Error>>(
    time: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer in time");
    timeout(time, work).await.map_err(late)?
}

/// The client's last step: sends its keys and roster, if any, and returns the server's.
async fn exchange_keys_and_roster(
    connection: &mut PeerConnection,
    trust_message: Option<TrustMessage>,
) -> Result<(TrustState, PeerKeyStatus), ExchangeError> {
    connection.send(&trust_message).await?;
    let response: Result<KeyExchangeResponse, TrustRejection> = connection.receive().await?;
    let response = response.map_err(ExchangeError::Refused)?;
    Ok((response.trust.decode()?, response.status))
}

impl KeyStore {
    /// Exchanges gossip keys and rosters (the known hosts, invitations, expulsions and guests) with
    /// the agent at `address`, which need not be a member.
    pub(crate) async fn exchange_keys_with(
        self: &Arc<Self>,
        address: SocketAddr,
        expected: ExpectedPeerName<'_>,
        scope: RosterSyncScope,
    ) -> Result<KeyExchangeOutcome, ExchangeError> {
        with_timeout(KEY_EXCHANGE_TIMEOUT, async {
            let mut connection = self.dial(address).await?;
            let mut hello = self.hello();
            hello
                .expulsions
                .take_if(|_| scope == RosterSyncScope::WithHostList);
            connection.send(&hello).await?;
            let (theirs, peer) = connection.receive_hello().await?;
            if matches!(expected, ExpectedPeerName::Named(name) if name != peer.name) {
                return Err(ExchangeError::OtherHost);
            }
            self.run_client_key_exchange(connection, theirs, peer).await
        })
        .await
    }

    /// Runs the client side of a key exchange, after the hello messages.
    async fn run_client_key_exchange(
        self: &Arc<Self>,
        mut connection: PeerConnection,
        theirs: Hello,
        peer: PeerCredentials,
    ) -> Result<KeyExchangeOutcome, ExchangeError> {
        let untrusted = ExchangeError::Untrusted;
        // Authorise the peer before believing its rejection: an untrusted host must not convince
        // this one that it was expelled.
        self.trust_state()
            .authorize_key_access(&peer)
            .map_err(untrusted)?;
        // Record this host's expulsion as soon as one peer reports it. Peers that still accept this
        // host have just not heard of the expulsion yet.
        if let Some(TrustRejection::Expelled(command)) = theirs.rejection.clone() {
            let own = self.identity().clone();
            self.modify_and_save_async(move |trust| {
                trust.record_own_expulsion(own.fingerprint, &own.name, command);
            })
            .await;
        }
        if let Some(rejection) = theirs.rejection {
            return Err(ExchangeError::Refused(rejection));
        }
        let greeted = peer.clone();
        let greet = move |trust: &mut TrustState| trust.enrol_if_trusted(&greeted, now());
        self.modify_and_save_async(greet).await.map_err(untrusted)?;
        if let Some(encryption) = theirs.own_keys {
            return Ok(KeyExchangeOutcome::ManualKeys(compare_manual_keys(
                &self.key_document(),
                peer,
                encryption,
            )));
        }
        let trust_message = TrustMessage::for_peer(&self.trust_state(), &peer, theirs.expulsions)
            .map_err(untrusted)?;
        let (their_trust, status) =
            exchange_keys_and_roster(&mut connection, Some(trust_message)).await?;
        let learn = move |trust: &mut TrustState| trust.merge_from_peer(&peer, their_trust, now());
        self.modify_and_save_async(learn).await.map_err(untrusted)?;
        Ok(KeyExchangeOutcome::Synced(status))
    }

    /// Redeems this host's invitation for the gossip keys. Fails unless the host at `address` is
    /// the inviter.
    pub(crate) async fn redeem_invitation(
        self: &Arc<Self>,
        address: SocketAddr,
        credentials: &InvitationCredentials,
    ) -> Result<PeerKeyStatus, ExchangeError> {
        with_timeout(KEY_EXCHANGE_TIMEOUT, async {
            let mut connection = self.dial(address).await?;
            if connection.peer != credentials.inviter {
                return Err(ExchangeError::OtherHost);
            }
            let hello = Hello {
                passes: Vec::new(),
                expulsions: None,
                invitation: Some(credentials.secret.clone()),
                ..self.hello()
            };
            connection.send(&hello).await?;
            let (theirs, peer) = connection.receive_hello().await?;
            if let Some(rejection) = theirs.rejection {
                return Err(ExchangeError::Refused(rejection));
            }
            let (granted, status) = exchange_keys_and_roster(&mut connection, None).await?;
            let is_new = self
                .modify_and_save_async(move |trust| trust.adopt_from_inviter(granted))
                .await;
            if is_new && self.trial_join.is_none() {
                info!(inviter = peer.name, "the invitation has admitted this host");
            }
            Ok(status)
        })
        .await
    }

    async fn dial(&self, address: SocketAddr) -> Result<PeerConnection, ExchangeError> {
        if let Some(command) = self.own_expulsion() {
            return Err(ExchangeError::Refused(TrustRejection::Expelled(command)));
        }
        let of_agent = self.trial_join.as_ref().map(|candidacy| &candidacy.gossip);
        let gossip = self.gossip().or(of_agent);
        let gossip = gossip.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))?;
        let connecting = async {
            self.identity()
                .connect(gossip.open_non_gossip_connection(address).await?)
                .await
        };
        Ok(with_timeout(CONNECT_TIMEOUT, connecting).await?)
    }

    fn hello(&self) -> Hello {
        let (trust, own) = (self.trust_state(), self.identity());
        Hello {
            expulsions: Some(trust.roster.expulsions_digest()),
            is_detached: self.is_unreachable_for_some(),
            candidate: self.trial_join.as_ref().map(|candidacy| candidacy.address),
            ..own.hello(trust.key_proofs(own.fingerprint))
        }
    }

    /// Runs the server side of a key exchange, after the client's hello message.
    async fn serve_key_exchange(
        self: &Arc<Self>,
        mut connection: PeerConnection,
        theirs: Hello,
        peer: PeerCredentials,
    ) -> io::Result<()> {
        let received = self.enrol_client(&theirs, peer).await;
        let mut hello = self.hello();
        hello.rejection = received.clone().err();
        connection.send(&hello).await?;
        let peer = received.map_err(io::Error::other)?;
        if let Some(trust_message) = connection.receive::<Option<TrustMessage>>().await? {
            let (their_trust, peer) = (trust_message.decode()?, peer.clone());
            // Ignore a rejection here. The client is authorised again below, and that result is
            // sent to it.
            let _ = self
                .modify_and_save_async(move |trust| {
                    trust.merge_from_peer(&peer, their_trust, now())
                })
                .await;
        }
        // Respond only after the merge: the agent that coordinates a change takes the response as
        // confirmation that this host has its keys.
        let store = self.clone();
        let status = PeerKeyStatus {
            survives_restart: run_blocking_work(move || store.keys_survive_restart()).await,
            absent: self.lost_member_names().await,
            supplied: self.current_key_fetchers(),
            cannot_connect: self
                .connect_back(theirs.candidate)
                .await
                .err()
                .map(|error| error.to_string()),
        };
        let trust = self.trust_state();
        let trust_message = TrustMessage::for_peer(&trust, &peer, theirs.expulsions);
        let is_supplied = theirs.is_detached && trust_message.is_ok();
        connection
            .send(&trust_message.map(|trust_message| KeyExchangeResponse {
                trust: trust_message,
                status,
            }))
            .await?;
        if is_supplied {
            self.record_host_fetched_keys(peer.name, &trust.document);
        }
        Ok(())
    }

    /// Tests whether a host that asks to join is reachable, by connecting back to its address
    /// `candidate`. The joining host cannot test this by itself.
    async fn connect_back(&self, candidate: Option<SocketAddr>) -> io::Result<()> {
        if let Some((gossip, address)) = self.gossip().zip(candidate) {
            with_timeout(
                CONNECT_BACK_TIMEOUT,
                gossip.open_non_gossip_connection(address),
            )
            .await?;
        }
        Ok(())
    }

    /// Adds a client to the roster if it proves that it has a gossip key, or presents an
    /// invitation.
    async fn enrol_client(
        self: &Arc<Self>,
        hello: &Hello,
        mut peer: PeerCredentials,
    ) -> Result<PeerCredentials, TrustRejection> {
        if self.own_expulsion().is_some() {
            return Err(TrustRejection::NotServing);
        }
        if hello.cluster != self.identity().cluster {
            return Err(TrustRejection::OtherCluster);
        }
        if hello.candidate.is_some() && self.is_switching_cluster.load(Ordering::SeqCst) {
            return Err(TrustRejection::Moving);
        }
        let same_name_member = self.gossip().and_then(|gossip| gossip.member(&peer.name));
        let conflicting_member =
            same_name_member.filter(|member| hello.candidate.is_some_and(|own| own != member.addr));
        let (own, invitation) = (self.identity().fingerprint, hello.invitation.clone());
        self.modify_and_save_async(move |trust| {
            if let Some(conflicting_member) = conflicting_member {
                // Another member already has the client's name. Authorise the client before saying
                // so, so that an untrusted host learns no member's address. Use a copy of the
                // state, so that the rejected trial join does not use up its invitation.
                enrol_peer(&mut trust.clone(), own, invitation.as_ref(), &mut peer)?;
                return Err(TrustRejection::NameTaken(conflicting_member.addr));
            }
            let enrolled = enrol_peer(trust, own, invitation.as_ref(), &mut peer);
            let (host, fingerprint) = (&peer.name, peer.fingerprint.to_short_hex());
            match (&invitation, &enrolled) {
                (None, _) => {}
                (Some(_), Ok(())) => info!(host, fingerprint, "an invitation admits a host"),
                (Some(_), Err(reason)) => {
                    debug!(host, fingerprint, %reason, "refused an invitation");
                }
            }
            enrolled.map(|()| peer)
        })
        .await
    }
}

fn enrol_peer(
    trust: &mut TrustState,
    own: Fingerprint,
    invitation: Option<&InvitationSecret>,
    peer: &mut PeerCredentials,
) -> Result<(), TrustRejection> {
    match invitation {
        Some(secret) => trust.redeem_invitation(own, &secret.0, peer, now()),
        None => trust.enrol_if_trusted(peer, now()),
    }
}

/// Compares a peer's gossip keys with those in `document`, using the passes (proofs of key
/// possession) that the peer sent.
fn compare_manual_keys(
    document: &KeyDocument,
    mut peer: PeerCredentials,
    encryption: GossipEncryptionFlags,
) -> ManualKeyComparison {
    let all = peer.clone();
    // Keep only the peer's first proof of key possession, which is the proof for its primary key.
    peer.passes.truncate(1);
    let encrypts_with_key = peer.has_key(document.primary());
    ManualKeyComparison::new(
        document,
        &|key| all.has_key(key),
        encrypts_with_key,
        encryption,
    )
}

/// Serves incoming connections from other agents and guests. The variant depends on who manages
/// this host's gossip keys.
#[derive(Debug, Clone)]
pub enum KeyServer {
    /// Server for agent-managed keys. Guest connections are passed on through the channel.
    Store(Arc<KeyStore>, mpsc::Sender<IncomingGuest>),
    /// Server for operator-managed keys, which it reads from the gossip handle.
    ManualKeys(HostIdentity, Handle),
}

impl KeyServer {
    /// Serves connections until gossip shuts down.
    pub async fn serve(self, mut streams_rx: mpsc::Receiver<NonGossipConnection>) {
        // The number of tasks needs no limit here: the gossip layer limits the number of
        // connections, and each connection has a timeout.
        let mut tasks = JoinSet::new();
        while let Some(incoming) = streams_rx.recv().await {
            while tasks.try_join_next().is_some() {}
            let server = self.clone();
            sys::task::spawn_in_join_set(&mut tasks, async move {
                let peer = incoming.stream.peer_addr().ok();
                if let Err(error) =
                    with_timeout(KEY_EXCHANGE_TIMEOUT, server.serve_connection(incoming)).await
                {
                    debug!(?peer, %error, "a call has failed");
                }
            });
        }
    }

    async fn serve_connection(
        &self,
        NonGossipConnection { stream, permit }: NonGossipConnection,
    ) -> io::Result<()> {
        let own = match self {
            Self::Store(store, _) => store.identity(),
            Self::ManualKeys(own, _) => own,
        };
        let mut connection = own.accept(stream).await?;
        let (theirs, peer) = connection.receive_hello().await?;
        match (self, theirs.guest) {
            (Self::Store(store, _), None) => {
                store.serve_key_exchange(connection, theirs, peer).await
            }
            (Self::Store(_, guests_tx), Some(purpose)) => {
                let incoming = IncomingGuest {
                    connection,
                    purpose,
                    _permit: permit,
                };
                let stopped = |_| io::ErrorKind::NotConnected.into();
                guests_tx.send(incoming).await.map_err(stopped)
            }
            (Self::ManualKeys(_, gossip), _) => {
                let keys = gossip.keys_in_use();
                let mut hello = own.hello(key_proofs(own.fingerprint, keys.iter()));
                hello.own_keys = Some(GossipEncryptionFlags::from_keys(&keys));
                connection.send(&hello).await
            }
        }
    }
}
