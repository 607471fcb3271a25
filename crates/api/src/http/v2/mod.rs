//! `/api/v2`: documents and events in a format of this project. Contract: keys are added, never changed; `openapi.json`
//! describes all of it.
//!
//! - `documents`, `hosts`, `instance`, `overview`: the documents
//! - `event_log`: event log
//! - `events`: server-sent events; `poller`: polls the agent's status and traffic for them
//! - `history`: events of the last day on all hosts
//! - `wait`: waits until all hosts route to instances
//! - `models`: serialised types

pub(super) mod documents;
mod event_log;
mod events;
mod history;
mod hosts;
mod instance;
mod models;
mod overview;
mod poller;
mod query;
mod wait;

use axum::{
    body::Body,
    http::{Method, StatusCode, header, request::Parts},
    response::Response,
};
use bytes::Bytes;
use catalog::{Service, Status};

pub(super) use self::models::Counts;
pub use self::{
    event_log::{CHANGES_MAX, EventLog},
    hosts::Hosts,
    poller::run as poll_status,
};
use self::{
    events::EventRequest,
    query::{Query, QueryError},
};
use super::{
    documents::{CachedDocuments, DocumentKind, ServiceDocument},
    handlers::RequestHandler,
    proxy_document, response, routes_document,
};

/// Version of this agent.
const AGENT_VERSION: &str = env!("CARGO_PKG_VERSION");
/// OpenAPI description of the whole API.
pub(in crate::http) const OPENAPI: &str = include_str!("openapi.json");

/// A request below `/api/v2/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum V2Endpoint {
    /// The OpenAPI description.
    OpenApi,
    /// Summary of the agent and its cluster.
    Overview,
    /// Summary of each service.
    Services,
    /// The instances of one service.
    Service {
        /// Its name.
        name: String,
    },
    /// All instances, or those that match a filter.
    Instances,
    /// Details of one instance.
    Instance {
        /// Its host.
        hostname: String,
        /// Its ID.
        id: String,
    },
    /// Hosts and their state.
    Hosts,
    /// Routes, and excluded instances with the reason.
    Routes,
    /// Status of each part of this agent.
    Local,
    /// The settings of this agent.
    Settings,
    /// Traffic of the built-in proxy.
    Proxy,
    /// The latest changes.
    Changes,
    /// Events of the last day on all hosts.
    History,
    /// Waits until instances are routed on all hosts, or on none.
    Wait {
        /// Name of a service, or ID of an instance.
        subject: String,
    },
    /// A stream of events from now on.
    Events,
}

/// Parses the path segments after `/api/v2/` of a read request; `None` for an unknown path. The segments are
/// percent-encoded as received; `decoded` decodes one.
pub(super) fn resolve(
    segments: &[&str],
    decoded: impl Fn(&str) -> Option<String>,
) -> Option<V2Endpoint> {
    let some = |segment: &str| decoded(segment).filter(|it| !it.is_empty());
    Some(match segments {
        ["openapi.json"] => V2Endpoint::OpenApi,
        ["overview"] => V2Endpoint::Overview,
        ["services"] => V2Endpoint::Services,
        ["services", name] => V2Endpoint::Service { name: some(name)? },
        ["instances"] => V2Endpoint::Instances,
        ["instances", hostname, id] => V2Endpoint::Instance {
            hostname: some(hostname)?,
            id: some(id)?,
        },
        ["hosts"] => V2Endpoint::Hosts,
        ["routes"] => V2Endpoint::Routes,
        ["local"] => V2Endpoint::Local,
        ["settings"] => V2Endpoint::Settings,
        ["proxy"] => V2Endpoint::Proxy,
        ["changes"] => V2Endpoint::Changes,
        ["history"] => V2Endpoint::History,
        ["wait", subject] => V2Endpoint::Wait {
            subject: some(subject)?,
        },
        ["events"] => V2Endpoint::Events,
        _ => return None,
    })
}

impl RequestHandler {
    /// Answers a read request below `/api/v2/`.
    pub(super) async fn handle_v2(&self, v2_endpoint: V2Endpoint, head: &Parts) -> Response {
        let answer = match v2_endpoint {
            V2Endpoint::OpenApi => Ok(json_with_etag(OPENAPI, head)),
            V2Endpoint::Overview => Ok(self.overview()),
            V2Endpoint::Services => self.services(head).await,
            V2Endpoint::Service { name } => self.service(&name, head),
            V2Endpoint::Instances => self.instances(head).await,
            V2Endpoint::Instance { hostname, id } => Ok(self.instance(&hostname, &id).await),
            V2Endpoint::Hosts => Ok(self.hosts(head)),
            V2Endpoint::Routes => Ok(self.routes(head)),
            // Not open to pages of other origins: it contains responses of services.
            V2Endpoint::Local => {
                let document = self.api.local.document();
                Ok(response::document("view of this host", document))
            }
            // Not open to pages of other origins: it contains paths and addresses.
            V2Endpoint::Settings => Ok(json(self.api.settings.to_string())),
            V2Endpoint::Proxy => {
                let document = proxy_document::encode(&self.api.local.proxy());
                let answer = response::document("status of the proxy", document);
                Ok(response::allow_any_origin(answer))
            }
            V2Endpoint::Changes => self.changes(head),
            V2Endpoint::History => history::handle(&self.api, head).await,
            V2Endpoint::Wait { subject } => wait::handle(&self.api, subject, head).await,
            V2Endpoint::Events => self.events(head),
        };
        answer.unwrap_or_else(|bad| response::error(StatusCode::BAD_REQUEST, &bad.to_string()))
    }

    /// Entity tag of a document made from a snapshot. It contains the snapshot's publication number, not its change
    /// count: a refresh alters timestamps in documents without counting as a change.
    fn tag(&self, documents: &CachedDocuments) -> String {
        let epoch = self.api.journal.epoch();
        format!("\"{epoch}-{}\"", documents.snapshot.version)
    }

    fn overview(&self) -> Response {
        let documents = self.document_cache.latest();
        let content = overview::encode(&self.api, &documents.snapshot, documents.counts());
        uncached_json(content)
    }

    async fn services(&self, head: &Parts) -> Result<Response, QueryError> {
        Query::of(head, &[])?;
        Ok(self.cached_document(DocumentKind::Summaries, head).await)
    }

    /// Returns a document about the whole catalog.
    async fn cached_document(&self, kind: DocumentKind, head: &Parts) -> Response {
        let tag = self.tag(&self.document_cache.latest());
        if response::has_matching_etag(head, &tag) {
            return response::not_modified(&tag);
        }
        let compressed = response::accepts_gzip(head);
        let (documents, content, is_compressed) = self.document_cache.get(kind, compressed).await;
        let answer = response::with_etag(json(content), &self.tag(&documents));
        if is_compressed {
            response::mark_gzipped(answer)
        } else {
            response::with_header(answer, header::VARY, "Accept-Encoding")
        }
    }

    fn service(&self, name: &str, head: &Parts) -> Result<Response, QueryError> {
        Query::of(head, &[])?;
        let documents = self.document_cache.latest();
        let Some(content) = documents.of_service(ServiceDocument::Instances, name) else {
            let text = format!("no instances of {name} found");
            return Ok(response::error(StatusCode::NOT_FOUND, &text));
        };
        let tag = self.tag(&documents);
        Ok(response::unless_known(head, &tag, || json(content)))
    }

    async fn instances(&self, head: &Parts) -> Result<Response, QueryError> {
        let query = Query::of(head, &["service", "host", "status"])?;
        let (service, host) = (query.get("service"), query.get("host"));
        let status = query.get("status").map(status).transpose()?;
        if service.is_none() && host.is_none() && status.is_none() {
            return Ok(self.cached_document(DocumentKind::Instances, head).await);
        }
        let documents = self.document_cache.latest();
        let is_wanted = |it: &Service| {
            service.is_none_or(|service| it.name == service)
                && host.is_none_or(|host| it.hostname == host)
                && status.is_none_or(|status| it.status == status)
        };
        Ok(response::unless_known(head, &self.tag(&documents), || {
            json(documents::some_instances(&documents.snapshot, is_wanted))
        }))
    }

    async fn instance(&self, hostname: &str, id: &str) -> Response {
        let documents = self.document_cache.latest();
        let snapshot = &documents.snapshot;
        let Some(service) = snapshot.service(hostname, id) else {
            let text = format!("there is no instance {id} on host {hostname}");
            return response::error(StatusCode::NOT_FOUND, &text);
        };
        let checks_rx = &self.api.local.checks_rx;
        let failure = match service.status {
            Status::Unhealthy => {
                let history = &self.api.history;
                history.last_failure(checks_rx, snapshot, service).await
            }
            _ => None,
        };
        let routes = self.api.views_rx.borrow().routes.clone();
        let check = |id: &str| checks_rx.borrow().by_instance.get(id).cloned();
        let content = instance::encode(snapshot, service, &routes, check, failure);
        // No entity tag: the result of a health check differs each time.
        uncached_json(content)
    }

    fn hosts(&self, head: &Parts) -> Response {
        let hosts = self.api.hosts.document();
        let list = String::from_utf8_lossy(&hosts.list);
        let content = format!("{{\"version\":{},\"hosts\":{list}}}", hosts.version);
        json_with_etag(content, head)
    }

    fn routes(&self, head: &Parts) -> Response {
        // Read before the routes: a version that is slightly too old is harmless, one that is too new is not.
        let version = self.document_cache.latest().snapshot.changes;
        let routes = self.api.views_rx.borrow().routes.clone();
        match routes_document::encode(&routes, version, self.api.proxy.bind_ip) {
            Ok(content) => response::allow_any_origin(json_with_etag(content, head)),
            Err(error) => response::document("routes", Err::<Body, _>(error)),
        }
    }

    fn changes(&self, head: &Parts) -> Result<Response, QueryError> {
        let query = Query::of(head, &["since"])?;
        let journal = &self.api.journal;
        let since = match query.get("since") {
            Some(id) if !is_change_id(id) => {
                let expected = "the id of a change, such as 62fb1a04d8f2e-17";
                return Err(QueryError::value("since", id, expected));
            }
            Some(id) => journal.number(id),
            None => Some(0),
        };
        let range = journal.changes_since(since);
        let first = match range.first {
            Some(number) => format!("\"{}\"", journal.id(number)),
            None => "null".to_owned(),
        };
        let last = journal.id(range.last);
        let head = format!(
            "{{\"first\":{first},\"last\":\"{last}\",\"complete\":{},\"changes\":[",
            range.is_complete
        );
        let changes = range.changes.join(&b',');
        Ok(uncached_json([head.as_bytes(), &changes, b"]}"].concat()))
    }

    fn events(&self, head: &Parts) -> Result<Response, QueryError> {
        let event_request = EventRequest::of(head)?;
        if head.method == Method::HEAD {
            return Ok(events::answer(Body::empty()));
        }
        Ok(self.stream(|permit| {
            let (journal, shutdown) = (&self.api.journal, self.shutdown.clone());
            let cache = &self.document_cache;
            let body = events::body(&event_request, journal, cache, shutdown, permit);
            events::answer(body)
        }))
    }
}

fn json(content: impl Into<Body>) -> Response {
    response::body(StatusCode::OK, response::JSON, content)
}

/// A document that differs each time.
fn uncached_json(content: impl Into<Body>) -> Response {
    response::with_header(json(content), header::CACHE_CONTROL, "no-cache")
}

/// Adds an entity tag from a hash of the content, for small documents and those that depend on more than a snapshot.
fn json_with_etag(content: impl Into<Bytes>, head: &Parts) -> Response {
    let content: Bytes = content.into();
    let tag = format!("\"{:016x}\"", net::fnv1a(content.iter().copied()));
    response::unless_known(head, &tag, || json(content))
}

/// Returns `true` if this may be the ID of a change, of any epoch.
fn is_change_id(text: &str) -> bool {
    text.rsplit_once('-').is_some_and(|(epoch, number)| {
        let is_hex = |epoch: &str| epoch.bytes().all(|byte| byte.is_ascii_hexdigit());
        !epoch.is_empty() && is_hex(epoch) && number.parse::<u64>().is_ok()
    })
}

/// Parses the name of a status, in any case.
fn status(word: &str) -> Result<Status, QueryError> {
    let all = [
        Status::Alive,
        Status::Tombstone,
        Status::Unhealthy,
        Status::Unknown,
        Status::Draining,
    ];
    all.into_iter()
        .find(|status| status.to_string().eq_ignore_ascii_case(word))
        .ok_or_else(|| {
            let expected = "Alive, Tombstone, Unhealthy, Unknown, Draining";
            QueryError::value("status", word, expected)
        })
}
