//! `/api/v2`: responses and events in this project's own format. JSON keys may be added, but never
//! changed. `crate::schema` has the types.
//!
//! Submodules:
//!
//! - `admissions`, `hosts`, `instance`, `overview`: the responses of the same names. Those that
//!   list services and instances are in `super::service_responses`.
//! - `event_log`: stores events, and tracks each client's position
//! - `events`: the stream of server-sent events
//! - `poller`: produces the events about hosts, the agent's status and traffic
//! - `explain`: why a service is routed or not
//! - `names`: looks up a name as a service and as a container
//! - `history`: events of the last day on all hosts
//! - `traffic`: traffic statistics of all hosts
//! - `wait`: waits until all hosts route to instances

pub(super) mod admissions;
pub(crate) mod event_log;
mod events;
mod explain;
mod history;
mod hosts;
mod instance;
mod names;
mod overview;
mod poller;
mod traffic;
pub(crate) mod wait;

use std::sync::Arc;

use axum::{
    body::Body,
    http::{StatusCode, request::Parts},
    response::Response,
};
use bytes::Bytes;
use catalog::{InstanceRecord, Status};

pub use self::{
    event_log::{EventLog, RETAINED_CHANGES_MAX},
    hosts::HostListCache,
    poller::publish_polled_events,
};
use super::{
    embedded::{EmbeddedFile, embed},
    homes, inventories, problems, proxy_response,
    query::{QueryParameters, invalid_parameter},
    request_handler::RequestHandler,
    response::{self, HandlerResult, json, reject},
    response_cache::{CatalogBodyKind, ServiceBodyKind, SnapshotBodyCache},
    routes_response, service_responses,
};
use crate::schema::{ClientPermissions, ServedRoutes, encode, to_pretty_json};

/// Version of this agent.
const AGENT_VERSION: &str = env!("CARGO_PKG_VERSION");
/// OpenAPI description of the whole API.
pub(in crate::http) static OPENAPI_JSON: EmbeddedFile = embed!("openapi.json");

/// A request below `/api/v2/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum V2Endpoint {
    /// The OpenAPI description.
    OpenApi,
    /// Summary of the agent and its cluster.
    Overview,
    /// Summary of each service.
    Services,
    /// The instances of one service, by name.
    Service(String),
    /// All instances, or those that match a filter.
    Instances,
    /// Details of one instance, by host and ID.
    Instance(String, String),
    /// Hosts and their state.
    Hosts,
    /// The homes of stateful services: the hosts that hold their data.
    Homes,
    /// The containers and data that a project has on each host. Holds the project's name.
    Inventories(String),
    /// The state of a project's services, compared with what the project's last deploy intended.
    /// Holds the project's name.
    DeployStatus(String),
    /// The identity of this host's Docker daemon.
    Daemon,
    /// Invitations, guests and expulsions.
    Admissions,
    /// Routes, and excluded instances with the reason.
    Routes,
    /// Status of each component of this agent.
    Local,
    /// The problems of the other cluster members, and of the cluster as a whole.
    Problems,
    /// The settings of this agent.
    Settings,
    /// Permissions of the client.
    Access,
    /// Traffic of the built-in proxy.
    Proxy,
    /// The latest changes of instances.
    Changes,
    /// Events of the last day on all hosts.
    History,
    /// Traffic statistics of the services, summed over all hosts.
    Traffic,
    /// Waits until instances are routed on all hosts, or on none. Holds a service name or an ID.
    Wait(String),
    /// Why a service, an instance or a port is routed or not.
    Explain(String),
    /// Looks up a name as a service and as a local container.
    Named(String),
    /// The stream of server-sent events.
    Events,
}

/// Parses the path segments after `/api/v2/` of a read request; `None` for an unknown path. The
/// segments are percent-encoded as received; `decoded` decodes one.
pub(super) fn endpoint_for_path(
    segments: &[&str],
    decoded: impl Fn(&str) -> Option<String>,
) -> Option<V2Endpoint> {
    let some = |segment: &str| decoded(segment).filter(|name| !name.is_empty());
    Some(match segments {
        ["openapi.json"] => V2Endpoint::OpenApi,
        ["overview"] => V2Endpoint::Overview,
        ["services"] => V2Endpoint::Services,
        ["services", name] => V2Endpoint::Service(some(name)?),
        ["instances"] => V2Endpoint::Instances,
        ["instances", hostname, id] => V2Endpoint::Instance(some(hostname)?, some(id)?),
        ["hosts"] => V2Endpoint::Hosts,
        ["homes"] => V2Endpoint::Homes,
        ["inventories", name] => V2Endpoint::Inventories(some(name)?),
        ["deploys", name, "status"] => V2Endpoint::DeployStatus(some(name)?),
        ["engine"] => V2Endpoint::Daemon,
        ["admissions"] => V2Endpoint::Admissions,
        ["routes"] => V2Endpoint::Routes,
        ["local"] => V2Endpoint::Local,
        ["problems"] => V2Endpoint::Problems,
        ["settings"] => V2Endpoint::Settings,
        ["access"] => V2Endpoint::Access,
        ["proxy"] => V2Endpoint::Proxy,
        ["changes"] => V2Endpoint::Changes,
        ["history"] => V2Endpoint::History,
        ["traffic"] => V2Endpoint::Traffic,
        ["wait", subject] => V2Endpoint::Wait(some(subject)?),
        ["explain", subject] => V2Endpoint::Explain(some(subject)?),
        ["names", name] => V2Endpoint::Named(some(name)?),
        ["events"] => V2Endpoint::Events,
        _ => return None,
    })
}

impl RequestHandler {
    /// Handles a read request below `/api/v2/`.
    pub(super) async fn handle_v2(&self, v2_endpoint: V2Endpoint, head: &Parts) -> HandlerResult {
        match v2_endpoint {
            V2Endpoint::OpenApi => Ok(json_with_etag(OPENAPI_JSON.decompressed_text(), head)),
            V2Endpoint::Overview => Ok(self.overview_response()),
            V2Endpoint::Services => self.services_response(head).await,
            V2Endpoint::Service(name) => self.service_response(&name, head),
            V2Endpoint::Instances => self.instances_response(head).await,
            V2Endpoint::Instance(host, id) => {
                instance::handle_instance_detail(&self.api, &host, &id, head).await
            }
            V2Endpoint::Hosts => {
                let hosts = encode(&self.api.hosts.current().list);
                Ok(json_with_etag(hosts, head))
            }
            V2Endpoint::Homes => homes::handle_list_homes(&self.api, head).await,
            V2Endpoint::Inventories(project) => Ok(uncached_json(encode(
                &inventories::collect_inventories(&self.api, &project).await,
            ))),
            V2Endpoint::DeployStatus(project) => Ok(uncached_json(encode(
                &problems::deploy_status(&self.api, &project, head).await?,
            ))),
            V2Endpoint::Daemon => Ok(uncached_json(encode(
                &inventories::docker_identity(&self.api).await,
            ))),
            V2Endpoint::Admissions => {
                // Unlike most v2 endpoints, this one ignores unknown query parameters, for backward
                // compatibility.
                let document = match head.uri.query() {
                    Some("lists=false") => admissions::exclusion_only_response(&self.api),
                    _ => admissions::list_admissions(&self.api),
                };
                Ok(uncached_json(encode(&document)))
            }
            V2Endpoint::Routes => Ok(self.handle_routes(head)),
            // No CORS header: web pages of other origins must not read the health check output,
            // which may contain the services' own responses.
            V2Endpoint::Local => {
                // Unlike most v2 endpoints, this one ignores unknown query parameters, for backward
                // compatibility.
                if head.uri.query() == Some("probe=true") {
                    self.api.local.calls.sample_data_planes_now().await;
                }
                let trust_level = self.api.access.audience_of(head);
                Ok(json(to_pretty_json(
                    &self.api.local.to_response(trust_level),
                )))
            }
            // No CORS header: the settings contain paths and addresses, which web pages of other
            // origins must not read.
            V2Endpoint::Settings => Ok(json(self.api.settings.to_string())),
            V2Endpoint::Problems => Ok(uncached_json(
                problems::cluster_problems_json(&self.api).await,
            )),
            V2Endpoint::Access => {
                let commands = self.api.access.write_access_for_request(head);
                Ok(response::no_cache(json(encode(&ClientPermissions {
                    commands,
                }))))
            }
            V2Endpoint::Proxy => {
                let document = proxy_response::builtin_proxy_stats(&self.api.local.proxy_status());
                Ok(response::with_cors_for_any_origin(json(to_pretty_json(
                    &document,
                ))))
            }
            V2Endpoint::Changes => self.handle_changes(head),
            V2Endpoint::History => history::handle_event_history(&self.api, head).await,
            V2Endpoint::Traffic => self.handle_traffic(head).await,
            V2Endpoint::Wait(subject) => wait::handle_wait(&self.api, subject, head).await,
            V2Endpoint::Explain(subject) => self.handle_explain(subject, head).await,
            V2Endpoint::Named(name) => self.look_up_name(&name).await,
            V2Endpoint::Events => self.handle_event_stream(head),
        }
    }

    /// Returns the entity tag of a response built from a catalog snapshot.
    ///
    /// The tag is based on the snapshot's version, which increases with every snapshot. The
    /// snapshot's count of changes would not do: when a host announces an unchanged record again,
    /// the timestamps in the response change but that count does not.
    fn snapshot_etag(&self, bodies: &SnapshotBodyCache) -> String {
        let epoch = &self.api.event_log.epoch;
        let (catalog, routes) = bodies.catalog_and_routes_version();
        format!("\"{epoch}-{catalog}-{routes}\"")
    }

    fn overview_response(&self) -> Response {
        let bodies = self.response_cache.latest();
        let overview =
            overview::build_overview(&self.api, &bodies.snapshot, bodies.catalog_totals());
        uncached_json(encode(&overview))
    }

    async fn services_response(&self, head: &Parts) -> HandlerResult {
        QueryParameters::parse(head, &[])?;
        Ok(self.cached_response(CatalogBodyKind::Summaries, head).await)
    }

    /// Responds with a cached body that covers the whole catalog, or with `304 Not Modified`.
    async fn cached_response(&self, kind: CatalogBodyKind, head: &Parts) -> Response {
        let tag = self.snapshot_etag(&self.response_cache.latest());
        if response::has_matching_etag(head, &tag) {
            return response::not_modified(&tag);
        }
        let accepts_gzip = response::accepts_gzip(head);
        let (bodies, content) = self
            .response_cache
            .get_or_encode_latest(kind, accepts_gzip)
            .await;
        response::encoded_json(content, Some(&self.snapshot_etag(&bodies)))
    }

    fn service_response(&self, name: &str, head: &Parts) -> HandlerResult {
        QueryParameters::parse(head, &[])?;
        let bodies = self.response_cache.latest();
        let Some(content) = bodies.service_body(ServiceBodyKind::Instances, name) else {
            let message = format!("no instances of {name} found");
            return reject(StatusCode::NOT_FOUND, message);
        };
        let tag = self.snapshot_etag(&bodies);
        Ok(response::conditional_response(head, &tag, || json(content)))
    }

    async fn instances_response(&self, head: &Parts) -> HandlerResult {
        let query = QueryParameters::parse(head, &["service", "host", "status"])?;
        let (service, host) = (query.get("service"), query.get("host"));
        let status = query.get("status").map(parse_status).transpose()?;
        if service.is_none() && host.is_none() && status.is_none() {
            return Ok(self.cached_response(CatalogBodyKind::Instances, head).await);
        }
        let bodies = self.response_cache.latest();
        let is_wanted = |record: &&Arc<InstanceRecord>| {
            service.is_none_or(|service| record.name == service)
                && host.is_none_or(|host| record.hostname == host)
                && status.is_none_or(|status| record.status == status)
        };
        Ok(response::conditional_response(
            head,
            &self.snapshot_etag(&bodies),
            || {
                let services = bodies.snapshot.instances_with_departed().filter(is_wanted);
                json(service_responses::encode_instances(
                    &bodies.snapshot,
                    None,
                    services,
                ))
            },
        ))
    }

    fn handle_routes(&self, head: &Parts) -> Response {
        // Read the catalog version before the routes. The response promises that its routes are at
        // least as new as the version that it states. If the catalog changes between the two reads,
        // this order keeps that promise.
        let version = self.response_cache.latest().snapshot.changes;
        let routes = self.api.views_rx.borrow().routes.clone();
        let document = ServedRoutes {
            version,
            bind_ip: self.api.proxy.bind_ip,
            routes: routes_response::to_api_routes(&routes),
        };
        response::with_cors_for_any_origin(json_with_etag(to_pretty_json(&document), head))
    }
}

/// Returns a JSON response without an entity tag, for content that differs each time.
fn uncached_json(content: impl Into<Body>) -> Response {
    response::no_cache(json(content))
}

/// Returns a JSON response whose entity tag is a hash of the content. Use it for small bodies, and
/// for bodies that can change while the catalog snapshot stays the same.
fn json_with_etag(content: impl Into<Bytes>, head: &Parts) -> Response {
    let content: Bytes = content.into();
    let tag = format!("\"{:016x}\"", sys::fnv1a(content.iter().copied()));
    response::conditional_response(head, &tag, || json(content))
}

/// Returns a duration in milliseconds, rounded to microseconds.
fn to_millis(duration: std::time::Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

/// Parses the name of an instance status, ignoring case.
fn parse_status(name: &str) -> HandlerResult<Status> {
    let mut statuses = (0..=4).map(Status::from_wire);
    let status = statuses.find(|status| status.to_string().eq_ignore_ascii_case(name));
    let expected = "Alive, Tombstone, Unhealthy, Unknown, Draining";
    status.ok_or_else(|| invalid_parameter("status", name, expected))
}
