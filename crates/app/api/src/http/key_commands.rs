//! Commands that change the cluster's gossip keys, or the set of hosts that may have them. Neither
//! requests nor responses contain a secret.
//!
//! Each request needs a proof: a single-use file that the client writes to the agent's state
//! directory. Processes that cannot write there cannot issue these commands.

use std::{collections::BTreeSet, sync::Arc};

use axum::http::{StatusCode, request::Parts};
use catalog::Fingerprint;
use keys::{
    commands::{self, CommandError, GuestInvitationRequest, ReplaceJoinLineRequest},
    rotation::{KeyChange, KeyChangeProblemsByHost, change_keys},
    store::{KeyStore, command_proof},
};
use problem::Problem;
use serde::de::DeserializeOwned;
use sys::task::run_blocking_work;
use tokio::sync::oneshot;
use zeroize::Zeroizing;

use super::{
    AgentCommandChannels, Api,
    query::QueryParameters,
    response::{HandlerResult, json, reject},
    v2,
};
use crate::schema::{
    ExpelResponse, GossipKeyChangeResponse, JoinResponse, KeyChangeProblem, encode,
};

/// A request for the agent to join a cluster. The cluster is given by a join line, the token that
/// holds its key and seeds.
#[derive(Debug)]
pub struct JoinRequest {
    /// The join line and its options.
    pub change: ReplaceJoinLineRequest,
    /// Receives the outcome, or the reason why nothing has changed.
    pub reply_tx: oneshot::Sender<Result<JoinResponse, Problem>>,
}

fn require_key_store(member: &AgentCommandChannels) -> HandlerResult<&Arc<KeyStore>> {
    let Some(keys) = &member.keys else {
        let message = "this agent has no join line, so it cannot change the keys of the cluster";
        return reject(StatusCode::NOT_FOUND, message);
    };
    Ok(keys)
}

/// Verifies and consumes the request's proof (a single-use file in the state directory), and
/// returns the file's content.
async fn consume_proof(
    member: &AgentCommandChannels,
    query: &QueryParameters,
) -> HandlerResult<Zeroizing<Vec<u8>>> {
    let directory = member.state_directory.clone();
    let text = query.get("proof").unwrap_or_default().to_owned();
    // Checking the proof reads a file in the state directory, so run it on a blocking thread.
    let spending =
        run_blocking_work(move || command_proof::take_command_proof(directory.path()?, &text));
    let Some(content) = spending.await else {
        let message = "only `sidecar join`, `join-token`, `invite` and `expel` on this host may change the keys, as a user who can write to SIDECAR_STATE_DIR";
        return reject(StatusCode::FORBIDDEN, message);
    };
    Ok(content)
}

/// Changes the gossip keys, and responds with the hosts that did not apply the change.
pub(super) async fn handle_key_change(
    member: &AgentCommandChannels,
    wanted: KeyChange,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["proof", "without"])?;
    let keys = require_key_store(member)?;
    consume_proof(member, &query).await?;
    let report = change_keys(keys, wanted, &skippable_hosts(&query)).await;
    let report = report.or_else(|rejection| reject(StatusCode::CONFLICT, rejection))?;
    Ok(json(encode(&GossipKeyChangeResponse {
        done: report.is_done,
        hosts: to_api_key_change_problems(&report.problems),
    })))
}

/// Authorises a request by the single-use file that the client has written to the state directory,
/// and parses the command from that file's content.
async fn command_from_proof<T: DeserializeOwned>(
    member: &AgentCommandChannels,
    query: &QueryParameters,
) -> HandlerResult<T> {
    let Ok(order) = serde_json::from_slice(&consume_proof(member, query).await?) else {
        let message = "the agent cannot read the request; run the command with the \
                       same version of sidecar as the agent";
        return reject(StatusCode::BAD_REQUEST, message);
    };
    Ok(order)
}

/// Asks the agent to join a cluster. The join line comes from the request's proof file, a
/// single-use file that the client has written to the state directory.
pub(super) async fn handle_join_cluster(
    member: &AgentCommandChannels,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["proof"])?;
    if member.state_directory.path().is_none() {
        let message = "this agent cannot store a join line: make its SIDECAR_STATE_DIR writable and restart it, or set SIDECAR_JOIN";
        return reject(StatusCode::CONFLICT, message);
    }
    let order = command_from_proof(member, &query).await?;
    let (reply_tx, reply_rx) = oneshot::channel();
    // If the request cannot be sent, `reply_tx` is dropped with it, and waiting for the reply below
    // fails.
    let _ = member.join_tx.try_send(JoinRequest {
        change: order,
        reply_tx,
    });
    match reply_rx.await {
        Ok(Ok(joined)) => Ok(json(encode(&joined))),
        Ok(Err(problem)) => reject(StatusCode::CONFLICT, problem),
        Err(_) => reject(
            StatusCode::CONFLICT,
            "the agent is stopping, or busy with another join: run the command again",
        ),
    }
}

/// Adds an invitation for new hosts. Its details come from the single-use file in the state
/// directory that authorises the request.
pub(super) async fn handle_invite_hosts(
    member: &AgentCommandChannels,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["proof"])?;
    let keys = require_key_store(member)?;
    let order = command_from_proof(member, &query).await?;
    let invitation = commands::invite(keys, order).await;
    let invitation = invitation.or_else(|rejection| reject(StatusCode::CONFLICT, rejection))?;
    Ok(json(encode(&v2::admissions::to_api_invitation(
        &invitation,
    ))))
}

/// Adds an invitation for a guest. Its details come from the single-use file in the state directory
/// that authorises the request.
pub(super) async fn handle_invite_guest(
    member: &AgentCommandChannels,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["proof"])?;
    let keys = require_key_store(member)?;
    let order: GuestInvitationRequest = command_from_proof(member, &query).await?;
    let fingerprint = order.fingerprint;
    let guest = commands::invite_guest(keys, order).await;
    let guest = guest.or_else(|rejection| reject(StatusCode::CONFLICT, rejection))?;
    Ok(json(encode(&v2::admissions::to_api_guest((
        &fingerprint,
        &guest,
    )))))
}

/// Expels the host with this name or fingerprint.
pub(super) async fn handle_expel(
    api: &Api,
    member: &AgentCommandChannels,
    subject: String,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["proof"])?;
    let keys = require_key_store(member)?.clone();
    consume_proof(member, &query).await?;
    // Run in a separate task, since a disconnecting client would otherwise cancel the change
    // halfway.
    let expelling = sys::task::spawn(async move { commands::expel(&keys, &subject).await });
    let report = match expelling.await {
        Ok(Ok(report)) => report,
        Ok(Err(error @ CommandError::UnknownHost { .. })) => {
            return reject(StatusCode::NOT_FOUND, error);
        }
        Ok(Err(error)) => return reject(StatusCode::CONFLICT, error),
        Err(error) => return reject(StatusCode::SERVICE_UNAVAILABLE, error),
    };
    // If the expelled host was already dead, treat it as having left the cluster, so that it is no
    // longer reported as missing.
    let snapshot = api.views_rx.borrow().catalog.clone();
    let dead = snapshot
        .departed
        .get(&*report.host)
        .filter(|host| host.is_dead());
    if let (Some(departures), Some(dead)) = (&member.departures, dead) {
        departures.forget_host(dead).await;
    }
    Ok(json(encode(&ExpelResponse {
        name: report.host,
        fingerprints: report
            .fingerprints
            .iter()
            .map(Fingerprint::to_string)
            .collect(),
        done: report.change.is_done,
        confirmed: report.change.confirmed.into_iter().collect(),
        away: report.offline_hosts.into_iter().collect(),
        unconfirmed: to_api_key_change_problems(&report.change.problems),
        cancelled_invitations: report.cancelled_invitations,
        guest: report.is_guest,
        ended_guests: report.revoked_guests.into_iter().collect(),
    })))
}

fn to_api_key_change_problems(problems: &KeyChangeProblemsByHost) -> Vec<KeyChangeProblem> {
    let hosts = problems.iter().map(|(name, problem)| KeyChangeProblem {
        name: name.clone(),
        problem: problem.to_string(),
    });
    hosts.collect()
}

/// Returns the hosts that a key change need not reach: the user accepts that they may lose contact
/// with the cluster. They come from the query parameter `without`, which may be repeated, and may
/// hold a comma-separated list.
fn skippable_hosts(query: &QueryParameters) -> BTreeSet<String> {
    let list = query.values_of("without").join(",");
    let names = list.split(',').filter(|name| !name.is_empty());
    names.map(str::to_owned).collect()
}
