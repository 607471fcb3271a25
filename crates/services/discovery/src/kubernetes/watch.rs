//! The Kubernetes list-and-watch protocol for one kind of object: builds the next request and
//! interprets the responses. Pure.
//!
//! A listing comes first, in pages; then a watch reports every later change. A watch may end
//! anywhere, even within a line: the next one continues after the last reported change. If the
//! server no longer has the changes since then, the listing starts over.
//!
//! API servers have caches of different ages. Only the first listing may come from such a cache;
//! later ones are consistent reads, as an older state would revive pods that have terminated.

use std::collections::VecDeque;

use net::{lines::LineBuffer, percent_encoded};
use serde::Deserialize;
use serde_json::Value;

use super::objects::{KeyedObject, KubernetesObject};

/// Maximum number of objects to request per page of a listing. A full page is a few megabytes.
const PAGE_OBJECTS_MAX: u32 = 250;
/// Time for which the server keeps a watch open, in seconds.
pub(super) const WATCH_TIMEOUT_SECONDS: u64 = 290;
/// Maximum size of one object in a watch response, in bytes. etcd stores no object larger than 3
/// MiB.
const WATCHED_OBJECT_BYTES_MAX: usize = 4 << 20;
/// The status code for a resource version that is too old to watch from.
const HTTP_GONE: u16 = 410;

/// The namespace, label selector and field selector of the objects to list and watch.
#[derive(Debug, Clone)]
pub(super) struct ObjectListFilter {
    /// The namespace to watch; `None` for all namespaces, or for cluster-scoped objects.
    pub(super) namespace: Option<String>,
    pub(super) labels: Option<String>,
    pub(super) fields: Option<String>,
    /// Whether the first listing may come from the API server's cache. The cache returns all
    /// objects in one page, so this is only set if few objects are expected.
    pub(super) from_cache: bool,
}

/// A list or watch request to the API server.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ApiRequest {
    /// Path and query.
    pub(super) path: String,
    /// Whether the request opens a watch, instead of fetching a page.
    pub(super) is_watch: bool,
}

/// A change to the watched objects, or a step of their listing.
#[derive(Debug)]
pub(super) enum ObjectEvent<T> {
    /// A listing begins.
    Init,
    /// An object of the listing.
    InitApply(KeyedObject<T>),
    /// The listing is complete: objects that were not listed do not exist.
    InitDone,
    /// An object is new, or has changed.
    Apply(KeyedObject<T>),
    /// An object is gone.
    Delete(KeyedObject<T>),
}

/// Why a list or watch response cannot be used: the API server returned an error, or invalid
/// content.
#[derive(Debug, thiserror::Error)]
pub(super) enum WatchError {
    #[error("HTTP status {code}: {message}")]
    Refused { code: u16, message: String },
    /// The watch cannot resume from the last resource version.
    #[error("its history since the last answer has expired")]
    Expired,
    #[error("malformed response of the Kubernetes API: {0}")]
    Unreadable(#[from] serde_json::Error),
    #[error("it sent an object of more than {} bytes", WATCHED_OBJECT_BYTES_MAX)]
    TooLong,
    #[error("its listing has no resourceVersion")]
    NoVersion,
}

/// The stage of the list-and-watch protocol, which determines the next request to the API server.
#[derive(Debug, PartialEq, Eq)]
enum ListWatchPosition {
    /// The next request is the first listing. The server may answer it from its cache, which may be
    /// out of date.
    Cached,
    /// The next request fetches the first page of an up-to-date listing.
    Start,
    /// The next request fetches an up-to-date listing in one piece, because the server let a
    /// paginated listing expire.
    Whole,
    /// The next request fetches the listing's next page, identified by this `continue` token.
    Page(String),
    /// The next request watches for the changes after this resource version.
    After(String),
}

/// Watch state for the objects of one kind.
pub(super) struct ListWatch<T> {
    pub(super) filter: ObjectListFilter,
    position: ListWatchPosition,
    /// Splits the current watch's response into lines.
    lines: LineBuffer,
    events: VecDeque<ObjectEvent<T>>,
}

impl<T: KubernetesObject> ListWatch<T> {
    pub(super) fn new(filter: ObjectListFilter) -> Self {
        Self {
            position: match filter.from_cache {
                true => ListWatchPosition::Cached,
                false => ListWatchPosition::Start,
            },
            filter,
            lines: LineBuffer::new(WATCHED_OBJECT_BYTES_MAX),
            events: VecDeque::new(),
        }
    }

    /// Takes the next event from the responses. Drain all events before the next request.
    pub(super) fn pop_event(&mut self) -> Option<ObjectEvent<T>> {
        self.events.pop_front()
    }

    /// Lists all objects again instead of continuing the watch.
    pub(super) fn relist(&mut self) {
        if matches!(
            self.position,
            ListWatchPosition::After(_) | ListWatchPosition::Whole
        ) {
            self.position = ListWatchPosition::Start;
        }
    }

    /// Builds the next list or watch request.
    pub(super) fn next_request(&self) -> ApiRequest {
        let query = match &self.position {
            ListWatchPosition::Cached => "resourceVersion=0".to_owned(),
            ListWatchPosition::Start if !self.filter.from_cache => {
                format!("limit={PAGE_OBJECTS_MAX}")
            }
            ListWatchPosition::Start | ListWatchPosition::Whole => "limit=0".to_owned(),
            ListWatchPosition::Page(token) => format!(
                "limit={PAGE_OBJECTS_MAX}&continue={}",
                percent_encoded(token)
            ),
            ListWatchPosition::After(version) => format!(
                "watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_TIMEOUT_SECONDS}&resourceVersion={}",
                percent_encoded(version)
            ),
        };
        let part = |before: &str, value: &Option<String>, after: &str| {
            let value = value.as_deref().map(percent_encoded);
            value.map_or_else(String::new, |value| format!("{before}{value}{after}"))
        };
        let namespace = part("namespaces/", &self.filter.namespace, "/");
        let labels = part("&labelSelector=", &self.filter.labels, "");
        let fields = part("&fieldSelector=", &self.filter.fields, "");
        ApiRequest {
            path: format!(
                "/api/v1/{namespace}{}?{query}{labels}{fields}",
                T::PLURAL_RESOURCE_NAME
            ),
            is_watch: matches!(self.position, ListWatchPosition::After(_)),
        }
    }

    /// Processes one page of a list response.
    ///
    /// # Errors
    /// Fails if the page is invalid. The listing then starts over.
    pub(super) fn receive_page(&mut self, body: &[u8]) -> Result<(), WatchError> {
        let position = std::mem::replace(&mut self.position, ListWatchPosition::Start);
        let ObjectListPage { metadata, items } = serde_json::from_slice(body)?;
        if !matches!(position, ListWatchPosition::Page(_)) {
            self.events.push_back(ObjectEvent::Init);
        }
        let items = items.into_iter().flatten();
        self.events.extend(items.map(ObjectEvent::InitApply));
        let token = metadata.token.filter(|token| !token.is_empty());
        let version = metadata.version.filter(|version| !version.is_empty());
        self.position = match (token, version) {
            (Some(token), _) => ListWatchPosition::Page(token),
            (None, Some(version)) => {
                self.events.push_back(ObjectEvent::InitDone);
                ListWatchPosition::After(version)
            }
            (None, None) => return Err(WatchError::NoVersion),
        };
        Ok(())
    }

    /// Prepares for a new watch. Drops any incomplete line from the previous watch, since the
    /// server will send that event again.
    pub(super) fn start_watch(&mut self) {
        self.lines = LineBuffer::new(WATCHED_OBJECT_BYTES_MAX);
    }

    /// Processes the next bytes of a watch.
    ///
    /// # Errors
    /// When the watch cannot continue.
    pub(super) fn receive_watch_bytes(&mut self, bytes: &[u8]) -> Result<(), WatchError> {
        self.lines.push(bytes);
        while let Some(line) = self.lines.pop() {
            // Reset the position first, so that a line that cannot be parsed leads to a new
            // listing. Resuming the watch would only deliver the same line again.
            let position = std::mem::replace(&mut self.position, ListWatchPosition::Start);
            let line = line.map_err(|_| WatchError::TooLong)?;
            let WatchEventJsonLine { kind, object } = serde_json::from_slice(&line)?;
            let version = object["metadata"]["resourceVersion"].as_str();
            let version = version.filter(|version| !version.is_empty());
            self.position = version.map_or(position, |version| {
                ListWatchPosition::After(version.to_owned())
            });
            match &*kind {
                "ADDED" | "MODIFIED" => self
                    .events
                    .push_back(ObjectEvent::Apply(KeyedObject::from_json(&object))),
                "DELETED" => self
                    .events
                    .push_back(ObjectEvent::Delete(KeyedObject::from_json(&object))),
                "ERROR" => {
                    let code = object["code"]
                        .as_u64()
                        .and_then(|code| u16::try_from(code).ok());
                    let message = object["message"].as_str().unwrap_or_default();
                    return Err(self.rewind_after_error(code.unwrap_or_default(), message));
                }
                // Ignore other events, such as `BOOKMARK`, which only carries the resource version
                // stored above.
                _ => {}
            }
        }
        Ok(())
    }

    /// Interprets an error response with this status and body.
    pub(super) fn handle_error_response(&mut self, code: u16, body: &[u8]) -> WatchError {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        match status["message"].as_str() {
            Some(message) => self.rewind_after_error(code, message),
            None => self.rewind_after_error(code, String::from_utf8_lossy(body).trim()),
        }
    }

    fn rewind_after_error(&mut self, code: u16, message: &str) -> WatchError {
        match self.position {
            ListWatchPosition::After(_) if code == HTTP_GONE => {
                self.position = ListWatchPosition::Start;
                return WatchError::Expired;
            }
            ListWatchPosition::Page(_) if code == HTTP_GONE => {
                self.position = ListWatchPosition::Whole;
            }
            ListWatchPosition::Page(_) | ListWatchPosition::Whole => {
                self.position = ListWatchPosition::Start;
            }
            ListWatchPosition::Cached | ListWatchPosition::Start | ListWatchPosition::After(_) => {}
        }
        WatchError::Refused {
            code,
            message: message.to_owned(),
        }
    }
}

/// A page of a listing.
#[derive(Deserialize)]
#[serde(bound = "T: KubernetesObject")]
struct ObjectListPage<T> {
    metadata: ObjectListPageMetadata,
    items: Option<Vec<KeyedObject<T>>>,
}

#[derive(Deserialize)]
struct ObjectListPageMetadata {
    #[serde(rename = "resourceVersion")]
    version: Option<String>,
    /// Token of the next page.
    #[serde(rename = "continue")]
    token: Option<String>,
}

/// One event in a watch response, which has one JSON object per line.
#[derive(Deserialize)]
struct WatchEventJsonLine {
    #[serde(rename = "type")]
    kind: String,
    object: Value,
}

#[cfg(test)]
mod tests;
