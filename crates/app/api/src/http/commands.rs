//! Commands to drain and undrain an instance of this host.
//!
//! The legacy paths respond as Go Sidecar does. The paths under `/api/v2` return more details, and
//! can wait until the cluster has applied the command.
//!
//! A command for a one-off container of `docker compose run` succeeds without doing anything. Such
//! a container is not an instance and gets no traffic. But it has the same Compose labels as the
//! service's instances, so deploy scripts that select containers by label will try to drain it.

use std::{ops::RangeInclusive, time::Duration};

use api_types::selection::{FULL_ID_CHARS, short_id};
use axum::{
    http::{StatusCode, request::Parts},
    response::Response,
};
use catalog::{Snapshot, Status};
use tokio::sync::oneshot;

use super::{
    AgentCommandChannels, Api,
    open_connections::await_connections_closed,
    query::{QueryParameters, invalid_parameter},
    request_handler::RequestHandler,
    response::{HandlerResult, JSON_CONTENT_TYPE, go_json_string, reject, response_with_body},
};
use crate::schema::{self, InstanceStatus};
use cluster_state::{
    replica::DrainResult,
    route_ack::RouteAckResult,
    writer::{DrainOperation, DrainOutcome, DrainRequest},
};
use sys::text::values::parse_duration;

/// Timeout for the agent to accept a command.
pub(super) const COMMAND_ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a drain to be written to disk before the response is sent anyway.
const DRAIN_SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum and maximum of a drain's `timeout` parameter, the time after which the drain ends by
/// itself.
const DRAIN_TIMEOUT_MIN: Duration = Duration::from_secs(1);
pub const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(8760 * 3600);
/// Longest wait for the cluster to confirm a command.
pub const HOST_CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(300);
/// Extra time, beyond the client's `wait`, for the hosts' confirmations to reach the request
/// handler.
const CONFIRMATION_GRACE: Duration = Duration::from_secs(5);
/// Maximum number of hosts named in an error message.
const HOSTS_IN_MESSAGE_MAX: usize = 3;

/// API version of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ApiVersion {
    /// The paths inherited from Go Sidecar.
    Legacy,
    /// The paths under `/api/v2`.
    V2,
}

/// A command to drain or undrain an instance of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DrainCommand {
    pub(super) id: String,
    pub(super) undrain: bool,
    pub(super) api_version: ApiVersion,
}

/// Executes an authorised drain or undrain command and returns the response.
pub(super) async fn handle_drain(
    handler: &RequestHandler,
    member: &AgentCommandChannels,
    command: DrainCommand,
    head: &Parts,
) -> HandlerResult {
    let api = &handler.api;
    let (mut id, api_version) = (command.id, command.api_version);
    if api_version == ApiVersion::V2 && id.len() == FULL_ID_CHARS {
        id = short_id(&id).to_owned();
    }
    let ((timeout, wait), idle) = match api_version {
        ApiVersion::Legacy => ((None, None), None),
        ApiVersion::V2 => {
            let query = QueryParameters::parse(head, allowed_query_parameters(command.undrain))?;
            let idle = query.parse_duration_parameter(
                "idle",
                HOST_CONFIRMATION_WAIT_MAX,
                "a duration such as 10s, up to 5m",
            )?;
            (parse_timeout_and_wait(&query)?, idle)
        }
    };
    let (reply_tx, reply_rx) = oneshot::channel();
    let request = DrainRequest {
        id: id.clone(),
        operation: match command.undrain {
            true => DrainOperation::Undrain,
            false => DrainOperation::Drain { timeout },
        },
        wait,
        reply_tx,
    };
    let exchange = async {
        member.drain_tx.send(request).await.ok()?;
        reply_rx.await.ok()
    };
    let Ok(outcome) = tokio::time::timeout(COMMAND_ACCEPT_TIMEOUT, exchange).await else {
        let message = format!("the agent did not answer within {COMMAND_ACCEPT_TIMEOUT:?}");
        return reject(StatusCode::SERVICE_UNAVAILABLE, message);
    };
    let Some(outcome) = outcome else {
        return reject(StatusCode::SERVICE_UNAVAILABLE, "the agent is stopping");
    };
    let DrainOutcome::Done {
        result: done,
        drains_revision: kept,
        applied_rx,
    } = outcome
    else {
        if let Some(job) = handler.find_one_off_container(&id).await {
            let hostname = api.views_rx.borrow().catalog.hostname.to_string();
            let document = one_off_drain_response(id, job.service, hostname, wait.is_some());
            return Ok(match api_version {
                ApiVersion::Legacy => {
                    legacy_drain_response(&document.id, &document.name, Status::Unknown)
                }
                ApiVersion::V2 => response_with_body(
                    StatusCode::ACCEPTED,
                    JSON_CONTENT_TYPE,
                    schema::encode(&document),
                ),
            });
        }
        let message = match api_version {
            ApiVersion::Legacy => format!("Not Found - Service ID \"{id}\" not found"),
            ApiVersion::V2 => not_found_message(&api.views_rx.borrow().catalog, &id),
        };
        return reject(StatusCode::NOT_FOUND, message);
    };
    // Ignore a failure to save: the drain is in force anyway.
    await_drain_state_saved(member, kept).await;
    if api_version == ApiVersion::Legacy {
        return Ok(legacy_drain_response(&id, &done.name, done.status));
    }
    // Receiving fails if the agent stops while this request waits, because the sender is then
    // dropped.
    let applied = tokio::time::timeout(wait.unwrap_or_default() + CONFIRMATION_GRACE, async {
        applied_rx?.await.ok()
    });
    let applied = applied.await.ok().flatten();
    let connections = match idle {
        Some(within) => await_instance_idle(api, &id, within).await,
        None => None,
    };
    let document = drain_response_body(id, &done, applied, connections);
    Ok(response_with_body(
        StatusCode::ACCEPTED,
        JSON_CONTENT_TYPE,
        document,
    ))
}

/// Waits until an instance of this host has no open connections, for at most `within`. Returns the
/// number of connections still open; `None` if the agent cannot see them.
async fn await_instance_idle(api: &Api, id: &str, within: Duration) -> Option<usize> {
    let view = api.views_rx.borrow().clone();
    let record = view
        .catalog
        .instance_by_host_and_id(&view.catalog.hostname, id)?;
    let until = tokio::time::Instant::now() + within;
    let open = await_connections_closed(&view, std::slice::from_ref(record), until).await;
    open.first()?.as_ref().map(|open| open.len())
}

/// Waits until the record of what is drained has been saved to disk, up to at least the change with
/// the number `revision`. Returns `false` if saving fails or takes too long.
pub(super) async fn await_drain_state_saved(member: &AgentCommandChannels, revision: u64) -> bool {
    let mut written_rx = member.drains_written_rx.clone();
    let written = written_rx.wait_for(|written| written.revision >= revision);
    let written = tokio::time::timeout(DRAIN_SAVE_TIMEOUT, written).await;
    matches!(written, Ok(Ok(written)) if written.is_saved)
}

fn legacy_drain_response(id: &str, name: &str, status: Status) -> Response {
    let status = status.to_string().to_uppercase();
    let message = format!("Service \"{name}\" instance \"{id}\" set to {status}");
    let document = format!("{{\n  \"Message\": {}\n}}", go_json_string(&message));
    response_with_body(StatusCode::ACCEPTED, JSON_CONTENT_TYPE, document)
}

fn drain_response_body(
    id: String,
    done: &DrainResult,
    applied: Option<RouteAckResult>,
    connections: Option<usize>,
) -> String {
    schema::encode(&schema::DrainResponse {
        id,
        name: done.name.clone(),
        hostname: done.hostname.clone(),
        status: done.status.into(),
        until: done.until,
        applied: applied.map(|applied| schema::HostAcknowledgements {
            confirmed: applied.confirmed_hosts().cloned().collect(),
            unconfirmed: applied.unconfirmed,
            not_asked: applied.not_asked,
        }),
        host_drained: done.is_host_drained,
        one_off: false,
        connections,
    })
}

/// Builds the response to a drain or undrain of a one-off container (`docker compose run`). No host
/// routes to such a container, so no host has to confirm the command.
fn one_off_drain_response(
    id: String,
    name: String,
    hostname: String,
    waits: bool,
) -> schema::DrainResponse {
    schema::DrainResponse {
        id,
        name,
        hostname,
        status: InstanceStatus::Unknown,
        until: None,
        applied: waits.then(schema::HostAcknowledgements::default),
        host_drained: false,
        one_off: true,
        connections: None,
    }
}

/// Returns the message that no instance with this ID is on this host. The message names any other
/// hosts that have one.
fn not_found_message(snapshot: &Snapshot, id: &str) -> String {
    let own = &*snapshot.hostname;
    let elsewhere: Vec<&str> = snapshot
        .hosts
        .values()
        .filter(|host| {
            host.instance_by_id(id)
                .is_some_and(|record| !record.is_tombstone())
        })
        .map(|host| &*host.name)
        .take(HOSTS_IN_MESSAGE_MAX)
        .collect();
    if elsewhere.is_empty() {
        return format!("no instance \"{id}\" on this host, {own}, nor on any other");
    }
    let hosts = elsewhere.join(", ");
    format!(
        "no instance \"{id}\" on this host, {own}: it is on {hosts}; run the command on that host"
    )
}

fn allowed_query_parameters(undrain: bool) -> &'static [&'static str] {
    match undrain {
        true => &["wait"],
        false => &["timeout", "wait", "idle"],
    }
}

/// Parses the `timeout` and `wait` parameters. Empty and repeated values are errors, as are unknown
/// parameters. Silently ignoring a mistyped `timeout` would start a drain that never ends.
pub(super) fn parse_timeout_and_wait(
    query: &QueryParameters,
) -> HandlerResult<(Option<Duration>, Option<Duration>)> {
    let duration = |name, range: RangeInclusive<Duration>, expected| match *query.values_of(name) {
        [] => Ok(None),
        [text] => match parse_duration(text) {
            Some(duration) if range.contains(&duration) => Ok(Some(duration)),
            _ => Err(invalid_parameter(name, text, expected)),
        },
        [_, second, ..] => Err(invalid_parameter(name, second, "one value, not two")),
    };
    let long = "a duration such as 10m or 1h30m, from 1s to 8760h";
    let short = "a duration such as 30s, up to 5m";
    let timeout = duration("timeout", DRAIN_TIMEOUT_MIN..=DRAIN_TIMEOUT_MAX, long)?;
    Ok((
        timeout,
        duration("wait", Duration::ZERO..=HOST_CONFIRMATION_WAIT_MAX, short)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(query: &str, undrain: bool) -> HandlerResult<(Option<Duration>, Option<Duration>)> {
        let request = axum::http::Request::post(format!("/?{query}")).body(());
        parse_timeout_and_wait(&QueryParameters::parse(
            &request.unwrap().into_parts().0,
            allowed_query_parameters(undrain),
        )?)
    }

    #[test]
    fn drain_parameters_are_parsed_or_rejected_by_name() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let both = parsed("timeout=1h30m&wait=30s", false);
        assert_eq!(both.unwrap(), (seconds(5400), seconds(30)));
        assert_eq!(parsed("", true).unwrap(), (None, None));
        assert_eq!(parsed("wait=0", true).unwrap(), (None, seconds(0)));
        for (query, undrain, expected) in [
            ("timeout=soon", false, "timeout=\"soon\" is invalid"),
            ("timeout=10", false, "a duration such as 10m or 1h30m"),
            ("timeout=", false, "timeout=\"\""),
            ("timeout=0", false, "from 1s to 8760h"),
            ("timeout=10000h", false, "from 1s to 8760h"),
            ("wait=1h", false, "wait=\"1h\" is invalid"),
            ("wait=-1s", false, "up to 5m"),
            ("timeuot=10m", false, "unknown parameter \"timeuot\""),
            ("timeout=10m", true, "expected wait"),
            ("wait=1s&wait=2s", false, "one value"),
        ] {
            let refused = parsed(query, undrain).unwrap_err().1;
            assert!(refused.contains(expected), "{query}: {refused}");
        }
    }
}
