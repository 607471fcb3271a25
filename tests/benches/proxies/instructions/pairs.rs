//! Two hosts, each with a backend and a single-threaded proxy under callgrind. The client runs on the sender.

use std::{fs, net::Ipv4Addr, path::Path, process::Stdio};

use blackbox::{Agent, AgentBuilder, Identity, Lab, PROXY_IP, haproxy_target, require};

use super::{callgrind::Callgrind, worker};
use crate::ways::{BACKEND_PORT, serves};

pub(super) const SENDER: usize = 0;
pub(super) const RECEIVER: usize = 1;

pub(super) const TCP: Route = Route::new("tcp", 9001, SENDER);
pub(super) const HTTP: Route = Route::new("http", 9002, SENDER);
pub(super) const TUNNEL_TCP: Route = Route::new("tcp", 9003, RECEIVER);
pub(super) const TUNNEL_HTTP: Route = Route::new("http", 9004, RECEIVER);
const ROUTES: &[Route] = &[TCP, HTTP, TUNNEL_TCP, TUNNEL_HTTP];

const GOSSIP_KEY: &str = "dHVubmVsIHR1bm5lbCB0dQ==";
/// Like a tunnel: TLS 1.3 with AES-128-GCM, and both sides authenticate.
const HAPROXY_TLS: &str = "ssl crt server.pem ca-file ca.crt verify required \
                           ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256";

/// A port of the sender's proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    mode: &'static str,
    pub(super) port: u16,
    backend_host: usize,
}

impl Route {
    const fn new(mode: &'static str, port: u16, backend_host: usize) -> Self {
        Self {
            mode,
            port,
            backend_host,
        }
    }
}

#[derive(Debug)]
pub(super) struct Pair {
    pub(super) listen_ip: Ipv4Addr,
    pub(super) routes: &'static [Route],
    proxies: [Callgrind; 2],
    is_haproxy_with_tls: bool,
}

impl Pair {
    pub(super) fn handshakes_per_client(&self, route: Route) -> bool {
        self.is_haproxy_with_tls && route == TUNNEL_TCP
    }

    /// The proxies that a request passes.
    pub(super) fn proxies_of(&self, route: Route) -> &[Callgrind] {
        &self.proxies[..=route.backend_host]
    }
}

/// The receiver is private, so its backend is reached through tunnels.
pub(super) fn sidecars(lab: &Lab, program: &Path) -> Pair {
    let mut agents = [SENDER, RECEIVER].map(|host| {
        let local = ROUTES.iter().filter(|route| route.backend_host == host);
        let targets = local.map(|Route { mode, port, .. }| {
            haproxy_target(&format!("{mode}-{port}"), mode, BACKEND_PORT, *port)
        });
        AgentBuilder::new(lab, host)
            .program(program)
            .env("SIDECAR_GOSSIP_KEY", GOSSIP_KEY)
            .env("SIDECAR_PRIVATE", &(host == RECEIVER).to_string())
            .env("SIDECAR_PROXY", "builtin")
            .env("SIDECAR_PROXY_THREADS", "1")
            .services(&Vec::from_iter(targets))
            .start()
    });
    await_responses(lab, PROXY_IP, ROUTES);
    agents.iter_mut().for_each(Agent::kill);
    let proxies = [SENDER, RECEIVER].map(|host| worker::take_over(lab, host, program));
    worker::accept_tunnels(lab.host(RECEIVER));
    await_responses(lab, PROXY_IP, ROUTES);
    Pair {
        listen_ip: PROXY_IP,
        routes: ROUTES,
        proxies,
        is_haproxy_with_tls: false,
    }
}

/// In mode `tcp`, each client gets a new connection between the HAProxies. In mode `http` they pool HTTP/1.1 connections.
pub(super) fn haproxies(lab: &Lab, has_tls: bool) -> Pair {
    let (listen_ip, receiver) = (Ipv4Addr::LOCALHOST, lab.host(RECEIVER).ip);
    Identity::generate(lab.dir(), &receiver.to_string());
    let (tls, routes): (_, &[Route]) = if has_tls {
        let read = |name: &str| fs::read_to_string(lab.dir().join(name)).unwrap();
        lab.write("server.pem", &(read("server.crt") + &read("server.key")));
        (HAPROXY_TLS, &[TUNNEL_TCP, TUNNEL_HTTP])
    } else {
        ("", ROUTES)
    };
    let proxies = [SENDER, RECEIVER].map(|host| {
        // The unused HTTP client would load all certificates of the system, which is slow under callgrind.
        let mut config = "global\n  nbthread 1\n  maxconn 400\n  httpclient.ssl.ca-file ca.crt\n\
                          defaults\n  timeout connect 1m\n  timeout client 5m\n  timeout server 5m\n  \
                          http-reuse always\n  default-server pool-purge-delay 10m\n"
            .to_owned();
        for Route { mode, port, backend_host } in routes {
            let front = format!("{listen_ip}:{port}");
            let between = format!("{receiver}:{port} {tls}");
            let backend = format!("{}:{BACKEND_PORT}", lab.host(host).ip);
            let (bind, server) = match (host, *backend_host) {
                (SENDER, SENDER) => (front, backend),
                (SENDER, RECEIVER) => (front, between),
                (RECEIVER, RECEIVER) => (between, backend),
                _ => continue,
            };
            config += &format!("listen {port}\n  mode {mode}\n  bind {bind}\n  server next {server}\n");
        }
        let file = lab.write(&format!("haproxy-{host}.cfg"), &config);
        let args = ["-db", "-f", file.to_str().unwrap()];
        Callgrind::start(lab, host, &require("haproxy"), &args, Stdio::null())
    });
    await_responses(lab, listen_ip, routes);
    Pair {
        listen_ip,
        routes,
        proxies,
        is_haproxy_with_tls: has_tls,
    }
}

fn await_responses(lab: &Lab, listen_ip: Ipv4Addr, routes: &[Route]) {
    for route in routes {
        serves(lab.host(SENDER), (listen_ip, route.port).into());
    }
}
