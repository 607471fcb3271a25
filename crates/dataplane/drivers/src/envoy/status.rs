//! State shared by all xDS streams: the status of each, and which version of the routes the
//! connected Envoys have applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Mutex, MutexGuard},
};

use catalog::Protocol::Tcp;
use tokio::sync::Notify;

use proxy::plane::{
    ServedRoutes,
    status::envoy::{CountsByResourceType, EnvoyStatus, RejectedResourceStatus, XdsStreamStatus},
};

use super::{
    names::port_from_resource_name,
    resources::{ResourceType, Resources},
    subscription::{Protocol, Rejection, XdsClientSession},
};

/// Maximum number of rejected xDS resources that the status lists.
const LISTED_REJECTIONS_MAX: usize = 1024;

/// The xDS server's status, shared with the tasks of all its streams, which update it.
#[derive(Debug, Default)]
pub(super) struct SharedXdsStatus {
    content: Mutex<XdsServerState>,
    /// Notified when the served routes may have changed.
    pub(super) progress: Notify,
}

#[derive(Debug, Default)]
struct XdsServerState {
    status: EnvoyStatus,
    /// The version number of the newest routes, and the version number of the xDS resources built
    /// from them.
    newest: Option<(u64, u64)>,
    streams: BTreeMap<u64, XdsStreamAckState>,
    /// The latest routes version that all connected Envoys have applied, with the ports that they
    /// rejected.
    served: ServedRoutes,
    next: u64,
}

#[derive(Debug, Default)]
struct XdsStreamAckState {
    status: XdsStreamStatus,
    /// The latest version of the resources in which the client has ACKed or NACKed every change.
    settled_at: Option<u64>,
    rejected: Vec<Rejection>,
}

impl SharedXdsStatus {
    fn lock(&self) -> MutexGuard<'_, XdsServerState> {
        sys::lock(&self.content)
    }

    /// Returns the latest routes version that all connected Envoys have applied, with the ports
    /// that they rejected.
    pub(super) fn applied_routes(&self) -> ServedRoutes {
        let content = &mut *self.lock();
        let (served, streams) = (&mut content.served, content.streams.values());
        served.is_absent = content.streams.is_empty();
        let settled_at = streams.clone().map(|stream| stream.settled_at).min();
        if let Some((routes, resources)) = content.newest
            && settled_at.flatten() >= Some(resources)
        {
            let rejected = streams.flat_map(|stream| &stream.rejected);
            let ports = rejected
                .filter_map(|rejection| Some((Tcp, port_from_resource_name(&rejection.name)?)));
            served.missing_ports = ports.collect();
            served.routes = routes;
        }
        served.clone()
    }

    /// Returns the current status.
    pub(super) fn current_status(&self) -> EnvoyStatus {
        let content = self.lock();
        let mut rejected = BTreeMap::new();
        for stream in content.streams.values() {
            for rejection in &stream.rejected {
                let entry = rejected
                    .entry((rejection.kind, rejection.name.clone()))
                    .or_insert_with(|| RejectedResourceStatus {
                        kind: rejection.kind.as_str().to_owned(),
                        name: rejection.name.to_string(),
                        words: rejection.message.clone(),
                        nodes: BTreeSet::new(),
                    });
                entry.nodes.insert(stream.status.node.clone());
            }
        }
        EnvoyStatus {
            streams: content
                .streams
                .values()
                .map(|stream| stream.status.clone())
                .collect(),
            rejected: rejected.into_values().take(LISTED_REJECTIONS_MAX).collect(),
            ..content.status.clone()
        }
    }

    pub(super) fn set_listen_result(&self, at: Result<SocketAddr, String>) {
        let mut content = self.lock();
        content.status.listening = at.as_ref().ok().copied();
        content.status.trouble = at.err();
    }

    /// Stores the number of resources of each type in the status. Also records in the status that
    /// the agent has computed its first routes.
    pub(super) fn set_resource_counts(&self, count: impl Fn(ResourceType) -> usize) {
        let status = &mut self.lock().status;
        status.routing = true;
        status.resources = map_by_resource_type(count);
    }

    /// Whether an Envoy is connected.
    pub(super) fn has_streams(&self) -> bool {
        !self.lock().streams.is_empty()
    }

    /// Records the version numbers of the newest routes and of the resources built from them.
    /// Returns whether the resources changed.
    pub(super) fn set_versions(&self, routes_version: u64, resources: &Resources) -> bool {
        let before = self
            .lock()
            .newest
            .replace((routes_version, resources.version));
        before.is_none_or(|(_, number)| number != resources.version)
    }

    /// Registers a new stream and returns its number; `None` if `max` streams are open.
    pub(super) fn add_stream(&self, protocol: Protocol, max: usize) -> Option<u64> {
        let mut content = self.lock();
        if content.streams.len() >= max {
            content.status.streams_refused += 1;
            return None;
        }
        let number = content.next;
        content.next += 1;
        let status = XdsStreamStatus {
            protocol: match protocol {
                Protocol::Sotw => "sotw",
                Protocol::Delta => "delta",
            },
            held: map_by_resource_type(|_| 0),
            ..XdsStreamStatus::default()
        };
        let stream = XdsStreamAckState {
            status,
            ..XdsStreamAckState::default()
        };
        content.streams.insert(number, stream);
        Some(number)
    }

    pub(super) fn remove_stream(&self, number: u64) {
        let mut content = self.lock();
        content.streams.remove(&number);
        self.progress.notify_one();
    }

    pub(super) fn set_node_id(&self, number: u64, node: &str) {
        if let Some(stream) = self.lock().streams.get_mut(&number) {
            node.clone_into(&mut stream.status.node);
        }
    }

    /// Increments the count for resource type `kind` in the status counter that `counter` selects.
    pub(super) fn increment_counter(
        &self,
        kind: ResourceType,
        counter: fn(&mut EnvoyStatus) -> &mut CountsByResourceType,
    ) {
        let status = &mut self.lock().status;
        *counter(status).entry(kind.as_str()).or_default() += 1;
    }

    pub(super) fn update_stream_status(&self, number: u64, session: &XdsClientSession) {
        let settled = session.is_all_sent_and_answered();
        let settled_at = session.fully_answered_version();
        let counts = map_by_resource_type(|kind| session.known_client_state_count(kind));
        let rejected = session.rejections().take(LISTED_REJECTIONS_MAX).collect();
        let mut content = self.lock();
        if let Some(stream) = content.streams.get_mut(&number) {
            (stream.status.settled, stream.status.held) = (settled, counts);
            (stream.settled_at, stream.rejected) = (settled_at, rejected);
        }
        self.progress.notify_one();
    }
}

fn map_by_resource_type<T>(value: impl Fn(ResourceType) -> T) -> BTreeMap<&'static str, T> {
    ResourceType::ALL
        .map(|kind| (kind.as_str(), value(kind)))
        .into()
}
