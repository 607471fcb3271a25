//! The legacy key exchange with agents of versions 0.2.0 and 0.3.0, which have no host key: a query
//! and a response over gossip. Each carries a key document and is encrypted with a shared gossip
//! key.
//!
//! This protocol cannot authenticate individual hosts. So an agent responds only while such a
//! member exists, and never while an expelled host has a valid key.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use cluster_state::{
    member_meta::{self, Feature, MemberMeta},
    peer_query::{self, QueryResponder, QueryTopic},
};
use memberlist::{Handle, KeysInUse, Member};
use serde::{Deserialize, Serialize};

use crate::{
    exchange::{
        ExchangeError, KEY_EXCHANGE_TIMEOUT, KeyExchangeOutcome, ManualKeyComparison, PeerKeyStatus,
    },
    key_document::KeyDocument,
    peer_connection::GossipEncryptionFlags,
    store::KeyStore,
    trust::TrustState,
};

#[derive(Serialize, Deserialize)]
struct KeyDocumentQuery {
    /// The sender's serialised key document.
    gossip_keys: String,
}

impl peer_query::PeerQuery for KeyDocumentQuery {
    const TOPIC: QueryTopic = QueryTopic::Keys;
    const TIMEOUT: Duration = KEY_EXCHANGE_TIMEOUT;
    type Response = KeyDocumentResponse;

    fn decode(content: &[u8]) -> Option<Self> {
        // Key queries are JSON; all other messages are binary.
        if !content.starts_with(b"{") {
            return None;
        }
        serde_json::from_slice(content).ok()
    }
}

#[derive(Serialize, Deserialize)]
struct KeyDocumentResponse {
    /// The responder's serialised key document, after adopting the sender's if that is newer;
    /// `None` if the responder's keys are operator-managed.
    gossip_keys: Option<String>,
    /// How the responder's keys compare with the sender's. Set only if the responder's keys are
    /// managed by the operator rather than by its agent.
    own_keys: Option<ManualKeyComparison>,
    survives_restart: bool,
    absent: BTreeSet<String>,
}

/// Whether a member has no host key, and so supports at most the legacy exchange.
pub(crate) fn lacks_host_key(member: &Member) -> bool {
    member_meta::host_key(&member.meta).is_none()
}

/// Returns the serialised key document, or `None` while an expelled host still has a valid gossip
/// key and could decrypt the message that carries it.
fn sendable_key_document(trust: &TrustState) -> Option<String> {
    (!trust.has_compromised_key()).then(|| trust.document.encode().to_string())
}

fn adopt_newer_keys(trust: &mut TrustState, theirs: KeyDocument) {
    if !trust.has_compromised_key() && theirs.supersedes(&trust.document) {
        trust.document = theirs;
    }
}

/// Exchanges key documents with a member. Afterwards, both sides have the newer of the two
/// documents.
pub(crate) async fn exchange_key_documents(
    store: &Arc<KeyStore>,
    member: &Member,
) -> Result<KeyExchangeOutcome, ExchangeError> {
    if !MemberMeta::parse(&member.meta).supports(Feature::GossipKeys) {
        return Err(key_query_unsupported_error());
    }
    exchange_key_documents_at(store, member.addr).await
}

/// Like [`exchange_key_documents`], with an agent that need not be a member.
pub(crate) async fn exchange_key_documents_at(
    store: &Arc<KeyStore>,
    address: SocketAddr,
) -> Result<KeyExchangeOutcome, ExchangeError> {
    let (Some(gossip), Some(gossip_keys)) =
        (store.gossip(), sendable_key_document(&store.trust_state()))
    else {
        return Err(key_query_unsupported_error());
    };
    let query = KeyDocumentQuery { gossip_keys };
    let response = peer_query::query_address(gossip, &store.identity().name, address, &query);
    let response: KeyDocumentResponse = response.await.map_err(ExchangeError::Compat)?;
    if let Some(own_keys) = response.own_keys {
        return Ok(KeyExchangeOutcome::ManualKeys(own_keys));
    }
    if let Some(theirs) = response
        .gossip_keys
        .as_deref()
        .and_then(KeyDocument::decode)
    {
        store
            .modify_and_save_async(move |trust| adopt_newer_keys(trust, theirs))
            .await;
    }
    Ok(KeyExchangeOutcome::Synced(PeerKeyStatus {
        survives_restart: response.survives_restart,
        absent: response.absent,
        ..PeerKeyStatus::default()
    }))
}

fn key_query_unsupported_error() -> ExchangeError {
    ExchangeError::Compat(peer_query::unsupported_query_error())
}

/// Starts responding to the key queries of other agents.
pub fn register_key_query_handler(responder: &QueryResponder, store: Arc<KeyStore>) {
    responder.add_handler(move |query| respond_to_key_query(&store, &query));
}

/// Like [`register_key_query_handler`], for an agent with operator-managed keys.
pub fn serve_manual_keys(responder: &QueryResponder, gossip: Handle) {
    responder.add_handler(move |query| respond_with_manual_keys(&gossip.keys_in_use(), &query));
}

/// Responds to a key query. Blocks.
fn respond_to_key_query(store: &KeyStore, query: &KeyDocumentQuery) -> Option<KeyDocumentResponse> {
    let theirs = KeyDocument::decode(&query.gossip_keys)?;
    if !store.gossip()?.members().iter().any(lacks_host_key) {
        return None;
    }
    // Adopt the sender's keys before responding: the agent that coordinates a key change takes the
    // response as confirmation that this host has them.
    store.modify_and_save(|trust| adopt_newer_keys(trust, theirs));
    Some(KeyDocumentResponse {
        survives_restart: store.keys_survive_restart(),
        absent: tokio::runtime::Handle::current().block_on(store.lost_member_names()),
        gossip_keys: Some(sendable_key_document(&store.trust_state())?),
        own_keys: None,
    })
}

fn respond_with_manual_keys(
    keys: &KeysInUse,
    query: &KeyDocumentQuery,
) -> Option<KeyDocumentResponse> {
    let theirs = KeyDocument::decode(&query.gossip_keys)?;
    let own_keys = ManualKeyComparison::new(
        &theirs,
        &|key| keys.contains(key),
        keys.first() == Some(theirs.primary()),
        GossipEncryptionFlags::from_keys(keys),
    );
    Some(KeyDocumentResponse {
        gossip_keys: None,
        own_keys: Some(own_keys),
        survives_restart: true,
        absent: BTreeSet::new(),
    })
}
