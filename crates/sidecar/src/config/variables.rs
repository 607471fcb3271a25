//! Table of all variables and flags, the source of the help, the documentation and the warnings about unknown names.

/// One setting.
#[derive(Debug)]
pub struct Variable {
    /// Environment variable.
    pub name: &'static str,
    /// Fallback variables, in order, if `name` is not set.
    pub fallbacks: &'static [&'static str],
    /// Command line flag that overrides the variable, without dashes.
    pub flag: Option<&'static str>,
    /// Default value as text; empty for "none".
    pub default: &'static str,
    /// One sentence for the help.
    pub help: &'static str,
}

const fn variable(name: &'static str, default: &'static str) -> Variable {
    Variable {
        name,
        fallbacks: &[],
        flag: None,
        default,
        help: "",
    }
}

impl Variable {
    const fn fallbacks(self, fallbacks: &'static [&'static str]) -> Self {
        Self { fallbacks, ..self }
    }

    const fn flag(self, flag: &'static str) -> Self {
        let flag = Some(flag);
        Self { flag, ..self }
    }

    const fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }
}

/// All settings, in display order.
pub const VARIABLES: &[Variable] = &[
    variable("SIDECAR_JOIN", "").help(
        "Line of `sidecar join-token`, the same on every host: the key and the first hosts of a \
         private cluster. It replaces SIDECAR_SEEDS and SIDECAR_GOSSIP_KEY",
    ),
    variable("SIDECAR_SEEDS", "")
        .flag("cluster-ip")
        .help("Hosts to join, by IP or name with an optional port; one reachable host is enough"),
    variable("SIDECAR_CLUSTER_NAME", "default")
        .flag("cluster-name")
        .help("Name of the cluster; agents with a different name are rejected"),
    variable("SIDECAR_NODE_NAME", "")
        .help("Name of this host in the cluster; the hostname if empty"),
    variable("SIDECAR_ZONE", "")
        .help("Availability zone of this host, for services with the label Locality"),
    variable("SIDECAR_REGION", "").help("Region of this host, a group of zones"),
    variable("SIDECAR_ADVERTISE_IP", "")
        .flag("advertise-ip")
        .help(
            "Address at which other hosts reach this one; if not set, the address on the route to \
             the seeds, updated when it changes",
        ),
    variable("SIDECAR_EXCLUDE_IPS", "192.168.168.168")
        .help("Addresses that are never selected automatically as the advertised address"),
    variable("SIDECAR_BIND_PORT", "7946").help("Gossip port, UDP and TCP, bound and advertised"),
    variable("SIDECAR_GOSSIP_BIND_IP", "0.0.0.0").help("Address on which the gossip port is bound"),
    variable("SIDECAR_GOSSIP_KEY", "").help(
        "Keys that encrypt gossip, in base64, separated by commas; the first one encrypts outgoing \
         gossip. `sidecar keygen` generates a key",
    ),
    variable("SIDECAR_GOSSIP_KEY_FILE", "")
        .help("File with these keys instead, one per line; reloaded when it changes"),
    variable("SIDECAR_GOSSIP_VERIFY_INCOMING", "true").help(
        "With keys, reject gossip in plain text; set false while you add keys to a running cluster",
    ),
    variable("SIDECAR_GOSSIP_VERIFY_OUTGOING", "true").help(
        "With keys, encrypt outgoing gossip; set false while you add keys to a running cluster",
    ),
    variable("SIDECAR_PRIVATE", "false").help(
        "Send all traffic to and from other hosts through tunnels, that of published ports too; needs a gossip key; the line of `sidecar join-token --private` makes true the default",
    ),
    variable("SIDECAR_GOSSIP_LABEL", "").help(
        "Label in front of all gossip; gossip with a different label is ignored. Not supported by \
         Go Sidecar",
    ),
    variable("SIDECAR_GOSSIP_ALLOW", "").help(
        "Networks (`10.0.0.0/8`) and addresses from which gossip is accepted; all if empty. Other \
         hosts are ignored and therefore considered dead",
    ),
    variable("SIDECAR_HTTP_BIND", "0.0.0.0:7777").help("Address and port of the HTTP API and page"),
    variable("SIDECAR_API_TOKEN", "").help(
        "Token that allows other hosts to drain and undrain instances (`Authorization: Bearer`); \
         without one, only this host can",
    ),
    variable("SIDECAR_API_TOKEN_FILE", "")
        .help("File with such tokens instead, one per line; reloaded when it changes"),
    variable("SIDECAR_API_TOKEN_READS", "false")
        .help("Require a token from other hosts for everything except /health and /ready"),
    variable("SIDECAR_API_HOSTS", "").help(
        "Additional hostnames at which this host's page and /api/v2 can be requested, such as \
         sidecar.example.com or *.example.com; its own names and addresses are always accepted",
    ),
    variable("SIDECAR_API_TLS_CERT", "").help(
        "PEM file with the API certificate chain; the API then accepts only TLS. Reloaded when it \
         changes",
    ),
    variable("SIDECAR_API_TLS_KEY", "").help("PEM file with the private key of this certificate"),
    variable("SIDECAR_UI_DIR", "").help(
        "Directory with files that replace those of the page, such as style.css; none if empty",
    ),
    variable("SIDECAR_PROFILER", "false")
        .flag("cpuprofile")
        .help(
            "Enable /debug/pprof/profile, the processor time profile of agent and proxy, for this \
             host and for clients with a token",
        ),
    variable("SIDECAR_STATE_DIR", "/var/lib/sidecar")
        .help("Directory for persistent state (drains, members, history and gossip keys); none if empty"),
    variable("SIDECAR_BIND_IP", "192.168.168.168")
        .fallbacks(&["HAPROXY_BIND_IP", "ENVOY_BIND_IP", "BIND_IP"])
        .flag("bind-ip")
        .help(
            "Well-known address of the services, added to the loopback interface if no interface \
             has it; empty for all addresses",
        ),
    variable("SIDECAR_PROXY", "builtin").help(
        "Data plane: builtin, kernel (the kernel for services in mode tcp and UDP ports, builtin for \
         the rest), haproxy, envoy (an Envoy that you run, configured by xDS), or none. If not set, haproxy \
         if HAPROXY_TEMPLATE_FILE, _CONFIG_FILE, _PID_FILE, _RELOAD_COMMAND or _VERIFY_COMMAND is \
         set",
    ),
    variable("SIDECAR_CGROUP", "").help(
        "Control group of the programs whose connections the data plane kernel balances; the root, \
         which has all programs of this machine, if empty",
    ),
    variable("SIDECAR_PROXY_THREADS", "0")
        .help("Threads of the built-in proxy, up to 256; 0 for one per processor"),
    variable("SIDECAR_PROXY_RESPONSE_TIMEOUT", "60s").help(
        "Time that an instance has to begin its response to a request before the built-in proxy \
         answers 504; 0 for no limit",
    ),
    variable("SIDECAR_PROXY_ACCESS_LOG", "").help(
        "Access log of the built-in proxy: a file with one JSON object per line for each request \
         in mode http or ws; none if empty",
    ),
    variable("HAPROXY_DISABLE", "false").help(
        "Disable the built-in data plane if SIDECAR_PROXY is not set; if an ENVOY_* variable is \
         set, use envoy instead",
    ),
    variable("SIDECAR_HAPROXY_MODE", "auto").help(
        "Control of HAProxy: classic, by a configuration file and reloads; runtime, by its admin \
         socket; auto, classic if a template or a command is set",
    ),
    variable("HAPROXY_TEMPLATE_FILE", "").help(
        "Classic: template of the configuration file, reloaded when it changes; the built-in one \
         if empty",
    ),
    variable("HAPROXY_RELOAD_COMMAND", "").help(
        "Classic: shell command that makes HAProxy load the configuration file; if empty, the \
         agent starts a HAProxy that takes over from the one in the pid file",
    ),
    variable("HAPROXY_VERIFY_COMMAND", "").help(
        "Classic: shell command that checks the configuration file before it is loaded; `haproxy \
         -c -f` if empty",
    ),
    variable("HAPROXY_CONFIG_FILE", "/etc/haproxy.cfg")
        .help("Classic: configuration file that the agent writes"),
    variable("HAPROXY_PID_FILE", "/var/run/haproxy.pid").help(
        "Classic: file with HAProxy's process IDs; the admin socket haproxy_stats.sock is in the \
         same directory",
    ),
    variable("HAPROXY_USER", "haproxy").help("User HAProxy runs as"),
    variable("HAPROXY_GROUP", "").help("Group HAProxy runs as"),
    variable("HAPROXY_USE_HOSTNAMES", "false")
        .help("Classic: use hostnames instead of addresses for endpoints"),
    variable("SIDECAR_HAPROXY_BINARY", "haproxy").help("HAProxy program, by name or path"),
    variable("SIDECAR_HAPROXY_HOLD_DOWN", "1s")
        .help("Classic: minimum time between reloads; the first change is applied at once"),
    variable("SIDECAR_HAPROXY_DIR", "/run/sidecar")
        .help("Runtime: directory for HAProxy's configuration and sockets"),
    variable("SIDECAR_HAPROXY_PORTS", "10000-10999").help(
        "Runtime: ports that HAProxy listens on from its start, as ranges separated by commas",
    ),
    variable("SIDECAR_HAPROXY_POOLS", "512,512").help(
        "Runtime: number of services that HAProxy has room for, in mode http or ws, and in mode \
         tcp",
    ),
    variable("ENVOY_USE_GRPC_API", "true")
        .help("Serve xDS v3 for an Envoy on this host, with any data plane"),
    variable("ENVOY_GRPC_PORT", "7776").help("Port of the xDS server, on 127.0.0.1"),
    variable("ENVOY_BIND_IP", "")
        .help("Address of Envoy's listeners; that of SIDECAR_BIND_IP if empty"),
    variable("ENVOY_USE_HOSTNAMES", "false").help(
        "Give Envoy the addresses that the endpoints' hostnames resolve to, instead of the \
         addresses of their ports",
    ),
    variable("SIDECAR_ENVOY_SETTINGS_FILE", "").help(
        "JSON file with limits and timeouts of services for Envoy, reloaded when it changes; none \
         if empty",
    ),
    variable("SIDECAR_ENVOY_ADMIN", "127.0.0.1:9901").help(
        "Envoy's administration interface, HOST:PORT, which provides traffic figures while the \
         page is open; empty for none",
    ),
    variable("SIDECAR_DNS_BIND", "").help(
        "Address and port of the DNS server for names such as NAME.service.sidecar, for example \
         192.168.168.168:53; none if empty",
    ),
    variable("SIDECAR_DNS_TTL", "1s")
        .help("TTL of DNS answers, in whole seconds up to 60s; 0 disables caching"),
    variable("SIDECAR_DISCOVERY", "").flag("discover").help(
        "Sources of this host's services: docker, static, kubernetes_api; if not set, docker \
             and static as far as available; if set but empty, none",
    ),
    variable("DOCKER_URL", "unix:///var/run/docker.sock")
        .fallbacks(&["DOCKER_HOST"])
        .help("Docker engine: unix://PATH, tcp://HOST:PORT, http://HOST:PORT or https://HOST:PORT"),
    variable("DOCKER_TLS_VERIFY", "")
        .help("If not empty, use TLS for an engine at tcp://. Its certificate is always verified"),
    variable("DOCKER_CERT_PATH", "").help(
        "Directory with ca.pem, cert.pem and key.pem for TLS to the engine; ~/.docker if empty",
    ),
    variable("SIDECAR_DOCKER_HOLD", "1h")
        .help("Time to keep services while the Docker engine is unreachable; 0 for no limit"),
    variable("SERVICES_NAMER", "docker_label")
        .help("Source of service names: docker_label, or regex for a part of the container's name"),
    variable("SERVICES_NAME_LABEL", "ServiceName").help(
        "For docker_label: label with the service name; a container without it is named by its \
         image reference",
    ),
    variable("SERVICES_NAME_MATCH", "").help(
        "For regex: expression whose first group is the service name; it is matched against the \
         container's name, which begins with a slash, such as ^/(.+)(-[0-9a-z]{7,14})$",
    ),
    variable("K8S_KUBE_API_IP", "127.0.0.1")
        .fallbacks(&["KUBE_API_IP"])
        .help(
            "Kubernetes API server, by IP or name; in a pod, that of its own cluster if neither \
             this nor the port is set",
        ),
    variable("K8S_KUBE_API_PORT", "8080")
        .fallbacks(&["KUBE_API_PORT"])
        .help("Port of the Kubernetes API server; 443 and 6443 use TLS"),
    variable("K8S_NAMESPACE", "default")
        .fallbacks(&["NAMESPACE"])
        .help("Namespace of the pods and Services to announce; all if set but empty"),
    variable("K8S_KUBE_TIMEOUT", "3s")
        .fallbacks(&["KUBE_TIMEOUT"])
        .help("Timeout for each step of an answer from the API server"),
    variable(
        "K8S_CREDS_PATH",
        "/var/run/secrets/kubernetes.io/serviceaccount",
    )
    .fallbacks(&["CREDS_PATH"])
    .help("Directory with token and ca.crt of a service account, reloaded when they change"),
    variable("K8S_ANNOUNCE_ALL_NODES", "false")
        .fallbacks(&["ANNOUNCE_ALL_NODES"])
        .help("Announce the pods of all nodes instead of only this one"),
    variable("SIDECAR_KUBECONFIG", "").help(
        "kubeconfig file, used instead of address and service account; its current context applies",
    ),
    variable("SIDECAR_KUBERNETES_HOLD", "1h")
        .help("Time to keep services while the Kubernetes API is unavailable; 0 for no limit"),
    variable("STATIC_CONFIG_FILE", "static.json")
        .help("File with services that run without Docker"),
    variable("LISTENERS_URLS", "")
        .help("Webhook URLs that receive every service change by POST, with the whole state"),
    variable("SIDECAR_LEAVE_ON_STOP", "true").help(
        "Deregister this host's services on SIGTERM and SIGINT. With false, both signals act like \
         SIGUSR1, for an agent that is restarted at once while its services keep running",
    ),
    variable("SIDECAR_DEFAULT_CHECK_ENDPOINT", "/version")
        .help("Path of the health check for services that specify none"),
    variable("SIDECAR_GOSSIP_INTERVAL", "200ms").help("Time between gossip rounds"),
    variable("SIDECAR_GOSSIP_MESSAGES", "15")
        .help("Maximum number of packets to one host per round; 0 means 3"),
    variable("SIDECAR_PUSH_PULL_INTERVAL", "20s")
        .help("Time between full state exchanges with a random host; 0 means 79s"),
    variable("SIDECAR_HANDOFF_QUEUE_DEPTH", "1024").help(
        "Maximum number of records from peers that wait to be merged; more are dropped and counted",
    ),
    variable("SIDECAR_GOSSIP_DELEGATE_VERSIONS", "0,0,0").help(
        "Application protocol announced to peers (min,max,current); 2,5,5 for clusters with Serf \
         agents",
    ),
    variable("SIDECAR_STATS_ADDR", "").help(
        "StatsD server that receives this agent's metrics once a second, HOST:PORT; the default \
         port is 8125; none if empty",
    ),
    variable("SIDECAR_LOGGING_LEVEL", "info")
        .flag("logging-level")
        .help("Log level: debug, info, warn or error"),
    variable("SIDECAR_LOGGING_FORMAT", "text")
        .help("Log format: json for JSON lines, anything else for text"),
];

pub use net::command::SECRETS;

/// Variables of the original program without an effect here. They cause a warning and no error, so that an existing
/// environment file works as it is.
pub const WITHOUT_EFFECT: &[&str] = &[
    // The original reads it and never uses it.
    "SIDECAR_DEBUG",
    // Discovery follows events and never sleeps.
    "SIDECAR_DISCOVERY_SLEEP_INTERVAL",
    // `SIDECAR_LOGGING_LEVEL` applies to everything.
    "ENVOY_LOGGING_LEVEL",
];

/// Variables that only the operator's commands use; their help describes them.
pub const COMMAND_LINE: &[&str] = &["SIDECAR_ADDR"];

/// Returns the variable with this name.
pub fn find(name: &str) -> Option<&'static Variable> {
    VARIABLES.iter().find(|variable| variable.name == name)
}

/// Returns the text of `sidecar help variables`.
pub fn help_text() -> String {
    let mut out = String::from("Environment variables (a flag overrides its variable):\n");
    for variable in VARIABLES {
        let default = match variable.default {
            "" => String::new(),
            default => format!(" [default: {default}]"),
        };
        let flag = variable
            .flag
            .map_or_else(String::new, |flag| format!(" (--{flag})"));
        let also = match variable.fallbacks {
            [] => String::new(),
            names => format!(" [fallback: {}]", names.join(", ")),
        };
        out.push_str(&format!(
            "  {}{flag}\n          {}{default}{also}\n",
            variable.name, variable.help
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the table of `docs/configuration.md`.
    fn markdown_table() -> String {
        let mut out = String::from("| variable | flag | default | meaning |\n|---|---|---|---|\n");
        for variable in VARIABLES {
            let flag = variable
                .flag
                .map_or_else(String::new, |flag| format!("`--{flag}`"));
            let default = match variable.default {
                "" => String::new(),
                default => format!("`{default}`"),
            };
            let also = match variable.fallbacks {
                [] => String::new(),
                names => format!(" (also read: `{}`)", names.join("`, `")),
            };
            out.push_str(&format!(
                "| `{}` | {flag} | {default} | {}{also} |\n",
                variable.name, variable.help
            ));
        }
        out
    }

    /// Compares the table in the page; `UPDATE_EXPECT=1 cargo test` updates it.
    #[test]
    fn the_documentation_lists_every_setting() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md");
        let page = std::fs::read_to_string(path).unwrap();
        let begin = page.find("<!-- settings:").unwrap();
        let begin = begin + page[begin..].find("-->\n").unwrap() + "-->\n".len();
        let end = page.find("<!-- end of settings -->").unwrap();
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            let updated = format!("{}{}{}", &page[..begin], markdown_table(), &page[end..]);
            std::fs::write(path, updated).unwrap();
            return;
        }
        assert_eq!(
            &page[begin..end],
            markdown_table(),
            "run with UPDATE_EXPECT=1"
        );
    }
}
