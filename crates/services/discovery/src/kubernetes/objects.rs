//! Extracts the few fields that discovery needs from Kubernetes API objects.
//!
//! An object is never rejected. A field that is missing or has an unexpected type counts as absent,
//! so that one odd pod cannot hide the others.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use catalog::{Protocol, Timestamp};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The label that holds the service name, on both pods and Services.
pub(super) const NAME_LABEL: &str = "ServiceName";
/// Label that hides a pod when its value is `false`.
pub(super) const DISCOVER_LABEL: &str = "SidecarDiscover";
/// Label with a pod's proxy mode.
pub(super) const MODE_LABEL: &str = "ProxyMode";
/// Annotation that names a pod's main container. The first container may not be the main one, since
/// others can be injected before it.
const DEFAULT_CONTAINER_ANNOTATION: &str = "kubectl.kubernetes.io/default-container";

/// A Kubernetes resource type (pod, Service or node), reduced to the fields that discovery needs.
pub(super) trait KubernetesObject:
    fmt::Debug + Clone + PartialEq + Send + Sync + 'static
{
    /// The resource name in API paths, such as `pods`.
    const PLURAL_RESOURCE_NAME: &'static str;

    /// Extracts an object's key and the fields that we use from its JSON.
    fn key_and_fields_from_json(object: &Value) -> (String, Self);
}

/// A Kubernetes object, together with its key.
#[derive(Debug, Clone)]
pub(super) struct KeyedObject<T> {
    /// Unique key among the objects of its kind.
    pub(super) key: String,
    /// The object's fields that discovery needs.
    pub(super) value: T,
}

impl<T: KubernetesObject> KeyedObject<T> {
    pub(super) fn from_json(object: &Value) -> Self {
        let (key, value) = T::key_and_fields_from_json(object);
        Self { key, value }
    }
}

impl<'de, T: KubernetesObject> Deserialize<'de> for KeyedObject<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(|json| Self::from_json(&json))
    }
}

/// Labels of an object, or those that a selector requires.
pub(super) type Labels = BTreeMap<String, String>;

/// A pod; its key is its UID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) labels: Labels,
    /// The pod's annotations that are load-balancing settings.
    pub(super) settings: Labels,
    /// Image of the pod's main container.
    pub(super) image: String,
    pub(super) created: Timestamp,
    /// The node that the pod runs on; empty until it is scheduled.
    pub(super) node: String,
    pub(super) state: PodState,
}

/// A pod's readiness or lifecycle state, reduced to what decides its announcement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PodState {
    /// The pod is ready for requests.
    Ready,
    /// The pod is not ready, for the reason that Kubernetes reports.
    NotReady(String),
    /// The pod is being deleted.
    Terminating,
    /// All of the pod's containers have exited and will not restart.
    Ended,
}

impl KubernetesObject for Pod {
    const PLURAL_RESOURCE_NAME: &'static str = "pods";

    fn key_and_fields_from_json(object: &Value) -> (String, Self) {
        let (meta, spec) = (&object["metadata"], &object["spec"]);
        let main = &meta["annotations"][DEFAULT_CONTAINER_ANNOTATION];
        let mut containers = spec["containers"].as_array().into_iter().flatten();
        let container = containers.find(|container| container["name"] == *main);
        let mut settings = read_labels(&meta["annotations"]);
        settings.retain(|name, _| crate::balancing::BALANCING_LABELS.contains(&name.as_str()));
        let pod = Self {
            settings,
            namespace: string_or_empty(&meta["namespace"]),
            name: string_or_empty(&meta["name"]),
            labels: read_labels(&meta["labels"]),
            image: string_or_empty(&container.unwrap_or_else(|| &spec["containers"][0])["image"]),
            created: string_or_empty(&meta["creationTimestamp"])
                .parse()
                .unwrap_or(Timestamp::EPOCH),
            node: string_or_empty(&spec["nodeName"]),
            state: pod_state(object),
        };
        (string_or_empty(&meta["uid"]), pod)
    }
}

fn pod_state(pod: &Value) -> PodState {
    if pod["metadata"]["deletionTimestamp"].is_string() {
        return PodState::Terminating;
    }
    let status = &pod["status"];
    let phase = string_or_empty(&status["phase"]);
    if ["Succeeded", "Failed"].contains(&phase.as_str()) {
        return PodState::Ended;
    }
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let Some(ready) = conditions.find(|condition| condition["type"] == "Ready") else {
        return PodState::NotReady(phase);
    };
    if ready["status"] == "True" {
        return PodState::Ready;
    }
    let reasons = [&ready["reason"], &ready["message"]];
    let reasons = reasons.into_iter().filter_map(Value::as_str);
    PodState::NotReady(reasons.collect::<Vec<_>>().join(": "))
}

impl Pod {
    /// Returns a label's value, or an empty string if the pod lacks the label.
    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

/// A Service; its key is its namespace and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KubeService {
    pub(super) namespace: String,
    /// The Service's `NAMESPACE/NAME`, for messages.
    pub(super) subject: String,
    /// The Sidecar service name, from the `ServiceName` label.
    pub(super) service: String,
    /// The Service's pod selector; empty if its endpoints are managed in another way.
    pub(super) selector: Labels,
    /// Address families, `IPv4` and `IPv6`, the preferred one first; empty if the server reports
    /// none.
    pub(super) families: Vec<String>,
    /// Ports that are reachable on every node.
    pub(super) ports: Vec<NodePort>,
}

/// A port of a Service that is open on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodePort {
    /// The port's protocol; `None` for one that the catalog does not support, such as SCTP.
    pub(super) protocol: Option<Protocol>,
    /// The Service's own port, which becomes the service port.
    pub(super) port: u16,
    /// The port that is open on every node.
    pub(super) node_port: u16,
}

impl KubernetesObject for KubeService {
    const PLURAL_RESOURCE_NAME: &'static str = "services";

    fn key_and_fields_from_json(object: &Value) -> (String, Self) {
        let (meta, spec) = (&object["metadata"], &object["spec"]);
        let families = spec["ipFamilies"].as_array().into_iter().flatten();
        let ports = spec["ports"].as_array().into_iter().flatten();
        let namespace = string_or_empty(&meta["namespace"]);
        let subject = format!("{namespace}/{}", string_or_empty(&meta["name"]));
        let service = Self {
            namespace,
            subject: subject.clone(),
            service: string_or_empty(&meta["labels"][NAME_LABEL]),
            selector: read_labels(&spec["selector"]),
            families: families.map(string_or_empty).collect(),
            ports: ports.filter_map(read_node_port).collect(),
        };
        (subject, service)
    }
}

fn read_node_port(port: &Value) -> Option<NodePort> {
    let number = |name| u16::try_from(port[name].as_u64()?).ok();
    Some(NodePort {
        protocol: match port["protocol"].as_str() {
            None => Some(Protocol::Tcp),
            Some(word) => Protocol::parse(&word.to_ascii_lowercase()),
        },
        port: number("port")?,
        node_port: number("nodePort").filter(|port| *port > 0)?,
    })
}

/// A node; its key is its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    /// The node's addresses, `InternalIP` before `ExternalIP`.
    addresses: Vec<IpAddr>,
}

impl KubernetesObject for Node {
    const PLURAL_RESOURCE_NAME: &'static str = "nodes";

    fn key_and_fields_from_json(object: &Value) -> (String, Self) {
        let listed = object["status"]["addresses"].as_array();
        let addresses = ["InternalIP", "ExternalIP"].into_iter().flat_map(|kind| {
            let listed = listed.into_iter().flatten();
            let listed = listed.filter(move |entry| entry["type"] == kind);
            listed.filter_map(|entry| entry["address"].as_str()?.parse().ok())
        });
        let node = Self {
            addresses: addresses.collect(),
        };
        (string_or_empty(&object["metadata"]["name"]), node)
    }
}

impl Node {
    /// Returns the node's address in the first of a Service's IP `families` for which it has one.
    pub(super) fn address(&self, families: &[String]) -> Option<IpAddr> {
        let family = |ip: &IpAddr| if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        if families.is_empty() {
            return self.addresses.first().copied();
        }
        let of = |wanted: &String| self.addresses.iter().find(|ip| family(ip) == wanted);
        families.iter().find_map(of).copied()
    }
}

fn read_labels(object: &Value) -> Labels {
    let labels = object.as_object().into_iter().flatten();
    labels
        .map(|(name, value)| (name.clone(), string_or_empty(value)))
        .collect()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read<T: KubernetesObject>(object: Value) -> (String, T) {
        let object: KeyedObject<T> = serde_json::from_value(object).unwrap();
        (object.key, object.value)
    }

    #[test]
    fn pod_state_follows_its_status() {
        let state = |metadata, status| {
            read::<Pod>(json!({"metadata": metadata, "status": status}))
                .1
                .state
        };
        let ready =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let starting = json!({"conditions": [{"type": "Initialized", "status": "True"},
                {"type": "Ready", "status": "False", "reason": "ContainersNotReady", "message": "[web]"}]});
        let not_ready = |reason: &str| PodState::NotReady(reason.to_owned());
        for (status, expected) in [
            (ready.clone(), PodState::Ready),
            (starting, not_ready("ContainersNotReady: [web]")),
            (json!({"phase": "Pending"}), not_ready("Pending")),
            (json!({"phase": "Succeeded"}), PodState::Ended),
        ] {
            assert_eq!(state(json!({}), status), expected);
        }
        let deleted = json!({"deletionTimestamp": "2026-02-03T09:15:27Z"});
        assert_eq!(state(deleted, ready), PodState::Terminating);
    }

    #[test]
    fn only_node_ports_are_kept() {
        let (key, service) = read::<KubeService>(json!({
            "metadata": {"namespace": "shop", "name": "web", "labels": {"ServiceName": "web"}},
            "spec": {"ports": [
                {"port": 80, "nodePort": 30080},
                {"port": 53, "nodePort": 30053, "protocol": "UDP"},
                {"port": 81},
                {"port": 82, "nodePort": 0},
                {"port": 83, "nodePort": 30083, "protocol": "SCTP"},
                {"port": 65536, "nodePort": 30084},
                "odd",
            ]},
        }));
        assert_eq!(key, "shop/web");
        let ports = service.ports.iter();
        let ports: Vec<_> = ports.map(|port| (port.port, port.node_port)).collect();
        assert_eq!(ports, [(80, 30080), (53, 30053), (83, 30083)]);
        let protocols: Vec<_> = service.ports.iter().map(|port| port.protocol).collect();
        assert_eq!(protocols, [Some(Protocol::Tcp), Some(Protocol::Udp), None]);
    }

    #[test]
    fn malformed_objects_are_read_leniently() {
        for odd in [
            json!(null),
            json!([]),
            json!({"metadata": "x", "spec": 1, "status": []}),
            json!({"metadata": {"labels": ["x"], "uid": 7}, "spec": {"containers": {}, "ports": 1}}),
            json!({"status": {"conditions": {"type": "Ready"}, "addresses": [null, {"type": "InternalIP"}]}}),
        ] {
            assert_eq!(read::<Pod>(odd.clone()).0, "");
            assert!(read::<KubeService>(odd.clone()).1.ports.is_empty());
            assert_eq!(read::<Node>(odd).1.address(&[]), None);
        }
    }
}
