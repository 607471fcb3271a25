//! `/api/v2/history`: the events of the last 24 hours on all hosts.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::http::request::Parts;
use catalog::Timestamp;
use history::{
    EVENT_RETENTION, EventKind,
    collect::{EVENTS_PER_RESPONSE_MAX, HistoryQuery},
    merge::merge_host_histories,
};

use super::{admissions, uncached_json};
use crate::{
    http::{Api, homes, query::QueryParameters, response::HandlerResult},
    redaction::{ClientTrustLevel, REDACTED_PLACEHOLDER},
    schema::{ClusterEventHistory, encode},
};

/// Handles a request for the history of the cluster or of a service.
pub(super) async fn handle_event_history(api: &Api, head: &Parts) -> HandlerResult {
    let query = QueryParameters::parse(head, &["service", "since", "containers"])?;
    let within = query.parse_duration_parameter(
        "since",
        EVENT_RETENTION,
        "a duration such as 2h, up to 24h",
    )?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let since = now.unwrap_or_default().as_secs();
    let since = since.saturating_sub(within.unwrap_or(EVENT_RETENTION).as_secs());
    let service = query.get("service");
    let history_query = HistoryQuery {
        service: service.map(str::to_owned),
        since,
        containers: query.parse_bool("containers")?,
    };
    let snapshot = api.views_rx.borrow().catalog.clone();
    let mut collected = api.history.collect(&snapshot, &history_query).await;
    let since = Timestamp::EPOCH.plus(Duration::from_secs(since));
    if let Some(own) = collected.reports.first_mut() {
        let events = admissions::admission_history_events(&admissions::list_admissions(api), since);
        own.events.extend(events.into_iter().map(Arc::new));
    }
    let mut hosts = Vec::from_iter(collected.reports.iter().map(|report| report.from.clone()));
    hosts.sort_unstable();
    let mut events = merge_host_histories(&collected.reports, service, EVENTS_PER_RESPONSE_MAX);
    let trust_level = api.access.audience_of(head);
    for merged in &mut events {
        if let EventKind::Instance {
            reason: Some(evidence),
            verdict,
            ..
        } = &mut merged.event.kind
        {
            let verdict = verdict.take();
            if trust_level == ClientTrustLevel::Anonymous {
                *evidence = verdict.unwrap_or_else(|| REDACTED_PLACEHOLDER.to_owned());
            }
        }
    }
    if history_query.containers {
        let own = api.local.sources_rx.borrow().container_names();
        collected.containers.extend(own);
    }
    Ok(uncached_json(encode(&ClusterEventHistory {
        since,
        hosts,
        unanswered: collected.unanswered,
        events,
        homes: homes::home_change_events(api, service, since),
        containers: collected.containers,
    })))
}
