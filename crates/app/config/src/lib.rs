//! Configuration: parses flags and environment variables into validated values.
//!
//! [`Config::resolve`] does no I/O. It reports all errors at once, each with the setting, its value
//! and the expected format, before any file or socket is opened.
//!
//! The modules:
//! - [`variables`] is the table of all settings. [`SettingsReader::read_setting`] returns a
//!   setting's typed value.
//! - `security`, `planes` and `sources` check the rules between related settings.
//! - `service` reads the settings of the systemd service, for the CLI.
//! - `user_directories` has the default directories of a non-root agent.
//! - `stored_line` adds the join line that is stored in the state directory.
//! - `trust` decides whether the host is open or closed to its network.
//! - `advertise` and `checks` derive the advertised address and the health check settings.

pub mod advertise;
pub mod checks;
mod environment_file;
mod flags;
pub mod parse;
mod planes;
pub mod print;
mod reader;
pub mod row;
mod security;
pub mod service;
mod sources;
pub mod stored_line;
mod trust;
pub mod user_directories;
pub mod variables;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    num::NonZeroUsize,
    path::PathBuf,
    time::Duration,
};

use catalog::Locality;
use cluster_state::join::seeds::JoinLineSource;
pub use cluster_state::join::seeds::Seed;
use discovery::{
    docker::{DaemonEndpoint, RepositoryPattern, ServiceNaming},
    kubernetes::KubernetesConfig,
};
use keys::{
    key_file::GossipKeySource,
    token::{DEFAULT_SEED_PORT, JoinToken},
};
use net::http_client::without_credentials;
pub use print::invalid_config_error;
use serde::Serialize;
pub use sys::log::log_format::LogFormat;
use sys::text::{invisible, suggest::SpellingDictionary};

use self::variables::*;
pub use self::{
    flags::{AgentFlags, read_unquoted_env_vars},
    parse::HIDDEN_SECRET_PLACEHOLDER,
    planes::EnvoyConfig,
    reader::SettingsReader,
    security::{ApiConfig, GossipSecurity},
    sources::DiscoverySourceSelection,
    trust::NetworkTrust,
    user_directories::UserDirectories,
};

/// Prefix of sidecar's own environment variables.
const VARIABLE_PREFIX: &str = "SIDECAR_";

/// Settings of the DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    /// Address on which the DNS server listens (`SIDECAR_DNS_BIND`); `None` disables the server.
    pub bind: Option<SocketAddr>,
    /// TTL of DNS answers (`SIDECAR_DNS_TTL`), in seconds.
    pub ttl: u32,
}

/// The agent's validated configuration. [`variables`] has the default and help text of each
/// setting.
#[derive(Clone, derive_more::Debug)]
// URLs and commands in the other fields may contain passwords.
#[debug("Config({settings:?})")]
pub struct Config {
    /// Hosts to contact to join the cluster (`SIDECAR_SEEDS`).
    pub seeds: Vec<Seed>,
    /// Name of the cluster (`SIDECAR_CLUSTER_NAME`).
    pub cluster_name: String,
    /// This host's name in the cluster (`SIDECAR_NODE_NAME`); the hostname by default.
    pub node_name: String,
    /// This host's availability zone and region (`SIDECAR_ZONE`, `SIDECAR_REGION`).
    pub locality: Locality,
    /// Address at which other hosts reach this one (`SIDECAR_ADVERTISE_IP`); `None` to choose an
    /// address automatically.
    pub advertise_ip: Option<IpAddr>,
    /// Addresses that are never chosen automatically as the advertised address
    /// (`SIDECAR_EXCLUDE_IPS`).
    pub exclude_ips: Vec<IpAddr>,
    /// Address and port on which gossip listens (`SIDECAR_GOSSIP_BIND_IP`, `SIDECAR_BIND_PORT`).
    pub gossip_bind: SocketAddr,
    /// Address on which the HTTP API and web UI listen (`SIDECAR_HTTP_BIND`).
    pub http_bind: SocketAddr,
    /// Access control and TLS settings of the API (`SIDECAR_API_TOKEN` and related variables).
    pub api: ApiConfig,
    /// Directory for state that survives restarts (`SIDECAR_STATE_DIR`); `None` to keep no state on
    /// disk.
    pub state_dir: Option<PathBuf>,
    /// Well-known local address at which the proxy serves all service ports (`SIDECAR_BIND_IP`).
    pub bind_ip: IpAddr,
    /// Which data plane carries the services' traffic (`SIDECAR_PROXY`).
    pub proxy: drivers::kinds::DataPlaneKind,
    /// The cgroup whose connections the kernel data plane balances (`SIDECAR_CGROUP`); `None` for
    /// the root cgroup.
    pub control_group: Option<PathBuf>,
    /// Number of threads of the built-in proxy (`SIDECAR_PROXY_THREADS`); `None` for one per
    /// processor.
    pub proxy_threads: Option<NonZeroUsize>,
    /// How long the built-in proxy waits for response headers (`SIDECAR_PROXY_RESPONSE_TIMEOUT`);
    /// zero disables it.
    pub proxy_response_timeout: Duration,
    /// Whether the built-in proxy avoids an instance that fails more calls than the others
    /// (`SIDECAR_PROXY_AVOID_FAILING`).
    pub proxy_avoids_failing: bool,
    /// File to which the built-in proxy logs HTTP requests (`SIDECAR_PROXY_ACCESS_LOG`).
    pub proxy_access_log: Option<PathBuf>,
    /// Additional interfaces and networks whose clients may use private services, whose ports are
    /// not published to other hosts (`SIDECAR_PRIVATE_CLIENTS`).
    pub private_clients: Vec<proxy::client_acl::AllowedClient>,
    /// Settings of the HAProxy data plane (`HAPROXY_CONFIG_FILE` and related variables).
    pub haproxy: drivers::haproxy::HaproxyConfig,
    /// Settings of the xDS server for Envoy (`ENVOY_USE_GRPC_API` and related variables).
    pub envoy: EnvoyConfig,
    /// Settings of the DNS server (`SIDECAR_DNS_BIND` and related variables).
    pub dns: DnsConfig,
    /// Sources in which this host's services are discovered (`SIDECAR_DISCOVERY`).
    pub discovery: DiscoverySourceSelection,
    /// Address of the Docker daemon (`DOCKER_URL`).
    pub docker: DaemonEndpoint,
    /// How a container's service name is determined (`SERVICES_NAMER` and related variables).
    pub docker_naming: ServiceNaming,
    /// Repositories whose images' labels count (`SIDECAR_TRUSTED_IMAGES`).
    pub trusted_images: Vec<RepositoryPattern>,
    /// How long instances are kept while the Docker daemon is unreachable (`SIDECAR_DOCKER_HOLD`);
    /// `None` for no limit.
    pub docker_outage_grace_period: Option<Duration>,
    /// Settings of Kubernetes discovery (`K8S_KUBE_API_IP` and related variables).
    pub kubernetes: KubernetesConfig,
    /// File that lists the services that run without Docker (`STATIC_CONFIG_FILE`).
    pub static_file: PathBuf,
    /// Webhook URLs that receive every service change (`LISTENERS_URLS`).
    pub listeners: Vec<String>,
    /// Whether SIGTERM and SIGINT make this host leave the cluster (`SIDECAR_LEAVE_ON_STOP`).
    pub leave_on_stop: bool,
    /// Health check path for services that specify none (`SIDECAR_DEFAULT_CHECK_ENDPOINT`).
    pub default_check_endpoint: String,
    /// Time between gossip rounds (`SIDECAR_GOSSIP_INTERVAL`).
    pub gossip_interval: Duration,
    /// Maximum number of gossip packets to one host per round (`SIDECAR_GOSSIP_MESSAGES`).
    pub gossip_messages: usize,
    /// Time between full state exchanges with a random host (`SIDECAR_PUSH_PULL_INTERVAL`).
    pub push_pull_interval: Duration,
    /// Maximum number of received records that wait to be merged (`SIDECAR_HANDOFF_QUEUE_DEPTH`).
    pub handoff_queue_depth: usize,
    /// Minimum, maximum and current application protocol version announced in gossip
    /// (`SIDECAR_GOSSIP_DELEGATE_VERSIONS`).
    pub delegate_versions: [u8; 3],
    /// Encryption and access settings of gossip (`SIDECAR_GOSSIP_KEY` and related variables).
    pub gossip_security: GossipSecurity,
    /// Host and port of the StatsD server that receives metrics (`SIDECAR_STATS_ADDR`).
    pub statsd_server: Option<(String, u16)>,
    /// Most verbose level that is logged (`SIDECAR_LOGGING_LEVEL`).
    pub log_level: tracing::Level,
    /// Format of log lines, text or JSON (`SIDECAR_LOGGING_FORMAT`).
    pub log_format: LogFormat,
    /// All settings as given, with their origins, for printing.
    pub settings: Vec<Setting>,
    /// Warnings to log at the start.
    pub warnings: Vec<String>,
    /// Whether a variable with an unknown name seems meant to hold the gossip key or join line.
    pub has_misnamed_gossip_key: bool,
    /// Directories that replace the defaults for a user other than root.
    pub user_directories: UserDirectories,
}

/// One setting as it was given.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("{name}={:?}", self.redacted_value())]
pub struct Setting {
    /// Name of the variable.
    pub name: &'static str,
    /// Effective value.
    pub value: String,
    /// Origin of the value.
    pub origin: ValueOrigin,
}

/// Origin of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueOrigin {
    /// The built-in default.
    Default,
    /// An environment variable, by its name.
    Variable(String),
    /// A flag, by its name.
    Flag(&'static str),
    /// The value was set for the systemd service. Holds the file and line number, or names the unit
    /// itself.
    Service(String),
    /// The value comes from the stored join line (the token for joining the cluster). Holds the
    /// file's path.
    StoredJoinLine(String),
    /// The default for a user other than root; see [`user_directories`].
    UserDirectory,
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{name}={value:?} is not usable: expected {expected}")]
pub struct ConfigError {
    /// Variable or flag that holds the value.
    pub name: String,
    /// The rejected value.
    pub value: String,
    /// Description of the expected format.
    pub expected: String,
}

impl ConfigError {
    fn new(name: &str, value: &str, expected: &str) -> Self {
        Self {
            name: name.to_owned(),
            value: value.to_owned(),
            expected: expected.to_owned(),
        }
    }

    /// Returns an error if the value contains an invisible character or U+FFFD, which stands for
    /// bytes that are not UTF-8. The error omits the value, which may be a secret.
    pub fn for_invalid_character(name: &str, value: &str) -> Option<Self> {
        let replaced = value.chars().position(|char| char == '\u{fffd}');
        let problem = match replaced {
            Some(index) => format!("character {} is not UTF-8", index + 1),
            None => invisible::find(value)?.to_string(),
        };
        let expected = format!("visible text in UTF-8; {problem}");
        Some(Self::new(name, HIDDEN_SECRET_PLACEHOLDER, &expected))
    }
}

/// What a configuration is resolved for, which determines whether a gossip key is required.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigPurpose {
    /// The configuration is for starting an agent. A gossip key is then required if
    /// `SIDECAR_PRIVATE` sends all traffic between hosts through tunnels.
    Agent,
    /// The configuration is for a command that does not have the gossip key, or is about to
    /// generate it.
    Keyless,
}

/// Values of flags by flag name; a repeated flag has several.
pub type FlagValues = BTreeMap<&'static str, Vec<String>>;

impl Config {
    /// Returns the seeds to join, together with the settings that are needed to explain a failed
    /// join in an error message.
    pub fn seeds_with_error_context(&self) -> cluster_state::join::seeds::Seeds {
        cluster_state::join::seeds::Seeds {
            list: self.seeds.clone(),
            line: self.join_line_source(),
            cluster_name: self.cluster_name.clone(),
            gossip_port: self.gossip_bind.port(),
            api_port: self.http_bind.port(),
        }
    }

    /// Returns where the join line (the token for joining the cluster) came from, if there is one.
    pub fn join_line_source(&self) -> Option<JoinLineSource> {
        match (
            &self.gossip_security.keys,
            &self.setting(JOIN.name())?.origin,
        ) {
            (GossipKeySource::Token(_), ValueOrigin::StoredJoinLine(_)) => {
                Some(JoinLineSource::Stored)
            }
            (GossipKeySource::Token(_), _) => Some(JoinLineSource::Setting),
            _ => None,
        }
    }

    /// Parses the settings. Flags take precedence over variables, and variables over defaults.
    ///
    /// `environment` holds the process's variables; `hostname` is the name of the machine.
    ///
    /// # Errors
    /// Returns all errors at once.
    pub fn resolve(
        flags: &FlagValues,
        environment: &BTreeMap<String, String>,
        hostname: &str,
    ) -> Result<Self, Vec<ConfigError>> {
        Self::resolve_for_purpose(ConfigPurpose::Agent, flags, environment, hostname)
    }

    /// Like [`Self::resolve`], but validates the settings for the given `purpose`.
    pub fn resolve_for_purpose(
        purpose: ConfigPurpose,
        flags: &FlagValues,
        environment: &BTreeMap<String, String>,
        hostname: &str,
    ) -> Result<Self, Vec<ConfigError>> {
        let mut reader = SettingsReader::new(flags, environment);
        let token = reader.read_setting(&JOIN);
        let gossip_port = reader.read_setting(&BIND_PORT);
        let gossip_bind = SocketAddr::new(reader.read_setting(&GOSSIP_BIND_IP), gossip_port);
        let node_name = reader.read_node_name(hostname);
        let seeds = reader.read_setting(&SEEDS).into_iter();
        let mut config = Self {
            seeds: seeds
                .map(|address| seed_with_default_port(address, gossip_port))
                .collect(),
            cluster_name: reader.read_setting(&CLUSTER_NAME),
            locality: Locality {
                zone: reader.read_setting(&ZONE),
                region: reader.read_setting(&REGION),
            },
            advertise_ip: reader.read_setting(&ADVERTISE_IP),
            exclude_ips: reader.read_setting(&EXCLUDE_IPS),
            gossip_bind,
            http_bind: reader.read_setting(&HTTP_BIND),
            api: reader.read_api_config([hostname, &node_name]),
            node_name,
            state_dir: reader.read_setting(&STATE_DIR),
            bind_ip: reader.read_setting(&BIND_IP),
            proxy: reader.read_data_plane(),
            control_group: reader.read_setting(&CGROUP),
            proxy_threads: NonZeroUsize::new(reader.read_setting(&PROXY_THREADS)),
            proxy_response_timeout: reader.read_setting(&PROXY_RESPONSE_TIMEOUT),
            proxy_avoids_failing: reader.read_setting(&PROXY_AVOID_FAILING),
            proxy_access_log: reader.read_setting(&PROXY_ACCESS_LOG),
            private_clients: reader.read_setting(&PRIVATE_CLIENTS),
            haproxy: reader.read_haproxy_config(),
            envoy: reader.read_envoy_config(),
            dns: DnsConfig {
                bind: reader.read_setting(&DNS_BIND),
                ttl: reader.read_setting(&DNS_TTL),
            },
            discovery: reader.read_discovery_sources(),
            docker: reader.read_docker_endpoint(),
            docker_naming: reader.read_service_naming(),
            docker_outage_grace_period: reader.read_setting(&DOCKER_HOLD),
            trusted_images: reader.read_setting(&TRUSTED_IMAGES),
            kubernetes: reader.read_kubernetes_config(),
            static_file: reader.read_setting(&STATIC_CONFIG_FILE),
            listeners: reader.read_setting(&LISTENERS_URLS),
            leave_on_stop: reader.read_setting(&LEAVE_ON_STOP),
            default_check_endpoint: reader.read_setting(&DEFAULT_CHECK_ENDPOINT),
            gossip_interval: reader.read_setting(&GOSSIP_INTERVAL),
            gossip_messages: reader.read_setting(&GOSSIP_MESSAGES),
            push_pull_interval: reader.read_setting(&PUSH_PULL_INTERVAL),
            handoff_queue_depth: reader.read_setting(&HANDOFF_QUEUE_DEPTH),
            delegate_versions: reader.read_setting(&GOSSIP_DELEGATE_VERSIONS),
            gossip_security: reader.read_gossip_security(token),
            statsd_server: reader.read_setting(&STATS_ADDR),
            log_level: reader.read_setting(&LOGGING_LEVEL),
            log_format: reader.read_setting(&LOGGING_FORMAT),
            settings: Vec::new(),
            warnings: unknown_variable_warnings(environment),
            has_misnamed_gossip_key: environment
                .iter()
                .any(|(name, value)| service::is_misnamed_gossip_key(name, value)),
            user_directories: UserDirectories::default(),
        };
        if purpose == ConfigPurpose::Agent && config.gossip_security.is_private {
            reader.require_key_for_private_mode();
        }
        if reader.errors.is_empty() {
            config.complete_with_join_token(reader);
            return Ok(config);
        }
        Err(reader.errors)
    }

    /// Completes the configuration: adds the join token's seeds and cluster name, the list of
    /// settings for printing, and the warnings.
    fn complete_with_join_token(&mut self, mut reader: SettingsReader<'_>) {
        if let GossipKeySource::Token(token) = &self.gossip_security.keys {
            for seed in seeds_from_join_token(token) {
                if !self.seeds.contains(&seed) {
                    self.seeds.push(seed);
                }
            }
            if let Some(name) =
                reader.set_implied_default(&CLUSTER_NAME, &token.cluster_name, JOIN.name())
            {
                self.cluster_name = name;
            }
        }
        let urls = self.listeners.iter().map(|url| without_credentials(url));
        reader.recorded_setting(&LISTENERS_URLS).value = Vec::from_iter(urls).join(" ");
        let position = |name| VARIABLES.iter().position(|variable| variable.name == name);
        self.settings = reader.settings;
        self.settings.sort_by_key(|setting| position(setting.name));
        self.warnings.extend(reader.warnings);
        self.warnings.extend(self.gossip_security.warnings());
        self.warnings.extend(self.unused_haproxy_warning());
        let unreachable = self
            .loopback_advertise_ip_error()
            .map(|error| error.to_string());
        self.warnings.extend(unreachable);
    }

    /// Returns an error if the advertised address is a loopback address, which no other host can
    /// reach. An agent without a cluster still works with such an address.
    ///
    /// It is not an error if gossip is bound to loopback too, because that is how several agents
    /// run on one host.
    pub fn loopback_advertise_ip_error(&self) -> Option<ConfigError> {
        let advertised = self.advertise_ip.filter(IpAddr::is_loopback)?.to_string();
        let error = ConfigError::new(ADVERTISE_IP.name(), &advertised, parse::ADVERTISE_IP_FORMAT);
        (!self.gossip_bind.ip().is_loopback()).then_some(error)
    }

    /// Returns a warning about the settings for HAProxy, if another data plane is in use.
    fn unused_haproxy_warning(&self) -> Option<String> {
        let mut names = Vec::from_iter(self.non_default_settings().map(|setting| setting.name));
        names.retain(|name| name.starts_with("HAPROXY_") && *name != HAPROXY_DISABLE.name());
        let names = names.join(", ");
        (self.proxy != drivers::kinds::DataPlaneKind::Haproxy && !names.is_empty()).then(|| {
            format!("without SIDECAR_PROXY=haproxy, these settings have no effect: {names}")
        })
    }
}

impl SettingsReader<'_> {
    /// Reads the node name, which defaults to `hostname`. In that case the hostname must be a valid
    /// node name.
    fn read_node_name(&mut self, hostname: &str) -> String {
        let mut name = self.read_setting(&NODE_NAME);
        if !self.has_value(&NODE_NAME) {
            name =
                self.value_or_record_errors(NODE_NAME.name(), hostname, parse::node_name(hostname));
        }
        self.recorded_setting(&NODE_NAME).value = name.clone().unwrap_or_default();
        name.unwrap_or_default()
    }
}

/// Returns the seed hosts that a join token lists.
pub fn seeds_from_join_token(token: &JoinToken) -> Vec<Seed> {
    let addresses = token.seeds.iter().filter_map(|text| parse::host_port(text));
    addresses
        .map(|address| seed_with_default_port(address, DEFAULT_SEED_PORT))
        .collect()
}

fn seed_with_default_port((host, port): parse::HostPort, default_port: u16) -> Seed {
    let port = port.unwrap_or(default_port);
    Seed { host, port }
}

/// Returns warnings about the names of variables: unknown, without effect, or deprecated.
fn unknown_variable_warnings(environment: &BTreeMap<String, String>) -> Vec<String> {
    let mut warnings = Vec::new();
    let is_known = |name: &str| {
        is_setting_name(name)
            || IGNORED_GO_VARIABLES.contains(&name)
            || name == AGENT_ADDRESS_VARIABLE
    };
    let own = VARIABLES.iter().map(|variable| variable.name);
    let own: SpellingDictionary<'_> = own
        .filter(|name| name.starts_with(VARIABLE_PREFIX))
        .collect();
    for name in environment.keys().filter(|name| !is_known(name)) {
        let remedy = match own.closest(name) {
            Some(meant) => format!("did you mean {meant}?"),
            None if name.starts_with(VARIABLE_PREFIX) => {
                "`sidecar help variables` lists all".to_owned()
            }
            None => continue,
        };
        let name = name.escape_debug();
        warnings.push(format!("{name} is not a known setting; {remedy}"));
    }
    let is_set = |name: &&str| environment.contains_key(*name);
    let unused = IGNORED_GO_VARIABLES.iter().copied().filter(is_set);
    warnings.extend(unused.map(|name| format!("{name} of Go Sidecar has no effect; remove it")));
    if BIND_IP.variable.names().find(is_set) == Some("BIND_IP") {
        warnings.push("BIND_IP is deprecated; use SIDECAR_BIND_IP".to_owned());
    }
    warnings
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
