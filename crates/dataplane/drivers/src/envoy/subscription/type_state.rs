//! State of one resource type on a stream: subscription, accepted and rejected resources.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use sys::backoff::Backoff;

use super::{DEPENDENCY_ACK_WAIT_MAX, Protocol, Rejection, Request, truncate_nack_message};
use crate::envoy::resources::{Resource, ResourceType, Resources};

/// Initial delay before a rejected resource is sent again. The delay doubles up to
/// `NACK_RETRY_BACKOFF_MAX`. Resending is worthwhile because the cause of the rejection, such as a
/// port in use, may have gone away.
pub(super) const NACK_RETRY_BACKOFF_MIN: Duration = Duration::from_secs(30);
const NACK_RETRY_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// If a NACK's error message names at most this many resources, each of them is retried in a
/// response of its own. If it names more, they are retried together.
const SEPARATE_RETRIES_MAX: usize = 16;

/// A resource name with its new content, or `None` if the resource is removed.
pub(super) type ResourceChange = (Arc<str>, Option<Arc<Resource>>);

/// What the xDS client holds under one resource name.
#[derive(Debug, Clone)]
pub(super) enum ResourceHeldByClient {
    /// The client has accepted this resource on the current stream.
    Resource(Arc<Resource>),
    /// The client got the resource on an earlier stream, and reported this version.
    Version(String),
    /// The client knows that the resource does not exist.
    Nothing,
}

impl ResourceHeldByClient {
    pub(super) fn version(&self) -> Option<&str> {
        match self {
            Self::Resource(resource) => Some(&resource.version),
            Self::Version(version) => Some(version),
            Self::Nothing => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct RejectedResource {
    rejection: Rejection,
    /// Whether the resource is being retried, and the client has not yet ACKed or NACKed it.
    is_retrying: bool,
    retry_at: Instant,
    backoff: Backoff,
}

/// What one xDS client subscribes to, has accepted and has rejected, for one resource type.
#[derive(Debug, Default)]
pub(super) struct PerTypeSubscriptionState {
    kind: ResourceType,
    pub(super) is_subscribed: bool,

    wildcard: bool,
    had_names: bool,
    /// Names that the client subscribes to explicitly, as opposed to by wildcard. The client must
    /// be told if one of these resources does not exist.
    pub(super) names: BTreeSet<Arc<str>>,
    pub(super) client: BTreeMap<Arc<str>, ResourceHeldByClient>,
    /// Names in a rejected response. The client may have applied some of them nevertheless.
    pub(super) uncertain: BTreeSet<Arc<str>>,
    /// Names of the resources for which the client may have an outdated version.
    pub(super) dirty: BTreeSet<Arc<str>>,
    /// Whether the client waits for a response, even an empty one.
    pub(super) awaits_response: bool,
    /// Whether a response for this resource type has been sent on this stream.
    pub(super) has_sent_response: bool,
    /// Nonce and changes of the outstanding response.
    pub(super) pending: Option<(String, Vec<ResourceChange>)>,
    /// Resources that the client rejects.
    pub(super) rejected: BTreeMap<Arc<str>, RejectedResource>,
    /// Subsets of rejected responses, which are resent separately to find the rejected resource.
    pub(super) retry_batches: VecDeque<BTreeSet<Arc<str>>>,
    /// Resources that are held back until a resource of another type is acknowledged, each with the
    /// time at which it began to wait.
    pub(super) waiting: BTreeMap<Arc<str>, Instant>,
}

impl PerTypeSubscriptionState {
    pub(super) fn new(kind: ResourceType) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    pub(super) fn is_subscribed_to(&self, name: &str) -> bool {
        self.wildcard || self.names.contains(name)
    }

    pub(super) fn client_has(&self, name: &str) -> bool {
        let client = self.client.get(name);
        client.is_some_and(|state| state.version().is_some())
    }

    /// Whether the client has the resource, or may have it after reading all sent responses.
    pub(super) fn client_may_have(&self, name: &str) -> bool {
        self.client_has(name)
            || self.uncertain.contains(name)
            || self.has_unacked_change(name, true)
    }

    /// Whether the client has the resource and will keep it, because no outstanding response
    /// removes it.
    pub(super) fn client_keeps(&self, name: &str) -> bool {
        self.client_has(name) && !self.has_unacked_change(name, false)
    }

    fn has_unacked_change(&self, name: &str, is_upsert: bool) -> bool {
        let mut changes = self.pending.iter().flat_map(|(_, changes)| changes);
        changes.any(|(changed, resource)| &**changed == name && resource.is_some() == is_upsert)
    }

    /// Whether the client has rejected this version of the resource. Returns `false` while the
    /// resource is being retried.
    pub(super) fn is_rejected_by_client(&self, resource: &Resource) -> bool {
        let refused = self.rejected.get(&resource.name);
        refused.is_some_and(|refused| {
            refused.rejection.version == resource.version && !refused.is_retrying
        })
    }

    pub(super) fn rejections(&self) -> impl Iterator<Item = Rejection> {
        self.rejected
            .values()
            .map(|refused| refused.rejection.clone())
    }

    /// Whether the resource has been held back for its dependencies for at least
    /// `DEPENDENCY_ACK_WAIT_MAX`.
    pub(super) fn is_wait_expired(&self, name: &str, now: Instant) -> bool {
        let since = self.waiting.get(name);
        since.is_some_and(|since| now.duration_since(*since) >= DEPENDENCY_ACK_WAIT_MAX)
    }

    /// Returns the times at which a held-back or rejected resource is due to be sent.
    pub(super) fn due_times(&self) -> impl Iterator<Item = Instant> {
        let waits = self
            .waiting
            .values()
            .map(|since| *since + DEPENDENCY_ACK_WAIT_MAX);
        waits.chain(self.rejected.values().map(|refused| refused.retry_at))
    }

    /// Marks all names as possibly outdated.
    pub(super) fn mark_all_outdated(&mut self, resources: &Resources) {
        let mut dirty: BTreeSet<_> = self.client.keys().chain(&self.names).cloned().collect();
        if self.wildcard {
            let all = resources.all(self.kind);
            dirty.extend(all.map(|resource| resource.name.clone()));
        }
        self.dirty = dirty;
    }

    /// Applies the client's subscription request.
    pub(super) fn subscribe(
        &mut self,
        protocol: Protocol,
        request: Request,
        resources: Option<&Resources>,
    ) {
        let is_first = !std::mem::replace(&mut self.is_subscribed, true);

        let is_all_new = match protocol {
            Protocol::Sotw => self.apply_sotw_subscription(request.names, is_first),
            Protocol::Delta => self.apply_delta_subscription(request, is_first),
        };
        if is_all_new && let Some(resources) = resources {
            self.mark_all_outdated(resources);
        }
        self.awaits_response |= is_first;
        let (wildcard, names) = (self.wildcard, &self.names);
        self.rejected
            .retain(|name, _| wildcard || names.contains(name));
    }

    /// Applies a state-of-the-world request, whose `names` replace all previously subscribed
    /// resource names. Returns whether every resource must be checked again for sending.
    fn apply_sotw_subscription(&mut self, names: Vec<String>, is_first: bool) -> bool {
        let was_wildcard = self.wildcard;
        self.had_names |= !names.is_empty();
        self.wildcard = !self.had_names || names.iter().any(|name| name == "*");
        let names: BTreeSet<Arc<str>> = names
            .into_iter()
            .filter(|name| name != "*")
            .map(Arc::from)
            .collect();
        if !is_first && names == self.names && was_wildcard == self.wildcard {
            return false;
        }
        let added: Vec<_> = names.difference(&self.names).cloned().collect();
        self.awaits_response |= !added.is_empty();
        self.names = names;
        for name in added {
            self.client.remove(&name);
            self.dirty.insert(name);
        }
        self.forget_unsubscribed();
        is_first || self.wildcard != was_wildcard
    }

    /// Applies a delta request, which adds and removes subscribed resource names. Returns whether
    /// every resource must be checked again for sending.
    fn apply_delta_subscription(&mut self, request: Request, is_first: bool) -> bool {
        let was_wildcard = self.wildcard;
        if is_first && request.names.is_empty() {
            self.wildcard = true;
        }
        for name in request.names {
            if name == "*" {
                self.wildcard = true;
                continue;
            }
            let name: Arc<str> = name.into();
            // When a client subscribes to a resource again, assume that it no longer has the
            // resource, and resend it.
            self.client.remove(&name);
            self.dirty.insert(name.clone());
            self.names.insert(name);
        }
        for name in request.unsubscribe {
            if name == "*" {
                self.wildcard = false;
            }
            self.names.remove(name.as_str());
        }
        for (name, version) in request.initial {
            let name: Arc<str> = name.into();
            self.client
                .insert(name.clone(), ResourceHeldByClient::Version(version));
            self.dirty.insert(name);
        }
        if !is_first {
            self.forget_unsubscribed();
        }
        self.wildcard != was_wildcard
    }

    /// Drops the state of resources that the client has unsubscribed from. They need no removal
    /// message, because the client deletes them by itself.
    fn forget_unsubscribed(&mut self) {
        if self.wildcard {
            return;
        }
        let names = &self.names;
        self.client.retain(|name, _| names.contains(name));
        self.dirty.retain(|name| names.contains(name));
        self.uncertain.retain(|name| names.contains(name));
        self.waiting.retain(|name, _| names.contains(name));
    }

    /// Records that the client has accepted these changes. Returns the names of the accepted
    /// resources that the client had rejected earlier.
    pub(super) fn record_ack(&mut self, changes: Vec<ResourceChange>) -> Vec<Arc<str>> {
        let mut freed = Vec::new();
        for (name, resource) in changes {
            self.uncertain.remove(&name);
            if self.rejected.remove(&name).is_some() {
                freed.push(name.clone());
            }
            if !self.is_subscribed_to(&name) {
                continue;
            }
            match resource {
                Some(resource) => {
                    self.client
                        .insert(name, ResourceHeldByClient::Resource(resource));
                }
                None if self.names.contains(&name) => {
                    self.client.insert(name, ResourceHeldByClient::Nothing);
                }
                None => {
                    self.client.remove(&name);
                }
            }
        }
        freed
    }

    /// Records that the client rejected a response. If the response added or updated only one
    /// resource, that resource is marked as rejected. Otherwise the changes are resent in smaller
    /// batches to find the faulty one.
    pub(super) fn record_nack(
        &mut self,
        changes: Vec<ResourceChange>,
        message: &str,
        now: Instant,
    ) {
        let (sets, removals): (Vec<_>, Vec<_>) = changes
            .into_iter()
            .partition(|(_, resource)| resource.is_some());
        // The client may or may not have applied the removals in the rejected response.
        // - If the response also added or updated resources, send the removals again, which is
        //   harmless.
        // - If it contained only removals, treat them as done. The client would reject the same
        //   response forever.
        for (name, _) in removals {
            if sets.is_empty() {
                self.uncertain.remove(&name);
                self.client.remove(&name);
            } else {
                self.uncertain.insert(name.clone());
                self.dirty.insert(name);
            }
        }
        if let [(name, Some(resource))] = sets.as_slice() {
            let before = self.rejected.get(name);
            let first = Backoff::new(NACK_RETRY_BACKOFF_MIN, NACK_RETRY_BACKOFF_MAX);
            let mut backoff = before.map_or(first, |before| before.backoff);
            let what = Rejection {
                kind: self.kind,
                name: name.clone(),
                version: resource.version.clone(),
                message: truncate_nack_message(message).to_owned(),
            };
            let refused = RejectedResource {
                rejection: what,
                is_retrying: false,
                retry_at: now + backoff.next_delay(),
                backoff,
            };
            self.rejected.insert(name.clone(), refused);
            self.uncertain.remove(name);
            return;
        }
        let names: Vec<Arc<str>> = sets.into_iter().map(|(name, _)| name).collect();
        self.uncertain.extend(names.iter().cloned());
        self.split_retry_batches(&names, message);
    }

    fn split_retry_batches(&mut self, names: &[Arc<str>], message: &str) {
        let (named, rest): (Vec<_>, Vec<_>) = names
            .iter()
            .cloned()
            .partition(|name| mentions_resource(message, name));
        if !named.is_empty() && !rest.is_empty() {
            if named.len() <= SEPARATE_RETRIES_MAX {
                let singly = named.into_iter().map(|name| BTreeSet::from([name]));
                singly.for_each(|name| self.retry_batches.push_front(name));
            } else {
                self.retry_batches.push_front(named.into_iter().collect());
            }
            self.retry_batches.push_front(rest.into_iter().collect());
            return;
        }
        let (first, second) = names.split_at(names.len() / 2);
        for half in [second, first] {
            let half: BTreeSet<_> = half.iter().cloned().collect();
            if !half.is_empty() {
                self.retry_batches.push_front(half);
            }
        }
    }

    /// Schedules rejected resources to be resent once their backoff has expired.
    pub(super) fn schedule_due_retries(&mut self, now: Instant) {
        for (name, refused) in &mut self.rejected {
            if refused.retry_at <= now {
                refused.is_retrying = true;
                refused.retry_at = now + NACK_RETRY_BACKOFF_MAX;
                self.retry_batches.push_back(BTreeSet::from([name.clone()]));
            }
        }
    }
}

/// Whether Envoy's error message contains the resource name. The result only affects the order in
/// which rejected changes are retried.
fn mentions_resource(message: &str, name: &str) -> bool {
    message.match_indices(name).any(|(at, _)| {
        let before = message[..at].chars().next_back();
        before.is_none_or(|char| char.is_whitespace() || "'\"(,;".contains(char))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_names_a_resource_by_its_whole_name() {
        let message = "Error adding/updating listener(s) web:80: cannot bind '10.0.0.1:80'\n";
        assert!(mentions_resource(message, "web:80"));
        assert!(!mentions_resource(message, "b:80") && !mentions_resource(message, "eb:80"));
    }
}
