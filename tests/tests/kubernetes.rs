//! Kubernetes pods in a cluster of agents, and the other services as seen from the pods. Uses real agents and HTTP
//! servers, and a scripted API server that fails as real ones do.

use std::{
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, Answer, Cut, Fault, Host, Json, KubeApi, KubePod, Lab, Responder, Route,
    Status, eventually, manifest, project, sidecar, throughout,
};
use serde_json::{Value, json};

/// Port of the Service in the cluster, and on the nodes.
const SERVICE_PORT: u16 = 10020;
const NODE_PORT: u16 = 30020;
/// Timeout for a change to travel from the API server to an agent and on to its peers. The machine may be busy.
const SOON: Duration = Duration::from_secs(10);
/// Timeout for a reconnect. Attempts are at most 4 s apart.
const BACK: Duration = Duration::from_secs(15);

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
    project().join("docs/kubernetes").join(name)
}

fn credentials(lab: &Lab) -> PathBuf {
    let directory = lab.dir().join("serviceaccount");
    fs::create_dir_all(&directory).expect("the lab's directory is writable");
    directory
}

/// A listener at the node port that responds with the node's name.
fn open_node_port(host: &Arc<Host>) -> Responder {
    let service = Responder::start(host, (Ipv4Addr::UNSPECIFIED, NODE_PORT).into());
    service.set("/", Answer::ok(&host.name));
    service
}

fn local(agent: &Agent) -> Result<Value, String> {
    let answer = agent
        .api("/api/v2/local")
        .map_err(|error| error.to_string())?;
    serde_json::from_str(&answer.body).map_err(|error| error.to_string())
}

/// Checks the state of the Kubernetes source in the agent's API and metrics.
fn expect_source(agent: &Agent, state: &str) -> Result<Value, String> {
    let source = local(agent)?["sources"]["kubernetes_api"].clone();
    let up = agent.metrics("sidecar_source_up")?;
    let up = up
        .get("sidecar_source_up{source=\"kubernetes_api\"}")
        .copied();
    if source["state"] == state && up == Some(f64::from(u8::from(state == "following"))) {
        return Ok(source);
    }
    Err(format!("{source}, up {up:?}"))
}

fn record(agent: &Agent, service: &str) -> Json {
    let answer = agent
        .api(&format!("/api/services/{service}.json"))
        .expect("it answers");
    let json = answer.json();
    let services = json.member("Services").and_then(|it| it.member(service));
    services.expect("it is listed").elements()[0].clone()
}

#[test]
fn hosts_outside_reach_pods_and_pods_reach_services_outside() {
    let lab = Lab::new(&["legacy", "node-a", "node-b", "control"]);
    let directory = credentials(&lab);
    let api = KubeApi::start_with_tls(lab.host(3), 7445, &directory);
    fs::write(directory.join("token"), "lab-token").expect("the lab's directory is writable");
    api.expect_token("lab-token");
    api.grant(&[&manifests("rbac.yaml")]);
    let _ports: Vec<_> = [1, 2].map(|node| open_node_port(lab.host(node))).into();
    for node in [1, 2] {
        let host = lab.host(node);
        api.node(&host.name, &host.ip.to_string());
        let pod = KubePod::new(&format!("chess-{node}"), &host.name, "chess");
        api.pod(&pod.label("app", "chess"));
    }
    let mut service = manifest(&manifests("example.yaml")).remove(1);
    service["spec"]["ports"][0]["nodePort"] = NODE_PORT.into();
    api.set("services", "default/chess", Some(service));

    // An existing service without containers.
    let orders = Responder::start(lab.host(0), (Ipv4Addr::UNSPECIFIED, 8000).into());
    orders.set("/", Answer::ok("orders"));
    let orders = json!({ "Service": { "Name": "orders", "Ports": [
        { "Type": "tcp", "Port": 8000, "ServicePort": 10021 }] }, "Check": { "Type": "AlwaysSuccessful" } });
    let legacy = AgentBuilder::new(&lab, 0).services(&[orders]).start();
    let _daemons = [1, 2].map(|node| daemon(&lab, node, &api).start());

    eventually("the legacy host is answered by both nodes", SOON, || {
        let answers = legacy.host.answers(SERVICE_PORT, 20)?;
        let names: Vec<&str> = answers.keys().map(String::as_str).collect();
        if names == ["node-a", "node-b"] {
            Ok(())
        } else {
            Err(format!("{answers:?}"))
        }
    });
    let pod = lab.behind(1);
    eventually("a pod is answered by the legacy service", SOON, || {
        pod.expect_route(10021, &Route::Answer("orders".to_owned()))
    });
    // Each node's agent requests only the pods of its own node.
    let asked = api.requests();
    let of_pods = asked
        .iter()
        .filter(|it| it.starts_with("/api/v1/namespaces/default/pods"));
    let is_own = |it: &&String| it.contains("spec.nodeName=node-");
    assert!(
        of_pods.clone().count() >= 4 && of_pods.clone().all(|it| is_own(&it)),
        "{asked:?}"
    );
}

#[test]
fn pods_are_announced_by_labels_and_node_ports_of_this_node_and_namespace_unless_hidden() {
    let lab = Lab::new(&["node-a", "other"]);
    let api = KubeApi::start(lab.host(1), 8080);
    api.node("node-a", "10.30.0.4");
    api.node("node-b", "10.30.0.5");
    for name in ["chess", "go"] {
        api.service("default", name, SERVICE_PORT, NODE_PORT);
    }
    // A Service of the same name in another namespace is a different service.
    api.service("other", "chess", SERVICE_PORT, 31111);
    let pod = KubePod::new("chess-1", "node-a", "chess").label("ProxyMode", "tcp");
    api.pod(&pod);
    api.pod(&KubePod::new("chess-2", "node-b", "chess"));
    api.pod(&KubePod::new("go-1", "node-a", "go").label("SidecarDiscover", "false"));
    let elsewhere = KubePod {
        namespace: "other".to_owned(),
        ..KubePod::new("chess-3", "node-a", "chess")
    };
    api.pod(&elsewhere);
    // An invalid object must not hide the others.
    api.set("pods", "default/odd", Some(json!({ "metadata": { "namespace": "default", "labels": {
        "ServiceName": "odd" } }, "spec": { "nodeName": "node-a", "containers": 7 }, "status": [] })));

    fs::write(credentials(&lab).join("token"), "lab-token").expect("the directory is writable");
    let agent = follower(&lab, 0, &api).start();
    eventually("the pod is announced", SOON, || {
        agent.expect_instances("chess", &[("node-a", Status::Alive)])
    });
    agent.expect_instances("go", &[]).expect("it is hidden");
    let requests = api.requests().concat();
    assert!(!requests.contains("lab-token"), "in plain text: {requests}");
    let record = record(&agent, "chess");
    let text = |name: &str| {
        record
            .member(name)
            .map(|it| it.text().to_owned())
            .unwrap_or_default()
    };
    assert_eq!(
        [
            text("ID"),
            text("Image"),
            text("Created"),
            text("ProxyMode")
        ],
        [
            pod.uid(),
            "acme/web:1.8.2".to_owned(),
            "2026-02-03T09:15:27Z".to_owned(),
            "tcp".to_owned()
        ]
    );
    let ports = record.member("Ports").expect("it has some").compact();
    assert_eq!(
        ports,
        r#"[{"Type":"tcp","Port":30020,"ServicePort":10020,"IP":"10.30.0.4"}]"#
    );

    // Combined with a static file, in either order, and in all namespaces.
    let file = json!([{ "Service": { "Name": "db", "Ports": [{ "Type": "tcp", "Port": 5432 }] },
        "Check": { "Type": "AlwaysSuccessful" } }]);
    let file = lab.write("beside.json", &file.to_string());
    drop(agent);
    let agent = follower(&lab, 0, &api)
        .env("SIDECAR_DISCOVERY", "kubernetes_api,static")
        .env("STATIC_CONFIG_FILE", &file.display().to_string())
        .env("NAMESPACE", "")
        .start();
    eventually(
        "pods of both namespaces and the file's service are there",
        SOON,
        || {
            agent.expect_instances("chess", &[("node-a", Status::Alive); 2])?;
            agent.expect_instances("db", &[("node-a", Status::Alive)])
        },
    );
}

#[test]
fn a_pod_that_is_not_ready_or_ends_is_not_alive() {
    let lab = Lab::new(&["node-a", "consumer"]);
    let api = KubeApi::start(lab.host(1), 8080);
    api.node("node-a", &lab.host(0).ip.to_string());
    api.service("default", "web", SERVICE_PORT, NODE_PORT);
    let _port = open_node_port(lab.host(0));
    let mut pod = KubePod::new("web-1", "node-a", "web");
    pod.is_ready = false;
    api.pod(&pod);
    let agents = [
        follower(&lab, 0, &api).start(),
        AgentBuilder::new(&lab, 1).start(),
    ];
    let shown = |status: &[Status], route: &Route| {
        let wanted: Vec<_> = status.iter().map(|it| ("node-a", *it)).collect();
        eventually(&format!("it is {status:?} for both hosts"), SOON, || {
            agents.iter().try_for_each(|agent| {
                agent.expect_instances("web", &wanted)?;
                agent.host.expect_route(SERVICE_PORT, route)
            })
        });
    };
    let answer = Route::Answer("node-a".to_owned());
    shown(&[Status::Unhealthy], &Route::Closed);
    let check = local(&agents[0]).expect("it answers")["checks"][pod.uid()].clone();
    assert_eq!(check["last"]["output"], "ContainersNotReady", "{check}");
    pod.is_ready = true;
    api.pod(&pod);
    shown(&[Status::Alive], &answer);
    pod.is_terminating = true;
    api.pod(&pod);
    shown(&[Status::Tombstone], &Route::Closed);
    api.delete(&pod);
    let next = KubePod::new("web-2", "node-a", "web");
    api.pod(&next);
    shown(&[Status::Tombstone, Status::Alive], &answer);
}

#[test]
fn the_token_is_read_again_when_it_is_refused_and_port_443_speaks_tls() {
    let lab = Lab::new(&["node-a", "control"]);
    let directory = credentials(&lab);
    let api = KubeApi::start_with_tls(lab.host(1), 443, &directory);
    api.expect_token("lab-token-1");
    api.node("node-a", "10.30.0.4");
    api.pod(&KubePod::new("web-1", "node-a", "web"));

    let agent = follower(&lab, 0, &api).start();
    eventually("it says that there is no token", SOON, || {
        let source = expect_source(&agent, "unreachable")?;
        let trouble = source["trouble"].as_str().unwrap_or_default();
        if trouble.contains("no service account token") {
            Ok(())
        } else {
            Err(trouble.to_owned())
        }
    });
    fs::write(directory.join("token"), "lab-token-1\n").expect("the lab's directory is writable");
    eventually("it goes on when there is one", BACK, || {
        expect_source(&agent, "following")?;
        agent.expect_instances("web", &[("node-a", Status::Alive)])
    });

    // The kubelet has rotated the token, and the API server rejects the old one.
    fs::write(directory.join("token"), "lab-token-2").expect("the lab's directory is writable");
    api.expect_token("lab-token-2");
    api.cut(Cut::AtAnEnd);
    api.pod(&KubePod::new("web-2", "node-a", "web"));
    eventually("a pod appears to who has the next token", SOON, || {
        agent.expect_instances("web", &[("node-a", Status::Alive); 2])
    });
    expect_source(&agent, "following").expect("nobody need know");
    assert_eq!(
        agent.mentions("msg=\"cannot watch the Kubernetes API"),
        1,
        "of the missing token alone"
    );
    assert_eq!(agent.mentions("lab-token"), 0, "tokens are not logged");
}

#[test]
fn whatever_the_api_server_does_services_stay_and_what_was_missed_is_caught_up() {
    let lab = Lab::new(&["node-a", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    api.node("node-a", &lab.host(0).ip.to_string());
    api.service("default", "web", SERVICE_PORT, NODE_PORT);
    let _port = open_node_port(lab.host(0));
    api.pod(&KubePod::new("web-0", "node-a", "web"));
    let agent = follower(&lab, 0, &api)
        .env("SIDECAR_KUBERNETES_HOLD", "4s")
        .start();
    let answer = Route::Answer("node-a".to_owned());
    eventually("the service is open", SOON, || {
        agent.host.expect_route(SERVICE_PORT, &answer)
    });
    let mut pods = 1;
    let mut catches_up = |what: &str| {
        pods += 1;
        let back = Instant::now();
        api.pod(&KubePod::new(&format!("web-{pods}"), "node-a", "web"));
        eventually(&format!("a new pod appears after {what}"), BACK, || {
            let alive = vec![("node-a", Status::Alive); pods];
            agent.expect_instances("web", &alive)
        });
        agent
            .host
            .expect_route(SERVICE_PORT, &answer)
            .expect("the others were there all the time");
        println!("after {what}: {:?}", back.elapsed());
    };
    catches_up("the start");
    let lists = || {
        api.requests()
            .iter()
            .filter(|it| !it.contains("watch"))
            .count()
    };
    let before = lists();
    api.bookmark();
    api.cut(Cut::InTheMiddle);
    catches_up("a cut in the middle of an event");
    assert_eq!(lists(), before, "a watch is resumed where it was");

    api.forget();
    catches_up("the history was forgotten");
    assert!(lists() > before, "who has missed something lists again");
    for fault in [
        Fault::Answer("504-etcd"),
        Fault::Answer("429-throttled"),
        Fault::HangUp,
    ] {
        // One failure for each of the three kinds of objects.
        api.fail(3, fault);
        api.cut(Cut::AtAnEnd);
        catches_up(&format!("{fault:?}"));
    }

    // The API server is down for longer than the agent keeps its services.
    api.fail(10_000, Fault::Answer("503-aggregated"));
    api.cut(Cut::InTheMiddle);
    let source = eventually("it says that the API is away", BACK, || {
        expect_source(&agent, "unreachable")
    });
    assert_eq!(source["instances"], pods, "{source}");
    assert!(source["held_until"].is_string(), "{source}");
    throughout("its services stay", Duration::from_secs(1), || {
        agent.host.expect_route(SERVICE_PORT, &answer)
    });
    eventually("they are gone when their time is over", BACK, || {
        agent.host.expect_route(SERVICE_PORT, &Route::Closed)
    });
    api.fail_no_more();
    eventually("they are back with the API", BACK, || {
        expect_source(&agent, "following")?;
        agent.host.expect_route(SERVICE_PORT, &answer)
    });
}

#[test]
fn two_agents_announce_the_pods_of_all_nodes_as_one() {
    let lab = Lab::new(&["gate-1", "gate-2", "control"]);
    let api = KubeApi::start(lab.host(2), 8080);
    // Nodes without an agent.
    for (node, ip) in [("node-a", "10.30.0.4"), ("node-b", "10.30.0.5")] {
        api.node(node, ip);
    }
    api.service("default", "web", SERVICE_PORT, NODE_PORT);
    let mut pods: Vec<_> = ["node-a", "node-b"]
        .map(|node| KubePod::new(node, node, "web"))
        .into();
    pods.iter().for_each(|pod| api.pod(pod));
    let mut agents = [0, 1].map(|host| {
        let agent = follower(&lab, host, &api);
        agent.env("K8S_ANNOUNCE_ALL_NODES", "true").start()
    });
    let shown = |agents: &[Agent], statuses: [Status; 2]| {
        let wanted = [("node-a", statuses[0]), ("node-b", statuses[1])];
        eventually(&format!("pods are {statuses:?}"), SOON, || {
            agents
                .iter()
                .try_for_each(|agent| agent.expect_instances("web", &wanted))
        });
    };
    shown(&agents, [Status::Alive; 2]);
    // Both agents announce the pods, and neither logs a conflict. A pod that is ready is never held back.
    for is_ready in [false, true, false, true, false, true, false] {
        pods[0].is_ready = is_ready;
        api.pod(&pods[0]);
        let status = if is_ready {
            Status::Alive
        } else {
            Status::Unhealthy
        };
        shown(&agents, [status, Status::Alive]);
    }
    for agent in &agents {
        assert_eq!(agent.mentions("another"), 0, "{}", agent.log());
    }
    // One agent is enough.
    agents[0].kill();
    api.delete(&pods[1]);
    shown(&agents[1..], [Status::Unhealthy, Status::Tombstone]);
}

#[test]
fn doctor_says_what_would_be_announced_or_why_nothing() {
    let lab = Lab::new(&["node-a"]);
    let api = KubeApi::start(lab.host(0), 8080);
    api.node("node-a", "10.30.0.4");
    api.pod(&KubePod::new("web-1", "node-a", "web"));
    let program = sidecar().display().to_string();
    let server = format!("K8S_KUBE_API_IP={}", api.at.ip());
    let doctor_with = |variable: &str, node: &str| {
        let node = format!("SIDECAR_NODE_NAME={node}");
        let source = "SIDECAR_DISCOVERY=kubernetes_api";
        let command = [
            "env", "-i", source, &server, variable, &node, &program, "doctor",
        ];
        let output = lab.host(0).run(&command);
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let doctor = |node: &str| doctor_with("K8S_NAMESPACE=default", node);
    let said = doctor("node-a");
    assert!(said.contains("lists 1 pods to announce"), "{said}");
    assert!(
        said.contains("default/web-1: it is not reachable from outside"),
        "{said}"
    );
    let said = doctor("laptop");
    assert!(said.contains("the cluster has no node"), "{said}");
    // The agent is only allowed to read the namespace `default`.
    api.grant(&[&manifests("rbac.yaml")]);
    let said = doctor("node-a");
    assert!(said.contains("lists 1 pods to announce"), "{said}");
    for (namespace, manifest) in [
        ("shop", "rbac-namespace.yaml"),
        ("", "rbac-all-namespaces.yaml"),
    ] {
        let namespace = format!("K8S_NAMESPACE={namespace}");
        api.grant(&[&manifests("rbac.yaml")]);
        let said = doctor_with(&namespace, "node-a");
        assert!(said.contains("it answers 403: pods is forbidden"), "{said}");
        assert!(said.contains(manifest), "{said}");
        api.grant(&[&manifests("rbac.yaml"), &manifests(manifest)]);
        let said = doctor_with(&namespace, "node-a");
        assert!(said.contains("pods to announce"), "{said}");
    }
}

#[test]
fn only_the_latest_state_counts_after_an_expired_watch_and_a_restored_backup() {
    let lab = Lab::new(&["node-a", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    // It has just started, and has read neither the permissions nor the objects.
    api.fail(3, Fault::Answer("403-start"));
    api.fail(1, Fault::Answer("429-storage"));
    api.node("node-a", "10.30.0.4");
    let pods = [1, 2, 3, 4].map(|it| KubePod::new(&format!("web-{it}"), "node-a", "web"));
    pods[..2].iter().for_each(|it| api.pod(it));
    let agent = follower(&lab, 0, &api).env("KUBE_TIMEOUT", "30s").start();
    let shown = |what: &str, alive: usize, gone: usize| {
        eventually(what, SOON, || {
            expect_source(&agent, "following")?;
            let alive = vec![("node-a", Status::Alive); alive];
            let gone = vec![("node-a", Status::Tombstone); gone];
            agent.expect_instances("web", &[alive, gone].concat())
        });
    };
    shown("both pods are there", 2, 0);
    api.age();
    api.delete(&pods[1]);
    shown("one has ended", 1, 1);

    let before = api.requests().len();
    api.hold_lists(true);
    api.forget();
    eventually("the source lists again", SOON, || {
        expect_source(&agent, "listing")
    });
    api.pod(&pods[2]);
    api.hold_lists(false);
    shown("a new pod is there", 2, 1);
    let requests = &api.requests()[before..];
    let is_any = |it: &String| it.contains(r#"("resourceVersion", "0")"#);
    assert!(!requests.iter().any(is_any), "{requests:?}");

    let backup = api.back_up();
    api.pod(&pods[3]);
    shown("the last pod is there", 3, 1);
    api.restore(backup);
    shown("it is not in the backup", 2, 2);
    assert_eq!(agent.mentions("cannot watch"), 0, "{}", agent.log());
}

#[test]
fn pods_without_a_way_to_them_are_explained() {
    let lab = Lab::new(&["n1", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    for list in ["list-nodes", "list-services", "list-pods"] {
        api.load(list, "web");
    }
    let agent = follower(&lab, 0, &api).start();
    eventually("its pods are there", SOON, || {
        agent.expect_instances("web", &[("n1", Status::Alive), ("n1", Status::Unhealthy)])
    });
    let program = sidecar().display().to_string();
    let said = lab.host(0).run(&[&program, "explain", "web"]).stdout;
    let said = String::from_utf8_lossy(&said);
    for part in [
        "default/web-0: Service default/shop with the label ServiceName=web does not lead to it",
        "default/web-0: port 2905 of Service default/sig",
        "service port 9102 leads to 192.0.2.11:30521",
        "kubectl describe pod -n default web-1",
    ] {
        assert!(said.contains(part), "{part:?} is missing:\n{said}");
    }
    assert!(!said.contains("docker"), "{said}");
}

#[test]
fn hold_expires_for_an_agent_that_restarts_during_the_outage() {
    let lab = Lab::new(&["node-a", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    api.node("node-a", &lab.host(0).ip.to_string());
    api.service("default", "web", SERVICE_PORT, NODE_PORT);
    let _port = open_node_port(lab.host(0));
    api.pod(&KubePod::new("web-0", "node-a", "web"));
    let mut agent = follower(&lab, 0, &api)
        .env("SIDECAR_KUBERNETES_HOLD", "8s")
        .start();
    let peer = AgentBuilder::new(&lab, 1).start();
    let pod_is = |status| peer.expect_instances("web", &[("node-a", status)]);
    eventually("the peer has the pod", BACK, || pod_is(Status::Alive));
    api.fail(10_000, Fault::Answer("503-aggregated"));
    agent.restart();
    throughout("the pod is held", Duration::from_secs(2), || {
        pod_is(Status::Alive)
    });
    eventually("the hold expires", BACK, || pod_is(Status::Tombstone));
    api.fail_no_more();
    eventually("the pod returns", 2 * BACK, || pod_is(Status::Alive));
}
