//! `/api/v2/events`: a stream of server-sent events.
//!
//! Each event is encoded once and shared. A client holds only a cursor into the journal and the events taken last. If a
//! slow client fills its connection, no further events are taken until there is room. It then continues from its
//! cursor, or receives a `reset` if that position is no longer kept.

use std::{collections::VecDeque, sync::Arc};

use axum::{
    body::Body,
    http::{StatusCode, header, request::Parts},
    response::Response,
};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_util::sync::CancellationToken;

use super::event_log::{Cursor, EventLog, TopicSubscription, Topics};
use crate::http::{
    documents::DocumentCache,
    query::{Query, invalid},
    response::{self, Outcome},
    streaming::{self, Reader},
};
use crate::schema::{Hello, encode};

/// Most changes taken from the journal at a time.
const BATCH_CHANGES_MAX: usize = 16;
/// Header in which browsers send the ID of the last event that they received.
const LAST_EVENT_ID: &str = "last-event-id";

/// Topics and position that a client requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EventRequest {
    topics: Topics,
    last_event_id: Option<String>,
}

impl EventRequest {
    /// Parses query and headers. The header takes precedence over the query, as browsers add it when they reconnect to
    /// the same URL.
    pub(super) fn of(head: &Parts) -> Outcome<Self> {
        let query = Query::of(head, &["topics", "last_event_id"])?;
        let mut topics = Topics {
            changes: true,
            hosts: true,
            agent: false,
            traffic: false,
        };
        if let Some(words) = query.get("topics") {
            (topics.changes, topics.hosts) = (false, false);
            for word in words.split(',') {
                match word {
                    "changes" => topics.changes = true,
                    "hosts" => topics.hosts = true,
                    "agent" => topics.agent = true,
                    "traffic" => topics.traffic = true,
                    _ => {
                        let expected = "changes, hosts, agent, traffic";
                        return Err(invalid("topics", word, expected));
                    }
                }
            }
        }
        let header = head.headers.get(LAST_EVENT_ID);
        let header = header.and_then(|value| value.to_str().ok());
        Ok(Self {
            topics,
            last_event_id: header
                .or_else(|| query.get("last_event_id"))
                .map(str::to_owned),
        })
    }
}

/// Returns the head of the answer; its body is [`body`].
pub(super) fn answer(body: Body) -> Response {
    let answer = response::body(StatusCode::OK, "text/event-stream", body);
    response::with_header(answer, header::CACHE_CONTROL, "no-cache")
}

/// Returns the body, which ends when the agent stops.
pub(super) fn body(
    event_request: &EventRequest,
    journal: &Arc<EventLog>,
    document_cache: &DocumentCache,
    shutdown: CancellationToken,
    permit: OwnedSemaphorePermit,
) -> Body {
    let wakeups_rx = journal.subscribe();
    let asked = event_request.last_event_id.as_deref();
    let resumed = asked
        .and_then(|id| journal.number(id))
        .and_then(|number| journal.resume_cursor(number));
    let cursor = resumed.unwrap_or_else(|| journal.latest_cursor());
    let mut pending = VecDeque::from([hello(journal, document_cache, cursor.change)]);
    if asked.is_some() && resumed.is_none() {
        pending.push_back(journal.reset(cursor.change));
    }
    streaming::body(EventStream {
        journal: journal.clone(),
        topics: event_request.topics,
        cursor,
        pending,
        wakeups_rx,
        shutdown,
        _subscription: journal.subscribe_topics(event_request.topics),
        _permit: permit,
    })
}

/// Returns the first event. Its ID is the position from which the client resumes, so that it misses nothing if it loses
/// the connection right after this event.
fn hello(journal: &EventLog, document_cache: &DocumentCache, from: u64) -> Bytes {
    let snapshot = &document_cache.latest().snapshot;
    let data = encode(&Hello {
        epoch: journal.epoch().to_owned(),
        last: journal.id(journal.last()),
        version: snapshot.changes,
        agent_version: super::AGENT_VERSION.to_owned(),
        hostname: snapshot.hostname.to_string(),
        cluster_name: snapshot.cluster_name.to_string(),
    });
    let id = journal.id(from);
    format!("id: {id}\nevent: hello\ndata: {data}\n\n").into()
}

struct EventStream {
    journal: Arc<EventLog>,
    topics: Topics,
    cursor: Cursor,
    /// Events taken from the journal but not yet sent.
    pending: VecDeque<Bytes>,
    wakeups_rx: watch::Receiver<u64>,
    shutdown: CancellationToken,
    /// Keeps the requested topics polled while the client is connected.
    _subscription: TopicSubscription,
    /// Watcher permit of this client.
    _permit: OwnedSemaphorePermit,
}

impl Reader for EventStream {
    /// Waits for the next event. `None` when the agent stops.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Some((event, self));
            }
            // Marked as seen before reading, so that a later event wakes this task again.
            self.wakeups_rx.mark_unchanged();
            self.pending = self
                .journal
                .next(self.topics, &mut self.cursor, BATCH_CHANGES_MAX);
            if self.pending.is_empty() {
                tokio::select! {
                    () = self.shutdown.cancelled() => return None,
                    changed = self.wakeups_rx.changed() => changed.ok()?,
                }
            }
        }
    }
}
