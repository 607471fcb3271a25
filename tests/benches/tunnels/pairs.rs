//! Pairs of proxies: one on the client's host, one on the backend's.
//!
//! Each function adds its data paths to a list and returns its processes. It starts none if no path is selected.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroUsize,
};

use blackbox::{Agent, AgentBuilder, GOSSIP_PORT, Lab, PROXY_IP, Process, sidecar, usage};
use serde_json::{Value, json};

use crate::{
    envoy, relay,
    ways::{self, Way},
};

pub(crate) const SENDER: usize = 0;
pub(crate) const RECEIVER: usize = 1;

/// Whether a variable is unset, or one of its comma-separated texts is part of the name.
pub(crate) fn is_selected(variable: &str, name: &str) -> bool {
    let parts = std::env::var(variable).unwrap_or_default();
    parts.split(',').any(|part| name.contains(part))
}

/// Pins a process to the core of its host.
pub(crate) fn pin(pid: u32, host: usize) {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    usage::pin(pid, host % cores);
}

/// Two agents. The receiver is private, so its instances are reached through tunnels. The sender announces the backend,
/// too, and connects to its own instances without encryption.
pub(crate) fn sidecars(lab: &Lab, ways: &mut Vec<Way>) -> Option<[Agent; 2]> {
    let services = selected([
        ("plain tcp", 9001, (SENDER, "tcp")),
        ("plain http", 9002, (SENDER, "http")),
        ("tunnel tcp", 9003, (RECEIVER, "tcp")),
        ("tunnel http", 9004, (RECEIVER, "http")),
    ])?;
    let (sender, receiver) = (lab.host(SENDER), lab.host(RECEIVER));
    let key = sender.output(&[&sidecar().display().to_string(), "keygen"]);
    let agents = [SENDER, RECEIVER].map(|host| {
        let own = services.iter().filter(|(_, _, (owner, _))| *owner == host);
        let targets = own.map(|(name, port, (_, mode))| {
            let mut target = ways::target(&name.replace(' ', "-"), mode, *port);
            target["Service"]["Ports"][0]["IP"] = json!(receiver.ip);
            target
        });
        AgentBuilder::new(lab, host)
            .env("SIDECAR_GOSSIP_KEY", key.trim())
            .env("SIDECAR_PRIVATE", &(host == RECEIVER).to_string())
            .env("SIDECAR_PROXY", "builtin")
            .env("SIDECAR_PROXY_THREADS", "1")
            .services(&targets.collect::<Vec<_>>())
            .start()
    });
    for (name, port, (owner, _)) in services {
        let at = (PROXY_IP, port).into();
        ways::serves(sender, at);
        let mut proxies = Vec::new();
        for (host, agent) in agents[..=owner].iter().enumerate() {
            // The agent counts, too: it accepts the connections of tunnels.
            for pid in [agent.pid(), ways::worker(lab.host(host))] {
                pin(pid, host);
                proxies.push(pid);
            }
        }
        if owner == RECEIVER {
            let tunnels = format!("{}:{GOSSIP_PORT}", receiver.ip);
            let sockets = sender.output(&["ss", "-Htnp", "dst", &tunnels]);
            let worker = format!("pid={},", ways::worker(sender));
            assert!(sockets.contains(&worker), "{name} has no tunnel: {sockets}");
        }
        ways.push(Way {
            name,
            host: SENDER,
            at,
            proxies,
        });
    }
    Some(agents)
}

pub(crate) fn haproxies(lab: &Lab, ways: &mut Vec<Way>) -> Option<[Process; 2]> {
    // Modes of sender and receiver, and the protocol between them.
    let pairs = selected([
        ("haproxy tcp", 9011, (["tcp", "tcp"], "")),
        ("haproxy http", 9012, (["http", "http"], "alpn http/1.1")),
        ("haproxy http-tcp", 9013, (["http", "tcp"], "")),
        ("haproxy h2", 9014, (["http", "http"], "alpn h2")),
    ])?;
    let read = |name: &str| fs::read_to_string(lab.dir().join(name)).unwrap();
    lab.write("server.pem", &(read("server.crt") + &read("server.key")));
    let tls = "ssl crt server.pem ca-file ca.crt verify required \
               ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256";
    let backend = ways::direct(lab, RECEIVER).at;
    let processes = [SENDER, RECEIVER].map(|host| {
        let mut config = "global\n  nbthread 1\n  maxconn 2000\n\
                        defaults\n  timeout connect 5s\n  timeout client 5m\n  timeout server 5m\n  \
                        default-server pool-low-conn 128 pool-purge-delay 10m\n"
            .to_owned();
        for (_, port, (modes, protocol)) in &pairs {
            let mode = modes[host];
            let between = format!("{} {tls} {protocol}", between(lab, *port));
            let (bind, server) = match host {
                SENDER => (entrance(*port).to_string(), between),
                _ => (between, backend.to_string()),
            };
            config +=
                &format!("listen {port}\n  mode {mode}\n  bind {bind}\n  server next {server}\n");
            if mode == "http" {
                config += "  http-reuse always\n";
            }
        }
        let file = lab.write(&format!("haproxy-{host}.cfg"), &config);
        let file = file.display().to_string();
        lab.program(host, "haproxy", &["haproxy", "-db", "-f", &file])
    });
    for (name, port, _) in pairs {
        ways.push(started(lab, name, port, &processes));
    }
    Some(processes)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Http1,
    Http2,
}

pub(crate) fn envoys(lab: &Lab, ways: &mut Vec<Way>) -> Option<[Process; 2]> {
    let pairs = selected([
        ("envoy tcp", 9021, Protocol::Tcp),
        ("envoy http", 9022, Protocol::Http1),
        ("envoy h2", 9023, Protocol::Http2),
    ])
    .filter(|_| envoy::is_installed())?;
    let processes = [SENDER, RECEIVER].map(|host| {
        let (mut listeners, mut clusters) = (Vec::new(), Vec::new());
        for &(_, port, protocol) in &pairs {
            let name = port.to_string();
            let filter = envoy_filter(&name, protocol);
            let (mut listener, mut cluster);
            if host == SENDER {
                listener = envoy::listener(entrance(port), filter);
                cluster = envoy::cluster(&name, between(lab, port));
                cluster["transport_socket"] = envoy_tls("UpstreamTlsContext");
                if protocol == Protocol::Http2 {
                    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
                    cluster["typed_extension_protocol_options"][options] = json!({
                        "@type": format!("type.googleapis.com/{options}"),
                        "explicit_http_config": { "http2_protocol_options": {} },
                    });
                }
            } else {
                let mut tls = envoy_tls("DownstreamTlsContext");
                tls["typed_config"]["require_client_certificate"] = true.into();
                listener = envoy::listener(between(lab, port), filter);
                listener["filter_chains"][0]["transport_socket"] = tls;
                cluster = envoy::cluster(&name, ways::direct(lab, RECEIVER).at);
            }
            listeners.push(listener);
            clusters.push(cluster);
        }
        envoy::start(lab, host, &listeners, &clusters)
    });
    for (name, port, _) in pairs {
        ways.push(started(lab, name, port, &processes));
    }
    Some(processes)
}

fn envoy_filter(cluster: &str, protocol: Protocol) -> Value {
    if protocol == Protocol::Tcp {
        return json!({
            "name": "envoy.filters.network.tcp_proxy",
            "typed_config": {
                "@type": envoy::extension("filters.network.tcp_proxy.v3.TcpProxy"),
                "stat_prefix": cluster,
                "cluster": cluster,
            },
        });
    }
    // Envoy's guide to benchmarks recommends these two settings.
    let mut filter = envoy::http(cluster);
    filter["typed_config"]["generate_request_id"] = false.into();
    filter["typed_config"]["http_filters"][0]["typed_config"]["dynamic_stats"] = false.into();
    filter
}

/// Envoy has no setting for the cipher suites of TLS 1.3. It prefers AES-128-GCM on processors with AES instructions.
fn envoy_tls(context: &str) -> Value {
    json!({
        "name": "envoy.transport_sockets.tls",
        "typed_config": {
            "@type": envoy::extension(&format!("transport_sockets.tls.v3.{context}")),
            "common_tls_context": {
                "tls_params": {
                    "tls_minimum_protocol_version": "TLSv1_3",
                    "tls_maximum_protocol_version": "TLSv1_3",
                },
                "tls_certificates": [{
                    "certificate_chain": { "filename": "server.crt" },
                    "private_key": { "filename": "server.key" },
                }],
                "validation_context": { "trusted_ca": { "filename": "ca.crt" } },
            },
        },
    })
}

pub(crate) fn relays(lab: &Lab, ways: &mut Vec<Way>) -> Option<Vec<Process>> {
    let pairs = selected([("relay pool", 9031, "pool"), ("relay h2", 9032, "h2")])?;
    let program = std::env::current_exe().unwrap().display().to_string();
    let mut all = Vec::new();
    for (name, port, carrier) in pairs {
        let between = between(lab, port);
        let processes = [
            (SENDER, "send", entrance(port), between),
            (RECEIVER, "receive", between, ways::direct(lab, RECEIVER).at),
        ]
        .map(|(host, role, from, to)| {
            let (from, to) = (from.to_string(), to.to_string());
            lab.program(
                host,
                "relay",
                &[&program, relay::COMMAND, carrier, role, &from, &to],
            )
        });
        ways.push(started(lab, name, port, &processes));
        all.extend(processes);
    }
    Some(all)
}

/// Keeps the selected ones of these ways, each with its port and its settings. Returns `None` if none is left.
fn selected<T, const N: usize>(
    ways: [(&'static str, u16, T); N],
) -> Option<Vec<(&'static str, u16, T)>> {
    let mut ways = Vec::from(ways);
    ways.retain(|(name, ..)| is_selected("TUNNELS_WAYS", name));
    (!ways.is_empty()).then_some(ways)
}

/// Address of the first proxy of a pair.
fn entrance(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Address of the second proxy of a pair.
fn between(lab: &Lab, port: u16) -> SocketAddr {
    (lab.host(RECEIVER).ip, port).into()
}

fn started(lab: &Lab, name: &'static str, port: u16, processes: &[Process; 2]) -> Way {
    let at = entrance(port);
    ways::serves(lab.host(SENDER), at);
    for host in [SENDER, RECEIVER] {
        pin(processes[host].pid(), host);
    }
    let proxies = processes.iter().map(Process::pid).collect();
    Way {
        name,
        host: SENDER,
        at,
        proxies,
    }
}
