//! Table of the agent's settings. A row has the name, older names, flag, default, parser and help
//! of one setting. The flags, `sidecar help variables`, the manual page, `sidecar config` and the
//! table in the manual derive from the rows.

use std::{
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use api::api_tokens::{self, ApiTokens};
use discovery::{SourceName, docker::RepositoryPattern};
use drivers::{
    haproxy::{HaproxyMode, HaproxyPoolCounts},
    kinds::DataPlaneKind,
};
use keys::token::JoinToken;
use memberlist::{CLUSTER_NAME_BYTES_MAX, Keyring, Subnet, wire::LABEL_BYTES_MAX};
use net::connector::Address;
use proxy::client_acl::AllowedClient;
use sys::platform::Platform;
use tracing::Level;

use super::{
    LogFormat,
    parse::*,
    row::{EnvVariableSpec, FlagArgument::*, SettingRow, setting_row},
};

/// Declares one typed constant per setting, to be passed to
/// [`SettingsReader::read_setting`](super::SettingsReader::read_setting), and the list of all
/// settings.
macro_rules! table {
    ($($constant:ident: $value:ty = $row:expr;)*) => {
        $(pub const $constant: SettingRow<$value> = $row;)*
        /// All settings, in display order.
        pub const VARIABLES: &[EnvVariableSpec] = &[$($constant.variable),*];
    };
}

table! {
    JOIN: Option<JoinToken> = setting_row("SIDECAR_JOIN", "", join_token)
        .help("Join line from `sidecar join-token` or `sidecar invite`. It \
               replaces SIDECAR_SEEDS, SIDECAR_GOSSIP_KEY and the line that `sidecar join` has stored");
    SEEDS: Vec<HostPort> = setting_row("SIDECAR_SEEDS", "", seeds)
        .flag(2, Some('c'), "cluster-ip", Many("HOST[:PORT]"), "Host to join; may be repeated")
        .help("Hosts to join, by IP or name with an optional port; one reachable host is enough");
    CLUSTER_NAME: String = setting_row("SIDECAR_CLUSTER_NAME", "default", |text| bounded_string(text, CLUSTER_NAME_BYTES_MAX))
        .flag(3, Some('n'), "cluster-name", One("NAME"), "Name of the cluster")
        .help("Name of the cluster; agents with a different name are rejected");
    NODE_NAME: Option<String> = setting_row("SIDECAR_NODE_NAME", "", |text| parse_unless_empty(text, node_name))
        .help("Name of this host in the cluster; the hostname if empty");
    ZONE: String = setting_row("SIDECAR_ZONE", "", locality_name)
        .help("Availability zone of this host, for services with the label Locality");
    REGION: String = setting_row("SIDECAR_REGION", "", locality_name)
        .help("Region of this host, a group of zones");
    ADVERTISE_IP: Option<IpAddr> = setting_row("SIDECAR_ADVERTISE_IP", "", advertised_ip)
        .flag(1, Some('a'), "advertise-ip", One("IP"), "Address at which other hosts reach this one")
        .help("Address at which other hosts reach this one; if not set, the address on the route to the seeds, \
               updated when it changes");
    EXCLUDE_IPS: Vec<IpAddr> = setting_row("SIDECAR_EXCLUDE_IPS", "192.168.168.168",
        |text| list(text, "IP addresses", from_str))
        .help("Addresses that are never selected automatically as the advertised address");
    BIND_PORT: u16 = setting_row("SIDECAR_BIND_PORT", "7946", port)
        .help("Gossip port, UDP and TCP, bound and advertised");
    GOSSIP_BIND_IP: IpAddr = setting_row("SIDECAR_GOSSIP_BIND_IP", "0.0.0.0",
        |text| required_value(text, "an IP address of this host, or 0.0.0.0", unicast_ip))
        .help("Address on which the gossip port is bound");
    GOSSIP_KEY: Option<Keyring> = setting_row("SIDECAR_GOSSIP_KEY", "", |text| parse_unless_empty(text, keyring))
        .help("Keys that encrypt gossip, in base64, separated by commas; the first one encrypts outgoing gossip. \
               `sidecar keygen` generates a key");
    GOSSIP_KEY_FILE: Option<PathBuf> = setting_row("SIDECAR_GOSSIP_KEY_FILE", "", secret_path)
        .help("File with these keys instead, one per line; reloaded when it changes");
    GOSSIP_VERIFY_INCOMING: bool = setting_row("SIDECAR_GOSSIP_VERIFY_INCOMING", "true", boolean)
        .help("With keys, reject gossip in plain text; set false while you add keys to a running cluster");
    GOSSIP_VERIFY_OUTGOING: bool = setting_row("SIDECAR_GOSSIP_VERIFY_OUTGOING", "true", boolean)
        .help("With keys, encrypt outgoing gossip; set false while you add keys to a running cluster");
    PRIVATE: bool = setting_row("SIDECAR_PRIVATE", "false", boolean)
        .help("Tunnel all traffic between hosts, even to published ports; needs a gossip key. Defaults to true with a \
               join line from `sidecar join-token --private`");
    PRIVATE_CLIENTS: Vec<AllowedClient> = setting_row("SIDECAR_PRIVATE_CLIENTS", "", allowed_clients)
        .help("Interfaces (`virbr0`, `tap*`) and networks whose clients may use restricted services, besides this host \
               and its containers. On a closed host, that is every service at the default bind address");
    GOSSIP_LABEL: String = setting_row("SIDECAR_GOSSIP_LABEL", "", |text| bounded_string(text, LABEL_BYTES_MAX))
        .help("Label that prefixes gossip messages; messages with another label are ignored. Not supported by Go \
               Sidecar");
    GOSSIP_ALLOW: Vec<Subnet> = setting_row("SIDECAR_GOSSIP_ALLOW", "", subnets)
        .help("Networks (`10.0.0.0/8`) and addresses from which gossip is accepted; all if empty. Other hosts are \
               ignored and therefore considered dead");
    HTTP_BIND: SocketAddr = setting_row("SIDECAR_HTTP_BIND", "0.0.0.0:7777",
        |text| required_value(text, "IP:PORT of this host", unicast_socket))
        .help("Address and port of the HTTP API and web UI");
    API_TOKEN: Option<ApiTokens> = setting_row("SIDECAR_API_TOKEN", "", |text| optional_value(text, api_tokens::TOKEN_FORMAT_TEXT, ApiTokens::from_single_token))
        .help("Token that allows other machines to read everything, and to drain and undrain instances \
               (`Authorization: Bearer`)");
    API_TOKEN_FILE: Option<PathBuf> = setting_row("SIDECAR_API_TOKEN_FILE", "", secret_path)
        .help("File with such tokens instead, one per line; reloaded when it changes");
    API_TOKEN_READS: Option<bool> = setting_row("SIDECAR_API_TOKEN_READS", "", |text| parse_unless_empty(text, boolean))
        .help("`true` requires a token from other hosts for everything except /health and /ready; `false` lets \
               everybody read. If unset, a closed host lets its containers and the members read, and an open host \
               everybody");
    API_HOSTS: Vec<String> = setting_row("SIDECAR_API_HOSTS", "", api_host_names)
        .help("Additional hostnames at which this host's web UI and /api/v2 can be requested, such as \
               sidecar.example.com or *.example.com; its own names and addresses are always accepted. On a closed \
               host, also the only sites whose pages may read the API");
    API_TLS_CERT: Option<PathBuf> = setting_row("SIDECAR_API_TLS_CERT", "", secret_path)
        .help("PEM file with the API certificate chain; the API then accepts only TLS. Reloaded when it changes");
    API_TLS_KEY: Option<PathBuf> = setting_row("SIDECAR_API_TLS_KEY", "", secret_path)
        .help("PEM file with the private key of this certificate");
    UI_DIR: Option<PathBuf> = setting_row("SIDECAR_UI_DIR", "", absolute_path)
        .help("Directory with files that replace those of the web UI, such as \
               style.css; none if empty");
    PROFILER: bool = setting_row("SIDECAR_PROFILER", "false", boolean)
        .flag(7, Some('p'), "cpuprofile", Nothing, "Enable the profiler (SIDECAR_PROFILER)")
        .help("Enable /debug/pprof/profile, the CPU profile of agent and proxy, for local clients and clients with a \
               token");
    STATE_DIR: Option<PathBuf> = setting_row("SIDECAR_STATE_DIR", "/var/lib/sidecar", absolute_path)
        .help("Directory for persistent state (drains, members, history and gossip keys); none if empty. Without \
               root, the default is ~/.local/state/sidecar/agent-PORT if /var/lib/sidecar is unusable");
    BIND_IP: IpAddr = setting_row("SIDECAR_BIND_IP", "192.168.168.168", service_bind_ip)
        .with_fallback_env_names(&["HAPROXY_BIND_IP", "ENVOY_BIND_IP", "BIND_IP"])
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_BINDIP")
        .flag(5, None, "bind-ip", One("IP"), "Well-known address of the services")
        .help("Well-known address of the services, added to the loopback interface if no interface has it; empty for \
               all addresses");
    PROXY: DataPlaneKind = setting_row("SIDECAR_PROXY", "builtin", data_plane)
        .help("Data plane: builtin, kernel (the kernel for services in mode tcp and UDP ports, builtin for the rest), \
               haproxy, envoy (an Envoy that you run, configured by xDS), or none. Defaults to haproxy if \
               HAPROXY_TEMPLATE_FILE, _CONFIG_FILE, _PID_FILE, _RELOAD_COMMAND or _VERIFY_COMMAND is set");
    CGROUP: Option<PathBuf> = setting_row("SIDECAR_CGROUP", "", absolute_path)
        .help("Cgroup whose connections the kernel data plane balances; the root cgroup (all processes) if empty");
    PROXY_THREADS: usize = setting_row("SIDECAR_PROXY_THREADS", "0", |text| integer_in_range(text, 0..=256))
        .help("Threads of the built-in proxy, up to 256; 0 for one per processor");
    PROXY_RESPONSE_TIMEOUT: Duration = setting_row("SIDECAR_PROXY_RESPONSE_TIMEOUT", "60s", duration)
        .help("Time that the built-in proxy waits for response headers before it answers 504; 0 for no limit");
    PROXY_AVOID_FAILING: bool = setting_row("SIDECAR_PROXY_AVOID_FAILING", "true", boolean)
        .help("Let the built-in proxy avoid an instance that fails more calls than the others");
    // The path must be absolute: the proxy process, which writes the log, has another working
    // directory.
    PROXY_ACCESS_LOG: Option<PathBuf> = setting_row("SIDECAR_PROXY_ACCESS_LOG", "", absolute_path)
        .help("Access log of the built-in proxy: a file with one JSON object per line for each request in mode http \
               or ws; none if empty");
    HAPROXY_DISABLE: bool = setting_row("HAPROXY_DISABLE", "false", boolean)
        .help("Make SIDECAR_PROXY default to none, or to envoy if an ENVOY_* variable is set");
    HAPROXY_MODE: Option<HaproxyMode> = setting_row("SIDECAR_HAPROXY_MODE", "auto", haproxy_mode)
        .help("How HAProxy is controlled: classic (configuration file and reloads), runtime (admin socket), or auto \
               (classic if a template or command is set)");
    HAPROXY_TEMPLATE_FILE: Option<PathBuf> = setting_row("HAPROXY_TEMPLATE_FILE", "", optional_text)
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_TEMPLATE")
        .help("Classic: template of the configuration file, reloaded when it changes; the built-in one if empty");
    HAPROXY_RELOAD_COMMAND: Option<String> = setting_row("HAPROXY_RELOAD_COMMAND", "", optional_text)
        .mark_as_shell_command()
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_RELOADCMD")
        .help("Classic: shell command that makes HAProxy load the configuration file; if empty, the agent starts a \
               HAProxy that takes over from the one in the pid file");
    HAPROXY_VERIFY_COMMAND: Option<String> = setting_row("HAPROXY_VERIFY_COMMAND", "", optional_text)
        .mark_as_shell_command()
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_VERIFYCMD")
        .help("Classic: shell command that checks the configuration file before it is loaded; `haproxy -c -f` if \
               empty");
    HAPROXY_CONFIG_FILE: PathBuf = setting_row("HAPROXY_CONFIG_FILE", "/etc/haproxy.cfg", path)
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_CONFIGFILE")
        .help("Classic: configuration file that the agent writes");
    HAPROXY_PID_FILE: PathBuf = setting_row("HAPROXY_PID_FILE", "/var/run/haproxy.pid", path)
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_PIDFILE")
        .help("Classic: file with HAProxy's process IDs; the admin socket haproxy_stats.sock is in the same directory");
    // Homebrew creates no user for HAProxy.
    HAPROXY_USER: String = setting_row("HAPROXY_USER", "haproxy", single_word)
        .with_macos_default("daemon")
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_USER")
        .help("User HAProxy runs as");
    HAPROXY_GROUP: String = setting_row("HAPROXY_GROUP", "", single_word)
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_GROUP")
        .help("Group HAProxy runs as");
    HAPROXY_USE_HOSTNAMES: bool = setting_row("HAPROXY_USE_HOSTNAMES", "false", boolean)
        .with_haproxy_api_env_name("HAPROXY_API_HAPROXY_USEHOSTNAMES")
        .help("Classic: use hostnames instead of addresses for endpoints");
    HAPROXY_BINARY: String = setting_row("SIDECAR_HAPROXY_BINARY", "haproxy", single_word)
        .help("HAProxy binary, by name or path");
    HAPROXY_HOLD_DOWN: Duration = setting_row("SIDECAR_HAPROXY_HOLD_DOWN", "1s", duration)
        .help("Classic: minimum time between reloads; the first change is applied at once");
    // macOS has no `/run`, and its root directory is read-only.
    HAPROXY_DIR: PathBuf = setting_row("SIDECAR_HAPROXY_DIR", "/run/sidecar", path)
        .with_macos_default("/var/run/sidecar")
        .help("Runtime: directory for HAProxy's configuration and sockets. Without root, the default is \
               $XDG_RUNTIME_DIR/sidecar/haproxy-PORT if /run/sidecar is unwritable");
    HAPROXY_PORTS: Vec<RangeInclusive<u16>> = setting_row("SIDECAR_HAPROXY_PORTS", "10000-10999",
        |text| required_value(text, "ports or ranges of ports such as 8000-11999,13000", port_ranges))
        .help("Runtime: ports that HAProxy listens on from its start, as ranges separated by commas");
    HAPROXY_POOLS: HaproxyPoolCounts = setting_row("SIDECAR_HAPROXY_POOLS", "512,512",
        |text| required_value(text, "two numbers from 0 to 8192, HTTP,TCP, not both 0", haproxy_pool_counts))
        .help("Runtime: maximum numbers of services, first for modes http and ws, then for mode tcp");
    ENVOY_USE_GRPC_API: bool = setting_row("ENVOY_USE_GRPC_API", "true", boolean)
        .help("Serve xDS v3 for an Envoy on this host, with any data plane");
    ENVOY_GRPC_PORT: u16 = setting_row("ENVOY_GRPC_PORT", "7776", port)
        .help("Port of the xDS server, on 127.0.0.1");
    ENVOY_BIND_IP: Option<IpAddr> = setting_row("ENVOY_BIND_IP", "",
        |text| optional_value(text, "an IP address of this host", unicast_ip))
        .help("Address of Envoy's listeners; that of SIDECAR_BIND_IP if empty");
    ENVOY_USE_HOSTNAMES: bool = setting_row("ENVOY_USE_HOSTNAMES", "false", boolean)
        .help("Resolve the endpoints' hostnames for Envoy, instead of using their announced addresses");
    ENVOY_SETTINGS_FILE: Option<PathBuf> = setting_row("SIDECAR_ENVOY_SETTINGS_FILE", "", optional_text)
        .help("JSON file with limits and timeouts of services for Envoy, reloaded when it changes; none if empty");
    ENVOY_ADMIN: Option<String> = setting_row("SIDECAR_ENVOY_ADMIN", "127.0.0.1:9901",
        |text| optional_value(text, "HOST:PORT", |text| Some(Address::parse(text).ok()?.authority())))
        .help("Envoy's administration interface, HOST:PORT, from which the agent reads traffic figures; \
               empty for none");
    DNS_BIND: Option<SocketAddr> = setting_row("SIDECAR_DNS_BIND", "",
        |text| optional_value(text, "IP:PORT such as 192.168.168.168:53, or nothing", from_str))
        .help("Address and port of the DNS server for names such as NAME.service.sidecar, for example \
               192.168.168.168:53; none if empty");
    DNS_TTL: u32 = setting_row("SIDECAR_DNS_TTL", "1s", |text| required_value(text, "whole seconds from 0 to 60s", ttl))
        .help("TTL of DNS answers, in whole seconds up to 60s; 0 disables caching");
    DISCOVERY: Vec<SourceName> = setting_row("SIDECAR_DISCOVERY", "", discovery_sources)
        .flag(4, Some('d'), "discover", Many("SOURCE"), "docker, static or kubernetes_api; repeatable")
        .help("Sources of this host's services: docker, static, kubernetes_api; if not set, docker and static where \
               available; if set but empty, none");
    DOCKER_URL: String = setting_row("DOCKER_URL", "unix:///var/run/docker.sock", docker_url)
        .with_fallback_env_names(&["DOCKER_HOST"])
        .unset_if_empty()
        .help("Docker daemon: unix://PATH, tcp://HOST:PORT, http://HOST:PORT or https://HOST:PORT");
    DOCKER_TLS_VERIFY: bool = setting_row("DOCKER_TLS_VERIFY", "", |text| Ok(!text.is_empty()))
        .help("If not empty, use TLS for a Docker daemon at tcp://. Its \
               certificate is always verified");
    DOCKER_CERT_PATH: Option<PathBuf> = setting_row("DOCKER_CERT_PATH", "", optional_text)
        .help("Directory with ca.pem, cert.pem and key.pem for TLS to Docker; ~/.docker if empty");
    DOCKER_HOLD: Option<Duration> = setting_row("SIDECAR_DOCKER_HOLD", "1h", optional_duration_limit)
        .help("Time to keep services while the Docker daemon is unreachable; 0 for no limit");
    TRUSTED_IMAGES: Vec<RepositoryPattern> = setting_row("SIDECAR_TRUSTED_IMAGES", "",
        |text| list(text, "repositories without a tag, such as team/shop or registry.example.org/*", RepositoryPattern::parse))
        .help("Repositories whose images may name a service and run a health check command through their own labels, \
               separated by commas; * matches any text");
    SERVICES_NAMER: bool = setting_row("SERVICES_NAMER", "docker_label", is_regex_service_namer)
        .help("Source of service names: docker_label, or regex for a part of the container's name");
    SERVICES_NAME_LABEL: String = setting_row("SERVICES_NAME_LABEL", "ServiceName",
        |text| required_value(text, "the name of a label", non_empty))
        .help("For docker_label: label with the service name; a container without it is named by its image reference");
    // The regex is compiled only if SERVICES_NAMER selects it.
    SERVICES_NAME_MATCH: String = setting_row("SERVICES_NAME_MATCH", "", any_text)
        .help("For regex: expression whose first group is the service name; it is matched against the container's \
               name, which begins with a slash, such as ^/(.+)(-[0-9a-z]{7,14})$");
    K8S_KUBE_API_IP: String = setting_row("K8S_KUBE_API_IP", "127.0.0.1", |text| required_value(text, "an address or a name", host))
        .with_fallback_env_names(&["KUBE_API_IP"])
        .help("Kubernetes API server, by IP or name; in a pod, the in-cluster server unless this or the port is set");
    K8S_KUBE_API_PORT: u16 = setting_row("K8S_KUBE_API_PORT", "8080", port)
        .with_fallback_env_names(&["KUBE_API_PORT"])
        .help("Port of the Kubernetes API server; 443 and 6443 use TLS");
    K8S_NAMESPACE: Option<String> = setting_row("K8S_NAMESPACE", "default", optional_text)
        .with_fallback_env_names(&["NAMESPACE"])
        .help("Namespace of the pods and Services to announce; all if set but empty");
    K8S_KUBE_TIMEOUT: Duration = setting_row("K8S_KUBE_TIMEOUT", "3s", non_zero_duration)
        .with_fallback_env_names(&["KUBE_TIMEOUT"])
        .help("Connect and read timeout for the API server");
    K8S_CREDS_PATH: PathBuf = setting_row("K8S_CREDS_PATH", "/var/run/secrets/kubernetes.io/serviceaccount", any_text)
        .with_fallback_env_names(&["CREDS_PATH"])
        .help("Directory with token and ca.crt of a service account, reloaded when they change");
    K8S_ANNOUNCE_ALL_NODES: bool = setting_row("K8S_ANNOUNCE_ALL_NODES", "false", boolean)
        .with_fallback_env_names(&["ANNOUNCE_ALL_NODES"])
        .help("Announce the pods of all nodes instead of only this one");
    KUBECONFIG: Option<PathBuf> = setting_row("SIDECAR_KUBECONFIG", "", optional_text)
        .help("kubeconfig file, used instead of address and service account; its current context applies");
    KUBERNETES_HOLD: Option<Duration> = setting_row("SIDECAR_KUBERNETES_HOLD", "1h", optional_duration_limit)
        .help("Time to keep services while the Kubernetes API is unavailable; 0 for no limit");
    STATIC_CONFIG_FILE: PathBuf = setting_row("STATIC_CONFIG_FILE", "static.json", any_text)
        .help("File with services that run without Docker");
    LISTENERS_URLS: Vec<String> = setting_row("LISTENERS_URLS", "", url_list)
        .help("Webhook URLs that receive every service change by POST, with the whole state");
    LEAVE_ON_STOP: bool = setting_row("SIDECAR_LEAVE_ON_STOP", "true", boolean)
        .help("Deregister this host's services on SIGTERM and SIGINT. With false, they stay registered as on SIGUSR1, \
               for a quick restart of the agent");
    DEFAULT_CHECK_ENDPOINT: String = setting_row("SIDECAR_DEFAULT_CHECK_ENDPOINT", "/version", any_text)
        .help("Path of the health check for services that specify none");
    GOSSIP_INTERVAL: Duration = setting_row("SIDECAR_GOSSIP_INTERVAL", "200ms", non_zero_duration)
        .help("Time between gossip rounds");
    // A value of 0 selects 3, the default of Go Sidecar's gossip library.
    GOSSIP_MESSAGES: usize = setting_row("SIDECAR_GOSSIP_MESSAGES", "15",
        |text| Ok(non_zero(integer_in_range(text, 0..=1000)?).unwrap_or(3)))
        .help("Maximum number of packets to one host per round; 0 means 3");
    // A value of 0 selects 79 s, one second less than the time after which Go Sidecar expires a
    // live record.
    PUSH_PULL_INTERVAL: Duration = setting_row("SIDECAR_PUSH_PULL_INTERVAL", "20s",
        |text| Ok(optional_duration_limit(text)?.unwrap_or(Duration::from_secs(79))))
        .help("Time between full state exchanges with a random host; 0 means 79s");
    HANDOFF_QUEUE_DEPTH: usize = setting_row("SIDECAR_HANDOFF_QUEUE_DEPTH", "1024", |text| integer_in_range(text, 1..=1_000_000))
        .help("Maximum number of records from peers that wait to be merged; more are dropped and counted");
    GOSSIP_DELEGATE_VERSIONS: [u8; 3] = setting_row("SIDECAR_GOSSIP_DELEGATE_VERSIONS", "0,0,0", delegate_versions)
        .help("Application protocol announced to peers (min,max,current); 2,5,5 for clusters with Serf agents");
    STATS_ADDR: Option<(String, u16)> = setting_row("SIDECAR_STATS_ADDR", "", statsd_server)
        .help("StatsD server that receives this agent's metrics once a second, HOST:PORT; the default port is 8125; \
               none if empty");
    LOGGING_LEVEL: Level = setting_row("SIDECAR_LOGGING_LEVEL", "info", log_level)
        .flag(6, Some('l'), "logging-level", One("LEVEL"), "Log level: debug, info, warn or error")
        .help("Log level: debug, info, warn or error");
    LOGGING_FORMAT: LogFormat = setting_row("SIDECAR_LOGGING_FORMAT", "text",
        |text| Ok(if text == "json" { LogFormat::Json } else { LogFormat::Text }))
        .help("Log format: json for JSON lines, anything else for text");
}

/// Go Sidecar's variables that have no effect here. They cause a warning rather than an error, so
/// that an existing environment file works unchanged.
pub(super) const IGNORED_GO_VARIABLES: &[&str] = &[
    // Go Sidecar reads this variable but never uses it.
    "SIDECAR_DEBUG",
    // Ignored because discovery is driven by events and does not poll.
    "SIDECAR_DISCOVERY_SLEEP_INTERVAL",
    // Ignored because `SIDECAR_LOGGING_LEVEL` sets the level of all components.
    "ENVOY_LOGGING_LEVEL",
];

/// The variable with the agent's address. Only CLI commands use it, and their help describes it.
pub const AGENT_ADDRESS_VARIABLE: &str = "SIDECAR_ADDR";

/// Returns the variable with this name.
pub(super) fn find_variable(name: &str) -> Option<&'static EnvVariableSpec> {
    VARIABLES.iter().find(|variable| variable.name == name)
}

/// Returns whether `name` is the current or a former name of a setting.
pub fn is_setting_name(name: &str) -> bool {
    let mut names = VARIABLES.iter().flat_map(EnvVariableSpec::names);
    names.any(|candidate| candidate == name)
}

/// The settings that most hosts need, which the help lists first.
const COMMON_VARIABLES: [&str; 11] = [
    JOIN.name(),
    SEEDS.name(),
    NODE_NAME.name(),
    ADVERTISE_IP.name(),
    HTTP_BIND.name(),
    API_TOKEN.name(),
    STATE_DIR.name(),
    PROXY.name(),
    DISCOVERY.name(),
    STATIC_CONFIG_FILE.name(),
    LOGGING_LEVEL.name(),
];

/// Section headings in `sidecar help variables`, each paired with the first variable of its
/// section. The common settings are listed separately, before these sections.
const HELP_SECTION_HEADINGS: [(&str, &str); 12] = [
    (CLUSTER_NAME.name(), "Cluster"),
    (GOSSIP_KEY.name(), "Encryption and access"),
    (API_TOKEN_FILE.name(), "API and web UI"),
    (BIND_IP.name(), "Data plane"),
    (HAPROXY_DISABLE.name(), "HAProxy"),
    (ENVOY_USE_GRPC_API.name(), "Envoy"),
    (DNS_BIND.name(), "DNS"),
    (DOCKER_URL.name(), "Docker"),
    (K8S_KUBE_API_IP.name(), "Kubernetes"),
    (LISTENERS_URLS.name(), "Webhooks, shutdown and checks"),
    (GOSSIP_INTERVAL.name(), "Gossip tuning"),
    (STATS_ADDR.name(), "Metrics and logs"),
];

/// Returns the text of `sidecar help variables`.
pub fn help_text() -> String {
    let mut common =
        String::from("Environment variables (a flag overrides its variable).\n\nCommon:\n");
    let mut others = String::new();
    for variable in VARIABLES {
        let EnvVariableSpec { name, help, .. } = variable;
        if let Some((_, heading)) = HELP_SECTION_HEADINGS
            .iter()
            .find(|(first, _)| first == name)
        {
            others += &format!("\n{heading}:\n");
        }
        let flag = surround_if_non_empty(" (--", variable.flag_name(), ")");
        let default = variable.default_on(Platform::CURRENT);
        let default = surround_if_non_empty(" [default: ", default, "]");
        let fallbacks = surround_if_non_empty(" [fallback: ", &variable.fallbacks.join(", "), "]");
        let out = if COMMON_VARIABLES.contains(name) {
            &mut common
        } else {
            &mut others
        };
        *out += &format!("  {name}{flag}\n          {help}{default}{fallbacks}\n");
    }
    common + &others
}

/// Returns `text` between `before` and `after`; an empty string if `text` is empty.
fn surround_if_non_empty(before: &str, text: &str, after: &str) -> String {
    match text {
        "" => String::new(),
        text => [before, text, after].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tables of `docs/reference/settings.md`, in the groups of the help.
    fn markdown_tables() -> String {
        let head = |heading: &str| {
            format!(
                "\n### {heading}\n\n| variable | flag | default | meaning |\n|---|---|---|---|\n"
            )
        };
        let (mut common, mut others) = (head("Common"), String::new());
        for variable in VARIABLES {
            let EnvVariableSpec { name, help, .. } = variable;
            if let Some((_, heading)) = HELP_SECTION_HEADINGS
                .iter()
                .find(|(first, _)| first == name)
            {
                others += &head(heading);
            }
            let flag = surround_if_non_empty("`--", variable.flag_name(), "`");
            let default = surround_if_non_empty("`", variable.default, "`");
            let fallbacks =
                surround_if_non_empty(" (also read: `", &variable.fallbacks.join("`, `"), "`)");
            let out = if COMMON_VARIABLES.contains(name) {
                &mut common
            } else {
                &mut others
            };
            *out += &format!("| `{name}` | {flag} | {default} | {help}{fallbacks} |\n");
        }
        common + &others + "\n"
    }

    #[test]
    fn help_has_each_setting_once_and_the_common_ones_first() {
        let help = help_text();
        let lines = help
            .lines()
            .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let names = Vec::from_iter(lines.filter(|name| !name.is_empty()));
        assert_eq!(names.len(), VARIABLES.len());
        assert_eq!(names[..COMMON_VARIABLES.len()], COMMON_VARIABLES);
        let (before, _) = help.split_once("\nCluster:\n").unwrap();
        assert_eq!(before.lines().count(), 3 + 2 * COMMON_VARIABLES.len());
    }

    /// Checks the table in the documentation; `UPDATE_EXPECT=1 cargo test` updates it.
    #[test]
    fn documentation_lists_every_setting() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/settings.md"
        );
        let page = std::fs::read_to_string(path).unwrap();
        let begin = page.find("<!-- settings:").unwrap();
        let begin = begin + page[begin..].find("-->\n").unwrap() + "-->\n".len();
        let end = page.find("<!-- end of settings -->").unwrap();
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            let updated = format!("{}{}{}", &page[..begin], markdown_tables(), &page[end..]);
            std::fs::write(path, updated).unwrap();
            return;
        }
        let table = &page[begin..end];
        assert_eq!(table, markdown_tables(), "run with UPDATE_EXPECT=1");
    }
}
