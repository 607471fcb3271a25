//! State machine of one xDS stream: determines the content and order of the responses. Pure:
//! requests, resources and the time go in, responses come out.
//!
//! - At most one response per resource type is outstanding. The next one contains all changes made
//!   in the meantime, so a slow Envoy costs memory only for the changes that it has not received.
//! - Resources are sent in dependency order. A listener waits for its clusters and their endpoints.
//!   A cluster is removed after its listener. A listener that is replaced by another on the same
//!   port is removed in the response that adds the new one. No change waits for an ACK for longer
//!   than [`DEPENDENCY_ACK_WAIT_MAX`].
//! - After a NACK, the response's changes are resent in parts until each rejected resource is
//!   identified. Rejected resources are omitted, or keep their previous version, until they change.
//!   They do not block other resources.

//!
//! Sources: Envoy's "xDS REST and gRPC protocol"; measurements with Envoy 1.40.

mod type_state;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use xxhash_rust::xxh3::Xxh3;

use self::type_state::{PerTypeSubscriptionState, ResourceChange, ResourceHeldByClient};
use super::{
    names::{grpc_cluster_name, listener_of_cluster, port_from_resource_name},
    resources::{Resource, ResourceType, Resources},
};

/// The end of the version of a state-of-the-world listener response. Without it, version 0.9.0 would
/// send such an Envoy other bytes after a downgrade, which closes its connections.
const LISTENER_VERSION_SUFFIX: &str = "-3";
/// Maximum length, in bytes, of the error message in a NACK from Envoy. Longer messages are
/// truncated.
const NACK_MESSAGE_BYTES_MAX: usize = 1024;
/// Maximum time that a change is held back until the client acknowledges the resources that the
/// change depends on.
pub const DEPENDENCY_ACK_WAIT_MAX: Duration = Duration::from_secs(1);

/// Variant of the xDS protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// State of the world: a response contains all resources of a type.
    Sotw,
    /// Delta: a response contains the changes.
    Delta,
}

/// A client's request for one resource type.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// Nonce of the response that this request ACKs or NACKs; empty if there is none.
    pub nonce: String,
    /// Error message, if the client rejects that response.
    pub error: Option<String>,
    /// Subscribed resource names: the whole list in the state-of-the-world protocol, or additional
    /// names in the delta protocol.
    pub names: Vec<String>,
    /// Resource names to unsubscribe from. Delta protocol only.
    pub unsubscribe: Vec<String>,
    /// Names and versions of the resources that the client already has. Only in the first request
    /// of the delta protocol.
    pub initial: Vec<(String, String)>,
    /// [`Response::version`] of the last response that the client has accepted. State-of-the-world
    /// protocol only.
    pub version: String,
}

/// A response for one resource type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// Resource type.
    pub kind: ResourceType,
    /// Nonce, which the client echoes in its ACK or NACK.
    pub nonce: String,
    /// State of the world only: hash of the names and versions of all resources that the client has
    /// after applying this response.
    pub version: String,
    /// The changed resources. In the state-of-the-world protocol, a response for clusters or
    /// listeners contains the unchanged ones too.
    pub resources: Vec<Arc<Resource>>,
    /// Names of the removed resources. Delta protocol only.
    pub removed: Vec<Arc<str>>,
}

/// A resource that the client rejects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Resource type.
    pub kind: ResourceType,
    /// Resource name.
    pub name: Arc<str>,
    /// Rejected version.
    pub version: String,
    /// Error message from the client.
    pub message: String,
}

/// Protocol state of one xDS stream: what the client subscribes to, and what it has been sent.
#[derive(Debug)]
pub struct XdsClientSession {
    protocol: Protocol,
    /// The resources to serve; `None` until the agent has computed its first routes. No responses
    /// are sent before that.
    resources: Option<Arc<Resources>>,
    kinds: [PerTypeSubscriptionState; 3],
    nonces: u64,
    /// Time of the last [`Self::poll_response`].
    polled: Option<Instant>,
}

/// Whether a change may be sent now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeSendPermission {
    Allowed,
    /// Wait until the client has acknowledged a response that this change depends on.
    Wait,
    /// Do not send, because the client has rejected a dependency.
    Blocked,
}

impl XdsClientSession {
    /// Creates the state of a new stream.
    pub fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            resources: None,
            kinds: ResourceType::ALL.map(PerTypeSubscriptionState::new),
            nonces: 0,
            polled: None,
        }
    }

    /// Whether the client has ACKed or NACKed all responses, and no changes are left to send.
    pub fn is_all_sent_and_answered(&self) -> bool {
        let has_nothing_outstanding =
            |state: &PerTypeSubscriptionState| state.pending.is_none() && state.dirty.is_empty();
        self.kinds.iter().all(has_nothing_outstanding)
    }

    /// Returns the [`Resources::version`] of the current resources if the client has accepted or
    /// rejected all of them. Returns `None` while changes are outstanding, or before the client has
    /// subscribed.
    pub fn fully_answered_version(&self) -> Option<u64> {
        let resources = self.resources.as_ref()?;
        let is_subscribed = |kind: ResourceType| self.kinds[kind.index()].is_subscribed;
        let is_complete =
            is_subscribed(ResourceType::Cluster) && is_subscribed(ResourceType::Listener);
        (is_complete && self.is_all_sent_and_answered()).then_some(resources.version)
    }

    /// Counts the resources of this type whose state at the client is known. For each of them, the
    /// agent knows which version the client has, or that the client lacks it.
    pub fn known_client_state_count(&self, kind: ResourceType) -> usize {
        self.kinds[kind.index()].client.len()
    }

    /// Returns the resources that the client rejects.
    pub fn rejections(&self) -> impl Iterator<Item = Rejection> {
        self.kinds
            .iter()
            .flat_map(PerTypeSubscriptionState::rejections)
    }

    /// Replaces the resources to serve, and marks those that changed for sending.
    pub fn set_resources(&mut self, resources: &Arc<Resources>) {
        let previous = self.resources.replace(resources.clone());
        let changed =
            previous.and_then(|previous| resources.changed_since_version(previous.version));
        if let Some(changed) = changed {
            for (kind, name) in changed {
                let state = &mut self.kinds[kind.index()];
                if state.is_subscribed_to(name) || state.client.contains_key(name) {
                    state.dirty.insert(name.clone());
                }
            }
            return;
        }
        for state in &mut self.kinds {
            state.mark_all_outdated(resources);
        }
    }

    /// Processes a request for a resource type. Returns `Some(true)` if it ACKs the outstanding
    /// response, `Some(false)` if it NACKs it, and otherwise `None`.
    pub fn process_request(
        &mut self,
        kind: ResourceType,
        request: Request,
        now: Instant,
    ) -> Option<bool> {
        let state = &mut self.kinds[kind.index()];
        let answered = state
            .pending
            .take_if(|(nonce, _)| *nonce == request.nonce && !nonce.is_empty());
        let is_accepted = answered.is_some().then_some(request.error.is_none());
        if let Some((_, changes)) = answered {
            match &request.error {
                None => {
                    let freed = state.record_ack(changes);
                    // The listeners that depend on a formerly rejected resource are no longer
                    // blocked, so mark them for sending.
                    self.kinds[ResourceType::Listener.index()]
                        .dirty
                        .extend(freed);
                }
                Some(message) => state.record_nack(changes, message, now),
            }
        }
        self.kinds[kind.index()].subscribe(self.protocol, request, self.resources.as_deref());
        is_accepted
    }

    /// Returns the next response, if there is one. Call it until it returns `None`.
    pub fn poll_response(&mut self, now: Instant) -> Option<Response> {
        self.polled = Some(now);
        ResourceType::ALL
            .into_iter()
            .find_map(|kind| self.next_response(kind, now))
    }

    /// Returns when to call [`Self::poll_response`] again if no other event occurs. Valid after
    /// `poll_response` has returned `None`.
    pub fn next_delayed_send_time(&self) -> Option<Instant> {
        let kinds = self.kinds.iter();
        // Skip deadlines that had already passed at the last poll. Their resources could not be
        // sent then, so only a new event can unblock them.
        let deadlines = kinds.flat_map(PerTypeSubscriptionState::due_times);
        deadlines.filter(|due| Some(*due) > self.polled).min()
    }

    fn next_response(&mut self, kind: ResourceType, now: Instant) -> Option<Response> {
        let resources = self.resources.clone()?;
        self.kinds[kind.index()].schedule_due_retries(now);
        loop {
            let state = &mut self.kinds[kind.index()];
            if !state.is_subscribed || state.pending.is_some() {
                return None;
            }
            let retry_batch = state.retry_batches.pop_front();
            let is_retry = retry_batch.is_some();
            let (changes, some_wait) =
                self.sendable_changes(kind, &resources, retry_batch.as_ref(), now);
            let state = &mut self.kinds[kind.index()];
            if changes.is_empty() && is_retry {
                continue;
            }
            if changes.is_empty() && !state.awaits_response {
                return None;
            }
            // Hold back the first response while some resources still wait for their dependencies,
            // because a starting Envoy treats the first response as the complete set of resources.
            // There is a second reason in the state-of-the-world protocol: an Envoy that has
            // resources from an earlier stream would delete those that the response omits.
            if !state.has_sent_response && state.client.is_empty() && some_wait {
                state
                    .dirty
                    .extend(changes.into_iter().map(|(name, _)| name));
                return None;
            }
            (state.awaits_response, state.has_sent_response) = (false, true);
            for (name, _) in &changes {
                state.dirty.remove(name);
                state.waiting.remove(name);
            }
            if kind == ResourceType::Cluster {
                self.resend_endpoints(&changes);
            }
            return Some(self.build_response(kind, changes));
        }
    }

    /// Marks the endpoints of the clusters in `changes` for resending. After a cluster update,
    /// Envoy waits for that cluster's endpoints even if they have not changed.
    fn resend_endpoints(&mut self, changes: &[ResourceChange]) {
        let [clusters, endpoints, _] = &mut self.kinds;
        for (name, resource) in changes {
            if resource.is_none() {
                continue;
            }
            // The client got this cluster on an earlier stream, but has not yet reported its
            // endpoints on this one. It may already have them, so record their state as uncertain.
            if !endpoints.is_subscribed
                && matches!(
                    clusters.client.get(name),
                    Some(ResourceHeldByClient::Version(_))
                )
            {
                endpoints.uncertain.insert(name.clone());
            }
            let was_sent = endpoints.client.remove(name).is_some();
            let pending = endpoints.pending.as_mut().map(|(_, changes)| changes);
            let was_pending = pending.is_some_and(|changes| {
                let before = changes.len();
                changes.retain(|(other, _)| other != name);
                changes.len() < before
            });
            if was_sent || was_pending {
                endpoints.dirty.insert(name.clone());
            }
        }
    }

    /// Returns the changes that may be sent now, and whether other changes still wait for their
    /// dependencies.
    ///
    /// `retry_batch` is a subset of a rejected response that is being retried. If it is set, only
    /// the resources in that batch and all removals are considered.
    fn sendable_changes(
        &mut self,
        kind: ResourceType,
        resources: &Resources,
        retry_batch: Option<&BTreeSet<Arc<str>>>,
        now: Instant,
    ) -> (Vec<ResourceChange>, bool) {
        let state = &self.kinds[kind.index()];
        let mut due = Vec::new();
        let mut settled = Vec::new();
        let mut later = Vec::new();
        let mut gone = Vec::new();
        let mut pending_listener_ports = BTreeSet::new();
        let removals = retry_batch.map(|_| &state.dirty);
        let candidates = retry_batch.unwrap_or(&state.dirty).iter();
        let candidates = candidates.chain(removals.into_iter().flatten());

        for name in candidates {
            let client = state.client.get(name);

            let target = resources
                .get(kind, name)
                .filter(|_| state.is_subscribed_to(name));

            match target {
                Some(resource) => {
                    let is_current =
                        client.and_then(ResourceHeldByClient::version) == Some(&resource.version);
                    if (is_current && !state.uncertain.contains(name))
                        || state.is_rejected_by_client(resource)
                    {
                        settled.push(name.clone());
                        continue;
                    }
                    if retry_batch.is_some_and(|retry_batch| !retry_batch.contains(name)) {
                        continue;
                    }
                    match self.upsert_permission(kind, name, resources) {
                        ChangeSendPermission::Allowed => {
                            due.push((name.clone(), Some(resource.clone())));
                        }
                        ChangeSendPermission::Wait if state.is_wait_expired(name, now) => {
                            due.push((name.clone(), Some(resource.clone())));
                        }
                        ChangeSendPermission::Wait => {
                            pending_listener_ports.extend(port_from_resource_name(name));
                            later.push(name.clone());
                        }
                        ChangeSendPermission::Blocked => settled.push(name.clone()),
                    }
                }
                None => {
                    gone.push(name.clone());
                    let is_unreported = client.is_none() && state.names.contains(name);
                    let is_gone = client.is_some_and(|client| client.version().is_some())
                        || state.uncertain.contains(name)
                        || (is_unreported && self.protocol == Protocol::Delta);
                    if !is_gone {
                        settled.push(name.clone());
                        continue;
                    }
                    match self.removal_permission(kind, name) {
                        ChangeSendPermission::Wait if !state.is_wait_expired(name, now) => {
                            later.push(name.clone());
                        }
                        _ => due.push((name.clone(), None)),
                    }
                }
            }
        }
        if kind == ResourceType::Listener && !pending_listener_ports.is_empty() {
            // Delay the removal of a listener until the new listener on the same port can be sent.
            due.retain(|(name, resource)| {
                let stays = resource.is_none()
                    && port_from_resource_name(name)
                        .is_some_and(|port| pending_listener_ports.contains(&port));
                if stays {
                    later.push(name.clone());
                }
                !stays
            });
        }
        due.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        due.dedup_by(|a, b| a.0 == b.0);
        let state = &mut self.kinds[kind.index()];
        for name in settled {
            state.dirty.remove(&name);
            state.waiting.remove(&name);
        }
        for name in gone {
            state.rejected.remove(&name);
        }
        let some_wait = !later.is_empty();
        for name in later {
            state.waiting.entry(name.clone()).or_insert(now);
            state.dirty.insert(name);
        }
        (due, some_wait)
    }

    fn upsert_permission(
        &self,
        kind: ResourceType,
        name: &str,
        resources: &Resources,
    ) -> ChangeSendPermission {
        if kind != ResourceType::Listener || self.kinds[kind.index()].client_has(name) {
            return ChangeSendPermission::Allowed;
        }
        let [clusters, endpoints, _] = &self.kinds;
        if !clusters.is_subscribed {
            return ChangeSendPermission::Allowed;
        }
        if clusters.rejected.contains_key(name) || endpoints.rejected.contains_key(name) {
            return ChangeSendPermission::Blocked;
        }
        let is_ready = |name: &str| clusters.client_keeps(name) && endpoints.client_has(name);
        // A rejected gRPC cluster only delays the listener instead of blocking it: the listener is
        // sent anyway after `DEPENDENCY_ACK_WAIT_MAX`.
        let grpc = grpc_cluster_name(name);
        let has_grpc = resources.get(ResourceType::Cluster, &grpc).is_some();
        if is_ready(name) && (!has_grpc || is_ready(&grpc)) {
            ChangeSendPermission::Allowed
        } else {
            ChangeSendPermission::Wait
        }
    }

    fn removal_permission(&self, kind: ResourceType, name: &str) -> ChangeSendPermission {
        let [clusters, _, listeners] = &self.kinds;
        let (before, name) = match kind {
            ResourceType::Cluster => (listeners, listener_of_cluster(name)),
            ResourceType::Endpoints => (clusters, name),
            ResourceType::Listener => return ChangeSendPermission::Allowed,
        };
        if before.is_subscribed && before.client_may_have(name) {
            ChangeSendPermission::Wait
        } else {
            ChangeSendPermission::Allowed
        }
    }

    fn build_response(&mut self, kind: ResourceType, changes: Vec<ResourceChange>) -> Response {
        self.nonces += 1;
        let nonce = self.nonces.to_string();
        let state = &mut self.kinds[kind.index()];
        let sets = changes.iter().filter_map(|(_, resource)| resource.clone());
        let (resources, removed, version) = match self.protocol {
            Protocol::Delta => {
                let removed = changes.iter().filter(|(_, resource)| resource.is_none());
                let removed = removed.map(|(name, _)| name.clone()).collect();
                (sets.collect(), removed, String::new())
            }
            Protocol::Sotw => {
                let states = state.client.iter();
                let applied = states.filter_map(|(name, client)| match client {
                    ResourceHeldByClient::Resource(resource) => {
                        Some((name.clone(), resource.clone()))
                    }
                    ResourceHeldByClient::Version(_) | ResourceHeldByClient::Nothing => None,
                });
                let mut all: BTreeMap<Arc<str>, Arc<Resource>> = applied.collect();
                for (name, resource) in &changes {
                    match resource {
                        Some(resource) => all.insert(name.clone(), resource.clone()),
                        None => all.remove(name),
                    };
                }
                let mut version = hash_resource_versions(all.values());
                if kind == ResourceType::Listener {
                    version.push_str(LISTENER_VERSION_SUFFIX);
                }
                // Envoy keeps endpoints that a response omits, but removes omitted clusters and
                // listeners.
                let resources = match kind {
                    ResourceType::Endpoints => sets.collect(),
                    ResourceType::Cluster | ResourceType::Listener => all.into_values().collect(),
                };
                (resources, Vec::new(), version)
            }
        };
        state.pending = Some((nonce.clone(), changes));
        Response {
            kind,
            nonce,
            version,
            resources,
            removed,
        }
    }
}

/// Returns the [`Response::version`] for these resources, which are ordered by name.
fn hash_resource_versions<'a>(resources: impl Iterator<Item = &'a Arc<Resource>>) -> String {
    let mut hash = Xxh3::new();
    for resource in resources {
        hash.update(resource.name.as_bytes());
        hash.update(resource.version.as_bytes());
    }
    format!("{:016x}", hash.digest())
}

/// Truncates an Envoy's error message.
pub(super) fn truncate_nack_message(message: &str) -> &str {
    &message[..message.floor_char_boundary(NACK_MESSAGE_BYTES_MAX)]
}

#[cfg(test)]
pub(super) mod tests;
