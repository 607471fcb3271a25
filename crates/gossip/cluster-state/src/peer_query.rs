//! Questions of one agent to others that are answered on the connection of the question: for a reachability test, the
//! history, the traffic, departed hosts, homes, locks, inventories, problems, or the gossip keys. All answers are JSON.
//!
//! Confirmations of routes are no such questions: their answer comes later, see [`crate::route_ack`].
//!
//! A member that does not know a question is not asked.

use std::{
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use catalog::Snapshot;
use futures_util::{StreamExt as _, stream};
use memberlist::{Handle, JoinError, JoinErrorKind, Member};
use serde::{Serialize, de::DeserializeOwned};
use sys::lock;
use tokio::time::timeout;
use tracing::debug;

use crate::{
    member_meta::{Feature, MemberMeta},
    sync::anti_entropy::{Message, MessageHeader},
    writer::now,
};

/// Maximum number of members that are asked at a time.
const CONCURRENT_MAX: usize = 32;

/// Subject of a question. It determines the messages on the wire, and the answerer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// Whether the member can connect to the asking host, see [`crate::reachability`].
    Reach,
    /// Events and evidence of checks.
    History,
    /// Calls of the last hour.
    Traffic,
    /// Hosts that have died or left.
    Departures,
    /// The homes of data.
    Homes,
    /// Locks of jobs.
    Locks,
    /// The traces of a project's data in the member's engine.
    Inventory,
    /// Whether the asking host is a copy of the other, see [`crate::data_homes::machine_copy`].
    Namesake,
    /// The problems in the member's register, and its releases.
    Problems,
    /// Gossip keys.
    Keys,
}

/// The way in which a question travels.
enum Transport {
    /// As a [`Message::Reach`]. On arrival, a space and the name of the asking host are added to its content.
    Reach,
    /// As a [`Message::Query`], whose JSON object begins with one of these keys.
    Query(&'static [&'static str]),
    /// Always encrypted, even while gossip is not: see [`Handle::ask_secret`].
    Secret,
}

impl Topic {
    fn transport(self) -> Transport {
        match self {
            Self::Reach => Transport::Reach,
            Self::History => Transport::Query(&["history", "failure"]),
            Self::Traffic => Transport::Query(&["traffic"]),
            Self::Departures => Transport::Query(&["departed"]),
            Self::Homes => Transport::Query(&["homes_digest"]),
            Self::Locks => Transport::Query(&["lock", "unlock"]),
            Self::Inventory => Transport::Query(&["inventory"]),
            Self::Namesake => Transport::Query(&["namesake"]),
            Self::Problems => Transport::Query(&["problems"]),
            Self::Keys => Transport::Secret,
        }
    }

    /// Whether the content of a [`Message::Query`] is of this topic.
    fn has_key_of(self, question: &[u8]) -> bool {
        // The first string of a JSON object is its first key.
        let first = question.split(|byte| *byte == b'"').nth(1);
        matches!(self.transport(), Transport::Query(keys) if keys.iter().any(|key| Some(key.as_bytes()) == first))
    }

    /// Returns the feature of the members that answer such questions.
    fn feature(self) -> Feature {
        match self {
            Self::Reach => Feature::ReachTests,
            Self::History => Feature::History,
            Self::Traffic => Feature::Traffic,
            Self::Departures => Feature::Departures,
            Self::Homes => Feature::Homes,
            Self::Locks => Feature::Locks,
            Self::Inventory | Self::Namesake => Feature::Inventories,
            Self::Problems => Feature::Problems,
            Self::Keys => Feature::GossipKeys,
        }
    }
}

/// A question to other agents.
pub trait Question: Serialize + DeserializeOwned {
    /// Its subject.
    const TOPIC: Topic;
    /// The time that each member has to answer.
    const TIMEOUT: Duration;
    /// The answer of one member.
    type Answer: Serialize + DeserializeOwned;

    /// Returns its content on the wire.
    fn encode(&self) -> Bytes {
        sys::json::encode(self).into()
    }

    /// Reads the content that has arrived.
    fn decode(content: &[u8]) -> Option<Self> {
        serde_json::from_slice(content).ok()
    }
}

/// Asks those of the members that know the question, on behalf of the host `from`. Returns each member with its answer.
pub async fn ask<Q: Question>(
    gossip: &Handle,
    from: &str,
    members: Vec<Member>,
    question: &Q,
) -> Vec<(Member, Result<Q::Answer, JoinError>)> {
    let body = &question.encode();
    let answers = stream::iter(members).map(|member| async move {
        let result = if MemberMeta::parse(&member.meta).supports(Q::TOPIC.feature()) {
            let answer = exchange(
                gossip,
                from,
                member.addr,
                Q::TOPIC,
                body.clone(),
                Q::TIMEOUT,
            );
            answer.await.and_then(decode)
        } else {
            Err(unsupported())
        };
        if let Err(error) = &result {
            debug!(peer = member.name, question = ?Q::TOPIC, %error, "no answer");
        }
        (member, result)
    });
    answers.buffer_unordered(CONCURRENT_MAX).collect().await
}

/// Asks the agent at an address, which need not be a member.
///
/// # Errors
/// If there is no valid answer in time.
pub async fn ask_at<Q: Question>(
    gossip: &Handle,
    from: &str,
    address: SocketAddr,
    question: &Q,
) -> Result<Q::Answer, JoinError> {
    let answer = exchange(
        gossip,
        from,
        address,
        Q::TOPIC,
        question.encode(),
        Q::TIMEOUT,
    );
    decode(answer.await?)
}

/// Sends the content of a question, and returns that of its answer.
async fn exchange(
    gossip: &Handle,
    from: &str,
    address: SocketAddr,
    topic: Topic,
    body: Bytes,
    within: Duration,
) -> Result<Bytes, JoinError> {
    let answer = async {
        let message = match topic.transport() {
            Transport::Secret => return gossip.ask_secret(address, body).await,
            Transport::Reach => Message::Reach { address: body },
            Transport::Query(_) => {
                debug_assert!(
                    topic.has_key_of(&body),
                    "{topic:?} lacks the key of a question"
                );
                Message::Query { question: body }
            }
        };
        let header = MessageHeader {
            from: from.to_owned(),
            clock: now().wall,
        };
        let reply = gossip.ask(address, message.encode(&header)).await?;
        match Message::decode(&reply) {
            Ok((_, Message::Reached { report: answer } | Message::QueryAnswer { answer })) => {
                Ok(answer)
            }
            _ => Err(malformed()),
        }
    };
    timeout(within, answer).await.map_err(|_| timed_out())?
}

fn decode<T: DeserializeOwned>(answer: Bytes) -> Result<T, JoinError> {
    // The parser's message is dropped: it may quote a secret.
    serde_json::from_slice(&answer).map_err(|_| malformed())
}

/// Returns the error of a member that runs another program, or a version without the question.
pub fn unsupported() -> JoinError {
    JoinError::new(
        JoinErrorKind::Unsupported,
        "its version does not support this request",
    )
}

pub(crate) fn malformed() -> JoinError {
    JoinError::new(JoinErrorKind::Malformed, "malformed response")
}

pub(crate) fn timed_out() -> JoinError {
    JoinError::new(JoinErrorKind::Timeout, "no answer in time")
}

/// Turns the content of a question into that of its answer.
type Answerer = Box<dyn Fn(&Bytes) -> Option<Bytes> + Send + Sync>;

/// Passes the questions of other agents to the answerer of their topic.
#[derive(Default)]
pub struct QueryResponder(Mutex<Vec<(Topic, Arc<Answerer>)>>);

impl fmt::Debug for QueryResponder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QueryResponder")
    }
}

impl QueryResponder {
    /// Begins to answer the questions of a type. `answer` is called on blocking threads, and returns `None` to give no answer.
    pub fn start<Q: Question>(
        &self,
        answer: impl Fn(Q) -> Option<Q::Answer> + Send + Sync + 'static,
    ) {
        let answerer = move |content: &Bytes| {
            let answer = answer(Q::decode(content)?)?;
            Some(sys::json::encode(&answer).into())
        };
        self.register(Q::TOPIC, Box::new(answerer));
    }

    fn register(&self, topic: Topic, answerer: Answerer) {
        lock(&self.0).push((topic, Arc::new(answerer)));
    }

    /// Returns the answer to the content of a question.
    pub fn answer(&self, topic: Topic, body: &Bytes) -> Option<Bytes> {
        self.answerer(&|started| started == topic)?(body)
    }

    /// Returns the answerer of the first matching topic. It may block, so it runs without the lock.
    fn answerer(&self, is_wanted: &dyn Fn(Topic) -> bool) -> Option<Arc<Answerer>> {
        let answerers = lock(&self.0);
        let (_, answerer) = answerers.iter().find(|(topic, _)| is_wanted(*topic))?;
        Some(answerer.clone())
    }

    /// Returns the reply to `message`, if it is a question that needs no encryption.
    pub fn reply(&self, snapshot: &Snapshot, message: &Bytes) -> Option<Bytes> {
        let reply = match Message::decode(message).ok()? {
            (head, Message::Reach { address }) => Message::Reached {
                report: self.answer(
                    Topic::Reach,
                    &[&address, &b" "[..], head.from.as_bytes()].concat().into(),
                )?,
            },
            (_, Message::Query { question }) => Message::QueryAnswer {
                answer: self.answerer(&|topic| topic.has_key_of(&question))?(&question)?,
            },
            _ => return None,
        };
        Some(reply.encode(&MessageHeader::of(snapshot, now().wall)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_reaches_only_the_answerer_of_its_key() {
        let responder = QueryResponder::default();
        for topic in [
            Topic::Keys,
            Topic::History,
            Topic::Traffic,
            Topic::Departures,
        ] {
            responder.register(topic, Box::new(move |_| Some(format!("{topic:?}").into())));
        }
        let snapshot = Snapshot::empty("us", "lab");
        let answer = |question: String| {
            let head = MessageHeader::of(&snapshot, now().wall);
            let question = question.into();
            let reply = responder.reply(&snapshot, &Message::Query { question }.encode(&head))?;
            match Message::decode(&reply).unwrap() {
                (_, Message::QueryAnswer { answer }) => Some(answer),
                other => panic!("{other:?}"),
            }
        };
        for (kind, topic) in [
            ("history-question", "History"),
            ("traffic-question", "Traffic"),
            ("departed-question", "Departures"),
        ] {
            for question in sys::released::gossip(kind) {
                assert_eq!(answer(question).unwrap(), topic);
            }
        }
        for question in ["", "{}", r#"{"gossip_keys":"traffic"}"#, r#"{"lock":{}}"#] {
            assert_eq!(answer(question.to_owned()), None, "{question}");
        }
    }
}
