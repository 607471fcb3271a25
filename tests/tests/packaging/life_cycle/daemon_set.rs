//! The container of `docs/kubernetes/daemonset.yaml`, run by Docker in place of a kubelet, with a scripted API server.

use std::{cell::RefCell, collections::BTreeMap, fs, path::Path};

use blackbox::{DockerDaemon, Host, KubeApi, KubePod, Lab, manifest, project_root, sidecar};
use serde_json::Value;

use super::{
    Clients::Interrupted,
    Cluster, DELETE_TABLES, HOSTS, Restart,
    instances::{Instances, Service},
};
use crate::fixtures::check::wait;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Pods on the subject. A Service's node port is the published port of its newest pod.
struct Pods<'a> {
    api: &'a KubeApi,
    node: &'a Host,
    daemon: &'a DockerDaemon,
    pods: RefCell<BTreeMap<String, KubePod>>,
}

impl Pods<'_> {
    fn change(&self, name: &str, change: impl FnOnce(&mut KubePod)) {
        let mut pods = self.pods.borrow_mut();
        let pod = pods.get_mut(name).expect("the pod exists");
        change(pod);
        self.api.pod(pod);
    }
}

impl Instances for Pods<'_> {
    fn start(&self, name: &str, service: Service) {
        Instances::start(self.daemon, name, service);
        let node_port = self.daemon.published_port(name);
        wait("the pod is ready", || {
            let response = self.node.get((self.node.ip, node_port).into(), "/health");
            response.map_err(|error| error.to_string())
        });
        self.api
            .service("default", service.name, service.port, node_port);
        let pod = KubePod::new(name, "subject", service.name).label("ProxyMode", service.mode);
        self.api.pod(&pod);
        self.pods.borrow_mut().insert(name.to_owned(), pod);
    }

    fn set_healthy(&self, name: &str, is_healthy: bool) {
        self.change(name, |pod| pod.is_ready = is_healthy);
    }

    fn stop(&self, name: &str) {
        self.change(name, |pod| pod.is_terminating = true);
    }

    fn remove(&self, name: &str) {
        self.api.delete(&self.pods.borrow()[name]);
        self.daemon.remove(name);
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().expect("it is a list").iter()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("it is a string")
}

/// The options of `docker run` for the DaemonSet's pod. Its host paths are below `root`.
fn pod_options(cluster: &Cluster<'_>, root: &Path) -> Vec<String> {
    let daemon_set = manifest(&project_root().join("docs/kubernetes/daemonset.yaml")).remove(0);
    let pod = &daemon_set["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    assert_eq!(pod["hostNetwork"], true);
    let memory = text(&container["resources"]["limits"]["memory"]);
    let mut options = vec!["--network=host".to_owned(), format!("--memory={memory}B")];
    for change in ["drop", "add"] {
        let names = items(&container["securityContext"]["capabilities"][change]);
        options.extend(names.map(|name| format!("--cap-{change}={}", text(name))));
    }
    for variable in items(&container["env"]) {
        let source = &variable["valueFrom"];
        let value = match source["fieldRef"]["fieldPath"].as_str() {
            Some("spec.nodeName") => cluster.site.host.name.clone(),
            Some("status.hostIP") => cluster.site.host.ip.to_string(),
            _ if source["secretKeyRef"]["key"] == "SIDECAR_JOIN" => cluster.join.clone(),
            _ => text(&variable["value"]).to_owned(),
        };
        options.push(format!("--env={}={value}", text(&variable["name"])));
    }
    for mount in items(&container["volumeMounts"]) {
        let volume = items(&pod["volumes"]).find(|volume| volume["name"] == mount["name"]);
        let source = text(&volume.expect("it is declared")["hostPath"]["path"]);
        let target = text(&mount["mountPath"]);
        options.push(format!("--volume={}{source}:{target}", root.display()));
    }
    options
}

#[test]
fn agent_on_every_node() {
    let lab = Lab::new(&HOSTS);
    // Docker 20.10 does not know the capability `BPF`.
    let cluster = Cluster::start(&lab, "http", |host| {
        DockerDaemon::start_newest(&lab, host, "")
    });
    let (host, daemon) = (cluster.site.host, &cluster.site.daemon);
    cluster.site.build(&lab);

    let account = lab.dir().join("serviceaccount");
    fs::create_dir(&account).unwrap();
    fs::write(account.join("token"), "lab-token").unwrap();
    let api = KubeApi::start_with_tls(lab.host(1), 7445, &account);
    api.expect_token("lab-token");
    api.grant(&[&project_root().join("docs/kubernetes/rbac.yaml")]);
    api.node(&host.name, &host.ip.to_string());

    let start = format!(
        "run -d --name sidecar {} --volume={}:{SERVICE_ACCOUNT}:ro --env=KUBERNETES_SERVICE_HOST={} \
         --env=KUBERNETES_SERVICE_PORT={} sidecar",
        pod_options(&cluster, &lab.dir().join("node")).join(" "),
        account.display(),
        api.at.ip(),
        api.at.port(),
    );
    let delete = || {
        daemon.cli("stop sidecar");
        daemon.cli("rm sidecar");
    };
    daemon.cli(&start);
    let restarts = [
        Restart("replace the pod", Interrupted, &|| {
            delete();
            daemon.cli(&start);
        }),
        Restart("kill the proxy", Interrupted, &|| {
            cluster.kill("proxy-worker");
        }),
    ];
    let pods = Pods {
        api: &api,
        node: host,
        daemon,
        pods: RefCell::default(),
    };
    cluster.live(&pods, &restarts, || {
        delete();
        host.output(&["sh", "-ec", DELETE_TABLES]);
        let program = sidecar().display().to_string();
        let forget = [&program, "members", "--forget", "subject"];
        wait("the node is forgotten", || {
            cluster.peer.host.try_output(&forget)
        });
    });
}
