//! The proxies, each with a service for every situation.

use std::{any::Any, net::SocketAddr};

use blackbox::{AgentBuilder, Lab, PROXY_IP, Status, WAIT_TIMEOUT, eventually, haproxy_target};
use serde_json::json;

use crate::{
    envoy,
    situations::{CLIENT, SERVER, services},
};

/// Starts a proxy on the client's host. It runs until the result is dropped.
pub(crate) type Start = fn(&Lab) -> Box<dyn Any>;

pub(crate) fn installed() -> Vec<(&'static str, Start)> {
    let mut proxies: Vec<(_, Start)> = vec![
        ("builtin", builtin),
        ("round robin", |lab| haproxy(lab, false)),
        ("haproxy", |lab| haproxy(lab, true)),
    ];
    if envoy::is_installed() {
        proxies.push(("envoy", tuned_envoy));
    }
    proxies
}

fn builtin(lab: &Lab) -> Box<dyn Any> {
    let mut targets = Vec::new();
    for service in services(lab) {
        for at in &service.instances {
            let mut target = haproxy_target(&service.name, service.mode, at.port(), service.port);
            target["Check"] = json!({ "Type": "HttpGet", "Args": format!("http://{at}/health") });
            targets.push(target);
        }
    }
    let server = AgentBuilder::new(lab, SERVER).services(&targets);
    let server = server.env("SIDECAR_PROXY", "none").start();
    let client = AgentBuilder::new(lab, CLIENT).env("SIDECAR_PROXY_THREADS", "1");
    let client = client.start();
    for service in services(lab) {
        let alive = vec![(server.host.name.as_str(), Status::Alive); service.instances.len()];
        eventually("all instances are alive", WAIT_TIMEOUT, || {
            client.expect_instances(&service.name, &alive)
        });
    }
    Box::new([server, client])
}

fn haproxy(lab: &Lab, is_tuned: bool) -> Box<dyn Any> {
    let mut config =
        "global\n  nbthread 1\ndefaults\n  timeout connect 1s\n  timeout client 1m\n  \
                      timeout server 1m\n  option httpchk GET /health\n"
            .to_owned();
    for service in services(lab) {
        let (name, mode, port) = (service.name, service.mode, service.port);
        let (balance, observe) = if is_tuned {
            let layer = if mode == "tcp" { 4 } else { 7 };
            let observe = format!("observe layer{layer} error-limit 5 on-error mark-down");
            ("leastconn", observe)
        } else {
            ("roundrobin", String::new())
        };
        config += &format!(
            "listen {name}\n  bind {PROXY_IP}:{port}\n  mode {mode}\n  balance {balance}\n"
        );
        for at in service.instances {
            config += &format!("  server {} {at} check inter 3s {observe}\n", at.port());
        }
    }
    let file = lab.write("haproxy.cfg", &config).display().to_string();
    add_proxy_address(lab);
    Box::new(lab.spawn(CLIENT, "haproxy", &["haproxy", "-db", "-f", &file]))
}

fn tuned_envoy(lab: &Lab) -> Box<dyn Any> {
    let (mut listeners, mut clusters) = (Vec::new(), Vec::new());
    for service in services(lab) {
        let name = &service.name;
        let filter = match service.mode {
            "tcp" => json!({
                "name": "envoy.filters.network.tcp_proxy",
                "typed_config": {
                    "@type": envoy::extension("filters.network.tcp_proxy.v3.TcpProxy"),
                    "stat_prefix": name,
                    "cluster": name,
                },
            }),
            _ => envoy::http(name),
        };
        let at = SocketAddr::from((PROXY_IP, service.port));
        listeners.push(envoy::listener(at, filter));
        let mut cluster = envoy::cluster(name, &service.instances);
        cluster["lb_policy"] = "LEAST_REQUEST".into();
        cluster["outlier_detection"] = json!({ "max_ejection_percent": 50 });
        clusters.push(cluster);
    }
    add_proxy_address(lab);
    Box::new(envoy::start(lab, CLIENT, &listeners, &clusters))
}

/// Does for a peer what the agent does for its proxy, so that all have the same address.
fn add_proxy_address(lab: &Lab) {
    let address = format!("{PROXY_IP}/32");
    lab.host(CLIENT)
        .output(&["ip", "address", "add", &address, "dev", "lo"]);
}
