//! Cache of the large documents. Each is encoded at most once per snapshot and shared by all clients.
//!
//! Only one document of a kind is encoded at a time, outside the tasks that serve requests. Concurrent requests wait
//! for it and receive a document of a snapshot no older than the request. During a burst of changes this limits the
//! work to one processor per kind, and no client reads state older than its request.

use std::{
    collections::HashMap,
    io::Write as _,
    sync::{Arc, Mutex, OnceLock},
};

use bytes::Bytes;
use catalog::{Service, Snapshot, json};
use flate2::{Compression, write::GzEncoder};
use tokio::sync::watch;

use super::v2::documents::{Totals, instances, summaries};
use routes::View;

/// Smallest document that is compressed: below this size, the head and a single packet are most of the cost.
pub(super) const GZIP_FROM_BYTES: usize = 4 * 1024;

/// Documents about the whole catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DocumentKind {
    /// Services by name, with the cluster members, indented.
    Services,
    /// The whole state.
    State,
    /// Services by name only.
    ByName,
    /// `/api/v2/services`.
    Summaries,
    /// `/api/v2/instances` without a filter.
    Instances,
}

/// Number of kinds.
const DOCUMENT_KINDS: usize = 5;

/// Documents about one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ServiceDocument {
    /// `/api/services/NAME.json`.
    Listing,
    /// `/api/v2/services/NAME`.
    Instances,
}

/// A snapshot and the documents encoded from it so far.
#[derive(Debug)]
pub(super) struct CachedDocuments {
    /// Source of the documents.
    pub(super) snapshot: Arc<Snapshot>,
    /// By kind: the plain and the compressed form, each encoded on first request.
    encoded: [[OnceLock<Bytes>; 2]; DOCUMENT_KINDS],
    by_name: OnceLock<HashMap<String, Vec<Arc<Service>>>>,
    of_services: Mutex<HashMap<(ServiceDocument, String), Bytes>>,
    counts: OnceLock<Totals>,
}

impl CachedDocuments {
    fn of(snapshot: Arc<Snapshot>) -> Self {
        Self {
            snapshot,
            encoded: Default::default(),
            by_name: OnceLock::new(),
            of_services: Mutex::default(),
            counts: OnceLock::new(),
        }
    }

    /// Returns the document if it is encoded already.
    fn ready(&self, kind: DocumentKind, compressed: bool) -> Option<Bytes> {
        self.encoded[kind as usize][usize::from(compressed)]
            .get()
            .cloned()
    }

    /// Returns the document, and encodes it if necessary, which takes some milliseconds for thousands of instances.
    fn encode(&self, kind: DocumentKind, compressed: bool) -> Bytes {
        let [plain, gzipped] = &self.encoded[kind as usize];
        let plain = plain.get_or_init(|| match kind {
            DocumentKind::Services => json::encode_services(&self.snapshot).into(),
            DocumentKind::State => json::encode_state(&self.snapshot).into(),
            DocumentKind::ByName => json::encode_by_name(&self.snapshot).into(),
            DocumentKind::Summaries => summaries(&self.snapshot).into(),
            DocumentKind::Instances => {
                instances(&self.snapshot, None, self.snapshot.services()).into()
            }
        });
        if compressed {
            gzipped.get_or_init(|| gzip(plain)).clone()
        } else {
            plain.clone()
        }
    }

    /// Returns the instances of a service, ordered by host and ID; `None` if there are none.
    pub(super) fn service(&self, name: &str) -> Option<&[Arc<Service>]> {
        let by_name = self.by_name.get_or_init(|| {
            let mut names: HashMap<String, Vec<Arc<Service>>> = HashMap::new();
            for service in self.snapshot.services() {
                match names.get_mut(&service.name) {
                    Some(list) => list.push(service.clone()),
                    None => {
                        names.insert(service.name.clone(), vec![service.clone()]);
                    }
                }
            }
            names
        });
        by_name.get(name).map(Vec::as_slice)
    }

    /// Returns a document about one service; `None` if it has no instances.
    pub(super) fn of_service(&self, form: ServiceDocument, name: &str) -> Option<Bytes> {
        let services = self.service(name)?;
        // The cache holds at most one entry per service and form: names without instances have returned above.
        let of_services = || net::lock(&self.of_services);
        let key = (form, name.to_owned());
        if let Some(document) = of_services().get(&key) {
            return Some(document.clone());
        }
        let document: Bytes = match form {
            ServiceDocument::Listing => json::encode_service_list(&self.snapshot, name)?.into(),
            ServiceDocument::Instances => {
                instances(&self.snapshot, Some(name), services.iter()).into()
            }
        };
        of_services().insert(key, document.clone());
        Some(document)
    }

    /// Number of services and instances.
    pub(super) fn counts(&self) -> &Totals {
        self.counts.get_or_init(|| Totals::of(&self.snapshot))
    }
}

pub(super) fn gzip(plain: &[u8]) -> Bytes {
    // The fastest level: this kind of text shrinks to a tenth at any level, and the highest takes ten times as long.
    let mut encoder = GzEncoder::new(Vec::with_capacity(plain.len() / 8), Compression::fast());
    encoder
        .write_all(plain)
        .and_then(|()| encoder.finish())
        .expect("invariant: writing to a Vec cannot fail")
        .into()
}

/// Returns the documents of the newest snapshot.
#[derive(Debug)]
pub(super) struct DocumentCache {
    views_rx: watch::Receiver<Arc<View>>,
    /// Held only to read or replace the pointer, never while encoding or writing.
    latest: Mutex<Arc<CachedDocuments>>,
    /// Locked while a document of the kind is encoded.
    encode_locks: [tokio::sync::Mutex<()>; DOCUMENT_KINDS],
}

impl DocumentCache {
    pub(super) fn new(views_rx: watch::Receiver<Arc<View>>) -> Self {
        let first = views_rx.borrow().catalog.clone();
        Self {
            views_rx,
            latest: Mutex::new(Arc::new(CachedDocuments::of(first))),
            encode_locks: Default::default(),
        }
    }

    /// Returns a new receiver, for a client that waits for changes.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.views_rx.clone()
    }

    /// Returns the documents of the newest snapshot, never of an older one than returned before.
    pub(super) fn latest(&self) -> Arc<CachedDocuments> {
        let newest = self.views_rx.borrow().catalog.clone();
        let mut latest = net::lock(&self.latest);
        if newest.version > latest.snapshot.version {
            *latest = Arc::new(CachedDocuments::of(newest));
        }
        latest.clone()
    }

    /// Returns a document of the newest snapshot, with the documents it belongs to. It is compressed if requested and
    /// large enough; the last value is `true` if it is.
    pub(super) async fn get(
        &self,
        kind: DocumentKind,
        compressed: bool,
    ) -> (Arc<CachedDocuments>, Bytes, bool) {
        let (documents, plain) = self.form(kind, false).await;
        if !compressed || plain.len() < GZIP_FROM_BYTES {
            return (documents, plain, false);
        }
        let (documents, gzip) = self.form(kind, true).await;
        (documents, gzip, true)
    }

    async fn form(&self, kind: DocumentKind, compressed: bool) -> (Arc<CachedDocuments>, Bytes) {
        let documents = self.latest();
        if let Some(document) = documents.ready(kind, compressed) {
            return (documents, document);
        }
        let _lock = self.encode_locks[kind as usize].lock().await;
        // Read the newest snapshot again: its document serves all requests that arrived while the previous one was
        // encoded.
        let documents = self.latest();
        if let Some(document) = documents.ready(kind, compressed) {
            return (documents, document);
        }
        let newest = documents.clone();
        let made = tokio::task::spawn_blocking(move || newest.encode(kind, compressed)).await;
        // Fails only while the runtime shuts down; the answer will hardly be sent then.
        let document = made.unwrap_or_else(|_| documents.encode(kind, compressed));
        (documents, document)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::http::tests::recorded_state;

    #[tokio::test]
    async fn a_document_is_encoded_once_per_snapshot() {
        let mut snapshot = Snapshot::empty("web-01", "lab");
        let (views_tx, views_rx) = watch::channel(Arc::new(View::of(snapshot.clone())));
        let document_cache = DocumentCache::new(views_rx);
        let (_, first, _) = document_cache.get(DocumentKind::State, false).await;
        let (_, again, _) = document_cache.get(DocumentKind::State, false).await;
        assert_eq!(first.as_ptr(), again.as_ptr());
        snapshot.version += 1;
        snapshot.cluster_name = "other".into();
        views_tx.send_replace(Arc::new(View::of(snapshot)));
        let (_, second, _) = document_cache.get(DocumentKind::State, false).await;
        assert!(String::from_utf8_lossy(&second).contains("other"));
    }

    #[tokio::test]
    async fn large_documents_are_compressed_once_on_request() {
        let snapshot = recorded_state("api-state.json");
        let document_cache = DocumentCache::new(watch::channel(Arc::new(View::of(snapshot))).1);
        let (_, plain, _) = document_cache.get(DocumentKind::Services, false).await;
        assert!(plain.len() > GZIP_FROM_BYTES);
        let (_, gzip, is_compressed) = document_cache.get(DocumentKind::Services, true).await;
        assert!(is_compressed && gzip.len() < plain.len() / 3);
        let (_, again, _) = document_cache.get(DocumentKind::Services, true).await;
        assert_eq!(gzip.as_ptr(), again.as_ptr());
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(&gzip[..])
            .read_to_end(&mut text)
            .unwrap();
        assert_eq!(text, plain);
        let (_, small, is_compressed) = document_cache.get(DocumentKind::Summaries, true).await;
        assert!(!is_compressed && small.starts_with(b"{\"version\":"));
    }

    #[test]
    fn a_service_document_is_encoded_once_per_snapshot() {
        let documents = CachedDocuments::of(Arc::new(recorded_state("api-state.json")));
        for form in [ServiceDocument::Listing, ServiceDocument::Instances] {
            let first = documents.of_service(form, "frontend").unwrap();
            let again = documents.of_service(form, "frontend").unwrap();
            assert_eq!(first.as_ptr(), again.as_ptr());
            assert_eq!(documents.of_service(form, "nobody"), None);
        }
        assert_eq!(documents.service("frontend").unwrap().len(), 3);
    }
}
