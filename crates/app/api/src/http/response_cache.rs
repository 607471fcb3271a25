//! Cache of the large response bodies. Each is encoded at most once per catalog snapshot and shared
//! by all clients.
//!
//! Only one body of each kind is encoded at a time, outside the tasks that serve requests. So a
//! burst of changes keeps at most one CPU per kind busy. Concurrent requests wait for the encoding.
//! No client receives a snapshot that is older than its request.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

use axum::http::request::Parts;
use bytes::Bytes;
use catalog::{InstanceRecord, LocalHost, Snapshot, json};
use sys::task::run_blocking_work;
use tokio::sync::watch;

use super::{
    access::remote_client,
    encoded::{CachedEncodings, EncodedBody},
    service_responses::{CatalogTotals, encode_instances, encode_summaries},
};
use crate::local_state;
use routes::{Routes, RoutingView};

/// The kinds of response body that cover the whole catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CatalogBodyKind {
    /// `/api/services.json`: the services by name and the cluster members, as indented JSON.
    Services,
    /// `/api/state.json`: the whole catalog state.
    State,
    /// The whole state as a client on this host sees it: see [`local_state`].
    LocalState,
    /// The services by name, without the members: the default document of `/api/watch`.
    ByName,
    /// `/api/v2/services`: one summary per service.
    Summaries,
    /// `/api/v2/instances` without a filter.
    Instances,
}

impl CatalogBodyKind {
    /// Chooses which form of the catalog state a request gets: `LocalState` for a client on this
    /// host, and `State` for a remote one.
    pub(super) fn state_kind_for_client(head: &Parts) -> Self {
        match remote_client(head) {
            Some(_) => Self::State,
            None => Self::LocalState,
        }
    }
}

/// Number of [`CatalogBodyKind`] variants.
const BODY_KIND_COUNT: usize = 6;

/// The kinds of response body that cover one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ServiceBodyKind {
    /// `/api/services/NAME.json`: a service's instances in Go Sidecar's format.
    Listing,
    /// `/api/v2/services/NAME`: a service's instances in the v2 format.
    Instances,
}

/// A snapshot and the response bodies encoded from it so far.
#[derive(Debug)]
pub(super) struct SnapshotBodyCache {
    /// The snapshot from which the bodies are encoded.
    pub(super) snapshot: Arc<Snapshot>,
    routes: Arc<Routes>,
    host: Arc<LocalHost>,
    encoded: [CachedEncodings; BODY_KIND_COUNT],
    by_name: OnceLock<HashMap<String, Vec<Arc<InstanceRecord>>>>,
    of_services: Mutex<HashMap<(ServiceBodyKind, String), Bytes>>,
    counts: OnceLock<CatalogTotals>,
}

impl SnapshotBodyCache {
    fn from_view(view: &RoutingView) -> Self {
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

    /// Returns a version that increases whenever a response body may have changed. It includes the
    /// version of the routes, because they can change while the catalog does not, for example when
    /// a stateful service's data moves to another host.
    pub(super) fn catalog_and_routes_version(&self) -> (u64, u64) {
        (self.snapshot.version, self.routes.number)
    }

    fn get_or_encode(&self, kind: CatalogBodyKind, accepts_gzip: bool) -> EncodedBody {
        let snapshot = &self.snapshot;
        self.encoded[kind as usize].get_or_encode(accepts_gzip, || match kind {
            CatalogBodyKind::Services => json::encode_services_and_members(snapshot),
            CatalogBodyKind::State => json::encode_state(snapshot),
            CatalogBodyKind::LocalState => json::encode_state(
                &local_state::snapshot_for_local_client(snapshot, &self.host),
            ),
            CatalogBodyKind::ByName => json::encode_services_by_name(snapshot),
            CatalogBodyKind::Summaries => {
                encode_summaries(snapshot, &self.routes, &self.host.homes)
            }
            CatalogBodyKind::Instances => {
                encode_instances(snapshot, None, snapshot.instances_with_departed())
            }
        })
    }

    /// Returns the instances of a service, ordered by host and ID; `None` if there are none.
    fn instances_of_service(&self, name: &str) -> Option<&[Arc<InstanceRecord>]> {
        let by_name = self.by_name.get_or_init(|| {
            let mut names: HashMap<String, Vec<Arc<InstanceRecord>>> = HashMap::new();
            for service in self.snapshot.instances_with_departed() {
                let name = service.name.clone();
                names.entry(name).or_default().push(service.clone());
            }
            names
        });
        by_name.get(name).map(Vec::as_slice)
    }

    /// Returns the response body for one service; `None` if it has no instances.
    pub(super) fn service_body(&self, form: ServiceBodyKind, name: &str) -> Option<Bytes> {
        let services = self.instances_of_service(name)?;
        // Clients cannot grow this cache with made-up names, because a name without instances has
        // already returned `None` above. So the cache has at most one entry per service and body
        // kind.
        let of_services = || sys::lock(&self.of_services);
        let key = (form, name.to_owned());
        if let Some(document) = of_services().get(&key) {
            return Some(document.clone());
        }
        let document = Bytes::from(match form {
            ServiceBodyKind::Listing => json::encode_service_list(&self.snapshot, name)?,
            ServiceBodyKind::Instances => {
                encode_instances(&self.snapshot, Some(name), services.iter())
            }
        });
        of_services().insert(key, document.clone());
        Some(document)
    }

    /// Returns the number of services and instances in the snapshot.
    pub(super) fn catalog_totals(&self) -> &CatalogTotals {
        self.counts
            .get_or_init(|| CatalogTotals::from_snapshot(&self.snapshot))
    }
}

/// Caches the response bodies of the newest snapshot.
#[derive(Debug)]
pub(super) struct ResponseCache {
    pub(super) views_rx: watch::Receiver<Arc<RoutingView>>,
    /// The cache entry of the newest snapshot. The lock is held only to read or replace the
    /// pointer, never while encoding or writing.
    latest: Mutex<Arc<SnapshotBodyCache>>,
    /// One lock per kind, held while a body of that kind is encoded.
    encode_locks: [tokio::sync::Mutex<()>; BODY_KIND_COUNT],
}

impl ResponseCache {
    pub(super) fn new(views_rx: watch::Receiver<Arc<RoutingView>>) -> Self {
        let first = views_rx.borrow().clone();
        Self {
            views_rx,
            latest: Mutex::new(Arc::new(SnapshotBodyCache::from_view(&first))),
            encode_locks: Default::default(),
        }
    }

    /// Returns the cache entry for the newest snapshot. Successive calls never go back to an older
    /// snapshot.
    pub(super) fn latest(&self) -> Arc<SnapshotBodyCache> {
        let newest = self.views_rx.borrow().clone();
        let mut latest = sys::lock(&self.latest);
        if (newest.catalog.version, newest.routes.number) > latest.catalog_and_routes_version() {
            *latest = Arc::new(SnapshotBodyCache::from_view(&newest));
        }
        latest.clone()
    }

    /// Returns a response body of the newest snapshot, with the cache entry that it belongs to.
    pub(super) async fn get_or_encode_latest(
        &self,
        kind: CatalogBodyKind,
        accepts_gzip: bool,
    ) -> (Arc<SnapshotBodyCache>, EncodedBody) {
        let ready = |bodies: Arc<SnapshotBodyCache>| {
            let content = bodies.encoded[kind as usize].get_if_cached(accepts_gzip)?;
            Some((bodies, content))
        };
        if let Some(ready) = ready(self.latest()) {
            return ready;
        }
        let _lock = self.encode_locks[kind as usize].lock().await;
        // After waiting for the lock, take the newest snapshot again. Its body can then serve all
        // requests that arrived during the previous encoding.
        let bodies = self.latest();
        match ready(bodies.clone()) {
            Some(ready) => ready,
            None => {
                run_blocking_work(move || {
                    (bodies.clone(), bodies.get_or_encode(kind, accepts_gzip))
                })
                .await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{encoded::GZIP_BODY_BYTES_MIN, tests::recorded_state};

    #[tokio::test]
    async fn document_is_encoded_once_per_snapshot() {
        let mut snapshot = Snapshot::empty("web-01", "lab");
        let (views_tx, views_rx) =
            watch::channel(Arc::new(RoutingView::from_snapshot(snapshot.clone())));
        let cache = ResponseCache::new(views_rx);
        let state = async || {
            cache
                .get_or_encode_latest(CatalogBodyKind::State, false)
                .await
                .1
                .bytes
        };
        assert_eq!(state().await.as_ptr(), state().await.as_ptr());
        snapshot.version += 1;
        snapshot.cluster_name = "other".into();
        views_tx.send_replace(Arc::new(RoutingView::from_snapshot(snapshot)));
        assert!(String::from_utf8_lossy(&state().await).contains("other"));
    }

    #[test]
    fn new_routes_alone_renew_the_documents() {
        let mut view = RoutingView::empty("web-01", "lab");
        let (views_tx, views_rx) = watch::channel(Arc::new(view.clone()));
        let cache = ResponseCache::new(views_rx);
        Arc::make_mut(&mut view.routes).number = 7;
        views_tx.send_replace(Arc::new(view));
        assert_eq!(cache.latest().routes.number, 7);
    }

    #[test]
    fn only_large_documents_are_compressed_and_only_once() {
        let bodies = SnapshotBodyCache::from_view(&RoutingView::from_snapshot(recorded_state(
            "api-state.json",
        )));
        let [plain, first, second] =
            [false, true, true].map(|gzip| bodies.get_or_encode(CatalogBodyKind::Services, gzip));
        assert!(!plain.is_gzipped && plain.bytes.len() > GZIP_BODY_BYTES_MIN);
        assert!(first.is_gzipped && first.bytes.len() < plain.bytes.len() / 3);
        assert_eq!(first.bytes.as_ptr(), second.bytes.as_ptr());
        let small = bodies.get_or_encode(CatalogBodyKind::Summaries, true);
        assert!(!small.is_gzipped && small.bytes.starts_with(b"{\"version\":"));
    }

    #[test]
    fn service_document_is_encoded_once_per_snapshot() {
        let bodies = SnapshotBodyCache::from_view(&RoutingView::from_snapshot(recorded_state(
            "api-state.json",
        )));
        for form in [ServiceBodyKind::Listing, ServiceBodyKind::Instances] {
            let first = bodies.service_body(form, "frontend").unwrap();
            let again = bodies.service_body(form, "frontend").unwrap();
            assert_eq!(first.as_ptr(), again.as_ptr());
            assert_eq!(bodies.service_body(form, "unknown"), None);
        }
        assert_eq!(bodies.instances_of_service("frontend").unwrap().len(), 3);
    }
}
