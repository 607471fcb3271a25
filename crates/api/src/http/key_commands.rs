//! Commands that change the gossip keys of the cluster. Neither requests nor answers contain a key. A client proves that it may
//! write to the state directory: other programs of the host must not change the keys.

use std::collections::BTreeSet;

use axum::http::{StatusCode, request::Parts};
use keys::change::{KeyChange, change};

use super::{
    Api,
    query::Query,
    response::{Outcome, json, reject},
};
use crate::schema::{ChangeReport, HostProblem, encode};

/// Carries out a change of the keys, and returns the hosts that do not follow it.
pub(super) async fn handle(api: &Api, wanted: KeyChange, head: &Parts) -> Outcome {
    let Some(keys) = &api.keys else {
        let message = "this agent was not started with SIDECAR_JOIN, so it cannot change the keys of the cluster";
        return reject(StatusCode::NOT_FOUND, message);
    };
    let query = Query::of(head, &["proof", "without"])?;
    let proof = query.get("proof").unwrap_or_default().to_owned();
    let without = hosts_that_may_lose_contact(&query);
    let store = keys.clone();
    // The proof is a file in the state directory, so its check blocks.
    let is_authorised = host::task::blocking(move || store.accepts(&proof)).await;
    if !is_authorised {
        let message = "only `sidecar join-token` on this host may change the keys, as a user who can write to SIDECAR_STATE_DIR";
        return reject(StatusCode::FORBIDDEN, message);
    }
    let report = change(keys, wanted, &without).await;
    let report = report.or_else(|refusal| reject(StatusCode::CONFLICT, refusal))?;
    let hosts = report.problems.iter().map(|(name, problem)| HostProblem {
        name: name.clone(),
        problem: problem.to_string(),
    });
    Ok(json(encode(&ChangeReport {
        done: report.is_done,
        hosts: hosts.collect(),
    })))
}

/// Returns the names in the parameter `without`, which may be repeated and may have commas.
fn hosts_that_may_lose_contact(query: &Query) -> BTreeSet<String> {
    let list = query.all("without").join(",");
    let names = list.split(',').filter(|name| !name.is_empty());
    names.map(str::to_owned).collect()
}
