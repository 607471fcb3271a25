//! Derives service instances from the pods, Services and nodes of a Kubernetes cluster. Pure.
//!
//! Each pod is one instance. Its ports are the node ports of the Services that have the same
//! namespace and `ServiceName` label. No events are sent until pods, Services and nodes have each
//! been listed once.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{InstanceRecord, Port, ProxyMode, Status, Timestamp};
use problem::shell_quote;

use super::{
    objects::{
        DISCOVER_LABEL, KubeService, KubernetesObject, MODE_LABEL, NAME_LABEL, Node, Pod, PodState,
    },
    watch::ObjectEvent,
};
use crate::{
    CheckSpec, DockerHealthResult, Instance, SourceEvent, find_forbidden_char, parse_bool,
};

/// Maximum number of cached pods, Services or nodes, counted per kind. This is twice as many as the
/// largest clusters have.
pub const OBJECTS_PER_KIND_MAX: usize = 300_000;
/// Maximum number of characters shown of the status message that Kubernetes reports for a pod.
const REASON_CHARS_MAX: usize = 300;
/// The health check type that uses the pod's readiness.
const READINESS_CHECK_KIND: &str = "Kubernetes";
/// Notice for a terminating pod. Pods terminate in every rollout, so this is not reported as a
/// problem.
pub(super) const TERMINATING_NOTICE: &str = "it is terminating and gets no new connections";

/// The result of applying a Kubernetes event: instance events, and the pods' diagnostics.
#[derive(Debug, Default)]
pub(super) struct PodInstanceChanges {
    /// Instance events to send to the health checker.
    pub(super) events: Vec<SourceEvent>,
    /// The name of each affected pod, with the diagnostics that replace the pod's earlier ones.
    pub(super) diagnostics: Vec<(String, Vec<String>)>,
    /// Whether `diagnostics` covers all pods. If so, the earlier diagnostics of any pod that it
    /// omits can be dropped.
    pub(super) is_complete: bool,
}

/// The cached pods, Services and nodes, and the keys of the announced pods.
#[derive(Debug)]
pub(super) struct KubernetesStore {
    /// The node whose pods are announced; `None` for all nodes.
    node: Option<String>,
    pods: ObjectStore<Pod>,
    services: ObjectStore<KubeService>,
    nodes: ObjectStore<Node>,
    announced: BTreeSet<String>,
}

impl KubernetesStore {
    pub(super) fn new(node: Option<String>) -> Self {
        Self {
            node,
            pods: ObjectStore::new(),
            services: ObjectStore::new(),
            nodes: ObjectStore::new(),
            announced: BTreeSet::new(),
        }
    }

    /// Number of announced pods.
    pub(super) fn instance_count(&self) -> usize {
        self.announced.len()
    }

    /// Whether pods, Services and nodes have each been listed at least once.
    pub(super) fn is_synced(&self) -> bool {
        self.pods.is_listed && self.services.is_listed && self.nodes.is_listed
    }

    /// Applies a watch event about a pod, and returns the resulting changes to instances and
    /// diagnostics.
    pub(super) fn apply_pod_event(&mut self, event: ObjectEvent<Pod>) -> PodInstanceChanges {
        match self.pods.apply(event) {
            ObjectChange::Nothing => PodInstanceChanges::default(),
            _ if !self.is_synced() => PodInstanceChanges::default(),
            ObjectChange::One(before, key) => self.update_pod(before, &key),
            ObjectChange::All => self.rebuild_all_instances(),
        }
    }

    /// Applies a watch event about a Service, and returns the resulting changes to instances and
    /// diagnostics.
    pub(super) fn apply_service_event(
        &mut self,
        event: ObjectEvent<KubeService>,
    ) -> PodInstanceChanges {
        match self.services.apply(event) {
            ObjectChange::Nothing => PodInstanceChanges::default(),
            ObjectChange::One(..) | ObjectChange::All => self.rebuild_all_instances(),
        }
    }

    /// Applies a watch event about a node, and returns the resulting changes to instances and
    /// diagnostics.
    pub(super) fn apply_node(&mut self, event: ObjectEvent<Node>) -> PodInstanceChanges {
        match self.nodes.apply(event) {
            ObjectChange::Nothing => PodInstanceChanges::default(),
            ObjectChange::One(..) | ObjectChange::All => self.rebuild_all_instances(),
        }
    }

    /// Derives all instances again, and returns them as a complete listing.
    pub(super) fn rebuild_all_instances(&mut self) -> PodInstanceChanges {
        if !self.is_synced() {
            return PodInstanceChanges::default();
        }
        let mut update = PodInstanceChanges {
            is_complete: true,
            ..PodInstanceChanges::default()
        };
        let mut services = BTreeMap::<_, Vec<_>>::new();
        for service in self.services.current.values() {
            services
                .entry(service.service_key())
                .or_default()
                .push(service);
        }
        let mut announced = BTreeSet::new();
        update.events.push(SourceEvent::Init);
        for (key, pod) in &self.pods.current {
            let services = services
                .get(&pod.service_key())
                .map_or(&[][..], Vec::as_slice);
            let (instance, diagnostics) = self.pod_to_instance(key, pod, services);
            if let Some(instance) = instance {
                announced.insert(key.clone());
                update.events.push(SourceEvent::InitApply(instance));
            }
            if !diagnostics.is_empty() {
                update.diagnostics.push((pod.qualified_name(), diagnostics));
            }
        }
        update.events.push(SourceEvent::InitDone);
        self.announced = announced;
        let is_known = |node: &&String| self.nodes.current.contains_key(*node);
        if let Some(node) = self.node.as_ref().filter(|node| !is_known(node)) {
            let diagnostic = format!(
                "the cluster has no node {node:?}, so no pod is announced: set SIDECAR_NODE_NAME to the name \
                 that kubectl get nodes shows for this host, or K8S_ANNOUNCE_ALL_NODES"
            );
            update
                .diagnostics
                .push((format!("node {node}"), vec![diagnostic]));
        }
        if self.pods.current.len() >= OBJECTS_PER_KIND_MAX {
            let diagnostic =
                format!("there are more than {OBJECTS_PER_KIND_MAX} pods; the others are ignored");
            update
                .diagnostics
                .push(("cluster".to_owned(), vec![diagnostic]));
        }
        update
    }

    /// Withdraws all instances, until the next [`KubernetesStore::rebuild_all_instances`].
    pub(super) fn withdraw_all_instances(&mut self) -> PodInstanceChanges {
        self.announced.clear();
        PodInstanceChanges {
            events: vec![SourceEvent::Init, SourceEvent::InitDone],
            ..PodInstanceChanges::default()
        }
    }

    fn update_pod(&mut self, before: Option<Pod>, key: &str) -> PodInstanceChanges {
        let mut update = PodInstanceChanges::default();
        let pod = self.pods.current.get(key);
        let (instance, diagnostics) = pod.map_or_else(Default::default, |pod| {
            let services = self.services.current.values();
            let services: Vec<_> = services
                .filter(|service| service.service_key() == pod.service_key())
                .collect();
            self.pod_to_instance(key, pod, &services)
        });
        if let Some(subject) = pod.or(before.as_ref()).map(Pod::qualified_name) {
            update.diagnostics.push((subject, diagnostics));
        }
        if let Some(instance) = instance {
            self.announced.insert(key.to_owned());
            update.events.push(SourceEvent::Apply(instance));
        } else if self.announced.remove(key) {
            update
                .events
                .push(SourceEvent::Delete { id: key.to_owned() });
        }
        update
    }

    /// Converts a pod to an instance. Returns the instance (`None` if the pod is not to be
    /// announced) and the pod's diagnostics. `services` are the Kubernetes Services that have the
    /// pod's namespace and `ServiceName` label, sorted by name.
    fn pod_to_instance(
        &self,
        key: &str,
        pod: &Pod,
        services: &[&KubeService],
    ) -> (Option<Instance>, Vec<String>) {
        let is_elsewhere = self.node.as_ref().is_some_and(|node| *node != pod.node);
        let name = pod.label(NAME_LABEL);
        let is_incomplete = key.is_empty() || name.is_empty() || pod.node.is_empty();
        let is_hidden = parse_bool(pod.label(DISCOVER_LABEL)) == Some(false);
        if is_elsewhere || is_incomplete || is_hidden || pod.state == PodState::Ended {
            return (None, Vec::new());
        }
        if pod.state == PodState::Terminating {
            return (None, vec![TERMINATING_NOTICE.to_owned()]);
        }
        let Some(node) = self.nodes.current.get(&pod.node) else {
            let diagnostic = format!("it is not announced: its node {:?} is unknown", pod.node);
            return (None, vec![diagnostic]);
        };
        let mut diagnostics = Vec::new();
        let ports = node_ports_for_pod(pod, services, node, &mut diagnostics);
        let mode = ProxyMode::parse(pod.label(MODE_LABEL));
        if mode.is_none() {
            diagnostics.push(format!(
                "label ProxyMode={:?} of {name} is not one of http, tcp, ws; using http instead",
                pod.label(MODE_LABEL)
            ));
        }
        let mut record = InstanceRecord {
            id: key.to_owned(),
            name: name.to_owned(),
            image: pod.image.clone(),
            created: pod.created,
            hostname: pod.node.clone(),
            // Go Sidecar encodes an empty port list as null.
            ports: Some(ports).filter(|ports| !ports.is_empty()),
            updated: Timestamp::EPOCH,
            proxy_mode: mode.unwrap_or_default().as_str().to_owned(),
            status: Status::Unknown,
            weight: None,
            locality: None,
            tags: catalog::Tags::default(),
        };
        let setting_errors = crate::balancing::apply_balancing(&mut record, |name| {
            pod.settings.get(name).map(String::as_str)
        });
        diagnostics.extend(
            setting_errors
                .iter()
                .map(|setting_error| format!("annotation {}", setting_error.text)),
        );
        if let Err(reason) = record.validate() {
            diagnostics.push(format!("it is ignored: {reason}"));
            return (None, diagnostics);
        }
        if let Some((text, unfit)) = find_forbidden_char(&record) {
            diagnostics.push(format!(
                "it is ignored: {text:?} contains the invalid character {unfit:?}"
            ));
            return (None, diagnostics);
        }
        let (healthy, output) = match &pod.state {
            PodState::NotReady(reason) => (false, reason.chars().take(REASON_CHARS_MAX).collect()),
            _ => (true, String::new()),
        };
        let check = CheckSpec {
            kind: Some(READINESS_CHECK_KIND.to_owned()),
            ..CheckSpec::default()
        };
        let mut instance = Instance::new(record, check);
        let healthy = Some(healthy);
        instance.docker_health = Some(DockerHealthResult { healthy, output });
        let (namespace, name) = (shell_quote(&pod.namespace), shell_quote(&pod.name));
        instance.hints.inspect_command = format!("kubectl describe pod -n {namespace} {name}");
        (Some(instance), diagnostics)
    }
}

impl Pod {
    /// Returns `NAMESPACE/NAME`, for messages.
    fn qualified_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// The namespace and service name, by which pods are matched to Services.
    fn service_key(&self) -> (&str, &str) {
        (&self.namespace, self.label(NAME_LABEL))
    }
}

impl KubeService {
    fn service_key(&self) -> (&str, &str) {
        (&self.namespace, &self.service)
    }
}

/// Returns the node ports through which these Services reach the pod. If two node ports have the
/// same service port, only the first is used. Adds a diagnostic for each reason why clients cannot
/// reach the pod.
fn node_ports_for_pod(
    pod: &Pod,
    services: &[&KubeService],
    node: &Node,
    diagnostics: &mut Vec<String>,
) -> Vec<Port> {
    let label = format!("with the label ServiceName={}", pod.label(NAME_LABEL));
    let open = services.iter().filter(|service| !service.ports.is_empty());
    if open.clone().next().is_none() {
        diagnostics.push(format!(
            "it is not reachable from outside the cluster: namespace {} has no Service of type NodePort {label}",
            pod.namespace
        ));
    }
    let (mut taken, mut ports) = (BTreeSet::new(), Vec::new());
    for service in open {
        let subject = format!("Service {} {label}", service.subject);
        let mut selector = service.selector.iter();
        if !selector.all(|(name, value)| pod.labels.get(name) == Some(value)) {
            diagnostics.push(format!(
                "{subject} does not select the pod: correct the selector, \
                 or the labels of the pod"
            ));
        }
        let Some(ip) = node.address(&service.families) else {
            diagnostics.push(format!(
                "{subject} is not announced: node {} has no InternalIP or ExternalIP of its address family",
                pod.node
            ));
            continue;
        };
        for port in &service.ports {
            let Some(protocol) = port.protocol else {
                diagnostics.push(format!(
                    "port {} of {subject} is not announced: it is neither TCP nor UDP",
                    port.port
                ));
                continue;
            };
            if taken.insert((protocol, port.port)) {
                ports.push(Port {
                    kind: protocol.as_str().to_owned(),
                    port: port.node_port,
                    service_port: port.port,
                    ip: ip.to_string(),
                    reachability: catalog::PortReachability::Public,
                    claim_state: catalog::ServicePortOwnership::Holding,
                });
            }
        }
    }
    ports
}

/// A cache of the objects of one kind: the last listing, with all later changes applied.
#[derive(Debug)]
struct ObjectStore<T> {
    current: BTreeMap<String, T>,
    /// The objects of the listing in progress.
    pending: BTreeMap<String, T>,
    is_listed: bool,
}

/// Which cached objects an event has changed.
enum ObjectChange<T> {
    Nothing,
    /// One object has changed. Holds the object's previous value, if any, and its key.
    One(Option<T>, String),
    All,
}

impl<T: KubernetesObject> ObjectStore<T> {
    fn new() -> Self {
        Self {
            current: BTreeMap::new(),
            pending: BTreeMap::new(),
            is_listed: false,
        }
    }

    fn apply(&mut self, event: ObjectEvent<T>) -> ObjectChange<T> {
        match event {
            ObjectEvent::Init => self.pending.clear(),
            ObjectEvent::InitApply(object) => {
                if self.pending.len() < OBJECTS_PER_KIND_MAX {
                    self.pending.insert(object.key, object.value);
                }
            }
            ObjectEvent::InitDone => {
                let listed = std::mem::take(&mut self.pending);
                let was_listed = std::mem::replace(&mut self.is_listed, true);
                if !was_listed || listed != self.current {
                    self.current = listed;
                    return ObjectChange::All;
                }
            }
            ObjectEvent::Apply(object) => {
                let is_new = !self.current.contains_key(&object.key);
                if is_new && self.current.len() >= OBJECTS_PER_KIND_MAX {
                    return ObjectChange::Nothing;
                }
                let before = self.current.insert(object.key.clone(), object.value);
                if before.as_ref() != self.current.get(&object.key) {
                    return ObjectChange::One(before, object.key);
                }
            }
            ObjectEvent::Delete(object) => {
                if let Some(before) = self.current.remove(&object.key) {
                    return ObjectChange::One(Some(before), object.key);
                }
            }
        }
        ObjectChange::Nothing
    }
}

#[cfg(test)]
mod tests;
