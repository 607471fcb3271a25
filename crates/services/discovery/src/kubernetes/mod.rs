//! Discovery source for Kubernetes pods, on this node or on all nodes.
//!
//! Pods, Services and nodes are tracked with the API's watches. While the API server is
//! unreachable, its pods stay announced until it responds again or a configured time limit expires.
//! Endpoint slices are not read: they only repeat the pod's own state, ready or terminating.
//!
//! The modules:
//!
//! - `reflector` runs the watch loop, and `watch` implements the list-and-watch protocol.
//! - `transport` manages the connection, and `access` and `kubeconfig` load the credentials.
//! - `objects` extracts the fields that are needed from the API's objects.
//! - `store` derives instances from those objects, without any I/O.
//!
//! This crate has its own API client, because it only needs list, watch and a few kubeconfig keys,
//! and because generated API types reject a whole page for one odd object.
//!
//! When watching all nodes, the agent announces each pod under its node's name. Two agents that
//! announce the same pod then write the same record. Such a node is not a gossip member, so its
//! records are refreshed periodically.

mod access;
mod credentials;
mod exec_auth;
mod kubeconfig;
mod objects;
mod reflector;
pub(crate) mod store;
mod transport;
mod watch;
mod yaml;

#[cfg(test)]
mod test_recordings;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use problem::Problem;
use tokio::{sync::watch::Sender, time::Instant};
use tokio_util::sync::CancellationToken;

use self::{
    access::CredentialCache,
    objects::{DISCOVER_LABEL, KubeService, KubernetesObject, NAME_LABEL, Node, Pod},
    reflector::{Reflector, ReflectorEvent},
    store::{KubernetesStore, PodInstanceChanges, TERMINATING_NOTICE},
    transport::ApiConnector,
    watch::{ObjectEvent, ObjectListFilter},
};
use super::{DiscoveryStatus, SourceEvent, SourceName, SourceSender, status::StatusReporter};
use net::{connector::Dialer, resolver::Resolver};
use sys::task::sleep_until_or_forever;

pub use self::access::ApiAccess;

/// Settings of Kubernetes discovery: which pods to announce, and how to reach the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesConfig {
    /// Where the API server's address and credentials come from.
    pub access: ApiAccess,
    /// The namespace to watch for pods and Services; `None` means all namespaces.
    pub namespace: Option<String>,
    /// Whether to announce the pods of all nodes, instead of only this node's.
    pub all_nodes: bool,
    /// Timeout for each step of a request to the API server.
    pub timeout: Duration,
    /// How long instances stay announced while the API server is unreachable; `None` means forever.
    pub hold: Option<Duration>,
}

/// Runs Kubernetes discovery until `shutdown`, or until the receiver of `events_tx` is closed.
/// `node` is this host's name, both in gossip and as a Kubernetes node.
pub async fn run(
    config: KubernetesConfig,
    node: String,
    sources_tx: Sender<DiscoveryStatus>,
    resolver: Resolver,
    events_tx: SourceSender,
    shutdown: CancellationToken,
) {
    let source = KubernetesSource {
        store: KubernetesStore::new((!config.all_nodes).then(|| node.clone())),
        report: StatusReporter::new(SourceName::Kubernetes, sources_tx),
        events_tx,
        hold: config.hold,
        unwatched: BTreeMap::new(),
        lost_at: None,
        is_expired: false,
    };
    let reflectors = Reflectors::new(config, &node, resolver);
    shutdown.run_until_cancelled(source.run(reflectors)).await;
}

/// Lists the cluster once, and returns the number of instances that an agent would announce and
/// their problems.
///
/// # Errors
/// Returns the problem that prevents the listing.
pub async fn preview_discovery(
    config: KubernetesConfig,
    node: &str,
    resolver: Resolver,
) -> Result<(usize, Vec<Problem>), Problem> {
    let mut store = KubernetesStore::new((!config.all_nodes).then(|| node.to_owned()));
    let mut reflectors = Reflectors::new(config, node, resolver);
    let mut latest = PodInstanceChanges::default();
    while !store.is_synced() {
        latest = tokio::select! {
            event = reflectors.pods.next_change() => store.apply_pod_event(event?),
            event = reflectors.services.next_change() => store.apply_service_event(event?),
            event = reflectors.nodes.next_change() => store.apply_node(event?),
        };
    }
    let diagnostics = latest.diagnostics.iter();
    let problems = diagnostics
        .flat_map(|(subject, diagnostics)| diagnostics_to_problems(subject, diagnostics));
    Ok((store.instance_count(), problems.collect()))
}

/// Converts the diagnostics of a pod or node to problems, skipping [`TERMINATING_NOTICE`].
fn diagnostics_to_problems(subject: &str, diagnostics: &[String]) -> Vec<Problem> {
    let faults = diagnostics
        .iter()
        .filter(|diagnostic| *diagnostic != TERMINATING_NOTICE);
    let problem =
        |fault| Problem::warning("pods", format!("{subject}: {fault}")).with_subject(subject);
    faults.map(problem).collect()
}

/// The watch loops for pods, Services and nodes.
struct Reflectors {
    pods: Reflector<Pod>,
    services: Reflector<KubeService>,
    nodes: Reflector<Node>,
}

impl Reflectors {
    fn new(config: KubernetesConfig, node: &str, resolver: Resolver) -> Self {
        let connector = ApiConnector {
            credential_cache: Arc::new(CredentialCache::new(config.access)),
            dialer: Dialer::new(resolver),
            timeout: config.timeout,
        };
        // If only this node's pods are announced, let the API server filter by node. Each agent of
        // a large cluster then receives only its own pods and node.
        let from_cache = !config.all_nodes;
        let this_node = |field: &str| from_cache.then(|| format!("{field}={node}"));
        let pods = ObjectListFilter {
            namespace: config.namespace.clone(),
            labels: Some(format!("{NAME_LABEL},{DISCOVER_LABEL}!=false")),
            fields: this_node("spec.nodeName"),
            from_cache,
        };
        let services = ObjectListFilter {
            namespace: config.namespace.clone(),
            labels: Some(NAME_LABEL.to_owned()),
            fields: None,
            from_cache,
        };
        let nodes = ObjectListFilter {
            namespace: None,
            labels: None,
            fields: this_node("metadata.name"),
            from_cache,
        };
        Self {
            pods: Reflector::new(&connector, pods),
            services: Reflector::new(&connector, services),
            nodes: Reflector::new(&connector, nodes),
        }
    }
}

/// The receiver of events is closed.
struct ReceiverClosed;

struct KubernetesSource {
    store: KubernetesStore,
    report: StatusReporter,
    events_tx: SourceSender,
    hold: Option<Duration>,
    /// The object kinds that are not being watched right now. The value is the problem that stopped
    /// the watch, or `None` if the objects are merely being listed again.
    unwatched: BTreeMap<&'static str, Option<Problem>>,
    /// Start of the outage; `None` if all watches work.
    lost_at: Option<Instant>,
    is_expired: bool,
}

impl KubernetesSource {
    async fn run(mut self, mut reflectors: Reflectors) {
        loop {
            let taken = tokio::select! {
                event = reflectors.pods.next() => {
                    self.handle_reflector_event(event, KubernetesStore::apply_pod_event).await
                }
                event = reflectors.services.next() => {
                    self.handle_reflector_event(event, KubernetesStore::apply_service_event).await
                }
                event = reflectors.nodes.next() => {
                    self.handle_reflector_event(event, KubernetesStore::apply_node).await
                }
                () = sleep_until_or_forever(self.instances_expire_at()) => self.withdraw_after_outage().await,
            };
            if let Err(ReceiverClosed) = taken {
                return;
            }
        }
    }

    async fn handle_reflector_event<T: KubernetesObject>(
        &mut self,
        event: ReflectorEvent<T>,
        apply: impl FnOnce(&mut KubernetesStore, ObjectEvent<T>) -> PodInstanceChanges,
    ) -> Result<(), ReceiverClosed> {
        match event {
            ReflectorEvent::Event(event) => {
                let update = apply(&mut self.store, event);
                if !self.is_expired {
                    self.send_update(update).await?;
                }
            }
            ReflectorEvent::Lost(problem) => {
                let left = self.lost_at.get_or_insert_with(Instant::now).elapsed();
                let left = self.hold.map(|hold| hold.saturating_sub(left));
                self.unwatched
                    .insert(T::PLURAL_RESOURCE_NAME, Some(problem));
                // One outage makes several watches fail. Always report the first one's problem, so
                // that the message does not change with each retry.
                if let Some(first) = self.unwatched.values().flatten().next().cloned() {
                    self.report.mark_source_unavailable(
                        "unreachable",
                        first,
                        self.store.instance_count(),
                        left,
                    );
                }
            }
            ReflectorEvent::Listing => {
                self.unwatched.entry(T::PLURAL_RESOURCE_NAME).or_default();
                if self.lost_at.is_none() {
                    self.report.replace_source_state("listing");
                }
            }
            ReflectorEvent::Watching => {
                self.unwatched.remove(T::PLURAL_RESOURCE_NAME);
                if self.unwatched.is_empty() && self.store.is_synced() {
                    self.lost_at = None;
                    if std::mem::take(&mut self.is_expired) {
                        let update = self.store.rebuild_all_instances();
                        self.send_update(update).await?;
                    }
                    let instances = self.store.instance_count();
                    if self.report.mark_working(instances) {
                        tracing::info!(instances, "watching the Kubernetes API");
                    }
                }
            }
        }
        Ok(())
    }

    async fn send_update(&mut self, update: PodInstanceChanges) -> Result<(), ReceiverClosed> {
        if update.is_complete {
            let subjects: BTreeSet<&str> = update
                .diagnostics
                .iter()
                .map(|(subject, _)| &**subject)
                .collect();
            self.report
                .retain_diagnostics(|subject| subjects.contains(subject));
        }
        for (subject, diagnostics) in &update.diagnostics {
            let state = diagnostics
                .iter()
                .find(|diagnostic| *diagnostic == TERMINATING_NOTICE);
            self.report.set_diagnostics(
                subject,
                subject,
                state.cloned(),
                diagnostics_to_problems(subject, diagnostics),
            );
        }
        if update.events.is_empty() {
            return Ok(());
        }
        self.report.set_instance_count(self.store.instance_count());
        for event in update.events {
            self.send(event).await?;
        }
        Ok(())
    }

    async fn send(&self, event: SourceEvent) -> Result<(), ReceiverClosed> {
        let event = (SourceName::Kubernetes, event);
        self.events_tx.send(event).await.map_err(|_| ReceiverClosed)
    }

    /// Returns when the instances are withdrawn if the API server stays unreachable.
    fn instances_expire_at(&self) -> Option<Instant> {
        // The limit on how long instances stay announced during an outage applies even before the
        // first listing, because other hosts still have the instances that the agent announced
        // before it restarted.
        self.lost_at
            .filter(|_| !self.is_expired)?
            .checked_add(self.hold?)
    }

    async fn withdraw_after_outage(&mut self) -> Result<(), ReceiverClosed> {
        self.is_expired = true;
        self.report
            .report_instances_expired(self.store.instance_count(), "SIDECAR_KUBERNETES_HOLD");
        let update = self.store.withdraw_all_instances();
        self.send_update(update).await
    }
}
