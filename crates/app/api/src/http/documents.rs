//! Cache of the large response bodies. Each is encoded at most once per snapshot and shared by all
//! clients.
//!
//! Only one body of each kind is encoded at a time, outside the tasks that serve requests.
//! Concurrent requests wait for it and receive the body of a snapshot no older than the request.
//! During a burst of changes this limits the work to one CPU per kind, and no client reads state
//! older than its request.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

use axum::http::request::Parts;
use bytes::Bytes;
use catalog::{LocalHost, Service, Snapshot, json};
use sys::task::blocking;
use tokio::sync::watch;

use super::{
    access::remote_client,
    encoded::{Content, Encoded},
    service_documents::{Totals, instances, summaries},
};
use crate::local_state;
use routes::{Routes, View};

/// The kinds of response body that cover the whole catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DocumentKind {
    /// Services by name, with the cluster members, indented.
    Services,
    /// The whole state.
    State,
    /// The whole state as a client on this host sees it: see [`local_state`].
    LocalState,
    /// Services by name only.
    ByName,
    /// `/api/v2/services`.
    Summaries,
    /// `/api/v2/instances` without a filter.
    Instances,
}

impl DocumentKind {
    /// Returns the kind of state document for the client of a request.
    pub(super) fn state_for(head: &Parts) -> Self {
        match remote_client(head) {
            Some(_) => Self::State,
            None => Self::LocalState,
        }
    }
}

/// Number of [`DocumentKind`] variants.
const DOCUMENT_KINDS: usize = 6;

/// The kinds of response body that cover one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ServiceDocument {
    /// `/api/services/NAME.json`.
    Listing,
    /// `/api/v2/services/NAME`.
    Instances,
}

/// A snapshot and the response bodies encoded from it so far.
#[derive(Debug)]
pub(super) struct CachedDocuments {
    /// The snapshot from which the bodies are encoded.
    pub(super) snapshot: Arc<Snapshot>,
    routes: Arc<Routes>,
    host: Arc<LocalHost>,
    encoded: [Encoded; DOCUMENT_KINDS],
    by_name: OnceLock<HashMap<String, Vec<Arc<Service>>>>,
    of_services: Mutex<HashMap<(ServiceDocument, String), Bytes>>,
    counts: OnceLock<Totals>,
}

impl CachedDocuments {
    fn of(view: &View) -> Self {
        Self {
            snapshot: view.catalog.clone(),
            routes: view.routes.clone(),
            host: view.host.clone(),
            encoded: Default::default(),
            by_name: OnceLock::new(),
            of_services: Mutex::default(),
            counts: OnceLock::new(),
        }
    }

    /// Returns a version that increases with each view that changes a response body. It includes
    /// the route number, because routes can change without the catalog, as when a service gets a
    /// new home.
    pub(super) fn version(&self) -> (u64, u64) {
        (self.snapshot.version, self.routes.number)
    }

    fn make(&self, kind: DocumentKind, accepts_gzip: bool) -> Content {
        let snapshot = &self.snapshot;
        self.encoded[kind as usize].make(accepts_gzip, || match kind {
            DocumentKind::Services => json::encode_services(snapshot),
            DocumentKind::State => json::encode_state(snapshot),
            DocumentKind::LocalState => json::encode_state(&local_state::of(snapshot, &self.host)),
            DocumentKind::ByName => json::encode_by_name(snapshot),
            DocumentKind::Summaries => summaries(snapshot, &self.routes, &self.host.homes),
            DocumentKind::Instances => instances(snapshot, None, snapshot.listed()),
        })
    }

    /// Returns the instances of a service, ordered by host and ID; `None` if there are none.
    fn service(&self, name: &str) -> Option<&[Arc<Service>]> {
        let by_name = self.by_name.get_or_init(|| {
            let mut names: HashMap<String, Vec<Arc<Service>>> = HashMap::new();
            for service in self.snapshot.listed() {
                let name = service.name.clone();
                names.entry(name).or_default().push(service.clone());
            }
            names
        });
        by_name.get(name).map(Vec::as_slice)
    }

    /// Returns the response body for one service; `None` if it has no instances.
    pub(super) fn of_service(&self, form: ServiceDocument, name: &str) -> Option<Bytes> {
        let services = self.service(name)?;
        // The cache holds at most one entry per service and form: names without instances have returned above.
        let of_services = || sys::lock(&self.of_services);
        let key = (form, name.to_owned());
        if let Some(document) = of_services().get(&key) {
            return Some(document.clone());
        }
        let document = Bytes::from(match form {
            ServiceDocument::Listing => json::encode_service_list(&self.snapshot, name)?,
            ServiceDocument::Instances => instances(&self.snapshot, Some(name), services.iter()),
        });
        of_services().insert(key, document.clone());
        Some(document)
    }

    /// Number of services and instances.
    pub(super) fn counts(&self) -> &Totals {
        self.counts.get_or_init(|| Totals::of(&self.snapshot))
    }
}

/// Caches the response bodies of the newest snapshot.
#[derive(Debug)]
pub(super) struct DocumentCache {
    pub(super) views_rx: watch::Receiver<Arc<View>>,
    /// Held only to read or replace the pointer, never while encoding or writing.
    latest: Mutex<Arc<CachedDocuments>>,
    /// One lock per kind, held while a body of that kind is encoded.
    encode_locks: [tokio::sync::Mutex<()>; DOCUMENT_KINDS],
}

impl DocumentCache {
    pub(super) fn new(views_rx: watch::Receiver<Arc<View>>) -> Self {
        let first = views_rx.borrow().clone();
        Self {
            views_rx,
            latest: Mutex::new(Arc::new(CachedDocuments::of(&first))),
            encode_locks: Default::default(),
        }
    }

    /// Returns the cache entry of the newest snapshot, never an older one than was returned before.
    pub(super) fn latest(&self) -> Arc<CachedDocuments> {
        let newest = self.views_rx.borrow().clone();
        let mut latest = sys::lock(&self.latest);
        if (newest.catalog.version, newest.routes.number) > latest.version() {
            *latest = Arc::new(CachedDocuments::of(&newest));
        }
        latest.clone()
    }

    /// Returns a response body of the newest snapshot, with the cache entry that it belongs to.
    pub(super) async fn get(
        &self,
        kind: DocumentKind,
        accepts_gzip: bool,
    ) -> (Arc<CachedDocuments>, Content) {
        let ready = |documents: Arc<CachedDocuments>| {
            let content = documents.encoded[kind as usize].ready(accepts_gzip)?;
            Some((documents, content))
        };
        if let Some(ready) = ready(self.latest()) {
            return ready;
        }
        let _lock = self.encode_locks[kind as usize].lock().await;
        // Read the newest snapshot again: its document serves all requests that arrived while the previous one was
        // encoded.
        let documents = self.latest();
        match ready(documents.clone()) {
            Some(ready) => ready,
            None => blocking(move || (documents.clone(), documents.make(kind, accepts_gzip))).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{encoded::GZIP_FROM_BYTES, tests::recorded_state};

    #[tokio::test]
    async fn document_is_encoded_once_per_snapshot() {
        let mut snapshot = Snapshot::empty("web-01", "lab");
        let (views_tx, views_rx) = watch::channel(Arc::new(View::of(snapshot.clone())));
        let cache = DocumentCache::new(views_rx);
        let state = async || cache.get(DocumentKind::State, false).await.1.bytes;
        assert_eq!(state().await.as_ptr(), state().await.as_ptr());
        snapshot.version += 1;
        snapshot.cluster_name = "other".into();
        views_tx.send_replace(Arc::new(View::of(snapshot)));
        assert!(String::from_utf8_lossy(&state().await).contains("other"));
    }

    #[test]
    fn new_routes_alone_renew_the_documents() {
        let mut view = View::empty("web-01", "lab");
        let (views_tx, views_rx) = watch::channel(Arc::new(view.clone()));
        let cache = DocumentCache::new(views_rx);
        Arc::make_mut(&mut view.routes).number = 7;
        views_tx.send_replace(Arc::new(view));
        assert_eq!(cache.latest().routes.number, 7);
    }

    #[test]
    fn only_large_documents_are_compressed_and_only_once() {
        let documents = CachedDocuments::of(&View::of(recorded_state("api-state.json")));
        let [plain, first, second] =
            [false, true, true].map(|gzip| documents.make(DocumentKind::Services, gzip));
        assert!(!plain.is_gzipped && plain.bytes.len() > GZIP_FROM_BYTES);
        assert!(first.is_gzipped && first.bytes.len() < plain.bytes.len() / 3);
        assert_eq!(first.bytes.as_ptr(), second.bytes.as_ptr());
        let small = documents.make(DocumentKind::Summaries, true);
        assert!(!small.is_gzipped && small.bytes.starts_with(b"{\"version\":"));
    }

    #[test]
    fn service_document_is_encoded_once_per_snapshot() {
        let documents = CachedDocuments::of(&View::of(recorded_state("api-state.json")));
        for form in [ServiceDocument::Listing, ServiceDocument::Instances] {
            let first = documents.of_service(form, "frontend").unwrap();
            let again = documents.of_service(form, "frontend").unwrap();
            assert_eq!(first.as_ptr(), again.as_ptr());
            assert_eq!(documents.of_service(form, "unknown"), None);
        }
        assert_eq!(documents.service("frontend").unwrap().len(), 3);
    }
}
