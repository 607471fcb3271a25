//! Request handlers: status, headers and body, as recorded from Go Sidecar where there is a recording.

use std::{sync::Arc, time::SystemTime};

use axum::{
    http::{StatusCode, header, request::Parts},
    response::Response,
};
use catalog::{Snapshot, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use routes::Routes;

use super::{
    Api, commands,
    documents::{DocumentCache, DocumentKind, ServiceDocument},
    envoy_v1, key_commands, profile,
    response::{
        self, JSON, Outcome, PLAIN, Rejection, StreamingResponse, allow_any_origin, body, empty,
        error, json, redirect, reject, with_header,
    },
    router::{ApiEndpoint, RouteError, resolve},
    servers_page, ui, watch,
};
use crate::schema::{Ready, encode};

/// Paths with this prefix have errors in JSON.
const V2: &str = "/api/v2/";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Maximum number of concurrent explanations: each copies the catalog, and may ask the engine and other hosts.
const EXPLANATIONS_MAX: usize = 2;

/// Answers requests. Shared by all connections.
#[derive(Debug)]
pub(super) struct RequestHandler {
    pub(super) api: Api,
    pub(super) document_cache: Arc<DocumentCache>,
    watchers: Arc<Semaphore>,
    watchers_max: usize,
    pub(super) explanations: Arc<Semaphore>,
    pub(super) summaries: super::v2::Summaries,
    pub(super) shutdown: CancellationToken,
}

impl RequestHandler {
    /// `watchers_max` limits the concurrent watchers; other requests are not counted.
    pub(super) fn new(api: Api, watchers_max: usize, shutdown: CancellationToken) -> Self {
        let document_cache = Arc::new(DocumentCache::new(api.views_rx.clone()));
        Self {
            api,
            document_cache,
            watchers: Arc::new(Semaphore::new(watchers_max)),
            watchers_max,
            explanations: Arc::new(Semaphore::new(EXPLANATIONS_MAX)),
            summaries: super::v2::Summaries::default(),
            shutdown,
        }
    }

    /// Answers one request from its head; request bodies are ignored.
    pub(super) async fn handle(&self, head: &Parts) -> Response {
        let path = head.uri.path();
        match resolve(&head.method, path) {
            Ok(target) => match self.api.access.reject(head) {
                Some(denial) => denial,
                None => {
                    let outcome = self.handle_endpoint(target, head).await;
                    outcome.unwrap_or_else(|Rejection(status, message)| error(status, &message))
                }
            },
            Err(RouteError::NotFound) if path.starts_with(V2) => {
                let text = format!("there is no {path}; {V2}openapi.json lists all paths");
                error(StatusCode::NOT_FOUND, &text)
            }
            Err(RouteError::MethodNotAllowed) if path.starts_with(V2) => {
                let text = format!("{path} does not support {}", head.method);
                error(StatusCode::METHOD_NOT_ALLOWED, &text)
            }
            Err(RouteError::NotFound) => {
                let answer = body(StatusCode::NOT_FOUND, PLAIN, "404 page not found\n");
                with_header(answer, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            }
            Err(RouteError::MethodNotAllowed) => empty(StatusCode::METHOD_NOT_ALLOWED),
            Err(RouteError::Moved(path)) => redirect(&match head.uri.query() {
                Some(query) => format!("{path}?{query}"),
                None => path,
            }),
        }
    }

    async fn handle_endpoint(&self, target: ApiEndpoint, head: &Parts) -> Outcome {
        Ok(match target {
            ApiEndpoint::Home => home(),
            ApiEndpoint::Ui(file) => page(&self.api.page, file, head),
            ApiEndpoint::UiByName => redirect("./"),
            ApiEndpoint::Servers => {
                let now = Timestamp::from(SystemTime::now());
                let page = servers_page::page(&self.document_cache.latest().snapshot, now);
                body(StatusCode::OK, "text/html", page)
            }
            ApiEndpoint::Services => self.catalog_document(DocumentKind::Services, head).await,
            ApiEndpoint::State => self.catalog_document(DocumentKind::State, head).await,
            ApiEndpoint::OneService { name } => allow_any_origin(self.one_service(&name)),
            ApiEndpoint::Watch => self.watch(head.uri.query().unwrap_or_default())?,
            ApiEndpoint::Drain {
                id,
                undrain,
                api_version,
            } => commands::handle_drain(&self.api, id, undrain, api_version, head).await?,
            ApiEndpoint::ChangeKeys(change) => {
                key_commands::handle(&self.api, change, head).await?
            }
            ApiEndpoint::Preflight => allow_any_origin(empty(StatusCode::OK)),
            ApiEndpoint::UnknownExtension { cross_origin } => {
                let text = "Not Found - Invalid content type extension";
                let answer = error(StatusCode::NOT_FOUND, text);
                if cross_origin {
                    allow_any_origin(answer)
                } else {
                    answer
                }
            }
            ApiEndpoint::V2(v2_endpoint) => self.handle_v2(v2_endpoint, head).await?,
            ApiEndpoint::EnvoyRegistration { service } => {
                let (routes, snapshot) = self.newest_routes();
                let document =
                    envoy_v1::registration(&routes, &snapshot, &service, self.api.envoy_v1);
                let text = "Not Found - Unable to split service name and port!";
                document.map_or_else(|| error(StatusCode::NOT_FOUND, text), json)
            }
            ApiEndpoint::EnvoyClusters => json(envoy_v1::clusters(&self.newest_routes().0)),
            ApiEndpoint::EnvoyListeners => json(envoy_v1::listeners(
                &self.newest_routes().0,
                self.api.envoy_v1,
            )),
            ApiEndpoint::Profile => profile::handle_profile(&self.api, head).await?,
            ApiEndpoint::Metrics => body(StatusCode::OK, PROMETHEUS, (self.api.metrics)()),
            ApiEndpoint::Health => json("{\"status\":\"ok\"}"),
            ApiEndpoint::Ready => self.ready(),
        })
    }

    /// Returns the newest routes, and the snapshot with their instances.
    fn newest_routes(&self) -> (Arc<Routes>, Arc<Snapshot>) {
        let routes = self.api.views_rx.borrow().routes.clone();
        (routes, self.document_cache.latest().snapshot.clone())
    }

    /// Returns a document about the whole catalog. It is compressed only on request: other clients get the recorded
    /// headers.
    async fn catalog_document(&self, kind: DocumentKind, head: &Parts) -> Response {
        let compressed = response::accepts_gzip(head);
        let (_, content, is_compressed) = self.document_cache.get(kind, compressed).await;
        let answer = allow_any_origin(json(content));
        if is_compressed {
            response::mark_gzipped(answer)
        } else {
            answer
        }
    }

    fn one_service(&self, name: &str) -> Response {
        let documents = self.document_cache.latest();
        let document = documents.of_service(ServiceDocument::Listing, name);
        let missing = || {
            error(
                StatusCode::NOT_FOUND,
                &format!("no instances of {name} found"),
            )
        };
        document.map_or_else(missing, json)
    }

    fn watch(&self, query: &str) -> Outcome {
        self.stream(|permit| {
            let (document_cache, shutdown) = (self.document_cache.clone(), self.shutdown.clone());
            json(watch::stream(query, document_cache, shutdown, permit))
        })
    }

    /// Returns an endless answer, which holds a watcher permit, or an error if there are too many watchers.
    pub(super) fn stream(&self, answer: impl FnOnce(OwnedSemaphorePermit) -> Response) -> Outcome {
        let Ok(permit) = self.watchers.clone().try_acquire_owned() else {
            let text = format!(
                "{} clients are watching already; try again later",
                self.watchers_max
            );
            return reject(StatusCode::SERVICE_UNAVAILABLE, text);
        };
        let mut answer = answer(permit);
        answer.extensions_mut().insert(StreamingResponse);
        Ok(answer)
    }

    fn ready(&self) -> Response {
        let awaited = self.api.ready_rx.borrow().clone();
        if awaited.is_empty() {
            return json(encode(&Ready::Ready));
        }
        let waits_for_proxy = awaited.contains(&"proxy");
        let trouble = waits_for_proxy.then(|| self.api.plane_trouble()).flatten();
        let awaited = awaited.into_iter().map(str::to_owned).collect();
        let document = encode(&Ready::Waiting { awaited, trouble });
        body(StatusCode::SERVICE_UNAVAILABLE, JSON, document)
    }

    /// Rejects a request that announces a body above the limit.
    pub(super) fn too_large(announced: u64, max: u64) -> Response {
        let text = format!("the request has a body of {announced} bytes, more than {max}");
        with_header(
            error(StatusCode::PAYLOAD_TOO_LARGE, &text),
            header::CONNECTION,
            "close",
        )
    }
}

fn home() -> Response {
    let text = "<a href=\"/ui/\">Moved Permanently</a>.\n\n";
    let answer = body(
        StatusCode::MOVED_PERMANENTLY,
        "text/html; charset=utf-8",
        text,
    );
    with_header(answer, header::LOCATION, "/ui/")
}

fn page(page: &ui::Page, file: &ui::File, head: &Parts) -> Response {
    response::unless_known(head, &page.tag(file), || {
        let answer = body(StatusCode::OK, file.kind, page.text(file));
        let answer = with_header(answer, header::CONTENT_SECURITY_POLICY, ui::POLICY);
        with_header(answer, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
    })
}
