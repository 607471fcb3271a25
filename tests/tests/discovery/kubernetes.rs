//! Kubernetes pods in a cluster of agents, and the other services as seen from the pods. Uses real agents and HTTP
//! servers, and a scripted API server that fails as real ones do.

use std::{fs, path::PathBuf, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Cut, Fault, KubeApi, KubePod, Lab, Responder, Route,
    Status::{self, Alive, Tombstone, Unhealthy},
    eventually, haproxy_target, manifest, project_root, sidecar, throughout,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::output_of,
    check::{WAIT_TIMEOUT, serves},
    source::{assert_parts, await_source, local_status, record, served_by},
};

/// Port of the Service in the cluster, and on the nodes.
const SERVICE_PORT: u16 = 10020;
const NODE_PORT: u16 = 30020;

/// The node `node-a` with a Service `web` and its open node port, and a second host with the API server.
fn cluster() -> (Lab, KubeApi, Vec<Responder>) {
    let lab = Lab::new(&["node-a", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    api.node("node-a", "10.88.0.1");
    api.service("default", "web", SERVICE_PORT, NODE_PORT);
    let node_ports = Responder::on_each(&lab, NODE_PORT);
    (lab, api, node_ports)
}

/// A ready pod of `web` on `node-a`.
fn pod(number: usize) -> KubePod {
    KubePod::new(&format!("web-{number}"), "node-a", "web")
}

/// An agent that announces pods of the API server on `api`.
fn follower<'lab>(lab: &'lab Lab, host: usize, api: &KubeApi) -> AgentBuilder<'lab> {
    AgentBuilder::new(lab, host)
        .env("SIDECAR_DISCOVERY", "kubernetes_api")
        .env("KUBE_API_IP", &api.at.ip().to_string())
        .env("KUBE_API_PORT", &api.at.port().to_string())
        .env("CREDS_PATH", &credentials(lab).display().to_string())
}

/// An agent with the settings of the DaemonSet, on a node of the cluster with this API server.
fn daemon<'lab>(lab: &'lab Lab, host: usize, api: &KubeApi) -> AgentBuilder<'lab> {
    let daemon_set = manifest(&manifests("daemonset.yaml")).remove(0);
    let container = &daemon_set["spec"]["template"]["spec"]["containers"][0];
    let node = lab.host(host);
    let agent = AgentBuilder::new(lab, host)
        .env("KUBERNETES_SERVICE_HOST", &api.at.ip().to_string())
        .env("KUBERNETES_SERVICE_PORT", &api.at.port().to_string())
        .env("K8S_CREDS_PATH", &credentials(lab).display().to_string());
    let variables = container["env"].as_array().into_iter().flatten();
    variables.fold(agent, |agent, variable| {
        let name = variable["name"].as_str().expect("variables have names");
        match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            // The lab gives its agents their seeds.
            _ if name == "SIDECAR_JOIN" => agent,
            Some("spec.nodeName") => agent.env(name, &node.name),
            Some("status.hostIP") => agent.env(name, &node.ip.to_string()),
            _ => agent.env(name, variable["value"].as_str().expect("it has a value")),
        }
    })
}

fn manifests(name: &str) -> PathBuf {
    project_root().join("docs/kubernetes").join(name)
}

fn credentials(lab: &Lab) -> PathBuf {
    let directory = lab.dir().join("serviceaccount");
    fs::create_dir_all(&directory).expect("the lab's directory is writable");
    directory
}

fn write_token(lab: &Lab, token: &str) {
    fs::write(credentials(lab).join("token"), token).expect("the lab's directory is writable");
}

fn await_state(agent: &Agent, state: &str) -> Value {
    await_source(agent, "kubernetes_api", state)
}

/// Waits until the agent lists pods of `web` on `node-a` with exactly these statuses.
fn await_pods(agent: &Agent, statuses: &[Status]) {
    let expected = Vec::from_iter(statuses.iter().map(|status| ("node-a", *status)));
    eventually(&format!("the pods are {statuses:?}"), WAIT_TIMEOUT, || {
        agent.expect_instances("web", &expected)
    });
}

#[test]
fn hosts_outside_reach_pods_and_pods_reach_services_outside() {
    let lab = Lab::new(&["legacy", "node-a", "node-b", "control"]);
    let api = KubeApi::start_with_tls(lab.host(3), 7445, &credentials(&lab));
    write_token(&lab, "lab-token");
    api.expect_token("lab-token");
    api.grant(&[&manifests("rbac.yaml")]);
    let _servers = [NODE_PORT, 8000].map(|port| Responder::on_each(&lab, port));
    for node in &lab.hosts()[1..=2] {
        api.node(&node.name, &node.ip.to_string());
        api.pod(&KubePod::new(&node.name, &node.name, "chess").label("app", "chess"));
    }
    let mut service = manifest(&manifests("example.yaml")).remove(1);
    service["spec"]["ports"][0]["nodePort"] = NODE_PORT.into();
    api.set("services", "default/chess", Some(service));

    // An existing service without containers.
    let orders = haproxy_target("orders", "http", 8000, 10021);
    let legacy = AgentBuilder::new(&lab, 0).services(&[orders]).start();
    let _daemons = [1, 2].map(|node| daemon(&lab, node, &api).start());
    let pod = lab.add_network_behind(1);
    eventually("both directions are routed", WAIT_TIMEOUT, || {
        served_by(&legacy.host, SERVICE_PORT, &["node-a", "node-b"])?;
        serves(&pod, 10021, "legacy")
    });
    // Each node's agent requests only the pods of its own node.
    let mut requests = api.requests();
    requests.retain(|request| request.starts_with("/api/v1/namespaces/default/pods"));
    let is_own = |request: &String| request.contains("spec.nodeName=node-");
    assert!(
        requests.len() >= 4 && requests.iter().all(is_own),
        "{requests:?}"
    );
}

#[test]
fn announces_visible_pods_of_its_node_and_namespace() {
    let (lab, api, _ports) = cluster();
    api.node("node-b", "10.30.0.5");
    api.pod(&pod(1).label("ProxyMode", "tcp"));
    api.pod(&pod(2).label("SidecarDiscover", "false"));
    api.pod(&KubePod::new("web-3", "node-b", "web"));
    api.service("other", "web", SERVICE_PORT, 31111);
    let mut elsewhere = pod(4);
    "other".clone_into(&mut elsewhere.namespace);
    api.pod(&elsewhere);
    // An invalid object must not hide the others.
    let meta = json!({ "namespace": "default", "labels": { "ServiceName": "odd" } });
    let odd = json!({ "metadata": meta, "spec": { "nodeName": "node-a", "containers": 7 }, "status": [] });
    api.set("pods", "default/odd", Some(odd));

    write_token(&lab, "lab-token");
    let agent = follower(&lab, 0, &api).start();
    await_pods(&agent, &[Alive]);
    let requests = api.requests().concat();
    assert!(!requests.contains("lab-token"), "in plain text: {requests}");
    let web = record(&agent, "web");
    let fields = ["ID", "Image", "Created", "ProxyMode"].map(|key| &web[key]);
    assert_eq!(
        fields,
        [
            &pod(1).uid(),
            "acme/web:1.8.2",
            "2026-02-03T09:15:27Z",
            "tcp"
        ]
    );
    let port = json!({ "Type": "tcp", "Port": 30020, "ServicePort": 10020, "IP": "10.88.0.1" });
    assert_eq!(web["Ports"], json!([port]));

    // In all namespaces, and combined with a static file.
    drop(agent);
    let agent = follower(&lab, 0, &api)
        .services(&[haproxy_target("web", "tcp", 8000, SERVICE_PORT)])
        .env("SIDECAR_DISCOVERY", "kubernetes_api,static")
        .env("NAMESPACE", "")
        .start();
    await_pods(&agent, &[Alive; 3]);
}

#[test]
fn unready_or_terminating_pod_is_not_alive() {
    let (lab, api, _ports) = cluster();
    let mut first = pod(1);
    first.is_ready = false;
    api.pod(&first);
    let agents = [follower(&lab, 0, &api), AgentBuilder::new(&lab, 1)].map(AgentBuilder::start);
    let await_everywhere = |statuses: &[Status], route: &Route| {
        for agent in &agents {
            await_pods(agent, statuses);
            eventually("the route follows", WAIT_TIMEOUT, || {
                agent.host.expect_route(SERVICE_PORT, route)
            });
        }
    };
    let served = Route::Answer("node-a".to_owned());
    await_everywhere(&[Unhealthy], &Route::Closed);
    let check = &local_status(&agents[0])["checks"][first.uid()];
    assert_eq!(check["last"]["output"], "ContainersNotReady", "{check}");
    first.is_ready = true;
    api.pod(&first);
    await_everywhere(&[Alive], &served);
    first.is_terminating = true;
    api.pod(&first);
    await_everywhere(&[Tombstone], &Route::Closed);
    api.delete(&first);
    api.pod(&pod(2));
    await_everywhere(&[Tombstone, Alive], &served);
}

#[test]
fn rereads_a_refused_token_and_uses_tls_at_port_443() {
    let lab = Lab::new(&["node-a", "control"]);
    let api = KubeApi::start_with_tls(lab.host(1), 443, &credentials(&lab));
    api.expect_token("lab-token-1");
    api.node("node-a", "10.30.0.4");
    api.pod(&pod(1));

    let agent = follower(&lab, 0, &api).start();
    let source = await_state(&agent, "unreachable");
    assert_parts(&source["trouble"], "no service account token");
    write_token(&lab, "lab-token-1\n");
    await_state(&agent, "following");
    await_pods(&agent, &[Alive]);

    // The kubelet has rotated the token, and the API server rejects the old one.
    write_token(&lab, "lab-token-2");
    api.expect_token("lab-token-2");
    api.cut(Cut::AtAnEnd);
    api.pod(&pod(2));
    await_pods(&agent, &[Alive; 2]);
    await_state(&agent, "following");
    // Only the missing token was an outage.
    assert_eq!(
        agent.count_log_lines("msg=\"cannot watch the Kubernetes API"),
        1
    );
    assert_eq!(
        agent.count_log_lines("lab-token"),
        0,
        "tokens are not logged"
    );
}

#[test]
fn keeps_pods_and_catches_up_after_api_failures() {
    let (lab, api, _ports) = cluster();
    api.pod(&pod(1));
    let agent = follower(&lab, 0, &api)
        .env("SIDECAR_KUBERNETES_HOLD", "4s")
        .start();
    let is_served = || serves(&agent.host, SERVICE_PORT, "node-a");
    eventually("the service is routed", WAIT_TIMEOUT, is_served);
    let mut pods = 1;
    let mut catches_up = || {
        pods += 1;
        api.pod(&pod(pods));
        await_pods(&agent, &vec![Alive; pods]);
        is_served().expect("the other pods stay");
    };
    catches_up();
    let listings = || {
        let requests = api.requests().into_iter();
        requests.filter(|path| !path.contains("watch")).count()
    };
    let before = listings();
    api.bookmark();
    api.cut(Cut::InTheMiddle);
    catches_up();
    assert_eq!(listings(), before, "a watch resumes without a listing");

    api.forget();
    catches_up();
    assert!(listings() > before, "an expired watch needs a listing");
    let [timeout, throttled] = ["504-etcd", "429-throttled"].map(Fault::Answer);
    for fault in [timeout, throttled, Fault::HangUp] {
        // One failure for each of the three kinds of objects.
        api.fail(3, fault);
        api.cut(Cut::AtAnEnd);
        catches_up();
    }

    // The API server is down for longer than the agent keeps its services.
    api.fail(10_000, Fault::Answer("503-aggregated"));
    api.cut(Cut::InTheMiddle);
    let source = await_state(&agent, "unreachable");
    assert_eq!(source["instances"], pods, "{source}");
    assert!(source["held_until"].is_string(), "{source}");
    throughout("the pods stay", Duration::from_secs(1), is_served);
    eventually("the hold expires", WAIT_TIMEOUT, || {
        agent.host.expect_route(SERVICE_PORT, &Route::Closed)
    });
    api.fail_no_more();
    await_state(&agent, "following");
    eventually("the pods return", WAIT_TIMEOUT, is_served);
}

#[test]
fn two_agents_announce_the_pods_of_all_nodes_as_one() {
    let lab = Lab::new(&["gate-1", "gate-2", "control"]);
    let api = KubeApi::start(lab.host(2), 8080);
    api.service("default", "web", SERVICE_PORT, NODE_PORT);
    // Nodes without an agent.
    let mut pods = [("node-a", "10.30.0.4"), ("node-b", "10.30.0.5")].map(|(node, ip)| {
        api.node(node, ip);
        KubePod::new(node, node, "web")
    });
    pods.iter().for_each(|pod| api.pod(pod));
    let mut agents = [0, 1].map(|host| {
        let agent = follower(&lab, host, &api);
        agent.env("K8S_ANNOUNCE_ALL_NODES", "true").start()
    });
    let await_both = |agent: &Agent, first, second| {
        // The damping of a flapping instance would last longer.
        eventually("the agent lists both pods", WAIT_TIMEOUT / 3, || {
            agent.expect_instances("web", &[("node-a", first), ("node-b", second)])
        });
    };
    // Both agents announce the pods, and neither logs a conflict. A pod that is ready is never held back.
    for status in [Alive, Unhealthy].repeat(4) {
        pods[0].is_ready = status == Alive;
        api.pod(&pods[0]);
        for agent in &agents {
            await_both(agent, status, Alive);
            assert_eq!(agent.count_log_lines("another"), 0, "{}", agent.log());
        }
    }
    // One agent is enough.
    agents[0].kill();
    api.delete(&pods[1]);
    await_both(&agents[1], Unhealthy, Tombstone);
}

#[test]
fn doctor_previews_pods_without_an_agent() {
    let lab = Lab::new(&["node-a"]);
    let api = KubeApi::start(lab.host(0), 8080);
    api.node("node-a", "10.30.0.4");
    api.pod(&pod(1));
    // The agent is only allowed to read the namespace `default`.
    api.grant(&[&manifests("rbac.yaml")]);
    let program = sidecar().display().to_string();
    let doctor = |node: &str, namespace: &str| {
        let line = format!(
            "env -i SIDECAR_DISCOVERY=kubernetes_api K8S_KUBE_API_IP=10.88.0.1 K8S_NAMESPACE={namespace} \
             SIDECAR_NODE_NAME={node} \"$0\" doctor"
        );
        let output = lab.host(0).run(&["sh", "-c", &line, &program]);
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let preview = "lists 1 pod to announce … default/web-1: it is not reachable from outside";
    assert_parts(doctor("node-a", "default"), preview);
    assert_parts(doctor("laptop", "default"), "the cluster has no node");
    let refusal = "HTTP status 403: pods is forbidden … rbac-namespace.yaml";
    assert_parts(doctor("node-a", "shop"), refusal);
    api.grant(&[&manifests("rbac.yaml"), &manifests("rbac-namespace.yaml")]);
    assert_parts(doctor("node-a", "shop"), "pods to announce");
}

#[test]
fn lists_the_latest_state_after_expired_watch_or_restore() {
    let (lab, api, _ports) = cluster();
    // It has just started, and has read neither the permissions nor the objects.
    api.fail(3, Fault::Answer("403-start"));
    api.fail(1, Fault::Answer("429-storage"));
    api.pod(&pod(1));
    api.pod(&pod(2));
    let agent = follower(&lab, 0, &api).env("KUBE_TIMEOUT", "30s").start();
    await_pods(&agent, &[Alive, Alive]);
    await_state(&agent, "following");
    api.age();
    api.delete(&pod(2));
    await_pods(&agent, &[Alive, Tombstone]);

    let before = api.requests().len();
    api.hold_lists(true);
    api.forget();
    await_state(&agent, "listing");
    api.pod(&pod(3));
    api.hold_lists(false);
    await_pods(&agent, &[Alive, Tombstone, Alive]);
    await_state(&agent, "following");
    let requests = api.requests()[before..].concat();
    let from_cache = r#"("resourceVersion", "0")"#;
    assert!(!requests.contains(from_cache), "{requests}");

    let backup = api.back_up();
    api.pod(&pod(4));
    await_pods(&agent, &[Alive, Tombstone, Alive, Alive]);
    api.restore(backup);
    await_pods(&agent, &[Alive, Tombstone, Alive, Tombstone]);
    await_state(&agent, "following");
    assert_eq!(agent.count_log_lines("cannot watch"), 0, "{}", agent.log());
}

#[test]
fn explains_unreachable_pods() {
    let lab = Lab::new(&["n1", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    for list in ["list-nodes", "list-services", "list-pods"] {
        api.load(list, "web");
    }
    let agent = follower(&lab, 0, &api).start();
    eventually("the pods are announced", WAIT_TIMEOUT, || {
        agent.expect_instances("web", &[("n1", Alive), ("n1", Unhealthy)])
    });
    let explanation = output_of(&agent.host, &["explain", "web"]);
    for part in [
        "default/web-0: Service default/shop with the label ServiceName=web does not select the pod",
        "default/web-0: port 2905 of Service default/sig",
        "service port 9102 routes to 192.0.2.11:30521",
        "kubectl describe pod -n default web-1",
    ] {
        assert_parts(&explanation, part);
    }
    assert!(!explanation.contains("docker"), "{explanation}");
}

#[test]
fn kubernetes_hold_expires_after_a_restart_of_the_agent() {
    let (lab, api, _ports) = cluster();
    api.pod(&pod(1));
    let mut agent = follower(&lab, 0, &api)
        .env("SIDECAR_KUBERNETES_HOLD", "8s")
        .start();
    let peer = AgentBuilder::new(&lab, 1).start();
    await_pods(&peer, &[Alive]);
    api.fail(10_000, Fault::Answer("503-aggregated"));
    agent.restart();
    throughout("the pod is held", Duration::from_secs(2), || {
        peer.expect_instances("web", &[("node-a", Alive)])
    });
    await_pods(&peer, &[Tombstone]);
    api.fail_no_more();
    await_pods(&peer, &[Alive]);
}
