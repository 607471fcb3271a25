//! `/api/v2/explain/SUBJECT`: collects this agent's state, and explains the subject from it.

use std::{sync::Arc, time::Duration};

use axum::http::{StatusCode, request::Parts};
use proxy::builtin::{BuiltinProxyStatus, PortStatuses};
use routes::Routes;
use sys::task::run_blocking_work;

use super::{overview, uncached_json};
use crate::{
    explain::{ExplainContext, explain, scope::Scope},
    http::{
        Api, proxy_response,
        request_handler::RequestHandler,
        response::{HandlerResult, reject},
        response_cache::SnapshotBodyCache,
        routes_response,
        service_responses::CatalogTotals,
    },
    redaction::ClientTrustLevel,
    schema::{Instance, encode},
};

/// How long a request for an explanation may queue while the maximum number of explanations is
/// already running.
const EXPLAIN_QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

impl RequestHandler {
    /// Handles a request for an explanation. Like `/api/v2/local`, it is not open to pages of other
    /// origins.
    pub(super) async fn handle_explain(&self, subject: String, head: &Parts) -> HandlerResult {
        let acquire = self.explain_permits.clone().acquire_owned();
        let Ok(Ok(permit)) = tokio::time::timeout(EXPLAIN_QUEUE_TIMEOUT, acquire).await else {
            let message = "too many explanations at once; try again later";
            return reject(StatusCode::SERVICE_UNAVAILABLE, message);
        };
        let (api, bodies) = (self.api.clone(), self.response_cache.latest());
        let trust_level = api.access.audience_of(head);
        // A separate task keeps the permit until the work is done, even if the client disconnects.
        let explaining = sys::task::spawn(async move {
            let (_permit, sources) = (permit, (api.clone(), bodies.clone(), subject.clone()));
            let mut context = run_blocking_work(move || {
                build_explain_context(&sources.0, &sources.1, &sources.2, trust_level)
            })
            .await;
            let snapshot = &bodies.snapshot;
            let elsewhere = context.remote_instances(&subject).into_iter();
            let elsewhere = elsewhere
                .filter_map(|other| snapshot.instance_by_host_and_id(&other.hostname, &other.id));
            let elsewhere = elsewhere.collect();
            context.failures = api
                .fetch_check_failures(snapshot, elsewhere, trust_level)
                .await;
            if let Some(daemon) = api
                .daemon
                .as_ref()
                .filter(|_| context.is_unknown_subject(&subject))
            {
                context.containers = daemon.list_containers().await;
            }
            run_blocking_work(move || encode(&explain(&subject, &context))).await
        });
        match explaining.await {
            Ok(document) => Ok(uncached_json(document)),
            Err(error) => reject(StatusCode::INTERNAL_SERVER_ERROR, error),
        }
    }
}

fn build_explain_context(
    api: &Api,
    bodies: &SnapshotBodyCache,
    subject: &str,
    trust_level: ClientTrustLevel,
) -> ExplainContext {
    let (snapshot, routes) = (&bodies.snapshot, api.views_rx.borrow().routes.clone());
    let scope = Scope::of(subject, snapshot, &routes);
    let checks = scope.records.iter().filter_map(|record| {
        Some((
            record.id.clone(),
            api.local.health_check_of(&record.id, trust_level)?,
        ))
    });
    let records = scope.records.iter();
    let statics = records.clone().filter(|record| record.is_static());
    ExplainContext {
        // No explanation mentions the totals.
        overview: overview::build_overview(api, snapshot, &CatalogTotals::default()),
        instances: Vec::from_iter(records.map(|record| Instance::from_record(snapshot, record))),
        hosts: api.hosts.current().list.hosts.clone(),
        homes: crate::http::homes::current_homes(api),
        routes: routes_response::to_api_routes(&Routes {
            by_port: scope.ports_of(&routes.by_port).collect(),
            udp: scope.ports_of(&routes.udp).collect(),
            ..Routes::clone(&routes)
        }),
        local: api
            .local
            .to_response_with_checks(checks.collect(), trust_level),
        proxy: proxy_response::builtin_proxy_stats(&proxy_status_in(
            &scope,
            api.local.proxy_status(),
        )),
        static_ids: statics.map(|record| record.id.clone()).collect(),
        ..ExplainContext::default()
    }
}

fn proxy_status_in(scope: &Scope<'_>, status: Arc<BuiltinProxyStatus>) -> BuiltinProxyStatus {
    let mut status = Arc::unwrap_or_clone(status);
    for statuses in [&mut status.ports, &mut status.udp] {
        let mut selected = PortStatuses::default();
        for (port, status) in scope.ports_of(statuses) {
            selected.set(port, Some(status));
        }
        *statuses = selected;
    }
    status
}
