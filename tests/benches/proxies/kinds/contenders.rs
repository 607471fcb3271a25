//! Starts each proxy on a host of its own, in front of the instances on the first host.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use blackbox::{Agent, AgentBuilder, Identity, Lab, PROXY_IP, Process, haproxy_target};
use serde_json::{Value, json};

use super::rows::{Service, Setup};
use crate::{envoy, ways};

pub(super) const SERVER: usize = 0;
const KEY: &str = "dHVubmVsIHR1bm5lbCB0dQ==";
/// Where Debian's package `libnginx-mod-stream` has its module.
const NGINX_STREAM: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

/// A proxy with its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Program {
    Builtin,
    Haproxy(String, Tuning),
    Nginx,
    Envoy,
}

/// No single configuration of HAProxy is the best for all rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tuning {
    Default,
    /// With large buffers, and `splice`.
    Bulk,
    /// Requests cross the tunnel as streams of HTTP/2.
    Multiplexed,
}

/// A running proxy, or pair of proxies.
#[derive(Debug)]
pub(super) struct Contender {
    pub(super) name: String,
    pub(super) host: usize,
    pub(super) entrance: Ipv4Addr,
    /// The process on the client's host, and in a tunnel the one on the server's.
    pub(super) pids: Vec<u32>,
    pub(super) services: Vec<Service>,
    _agents: Vec<Agent>,
    _processes: Vec<Process>,
}

impl Program {
    /// Returns the programs that compete with this setup, the built-in proxy first.
    pub(super) fn all(setup: Setup, haproxies: &[String], has_envoy: bool) -> Vec<Self> {
        let (tunings, others): (&[Tuning], &[Self]) = match setup {
            Setup::Plain => (
                &[Tuning::Default, Tuning::Bulk],
                &[Self::Nginx, Self::Envoy],
            ),
            Setup::Logged => (&[Tuning::Default], &[Self::Nginx]),
            Setup::Tunnel => (&[Tuning::Default, Tuning::Bulk, Tuning::Multiplexed], &[]),
            Setup::Threads => (&[Tuning::Default], &[]),
        };
        let mut all = vec![Self::Builtin];
        for program in haproxies {
            all.extend(
                tunings
                    .iter()
                    .map(|tuning| Self::Haproxy(program.clone(), *tuning)),
            );
        }
        all.extend(
            others
                .iter()
                .filter(|other| has_envoy || **other != Self::Envoy)
                .cloned(),
        );
        all
    }

    pub(super) fn start(
        &self,
        lab: &Lab,
        host: usize,
        setup: Setup,
        services: &[Service],
    ) -> Contender {
        let mut services = services.to_vec();
        services.retain(|service| {
            *service != Service::Udp || matches!(self, Self::Builtin | Self::Nginx)
        });
        let place = Place {
            lab,
            host,
            setup,
            services: &services,
            server: lab.host(SERVER).ip,
        };
        let (name, agents, processes) = match self {
            Self::Builtin => ("built-in".to_owned(), place.agents(), Vec::new()),
            Self::Haproxy(program, tuning) => {
                let version = lab.host(host).output(&[program, "-v"]);
                let version = version.split([' ', '-']).nth(2).unwrap();
                (
                    format!("HAProxy {version}, {tuning:?}"),
                    Vec::new(),
                    place.haproxies(program, *tuning),
                )
            }
            Self::Nginx => ("nginx".to_owned(), Vec::new(), vec![place.nginx()]),
            Self::Envoy => ("Envoy".to_owned(), Vec::new(), vec![place.envoy()]),
        };
        let entrance = if agents.is_empty() {
            Ipv4Addr::LOCALHOST
        } else {
            PROXY_IP
        };
        let probed = services.iter().find(|service| **service != Service::Udp);
        if let Some(service) = probed {
            let at = SocketAddr::from((entrance, *service as u16));
            blackbox::eventually(&format!("{name} listens"), blackbox::WAIT_TIMEOUT, || {
                lab.host(host)
                    .connect(at)
                    .map_err(|error| error.to_string())
            });
        }
        let counted = if setup == Setup::Tunnel { 2 } else { 1 };
        let workers = agents
            .iter()
            .take(counted)
            .map(|agent| ways::worker(&agent.host));
        Contender {
            name,
            host,
            entrance,
            pids: workers.chain(processes.iter().map(Process::pid)).collect(),
            services,
            _agents: agents,
            _processes: processes,
        }
    }
}

/// Where and how one contender runs.
struct Place<'a> {
    lab: &'a Lab,
    host: usize,
    setup: Setup,
    services: &'a [Service],
    server: Ipv4Addr,
}

impl Place<'_> {
    fn file(&self, name: &str) -> PathBuf {
        self.lab.dir().join(format!("{}-{name}", self.host))
    }

    /// Starts the agents of the client's host and of the server's.
    fn agents(&self) -> Vec<Agent> {
        let instances = self.services.iter().flat_map(|service| {
            let mode = if matches!(service, Service::Tcp | Service::Udp) {
                "tcp"
            } else {
                "http"
            };
            service.instance_ports().map(move |port| {
                let mut target =
                    haproxy_target(&format!("{service:?}"), mode, port, *service as u16);
                if *service == Service::Udp {
                    target["Service"]["Ports"][0]["Type"] = "udp".into();
                }
                target
            })
        });
        let builder = |host| {
            AgentBuilder::new(self.lab, host)
                .env("SIDECAR_SEEDS", &self.server.to_string())
                .env("SIDECAR_GOSSIP_KEY", KEY)
                .env("SIDECAR_PROXY", "builtin")
                .env(
                    "SIDECAR_PROXY_THREADS",
                    if self.setup == Setup::Threads {
                        "0"
                    } else {
                        "1"
                    },
                )
        };
        let far = builder(SERVER)
            .env(
                "SIDECAR_PRIVATE",
                &(self.setup == Setup::Tunnel).to_string(),
            )
            .services(&Vec::from_iter(instances))
            .start();
        let mut near = builder(self.host).services(&[]);
        if self.setup == Setup::Logged {
            near = near.env(
                "SIDECAR_PROXY_ACCESS_LOG",
                self.file("access").to_str().unwrap(),
            );
        }
        let near = near.start();
        blackbox::eventually("all instances are routed", blackbox::WAIT_TIMEOUT, || {
            let response = near
                .api("/api/v2/proxy")
                .map_err(|error| error.to_string())?;
            let instances = self
                .services
                .iter()
                .map(|service| service.instance_ports().len());
            (response.body.matches("\"in_flight\"").count() == instances.sum::<usize>())
                .then_some(())
                .ok_or(response.body)
        });
        vec![near, far]
    }

    fn haproxies(&self, program: &str, tuning: Tuning) -> Vec<Process> {
        let threads = if self.setup == Setup::Threads {
            ""
        } else {
            "nbthread 1"
        };
        let (global, defaults) = match (tuning, self.setup) {
            (Tuning::Bulk, _) => (
                "tune.bufsize 262144\n tune.pipesize 1048576",
                "option splice-request\n option splice-response",
            ),
            (_, Setup::Logged) => ("", "log stdout format raw local0\n option httplog"),
            _ => ("", ""),
        };
        let mut near = format!(
            "global\n maxconn 4000\n uid 0\n {threads}\n {global}\n\
             defaults\n balance roundrobin\n timeout connect 1m\n timeout client 10m\n timeout server 10m\n {defaults}\n"
        );
        let mut far = near.clone();
        let (server, http) = (self.server, "mode http\n http-reuse always");
        let directory = self.lab.dir().display();
        let tls = format!(
            "ssl crt {directory}/server.pem ca-file {directory}/ca.crt verify required ciphersuites TLS_AES_128_GCM_SHA256"
        );
        let mut far_port = 20_000 + 1000 * self.host;
        for service in self.services {
            near += &format!("listen {service:?}\n bind 127.0.0.1:{}\n", *service as u16);
            if *service != Service::Tcp {
                near += &format!(" {http}\n option forwardfor\n");
            }
            let protocol = if *service == Service::H2 {
                "proto h2"
            } else {
                ""
            };
            let (alpn, far_mode) = match (tuning, service) {
                (Tuning::Multiplexed, Service::Http) => ("alpn h2", http),
                (_, Service::Http) => ("alpn http/1.1", ""),
                _ => ("", ""),
            };
            for port in service.instance_ports() {
                far_port += 1;
                let between = format!("{server}:{far_port} {tls} {alpn}");
                far += &format!(
                    "listen p{far_port}\n bind {between}\n {far_mode}\n server one {server}:{port}\n"
                );
                near += &match self.setup {
                    Setup::Tunnel => format!(" server p{port} {between} {protocol}\n"),
                    _ => format!(" server p{port} {server}:{port} {protocol}\n"),
                };
            }
        }
        let mut sides = vec![(self.host, near)];
        sides.extend((self.setup == Setup::Tunnel).then_some((SERVER, far)));
        let start = |(host, config): (usize, String)| {
            let name = format!("haproxy-{}-{host}", self.host);
            let file = self.lab.write(&format!("{name}.cfg"), &config);
            self.lab
                .spawn(host, &name, &[program, "-db", "-f", file.to_str().unwrap()])
        };
        sides.into_iter().map(start).collect()
    }

    fn nginx(&self) -> Process {
        let (mut http, mut stream) = (String::new(), String::new());
        for service in self.services {
            let (name, at) = (
                format!("{service:?}"),
                format!("127.0.0.1:{}", *service as u16),
            );
            let servers = service
                .instance_ports()
                .map(|port| format!("server {}:{port}; ", self.server));
            let servers = String::from_iter(servers);
            let pass = format!("proxy_pass http://{name};");
            let (version, locations) = match service {
                Service::Tcp | Service::Udp => {
                    let kind = if *service == Service::Udp {
                        "udp"
                    } else {
                        "backlog=4096"
                    };
                    stream += &format!(
                        "upstream {name} {{ {servers} }} server {{ listen {at} {kind}; proxy_pass {name}; proxy_timeout 5s; }}\n"
                    );
                    continue;
                }
                Service::H2 => ("http2", format!("location / {{ grpc_pass {name}; }}")),
                Service::Bridged => ("http2", format!("location / {{ {pass} }}")),
                Service::Http | Service::ManyInstances => (
                    "",
                    format!(
                        "location / {{ {pass} }} location /socket {{ {pass} \
                     proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade; }}"
                    ),
                ),
            };
            http += &format!(
                "upstream {name} {{ {servers} keepalive 256; keepalive_requests 1000000000; }}\n\
                 server {{ listen {at} {version} backlog=4096; {locations} }}\n"
            );
        }
        let log = match self.setup {
            Setup::Logged => format!(
                "{} combined buffer=64k flush=1s",
                self.file("access").display()
            ),
            _ => "off".to_owned(),
        };
        let config = format!(
            "load_module {NGINX_STREAM}; daemon off; master_process off; pid {}; events {{ worker_connections 8000; }}\n\
             http {{ access_log {log}; keepalive_requests 1000000000; keepalive_timeout 10m; client_max_body_size 0;\n\
             proxy_http_version 1.1; proxy_request_buffering off; proxy_buffering off; client_body_buffer_size 64k;\n\
             proxy_buffer_size 64k; proxy_buffers 4 64k; proxy_set_header Connection \"\";\n\
             proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; grpc_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n\
             {http} }}\nstream {{ {stream} }}\n",
            self.file("nginx.pid").display()
        );
        let file = self.lab.write("nginx.conf", &config);
        self.lab.spawn(
            self.host,
            "nginx",
            &["nginx", "-e", "stderr", "-c", file.to_str().unwrap()],
        )
    }

    fn envoy(&self) -> Process {
        let resources = self.services.iter().map(|service| {
            let name = format!("{service:?}");
            let mut filter = envoy::http(&name);
            filter["typed_config"]["upgrade_configs"] = json!([{ "upgrade_type": "websocket" }]);
            if *service == Service::Tcp {
                let kind = envoy::extension("filters.network.tcp_proxy.v3.TcpProxy");
                filter = json!({ "name": "tcp", "typed_config": { "@type": kind, "stat_prefix": name, "cluster": name } });
            }
            let instances = service.instance_ports().map(|port| (self.server, port).into());
            let mut cluster = envoy::cluster(&name, &Vec::from_iter(instances));
            if *service == Service::H2 {
                cluster["http2_protocol_options"] = json!({});
            }
            (envoy::listener((Ipv4Addr::LOCALHOST, *service as u16).into(), filter), cluster)
        });
        let (listeners, clusters): (Vec<Value>, Vec<Value>) = resources.unzip();
        envoy::start(self.lab, self.host, &listeners, &clusters)
    }
}

/// Writes the certificate with which both HAProxies of a tunnel authenticate.
pub(super) fn write_certificate(lab: &Lab) {
    Identity::generate(lab.dir(), &lab.host(SERVER).ip.to_string());
    let read = |name: &str| fs::read_to_string(lab.dir().join(name)).unwrap();
    lab.write("server.pem", &(read("server.crt") + &read("server.key")));
}
