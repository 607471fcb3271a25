use serde_json::{Value, json};

use super::{
    super::{objects::KeyedObject, test_recordings::recorded_list_items},
    *,
};

fn object<T: KubernetesObject>(object: Value) -> KeyedObject<T> {
    serde_json::from_value(object).unwrap()
}

/// A ready pod of `web` on `node-a`, modified by `change`.
fn pod(uid: &str, change: impl FnOnce(&mut Value)) -> KeyedObject<Pod> {
    let mut pod = json!({
        "metadata": { "uid": uid, "name": uid, "namespace": "shop", "creationTimestamp": "2026-02-03T09:15:27Z",
            "labels": { "ServiceName": "web" } },
        "spec": { "nodeName": "node-a", "containers": [{ "image": "acme/web:1" }, { "image": "helper" }] },
        "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
    });
    change(&mut pod);
    object(pod)
}

fn service(namespace: &str, name: &str, ports: Value) -> KeyedObject<KubeService> {
    object(json!({
        "metadata": { "namespace": namespace, "name": name, "labels": { "ServiceName": "web" } },
        "spec": { "ports": ports },
    }))
}

fn node(name: &str, ip: &str) -> KeyedObject<Node> {
    let addresses = json!([
        { "type": "ExternalIP", "address": "203.0.113.9" }, { "type": "InternalIP", "address": ip },
    ]);
    object(json!({ "metadata": { "name": name }, "status": { "addresses": addresses } }))
}

/// A store that has listed two nodes, a Service and these pods, and the resulting update.
fn store(
    node_name: Option<&str>,
    pods: Vec<KeyedObject<Pod>>,
) -> (KubernetesStore, PodInstanceChanges) {
    let mut store = KubernetesStore::new(node_name.map(str::to_owned));
    let ports = json!([{ "port": 10020, "nodePort": 30020 }]);
    let update = store.apply_service_event(ObjectEvent::InitApply(service("shop", "web", ports)));
    assert!(update.events.is_empty());
    assert!(
        store
            .apply_service_event(ObjectEvent::InitDone)
            .events
            .is_empty()
    );
    for (name, ip) in [("node-a", "10.30.0.4"), ("node-b", "10.30.0.5")] {
        store.apply_node(ObjectEvent::InitApply(node(name, ip)));
    }
    assert!(store.apply_node(ObjectEvent::InitDone).events.is_empty());
    for pod in pods {
        store.apply_pod_event(ObjectEvent::InitApply(pod));
    }
    let update = store.apply_pod_event(ObjectEvent::InitDone);
    (store, update)
}

fn announced(update: &PodInstanceChanges) -> Vec<&Instance> {
    let instances = update.events.iter().filter_map(|event| match event {
        SourceEvent::InitApply(instance) | SourceEvent::Apply(instance) => Some(instance),
        _ => None,
    });
    instances.collect()
}

#[test]
fn pod_is_announced_at_its_node_ports() {
    let (_, update) = store(Some("node-a"), vec![pod("5b5e", |_| {})]);
    let [instance] = announced(&update)[..] else {
        panic!("{update:?}");
    };
    let service = &instance.record;
    assert_eq!([&service.id, &service.name], ["5b5e", "web"]);
    assert_eq!(
        [&service.image, &service.hostname],
        ["acme/web:1", "node-a"]
    );
    assert_eq!(service.proxy_mode, "http");
    assert_eq!(service.created.to_string(), "2026-02-03T09:15:27Z");
    let port = Port {
        kind: "tcp".to_owned(),
        port: 30020,
        service_port: 10020,
        ip: "10.30.0.4".to_owned(),
        reachability: catalog::PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    };
    assert_eq!(service.ports.as_deref(), Some(&[port][..]));
    assert_eq!(instance.docker_health.as_ref().unwrap().healthy, Some(true));
    assert!(update.diagnostics.is_empty() && update.is_complete);
}

#[test]
fn announces_only_eligible_pods() {
    let label = |name: &'static str, value: &'static str| {
        move |pod: &mut Value| pod["metadata"]["labels"][name] = value.into()
    };
    let pods = || {
        vec![
            pod("plain", |_| {}),
            pod("hidden", label("SidecarDiscover", "false")),
            pod("shown", label("SidecarDiscover", "yes")),
            pod("off", label("SidecarDiscover", "No")),
            pod("nameless", label("ServiceName", "")),
            pod("waiting", |pod| pod["spec"]["nodeName"] = Value::Null),
            pod("elsewhere", |pod| pod["spec"]["nodeName"] = "node-b".into()),
            pod("nowhere", |pod| pod["spec"]["nodeName"] = "node-c".into()),
            pod("done", |pod| {
                pod["status"] = json!({ "phase": "Succeeded" });
            }),
            pod("leaving", |pod| {
                pod["metadata"]["deletionTimestamp"] = "now".into();
            }),
            pod("sick", |pod| {
                pod["status"]["conditions"][0]["status"] = "False".into();
            }),
            pod("odd", |pod| {
                pod["spec"]["containers"][0]["image"] = "<script>".into();
            }),
        ]
    };
    let ids = |update: &PodInstanceChanges| -> Vec<String> {
        let instances = announced(update);
        let ids = instances.iter().map(|instance| instance.record.id.clone());
        ids.collect()
    };
    let (_, update) = store(Some("node-a"), pods());
    assert_eq!(ids(&update), ["plain", "shown", "sick"]);
    let remarked: Vec<&str> = update
        .diagnostics
        .iter()
        .map(|entry| entry.0.as_str())
        .collect();
    assert_eq!(remarked, ["shop/leaving", "shop/odd"]);
    let sick = announced(&update)[2].docker_health.clone().unwrap();
    assert_eq!(sick.healthy, Some(false));

    let (_, update) = store(None, pods());
    assert_eq!(ids(&update), ["elsewhere", "plain", "shown", "sick"]);
    let elsewhere = &announced(&update)[0].record;
    assert_eq!(elsewhere.hostname, "node-b");
    assert_eq!(elsewhere.port_list()[0].ip, "10.30.0.5");
}

#[test]
fn uses_only_services_of_the_pod_namespace() {
    let (mut store, _) = store(None, vec![pod("a", |_| {})]);
    let other = service("other", "web", json!([{ "port": 1, "nodePort": 30001 }]));
    let update = store.apply_service_event(ObjectEvent::Apply(other));
    assert_eq!(announced(&update)[0].record.port_list().len(), 1);
    // A second Service adds its ports; of two with one port the first by name counts.
    let ports = json!([{ "port": 10020, "nodePort": 30099 }, { "port": 10021, "nodePort": 30021 }]);
    let update = store.apply_service_event(ObjectEvent::Apply(service("shop", "web-2", ports)));
    let ports = announced(&update)[0].record.port_list();
    let ports: Vec<_> = ports
        .iter()
        .map(|port| (port.service_port, port.port))
        .collect();
    assert_eq!(ports, [(10020, 30020), (10021, 30021)]);

    store.apply_service_event(ObjectEvent::Delete(service("shop", "web", json!([]))));
    let update =
        store.apply_service_event(ObjectEvent::Delete(service("shop", "web-2", json!([]))));
    assert_eq!(announced(&update)[0].record.ports, None);
    let remark = &update.diagnostics[0].1[0];
    assert!(remark.contains("ServiceName=web"), "{remark}");
}

#[test]
fn sends_only_relevant_changes() {
    let (mut store, _) = store(Some("node-a"), vec![pod("a", |_| {})]);
    let heartbeat = pod("a", |pod| pod["status"]["startTime"] = "later".into());
    assert!(
        store
            .apply_pod_event(ObjectEvent::Apply(heartbeat))
            .events
            .is_empty()
    );
    let same_node = node("node-a", "10.30.0.4");
    assert!(
        store
            .apply_node(ObjectEvent::Apply(same_node))
            .events
            .is_empty()
    );

    let update = store.apply_pod_event(ObjectEvent::Apply(pod("b", |_| {})));
    assert!(matches!(&update.events[..], [SourceEvent::Apply(new)] if new.record.id == "b"));
    assert_eq!(store.instance_count(), 2);
    let leaving = pod("b", |pod| {
        pod["metadata"]["deletionTimestamp"] = "now".into();
    });
    let update = store.apply_pod_event(ObjectEvent::Apply(leaving.clone()));
    assert_eq!(update.events, [SourceEvent::Delete { id: "b".to_owned() }]);
    assert_eq!(update.diagnostics[0].1.len(), 1);
    // Deleting a pod removes its diagnostic, even if the pod was no longer announced.
    let update = store.apply_pod_event(ObjectEvent::Delete(leaving));
    assert!(update.events.is_empty());
    assert_eq!(update.diagnostics, [("shop/b".to_owned(), Vec::new())]);

    // A listing without any difference sends no events, one with a difference is complete.
    store.apply_pod_event(ObjectEvent::Init);
    store.apply_pod_event(ObjectEvent::InitApply(pod("a", |_| {})));
    assert!(
        store
            .apply_pod_event(ObjectEvent::InitDone)
            .events
            .is_empty()
    );
    store.apply_pod_event(ObjectEvent::Init);
    let update = store.apply_pod_event(ObjectEvent::InitDone);
    assert_eq!(update.events, [SourceEvent::Init, SourceEvent::InitDone]);
    assert_eq!(store.instance_count(), 0);
}

/// Returns the instance and diagnostics of the recorded pod `web-0`, with this recorded Service and
/// the recorded node `n1`. `change` modifies the pod, the Service and the node.
fn recorded(service: &str, change: impl FnOnce([&mut Value; 3])) -> (InstanceRecord, Vec<String>) {
    let find = |list: &str, name: &str| {
        let mut objects = recorded_list_items(list).into_iter();
        objects
            .find(|object| object["metadata"]["name"] == name)
            .unwrap()
    };
    let mut pod = find("list-pods", "web-0");
    let mut service = find("list-services", service);
    let mut node = find("list-nodes", "n1");
    for object in [&mut pod, &mut service] {
        object["metadata"]["labels"]["ServiceName"] = "web".into();
    }
    service["spec"]["selector"] = json!({ "app": "web" });
    change([&mut pod, &mut service, &mut node]);
    let mut store = KubernetesStore::new(None);
    store.apply_service_event(ObjectEvent::InitApply(object(service)));
    store.apply_service_event(ObjectEvent::InitDone);
    store.apply_node(ObjectEvent::InitApply(object(node)));
    store.apply_node(ObjectEvent::InitDone);
    store.apply_pod_event(ObjectEvent::InitApply(object(pod)));
    let update = store.apply_pod_event(ObjectEvent::InitDone);
    let remarks = update.diagnostics.iter().flat_map(|entry| entry.1.clone());
    (announced(&update)[0].record.clone(), remarks.collect())
}

#[test]
fn node_address_follows_the_service_family() {
    let v6 = json!({ "type": "InternalIP", "address": "2001:db8::11" });
    let external = json!({ "type": "ExternalIP", "address": "203.0.113.11" });
    for (addresses, families, address) in [
        (None, json!(["IPv4"]), Some("192.0.2.11")),
        (None, json!(["IPv6", "IPv4"]), Some("2001:db8::11")),
        (None, json!(null), Some("192.0.2.11")),
        (
            Some(json!([v6, external])),
            json!(["IPv4"]),
            Some("203.0.113.11"),
        ),
        (Some(json!([v6])), json!(["IPv4"]), None),
        (Some(json!([])), json!(null), None),
    ] {
        let (service, remarks) = recorded("shop", |[_, service, node]| {
            service["spec"]["ipFamilies"] = families.clone();
            if let Some(addresses) = &addresses {
                node["status"]["addresses"] = addresses.clone();
            }
        });
        let ip = service.port_list().first().map(|port| &*port.ip);
        assert_eq!(ip, address, "{addresses:?}, {families}");
        let reason = "node n1 has no InternalIP or ExternalIP of its address family";
        let is_reported = remarks.iter().any(|remark| remark.ends_with(reason));
        assert_eq!(is_reported, address.is_none(), "{remarks:?}");
    }
}

#[test]
fn remarks_explain_unreachable_pods() {
    let label = "with the label ServiceName=web";
    let (service, remarks) = recorded("sig", |_| {});
    assert_eq!(service.port_list().len(), 1);
    let sctp = format!(
        "port 2905 of Service default/sig {label} is not announced: it is neither TCP nor UDP"
    );
    assert_eq!(remarks, [sctp]);
    let (_, remarks) = recorded("web", |_| {});
    let closed = format!(
        "it is not reachable from outside the cluster: namespace default has no Service of type NodePort {label}"
    );
    assert_eq!(remarks, [closed]);
    let (_, remarks) = recorded("shop", |[_, service, _]| {
        service["spec"]["selector"]["app"] = "wbe".into();
    });
    let missed = format!(
        "Service default/shop {label} does not select the pod: correct the selector, or the labels of the pod"
    );
    assert_eq!(remarks, [missed]);
    let (_, remarks) = recorded("shop", |[_, service, _]| {
        service["spec"]["selector"] = Value::Null;
    });
    assert!(remarks.is_empty(), "{remarks:?}");
}

#[test]
fn image_is_that_of_the_main_container() {
    let image = |main: Option<&str>| {
        let (service, _) = recorded("shop", |[pod, ..]| {
            let containers = pod["spec"]["containers"].as_array_mut().unwrap();
            let proxy = json!({ "name": "istio-proxy", "image": "istio/proxyv2:1" });
            containers.insert(0, proxy);
            if let Some(main) = main {
                let name = "kubectl.kubernetes.io/default-container";
                pod["metadata"]["annotations"][name] = main.into();
            }
        });
        service.image
    };
    assert_eq!(image(Some("web")), "registry.example/web:7");
    assert_eq!(image(Some("gone")), "istio/proxyv2:1");
    assert_eq!(image(None), "istio/proxyv2:1");
}

#[test]
fn unknown_node_name_has_a_remark() {
    let (_, update) = store(Some("node-x"), vec![pod("a", |_| {})]);
    assert!(announced(&update).is_empty());
    assert_eq!(update.diagnostics[0].0, "node node-x");
    let remark = &update.diagnostics[0].1[0];
    assert!(remark.contains("SIDECAR_NODE_NAME"), "{remark}");
}

#[test]
fn annotations_set_the_balancing() {
    let annotated = pod("5b5e", |pod| {
        pod["metadata"]["annotations"] =
            json!({ "Sticky": "header:X-User", "Backup": "true", "OnUnhealthy": "close" });
    });
    let (_, update) = store(None, vec![annotated]);
    let traits = &announced(&update)[0].record.tags;
    assert_eq!(traits.sticky_mode().unwrap().to_string(), "header:x-user");
    assert!(traits.is_backup() && traits.closes_on_failure());
}
