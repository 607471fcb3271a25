//! `/api/v2/events`: a stream of server-sent events. `/api/v2/changes`: the retained changes as one
//! JSON response.

use std::collections::BTreeSet;

use axum::http::{Method, StatusCode, request::Parts};

use super::{AGENT_VERSION, event_log::EventTopic, uncached_json};
use crate::{
    http::{
        query::{QueryParameters, invalid_parameter},
        request_handler::RequestHandler,
        response::{self, HandlerResult},
    },
    schema::{HelloEvent, encode},
};

const SSE_CONTENT_TYPE: &str = "text/event-stream";

impl RequestHandler {
    pub(super) fn handle_event_stream(&self, head: &Parts) -> HandlerResult {
        let query = QueryParameters::parse(head, &["topics", "last_event_id"])?;
        let mut topics = BTreeSet::from([EventTopic::Heartbeat]);
        for name in query.get("topics").unwrap_or("changes,hosts").split(',') {
            topics.insert(match name {
                "changes" => EventTopic::Changes,
                "hosts" => EventTopic::Hosts,
                "agent" => EventTopic::Agent,
                "traffic" => EventTopic::Traffic,
                _ => {
                    return Err(invalid_parameter(
                        "topics",
                        name,
                        "changes, hosts, agent, traffic",
                    ));
                }
            });
        }
        // The `Last-Event-ID` header takes precedence over the query string. A browser reconnects
        // to the original URL, and sends its current position in that header.
        let resume = head.headers.get("last-event-id");
        let resume = resume.and_then(|id| id.to_str().ok());
        let resume = resume.or_else(|| query.get("last_event_id"));
        if topics.contains(&EventTopic::Hosts) {
            super::poller::publish_hosts_if_changed(&self.api);
        }
        let (log, snapshot) = (&self.api.event_log, &self.response_cache.latest().snapshot);
        let hello = |last| {
            encode(&HelloEvent {
                epoch: log.epoch.clone(),
                last,
                version: snapshot.changes,
                agent_version: AGENT_VERSION.to_owned(),
                hostname: snapshot.hostname.to_string(),
                cluster_name: snapshot.cluster_name.to_string(),
            })
        };
        let response = match head.method {
            Method::HEAD => response::response_with_body(StatusCode::OK, SSE_CONTENT_TYPE, ()),
            _ => self.streaming_response(SSE_CONTENT_TYPE, || {
                log.add_subscriber(topics, resume, hello)
            })?,
        };
        Ok(response::no_cache(response))
    }

    pub(super) fn handle_changes(&self, head: &Parts) -> HandlerResult {
        let query = QueryParameters::parse(head, &["since"])?;
        let expected = "the id of a change, such as 62fb1a04d8f2e-17";
        match query.get("since") {
            Some(id) if !is_well_formed_change_id(id) => {
                Err(invalid_parameter("since", id, expected))
            }
            since => Ok(uncached_json(
                self.api.event_log.changes_since_as_json(since),
            )),
        }
    }
}

/// Returns `true` if `id` has the format of a change ID, from this run of the agent or any other.
fn is_well_formed_change_id(id: &str) -> bool {
    id.rsplit_once('-').is_some_and(|(epoch, number)| {
        let is_hex = epoch.bytes().all(|byte| byte.is_ascii_hexdigit());
        !epoch.is_empty() && is_hex && number.parse::<u64>().is_ok()
    })
}
