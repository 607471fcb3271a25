//! Request/response queries between agents, where the response returns on the same connection:
//! reachability tests, history, traffic, departed hosts, homes, locks, inventories, problems
//! and ports. All responses are JSON.
//!
//! Route confirmations do not use this mechanism, because their response comes later; see
//! [`crate::route_ack`].
//!
//! Members that run other software are skipped.
//!
//! A new query implements `PeerQuery` and gets a `QueryTopic`. It also needs a new feature level in
//! `member_meta`, so that the previous release is not asked.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use catalog::Snapshot;
use futures_util::{StreamExt as _, stream};
use memberlist::{Handle, Member, PeerRequestError, PeerRequestErrorKind};
use serde::{Serialize, de::DeserializeOwned};
use sys::lock;
use tokio::time::timeout;
use tracing::debug;

use crate::{
    member_meta,
    sync::message::{Message, MessageHeader},
    writer::now,
};

/// Maximum number of members queried concurrently.
const CONCURRENT_QUERIES_MAX: usize = 32;

/// The kind of a query. It determines the wire message and the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryTopic {
    /// Whether the member can connect to the asking host, see [`crate::reachability`].
    Reach,
    /// History events, and the details of failed health checks.
    History,
    /// Traffic stats of the last hour.
    Traffic,
    /// Hosts that have died or left.
    Departures,
    /// Which host has each service's data.
    Homes,
    /// Job locks and deploy locks.
    Locks,
    /// The inventory of a Compose project's data on the member's Docker daemon.
    Inventory,
    /// Whether the asking machine is a clone of the queried host, see
    /// [`crate::data_homes::cloned_machine`].
    MachineCopy,
    /// The member's current problems, and its releases.
    Problems,
    /// The member's ephemeral ports, see [`crate::port_confirmation`].
    Ports,
}

/// How a query is sent.
enum QueryTransport {
    /// As a [`Message::Reach`]. On the receiving side, a space and the sender's name are appended
    /// to the payload before it is passed to the handler.
    Reach,
    /// As a [`Message::Query`], whose JSON object begins with one of these keys.
    Query(&'static [&'static str]),
}

impl QueryTopic {
    fn transport(self) -> QueryTransport {
        match self {
            Self::Reach => QueryTransport::Reach,
            Self::History => QueryTransport::Query(&["history", "failure"]),
            Self::Traffic => QueryTransport::Query(&["traffic"]),
            Self::Departures => QueryTransport::Query(&["departed"]),
            Self::Homes => QueryTransport::Query(&["homes_digest"]),
            Self::Locks => QueryTransport::Query(&["lock", "unlock"]),
            Self::Inventory => QueryTransport::Query(&["inventory"]),
            Self::MachineCopy => QueryTransport::Query(&["namesake"]),
            Self::Problems => QueryTransport::Query(&["problems"]),
            Self::Ports => QueryTransport::Query(&["ports_of"]),
        }
    }

    /// Whether the content of a [`Message::Query`] is of this topic.
    fn matches_first_json_key(self, query: &[u8]) -> bool {
        // The first string of a JSON object is its first key.
        let first = query.split(|byte| *byte == b'"').nth(1);
        matches!(self.transport(), QueryTransport::Query(keys) if keys.iter().any(|key| Some(key.as_bytes()) == first))
    }
}

/// A query that one agent sends to others.
pub trait PeerQuery: Serialize + DeserializeOwned {
    /// The topic that selects the handler.
    const TOPIC: QueryTopic;
    /// How long each member has to respond.
    const TIMEOUT: Duration;
    /// The response from one member.
    type Response: Serialize + DeserializeOwned;

    /// Encodes the query for the wire.
    fn encode(&self) -> Bytes {
        sys::json::encode(self).into()
    }

    /// Decodes a received query.
    fn decode(content: &[u8]) -> Option<Self> {
        serde_json::from_slice(content).ok()
    }
}

/// Sends a query from the host `from` to those `members` that are agents. Returns each member with
/// its response or error.
pub async fn query_members<Q: PeerQuery>(
    gossip: &Handle,
    from: &str,
    members: Vec<Member>,
    query: &Q,
) -> Vec<(Member, Result<Q::Response, PeerRequestError>)> {
    let body = &query.encode();
    let responses = stream::iter(members).map(|member| async move {
        let result = if member_meta::is_agent(&member.meta) {
            let response = send_query(
                gossip,
                from,
                member.addr,
                Q::TOPIC,
                body.clone(),
                Q::TIMEOUT,
            );
            response.await.and_then(decode_response)
        } else {
            Err(unsupported_query_error())
        };
        if let Err(error) = &result {
            debug!(peer = member.name, question = ?Q::TOPIC, %error, "no answer");
        }
        (member, result)
    });
    responses
        .buffer_unordered(CONCURRENT_QUERIES_MAX)
        .collect()
        .await
}

/// Queries the agent at `address`, which need not be a member.
///
/// # Errors
/// If no valid response arrives in time.
pub async fn query_address<Q: PeerQuery>(
    gossip: &Handle,
    from: &str,
    address: SocketAddr,
    query: &Q,
) -> Result<Q::Response, PeerRequestError> {
    let response = send_query(gossip, from, address, Q::TOPIC, query.encode(), Q::TIMEOUT);
    decode_response(response.await?)
}

/// Sends an encoded query and returns the encoded response.
async fn send_query(
    gossip: &Handle,
    from: &str,
    address: SocketAddr,
    topic: QueryTopic,
    body: Bytes,
    time_limit: Duration,
) -> Result<Bytes, PeerRequestError> {
    let response = async {
        let message = match topic.transport() {
            QueryTransport::Reach => Message::Reach { address: body },
            QueryTransport::Query(_) => {
                debug_assert!(
                    topic.matches_first_json_key(&body),
                    "{topic:?} lacks the key of a question"
                );
                Message::Query { query: body }
            }
        };
        let header = MessageHeader {
            from: from.to_owned(),
            clock: now().wall,
        };
        let reply = gossip.query(address, message.encode(&header)).await?;
        match Message::decode(&reply) {
            Ok((
                _,
                Message::ReachReport { report: response } | Message::QueryResponse { response },
            )) => Ok(response),
            _ => Err(malformed_response_error()),
        }
    };
    timeout(time_limit, response)
        .await
        .map_err(|_| timeout_error())?
}

fn decode_response<T: DeserializeOwned>(response: Bytes) -> Result<T, PeerRequestError> {
    serde_json::from_slice(&response).map_err(|_| malformed_response_error())
}

/// Returns the error for a member that runs other software.
pub fn unsupported_query_error() -> PeerRequestError {
    PeerRequestError::new(
        PeerRequestErrorKind::Unsupported,
        "its software does not support this request",
    )
}

pub(crate) fn malformed_response_error() -> PeerRequestError {
    PeerRequestError::new(PeerRequestErrorKind::Malformed, "malformed response")
}

pub(crate) fn timeout_error() -> PeerRequestError {
    PeerRequestError::new(PeerRequestErrorKind::Timeout, "no answer in time")
}

/// Turns an encoded query into an encoded response.
type QueryHandler = Box<dyn Fn(&Bytes) -> Option<Bytes> + Send + Sync>;

/// Dispatches other agents' queries to the handler for their topic.
#[derive(Default, derive_more::Debug)]
#[debug("QueryResponder")]
pub struct QueryResponder(Mutex<Vec<(QueryTopic, Arc<QueryHandler>)>>);

impl QueryResponder {
    /// Registers the handler for queries of type `Q`. `handler` is called on blocking threads, and
    /// returns `None` to send no response.
    pub fn add_handler<Q: PeerQuery>(
        &self,
        handler: impl Fn(Q) -> Option<Q::Response> + Send + Sync + 'static,
    ) {
        let encoded_handler = move |content: &Bytes| {
            let response = handler(Q::decode(content)?)?;
            Some(sys::json::encode(&response).into())
        };
        self.register(Q::TOPIC, Box::new(encoded_handler));
    }

    fn register(&self, topic: QueryTopic, encoded_handler: QueryHandler) {
        lock(&self.0).push((topic, Arc::new(encoded_handler)));
    }

    /// Returns the response to an encoded query.
    fn respond(&self, topic: QueryTopic, body: &Bytes) -> Option<Bytes> {
        self.find_handler(&|started| started == topic)?(body)
    }

    /// Returns the handler of the first matching topic. Handlers may block, so the caller runs it
    /// without the lock.
    fn find_handler(&self, is_wanted: &dyn Fn(QueryTopic) -> bool) -> Option<Arc<QueryHandler>> {
        let handlers = lock(&self.0);
        let (_, encoded_handler) = handlers.iter().find(|(topic, _)| is_wanted(*topic))?;
        Some(encoded_handler.clone())
    }

    /// Returns the reply to `message`, if it is a query.
    pub fn reply(&self, snapshot: &Snapshot, message: &Bytes) -> Option<Bytes> {
        let reply = match Message::decode(message).ok()? {
            (head, Message::Reach { address }) => Message::ReachReport {
                report: self.respond(
                    QueryTopic::Reach,
                    &[&address, &b" "[..], head.from.as_bytes()].concat().into(),
                )?,
            },
            (_, Message::Query { query }) => Message::QueryResponse {
                response: self.find_handler(&|topic| topic.matches_first_json_key(&query))?(
                    &query,
                )?,
            },
            _ => return None,
        };
        Some(reply.encode(&MessageHeader::from_snapshot(snapshot, now().wall)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_reaches_only_the_answerer_of_its_key() {
        let responder = QueryResponder::default();
        for topic in [
            QueryTopic::History,
            QueryTopic::Traffic,
            QueryTopic::Departures,
        ] {
            responder.register(topic, Box::new(move |_| Some(format!("{topic:?}").into())));
        }
        let snapshot = Snapshot::empty("us", "lab");
        let response = |query: String| {
            let head = MessageHeader::from_snapshot(&snapshot, now().wall);
            let query = query.into();
            let reply = responder.reply(&snapshot, &Message::Query { query }.encode(&head))?;
            match Message::decode(&reply).unwrap() {
                (_, Message::QueryResponse { response }) => Some(response),
                other => panic!("{other:?}"),
            }
        };
        for (kind, topic) in [
            ("history-question", "History"),
            ("traffic-question", "Traffic"),
            ("departed-question", "Departures"),
        ] {
            for query in sys::release_fixtures::recorded_gossip_messages(kind) {
                assert_eq!(response(query).unwrap(), topic);
            }
        }
        for query in ["", "{}", r#"{"gossip_keys":"traffic"}"#, r#"{"lock":{}}"#] {
            assert_eq!(response(query.to_owned()), None, "{query}");
        }
    }
}
