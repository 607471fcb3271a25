//! Request handlers. For the endpoints inherited from Go Sidecar, the status, headers and body
//! match responses recorded from it.

use std::time::SystemTime;

use axum::{
    http::{StatusCode, header, request::Parts},
    response::Response,
};
use catalog::Timestamp;

use super::{
    commands, deploy_locks, envoy_v1, forget, holds, homes, host_drain, key_commands, problems,
    profile,
    request_handler::RequestHandler,
    response::{
        self, HandlerResult, JSON_CONTENT_TYPE, RequestRejection, TEXT_CONTENT_TYPE, empty, json,
        json_error_response, redirect, reject, response_with_body, with_cors_for_any_origin,
        with_header,
    },
    response_cache::{CatalogBodyKind, ServiceBodyKind},
    router::{ApiCommand, ApiEndpoint, RouteError, endpoint_for_request},
    servers_page, ui,
    watch::CatalogWatchStream,
};
use crate::schema::{ReadyResponse, encode};

/// Prefix of the v2 API. For its paths, "not found" and "method not allowed" errors are JSON too.
const V2_PATH_PREFIX: &str = "/api/v2/";
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

impl RequestHandler {
    /// Routes and handles one request.
    pub(super) async fn handle(&self, head: &Parts) -> Response {
        let path = head.uri.path();
        match endpoint_for_request(&head.method, path) {
            Ok(endpoint) => match self.api.access.rejection_response(head) {
                Some(denial) => denial,
                None => {
                    let outcome = self.handle_endpoint(endpoint, head).await;
                    let response = outcome.unwrap_or_else(|RequestRejection(status, message)| {
                        json_error_response(status, &message)
                    });
                    self.api.access.restrict_cors(head, response)
                }
            },
            Err(RouteError::NotFound) if path.starts_with(V2_PATH_PREFIX) => {
                let message =
                    format!("there is no {path}; {V2_PATH_PREFIX}openapi.json lists all paths");
                json_error_response(StatusCode::NOT_FOUND, &message)
            }
            Err(RouteError::MethodNotAllowed) if path.starts_with(V2_PATH_PREFIX) => {
                let message = format!("{path} does not support {}", head.method);
                json_error_response(StatusCode::METHOD_NOT_ALLOWED, &message)
            }
            Err(RouteError::NotFound) => {
                let response = response_with_body(
                    StatusCode::NOT_FOUND,
                    TEXT_CONTENT_TYPE,
                    "404 page not found\n",
                );
                with_header(response, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            }
            Err(RouteError::MethodNotAllowed) => empty(StatusCode::METHOD_NOT_ALLOWED),
            Err(RouteError::Moved(path)) => redirect(&match head.uri.query() {
                Some(query) => format!("{path}?{query}"),
                None => path,
            }),
        }
    }

    async fn handle_endpoint(&self, endpoint: ApiEndpoint, head: &Parts) -> HandlerResult {
        let (view, envoy) = (|| self.api.views_rx.borrow().clone(), self.api.envoy_v1);
        Ok(match endpoint {
            ApiEndpoint::RootRedirect => redirect_to_ui(),
            ApiEndpoint::Ui(file) => ui_file_response(&self.api.web_ui, file, head),
            ApiEndpoint::UiIndexRedirect => redirect("./"),
            ApiEndpoint::Servers => {
                let now = Timestamp::from(SystemTime::now());
                let page = servers_page::render_page(&self.response_cache.latest().snapshot, now);
                response_with_body(StatusCode::OK, "text/html", page)
            }
            ApiEndpoint::Services => self.catalog_response(CatalogBodyKind::Services, head).await,
            ApiEndpoint::State => {
                self.catalog_response(CatalogBodyKind::state_kind_for_client(head), head)
                    .await
            }
            ApiEndpoint::OneService(name) => {
                with_cors_for_any_origin(self.one_service_response(&name))
            }
            ApiEndpoint::Watch => self.streaming_response(JSON_CONTENT_TYPE, || {
                CatalogWatchStream::new(head, &self.response_cache)
            })?,
            ApiEndpoint::Command(command) => self.handle_command(command, head).await?,
            ApiEndpoint::Preflight => with_cors_for_any_origin(empty(StatusCode::OK)),
            ApiEndpoint::UnknownExtension { cross_origin } => {
                let message = "Not Found - Invalid content type extension";
                let response = json_error_response(StatusCode::NOT_FOUND, message);
                match cross_origin {
                    true => with_cors_for_any_origin(response),
                    false => response,
                }
            }
            ApiEndpoint::V2(v2_endpoint) => self.handle_v2(v2_endpoint, head).await?,
            ApiEndpoint::EnvoyRegistration(service) => {
                let view = view();
                let document =
                    envoy_v1::service_instances_json(&view.routes, &view.catalog, &service, envoy);
                let message = "Not Found - Unable to split service name and port!";
                document.map_or_else(|| json_error_response(StatusCode::NOT_FOUND, message), json)
            }
            ApiEndpoint::EnvoyClusters => json(envoy_v1::clusters_json(&view().routes)),
            ApiEndpoint::EnvoyListeners => json(envoy_v1::listeners_json(&view().routes, envoy)),
            ApiEndpoint::Profile => profile::handle_profile(&self.api, head).await?,
            ApiEndpoint::Metrics => response_with_body(
                StatusCode::OK,
                PROMETHEUS_CONTENT_TYPE,
                (self.api.metrics)() + &*problems::render_deploy_metrics(&self.api).await,
            ),
            ApiEndpoint::Health => json("{\"status\":\"ok\"}"),
            ApiEndpoint::Ready => self.readiness_response(head),
        })
    }

    async fn handle_command(&self, command: ApiCommand, head: &Parts) -> HandlerResult {
        let api = &self.api;
        let member = api
            .agent_command_channels()
            .or_else(|rejection| reject(StatusCode::FORBIDDEN, rejection))?;
        match command {
            ApiCommand::Drain(drain) => commands::handle_drain(self, member, drain, head).await,
            ApiCommand::ForgetHost(name) => {
                forget::handle_forget_host(api, member, name, head).await
            }
            ApiCommand::SetHome(name) => homes::handle_set_home(api, member, name, head).await,
            ApiCommand::ForgetHome(name) => {
                homes::handle_forget_home(api, member, name, head).await
            }
            ApiCommand::AcquireDeployLock(name) => {
                deploy_locks::handle_acquire_deploy_lock(member, name, head).await
            }
            ApiCommand::ReleaseDeployLock(name) => {
                deploy_locks::handle_release_deploy_lock(member, name, head).await
            }
            ApiCommand::TakeHold(name) => holds::handle_take_traffic_hold(member, name, head).await,
            ApiCommand::EndHold(name) => holds::handle_end_traffic_hold(member, name, head).await,
            ApiCommand::RecordDeploy(name) => {
                problems::record_legacy_deploy(member, &name, head).await
            }
            ApiCommand::RecordDeployEvent(name) => {
                problems::record_deploy_event(member, &name, head).await
            }
            ApiCommand::DrainHost => host_drain::handle_drain_host(api, member, head).await,
            ApiCommand::UndrainHost => host_drain::handle_undrain_host(api, member, head).await,
            ApiCommand::ChangeKeys(order) => {
                key_commands::handle_key_change(member, order, head).await
            }
            ApiCommand::Join => key_commands::handle_join_cluster(member, head).await,
            ApiCommand::Invite => key_commands::handle_invite_hosts(member, head).await,
            ApiCommand::InviteGuest => key_commands::handle_invite_guest(member, head).await,
            ApiCommand::Expel(host) => key_commands::handle_expel(api, member, host, head).await,
        }
    }

    /// Returns a response that covers the whole catalog. It is gzipped only if the client accepts
    /// that, so other clients get the same headers as from Go Sidecar.
    async fn catalog_response(&self, kind: CatalogBodyKind, head: &Parts) -> Response {
        let accepts_gzip = response::accepts_gzip(head);
        let (_, content) = self
            .response_cache
            .get_or_encode_latest(kind, accepts_gzip)
            .await;
        with_cors_for_any_origin(response::encoded_json(content, None))
    }

    fn one_service_response(&self, name: &str) -> Response {
        let cache = self.response_cache.latest();
        let document = cache.service_body(ServiceBodyKind::Listing, name);
        let missing = || {
            json_error_response(
                StatusCode::NOT_FOUND,
                &format!("no instances of {name} found"),
            )
        };
        document.map_or_else(missing, json)
    }

    fn readiness_response(&self, head: &Parts) -> Response {
        let awaited = self.api.ready_rx.borrow().clone();
        if awaited.is_empty() {
            return json(encode(&ReadyResponse::Ready));
        }
        // The error of a data plane may name services.
        let trouble = (awaited.contains(&"proxy") && self.api.access.may_read(head))
            .then(|| self.api.data_plane_error())
            .flatten();
        let awaited = awaited.into_iter().map(str::to_owned).collect();
        let document = encode(&ReadyResponse::Waiting { awaited, trouble });
        response_with_body(StatusCode::SERVICE_UNAVAILABLE, JSON_CONTENT_TYPE, document)
    }

    /// Rejects a request that announces a body above the limit.
    pub(super) fn body_too_large_response(announced: u64, max: u64) -> Response {
        let message = format!("the request has a body of {announced} bytes, more than {max}");
        let response = json_error_response(StatusCode::PAYLOAD_TOO_LARGE, &message);
        with_header(response, header::CONNECTION, "close")
    }
}

fn redirect_to_ui() -> Response {
    let link = "<a href=\"/ui/\">Moved Permanently</a>.\n\n";
    let response = response_with_body(StatusCode::MOVED_PERMANENTLY, ui::HTML_CONTENT_TYPE, link);
    with_header(response, header::LOCATION, "/ui/")
}

fn ui_file_response(page: &ui::WebUi, file: &ui::StaticFile, head: &Parts) -> Response {
    response::conditional_response(head, &page.etag(file), || {
        let response = response_with_body(StatusCode::OK, file.kind, page.file_content(file));
        let response = with_header(
            response,
            header::CONTENT_SECURITY_POLICY,
            ui::CONTENT_SECURITY_POLICY,
        );
        with_header(response, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
    })
}
