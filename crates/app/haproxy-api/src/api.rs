//! HTTP server of `sidecar haproxy-api`, with the same three routes and messages as the original
//! haproxy-api.
//!
//! An invalid posted state gets status 500.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use api::http::{AccessPolicy, AccessRules, HostNames, Readers};
use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State as Shared},
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use drivers::haproxy::HaproxyConfigState;
use proxy::client_acl::{ClientAcl, ClientAddress};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tracing::{debug, warn};

use super::{
    mirror::{CatalogMirror, CatalogUpdateOutcome, PostedCatalogChange},
    source::{STATE_DOCUMENT_BYTES_MAX, TOKEN_REMEDY},
};

/// The reason that a refused client gets, and that the log has once.
const REFUSAL: &str = "the agent is closed, so only this host and its containers may read its state \
    here, and not through a reverse proxy or a web page. To admit everybody, start haproxy-api with \
    SIDECAR_API_TOKEN_READS=false";

/// Returns who may read the copy of a closed agent's catalog: this host and its containers. Members
/// of the cluster and clients with a token can ask the agent instead.
pub(super) fn closed_agent_readers() -> AccessPolicy {
    let containers = ClientAcl::new(&[]);
    let is_container = move |address| {
        let ingress = None;
        containers.admits(ClientAddress { address, ingress }, None)
    };
    AccessPolicy::new(AccessRules {
        tokens_rx: None,
        readers: Readers::Cluster,
        is_in_cluster: Box::new(is_container),
        is_closed: true,
        names: HostNames::new(&[&sys::hostname()], Vec::new()),
    })
}

/// State shared by the HTTP handlers.
#[derive(Debug, Clone)]
pub(super) struct HandlerState {
    pub(super) mirror: Arc<Mutex<CatalogMirror>>,
    pub(super) reports: proxy::plane::PlaneReports,
    /// Notified when the local copy of the agent's state has changed.
    pub(super) changes_tx: mpsc::Sender<()>,
    /// Notified when the local copy may have missed a change, so that the state is fetched again.
    pub(super) refetch_tx: mpsc::Sender<()>,
    /// Whether this process follows an agent, and so takes no state from anybody else.
    pub(super) is_following: bool,
    /// Whether the agent refuses this process, whose routes are therefore going stale.
    pub(super) is_refused: Arc<AtomicBool>,
    /// Whether only `readers` may see the services, because the agent is closed.
    pub(super) is_restricted_rx: watch::Receiver<bool>,
    pub(super) readers: Arc<AccessPolicy>,
}

impl HandlerState {
    pub(super) fn lock_catalog_mirror(&self) -> MutexGuard<'_, CatalogMirror> {
        // A poisoned lock is safe to use: the mirrored state is only ever replaced as a whole, so a
        // panic cannot leave it half updated.
        sys::lock(&self.mirror)
    }

    /// Call it with the mirror locked: the restriction is set before the state to which it applies.
    fn may_read(&self, request: &Parts) -> bool {
        let is_restricted = *self.is_restricted_rx.borrow();
        !is_restricted || self.readers.permits_read(request)
    }

    pub(super) fn router(self) -> Router {
        Router::new()
            .route("/update", post(handle_posted_catalog))
            .route("/health", get(handle_health))
            .route("/state", get(handle_get_catalog))
            .layer(DefaultBodyLimit::max(STATE_DOCUMENT_BYTES_MAX))
            .with_state(self)
    }
}

async fn handle_posted_catalog(Shared(api): Shared<HandlerState>, body: Bytes) -> Response {
    if api.is_following {
        // If the channel is full, a notification is already pending.
        let _ = api.refetch_tx.try_send(());
        return json_response(StatusCode::OK, String::new());
    }
    // Parse on a blocking thread, because the document may have many megabytes.
    let read = sys::task::spawn_blocking(move || {
        PostedCatalogChange::decode(&String::from_utf8_lossy(&body), Instant::now())
    });
    let post = match read.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(post) => post,
        Err(error) => return error_response(&[error.to_string()]),
    };
    let outcome = api.lock_catalog_mirror().apply_posted_catalog(post);
    // If the channel is full, a notification is already pending.
    let _ = match outcome {
        CatalogUpdateOutcome::Accepted => api.changes_tx.try_send(()),
        CatalogUpdateOutcome::Stale => {
            debug!("a posted state is older than the current one");
            api.refetch_tx.try_send(())
        }
    };
    json_response(StatusCode::OK, String::new())
}

async fn handle_health(Shared(api): Shared<HandlerState>, request: Parts) -> Response {
    let haproxy = api.reports.haproxy_status().unwrap_or_default();
    let mut errors = Vec::new();
    if api.is_refused.load(Relaxed) {
        errors.push(format!("The agent refuses this client: {TOKEN_REMEDY}"));
    }
    if haproxy.is_running == Some(false) || haproxy.state == HaproxyConfigState::Waiting {
        errors.push("No HAproxy running!".to_owned());
    }
    if haproxy.state == HaproxyConfigState::Failed {
        errors.push("Last attempted HAproxy config write failed!".to_owned());
    }
    if !errors.is_empty() {
        return error_response(&errors);
    }
    let mirror = api.lock_catalog_mirror();
    let service = api
        .may_read(&request)
        .then_some(&mirror.last_service_changed);
    let document = json!({
        "message": "Healthy!",
        "last_changed": mirror.last_changed().to_string(),
        "last_service_changed": service,
    });
    json_response(StatusCode::OK, document.to_string())
}

async fn handle_get_catalog(Shared(api): Shared<HandlerState>, request: Parts) -> Response {
    static FIRST_REFUSAL: Once = Once::new();
    let mirror = api.lock_catalog_mirror();
    if !api.may_read(&request) {
        FIRST_REFUSAL.call_once(|| warn!("refused a request for /state: {REFUSAL}"));
        let document = json!({ "errors": [REFUSAL] });
        return json_response(StatusCode::FORBIDDEN, document.to_string());
    }
    match mirror.raw_state_json() {
        Some(document) => json_response(StatusCode::OK, document.to_owned()),
        None => error_response(&["No currently stored state".to_owned()]),
    }
}

fn error_response(errors: &[String]) -> Response {
    let document = json!({ "errors": errors }).to_string();
    json_response(StatusCode::INTERNAL_SERVER_ERROR, document)
}

fn json_response(status: StatusCode, document: String) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (status, headers, document).into_response()
}
