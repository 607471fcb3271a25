//! Configuration: parses flags and variables into validated values.
//!
//! [`Config::resolve`] is pure. It reports all errors at once, each with the setting, its value and the expected
//! format, before any file or socket is opened.

mod api;
mod dns;
mod envoy;
mod flags;
mod gossip;
mod haproxy;
mod kubernetes;
pub mod print;
mod reader;
pub mod variables;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroUsize,
    path::PathBuf,
    time::Duration,
};

use catalog::Locality;
use serde::{Deserialize, Serialize};

pub use self::{
    api::ApiConfig,
    flags::{AgentFlags, environment, hostname},
};
pub use cluster::seeds::Seed;
use discovery::{
    SourceName,
    docker::{Endpoint, Naming},
    kubernetes::KubernetesConfig,
};
pub use dns::DnsConfig;
pub use envoy::EnvoyConfig;
pub use gossip::GossipSecurity;
use keys::{
    key_file::GossipKeys,
    token::{SEED_PORT, VARIABLE},
};
use net::{invisible, suggest::Vocabulary};
pub(crate) use reader::parse_level;
use reader::{ADVERTISED, Reader, is_unicast, parse_seed, parse_versions};
use variables::{COMMAND_LINE, VARIABLES, WITHOUT_EFFECT};

/// Prefix of the variables of this program.
const PREFIX: &str = "SIDECAR_";
/// Placeholder for a secret.
pub(crate) const HIDDEN: &str = "(hidden)";
/// Push/pull interval for a configured 0: the original's alive lifespan less 1 s.
const PUSH_PULL_ZERO: Duration = Duration::from_secs(79);
/// Packets per gossip round for a configured 0: the default of the original's gossip library.
const GOSSIP_MESSAGES_ZERO: usize = 3;

/// Default port of statsd.
const STATSD_PORT: u16 = 8125;

/// Discovery sources of this host's services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    /// All sources found on this host: the socket of a container engine, a static file.
    Automatic,
    /// Only these sources; an empty list for a host that only consumes services.
    Chosen(Vec<SourceName>),
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFormat {
    /// `time="…" level=info msg="…"`.
    Text,
    /// One JSON object a line.
    Json,
}

/// Configuration of the agent. Fields carry the meaning of the variable they are named after; see
/// [`variables::VARIABLES`].
#[derive(Clone)]
pub struct Config {
    /// `SIDECAR_SEEDS`.
    pub seeds: Vec<Seed>,
    /// `SIDECAR_CLUSTER_NAME`.
    pub cluster_name: String,
    /// `SIDECAR_NODE_NAME`, or the hostname.
    pub node_name: String,
    /// `SIDECAR_ZONE` and `SIDECAR_REGION`.
    pub locality: Locality,
    /// `SIDECAR_ADVERTISE_IP`; `None` to choose an address automatically.
    pub advertise_ip: Option<IpAddr>,
    /// `SIDECAR_EXCLUDE_IPS`.
    pub exclude_ips: Vec<IpAddr>,
    /// `SIDECAR_GOSSIP_BIND_IP` and `SIDECAR_BIND_PORT`.
    pub gossip_bind: SocketAddr,
    /// `SIDECAR_HTTP_BIND`.
    pub http_bind: SocketAddr,
    /// `SIDECAR_API_TOKEN` and related variables.
    pub api: ApiConfig,
    /// `SIDECAR_STATE_DIR`; `None` to keep no state on disk.
    pub state_dir: Option<PathBuf>,
    /// `SIDECAR_BIND_IP`.
    pub bind_ip: IpAddr,
    /// `SIDECAR_PROXY`.
    pub proxy: &'static proxy::kinds::Kind,
    /// `SIDECAR_CGROUP`; `None` for the root.
    pub control_group: Option<PathBuf>,
    /// `SIDECAR_PROXY_THREADS`; `None` for one per processor.
    pub proxy_threads: Option<NonZeroUsize>,
    /// `SIDECAR_PROXY_RESPONSE_TIMEOUT`; zero disables it.
    pub proxy_response_timeout: Duration,
    /// `SIDECAR_PROXY_ACCESS_LOG`.
    pub proxy_access_log: Option<PathBuf>,
    /// `HAPROXY_CONFIG_FILE` and related variables.
    pub haproxy: proxy::haproxy::HaproxyConfig,
    /// `ENVOY_USE_GRPC_API` and related variables.
    pub envoy: EnvoyConfig,
    /// `SIDECAR_DNS_BIND` and related variables.
    pub dns: DnsConfig,
    /// `SIDECAR_DISCOVERY`.
    pub discovery: Discovery,
    /// `DOCKER_URL`.
    pub docker: Endpoint,
    /// `SERVICES_NAMER` and related variables.
    pub docker_naming: Naming,
    /// `SIDECAR_DOCKER_HOLD`; `None` for no limit.
    pub docker_hold: Option<Duration>,
    /// `K8S_KUBE_API_IP` and related variables.
    pub kubernetes: KubernetesConfig,
    /// `STATIC_CONFIG_FILE`.
    pub static_file: PathBuf,
    /// `LISTENERS_URLS`.
    pub listeners: Vec<String>,
    /// `SIDECAR_LEAVE_ON_STOP`.
    pub leave_on_stop: bool,
    /// `SIDECAR_DEFAULT_CHECK_ENDPOINT`.
    pub default_check_endpoint: String,
    /// `SIDECAR_GOSSIP_INTERVAL`.
    pub gossip_interval: Duration,
    /// `SIDECAR_GOSSIP_MESSAGES`.
    pub gossip_messages: usize,
    /// `SIDECAR_PUSH_PULL_INTERVAL`.
    pub push_pull_interval: Duration,
    /// `SIDECAR_HANDOFF_QUEUE_DEPTH`.
    pub handoff_queue_depth: usize,
    /// `SIDECAR_GOSSIP_DELEGATE_VERSIONS`.
    pub delegate_versions: [u8; 3],
    /// `SIDECAR_GOSSIP_KEY` and related variables.
    pub gossip_security: GossipSecurity,
    /// `SIDECAR_STATS_ADDR`: host and port.
    pub stats: Option<(String, u16)>,
    /// `SIDECAR_LOGGING_LEVEL`.
    pub log_level: tracing::Level,
    /// `SIDECAR_LOGGING_FORMAT`.
    pub log_format: LogFormat,
    /// All settings as given, with their origins, for printing.
    pub settings: Vec<Setting>,
    /// Warnings to log at the start.
    pub warnings: Vec<String>,
}

/// One setting as it was given.
#[derive(Clone, PartialEq, Eq)]
pub struct Setting {
    /// Name of the variable.
    pub name: &'static str,
    /// Effective value.
    pub value: String,
    /// Origin of the value.
    pub origin: Origin,
}

/// Origin of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A variable, by its name.
    Variable(String),
    /// A flag, by its name.
    Flag(&'static str),
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{name}={value:?} is not usable: expected {expected}")]
pub struct ConfigError {
    /// Variable or flag that holds the value.
    pub name: String,
    /// The value.
    pub value: String,
    /// Expected format.
    pub expected: String,
}

impl ConfigError {
    /// Returns the error of a value with an invisible character or with U+FFFD, which stands for bytes that are not
    /// UTF-8. It does not repeat the value, which may be a secret.
    pub(crate) fn of_odd_character(name: &str, value: &str) -> Option<Self> {
        let replaced = value
            .chars()
            .position(|char| char == char::REPLACEMENT_CHARACTER);
        let problem = match replaced {
            Some(index) => format!("character {} is not UTF-8", index + 1),
            None => invisible::find(value)?.to_string(),
        };
        Some(Self {
            name: name.to_owned(),
            value: HIDDEN.to_owned(),
            expected: format!("visible text in UTF-8; {problem}"),
        })
    }
}

/// Use of a configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To start an agent.
    Agent,
    /// For a command that does not have the gossip key, or is about to make it.
    Keyless,
}

/// Values of flags by flag name; a repeated flag has several.
pub type Flags = BTreeMap<&'static str, Vec<String>>;

impl Config {
    /// Returns the seeds, with the settings that their problems refer to.
    pub(crate) fn join_settings(&self) -> cluster::seeds::Seeds {
        cluster::seeds::Seeds {
            list: self.seeds.clone(),
            has_join_line: matches!(self.gossip_security.keys, GossipKeys::Token(_)),
            cluster_name: self.cluster_name.clone(),
            gossip_port: self.gossip_bind.port(),
            api_port: self.http_bind.port(),
        }
    }

    /// Parses the settings. Flags take precedence over variables, and variables over defaults.
    ///
    /// `environment` holds the process's variables; `hostname` is the name of the machine.
    ///
    /// # Errors
    /// Returns all errors at once.
    pub fn resolve(
        flags: &Flags,
        environment: &BTreeMap<String, String>,
        hostname: &str,
    ) -> Result<Self, Vec<ConfigError>> {
        Self::resolve_for(Purpose::Agent, flags, environment, hostname)
    }

    /// Like [`Self::resolve`], with the requirements of a purpose.
    pub(crate) fn resolve_for(
        purpose: Purpose,
        flags: &Flags,
        environment: &BTreeMap<String, String>,
        hostname: &str,
    ) -> Result<Self, Vec<ConfigError>> {
        let mut reader = Reader::new(flags, environment);
        let token = reader.join_token();
        let bind_port = reader.number("SIDECAR_BIND_PORT", 1..=65535);
        let gossip_ip = reader.bind_ip("SIDECAR_GOSSIP_BIND_IP");
        let node_name = reader.node_name(hostname);
        let mut config = Self {
            seeds: reader.list(
                "SIDECAR_SEEDS",
                "HOST, HOST:PORT, IP or [IPv6]:PORT",
                |text| parse_seed(text, bind_port),
            ),
            cluster_name: reader.cluster_name(),
            node_name: node_name.clone(),
            locality: Locality {
                zone: reader.place("SIDECAR_ZONE"),
                region: reader.place("SIDECAR_REGION"),
            },
            advertise_ip: reader.advertise_ip(),
            exclude_ips: reader.list("SIDECAR_EXCLUDE_IPS", "IP addresses", |it| it.parse().ok()),
            gossip_bind: SocketAddr::new(gossip_ip, bind_port),
            http_bind: reader.parsed("SIDECAR_HTTP_BIND", "IP:PORT of this host", |text| {
                let bind = text.parse().ok();
                bind.filter(|bind: &SocketAddr| is_unicast(&bind.ip()))
            }),
            api: ApiConfig::read(&mut reader, &[hostname, &node_name]),
            state_dir: reader.absolute_path("SIDECAR_STATE_DIR"),
            bind_ip: reader.parsed("SIDECAR_BIND_IP", "an IP address for this host", |text| {
                match text {
                    "" => Some(Ipv4Addr::UNSPECIFIED.into()),
                    text => text.parse().ok().filter(is_unicast),
                }
            }),
            proxy: reader.proxy(),
            control_group: reader.absolute_path("SIDECAR_CGROUP"),
            proxy_threads: NonZeroUsize::new(reader.number("SIDECAR_PROXY_THREADS", 0..=256)),
            proxy_response_timeout: reader
                .duration("SIDECAR_PROXY_RESPONSE_TIMEOUT", Duration::ZERO),
            // The proxy process, which writes the log, has another working directory.
            proxy_access_log: reader.absolute_path("SIDECAR_PROXY_ACCESS_LOG"),
            haproxy: haproxy::read(&mut reader),
            envoy: EnvoyConfig::read(&mut reader),
            dns: DnsConfig::read(&mut reader),
            discovery: reader.discovery(),
            docker: reader.docker(),
            docker_naming: reader.naming(),
            docker_hold: reader.time_limit("SIDECAR_DOCKER_HOLD"),
            kubernetes: kubernetes::read(&mut reader),
            static_file: PathBuf::from(reader.text("STATIC_CONFIG_FILE")),
            listeners: reader.listeners(),
            leave_on_stop: reader.switch("SIDECAR_LEAVE_ON_STOP"),
            default_check_endpoint: reader.text("SIDECAR_DEFAULT_CHECK_ENDPOINT"),
            gossip_interval: reader.duration("SIDECAR_GOSSIP_INTERVAL", Duration::from_millis(1)),
            gossip_messages: match reader.number("SIDECAR_GOSSIP_MESSAGES", 0..=1000) {
                0 => GOSSIP_MESSAGES_ZERO,
                number => number,
            },
            push_pull_interval: match reader.duration("SIDECAR_PUSH_PULL_INTERVAL", Duration::ZERO)
            {
                Duration::ZERO => PUSH_PULL_ZERO,
                interval => interval,
            },
            handoff_queue_depth: reader.number("SIDECAR_HANDOFF_QUEUE_DEPTH", 1..=1_000_000),
            delegate_versions: reader.parsed(
                "SIDECAR_GOSSIP_DELEGATE_VERSIONS",
                "three numbers from 0 to 255: min,max,current, with min <= current <= max",
                parse_versions,
            ),
            gossip_security: GossipSecurity::read(&mut reader, token),
            stats: reader.optional(
                "SIDECAR_STATS_ADDR",
                "HOST:PORT of a statsd server",
                |text| parse_seed(text, STATSD_PORT).map(|it| (it.host, it.port)),
            ),
            log_level: reader.parsed(
                "SIDECAR_LOGGING_LEVEL",
                "debug, info, warn or error",
                parse_level,
            ),
            log_format: match reader.text("SIDECAR_LOGGING_FORMAT").as_str() {
                "json" => LogFormat::Json,
                _ => LogFormat::Text,
            },
            settings: Vec::new(),
            warnings: warnings(environment),
        };
        if purpose == Purpose::Agent {
            reader.require_key(&config.gossip_security);
        }
        if !reader.errors.is_empty() {
            return Err(reader.errors);
        }
        config.warnings.extend(config.gossip_security.warnings());
        if let GossipKeys::Token(token) = &config.gossip_security.keys {
            let seeds = token.seeds.iter();
            let seeds = seeds.filter_map(|seed| parse_seed(seed, SEED_PORT));
            for seed in seeds.collect::<Vec<_>>() {
                if !config.seeds.contains(&seed) {
                    config.seeds.push(seed);
                }
            }
            let name = reader.settings.iter_mut();
            let mut name = name.filter(|it| it.name == "SIDECAR_CLUSTER_NAME");
            if let Some(setting) = name.next().filter(|it| it.origin == Origin::Default) {
                config.cluster_name.clone_from(&token.cluster_name);
                setting.value.clone_from(&token.cluster_name);
                setting.origin = Origin::Variable(VARIABLE.to_owned());
            }
        }
        let mut settings = reader.settings;
        settings.sort_by_key(|setting| VARIABLES.iter().position(|it| it.name == setting.name));
        if config.proxy.name != "haproxy" {
            config.warnings.extend(unused_haproxy_settings(&settings));
        }
        let unreachable = config.unreachable_address();
        config
            .warnings
            .extend(unreachable.map(|error| error.to_string()));
        Ok(Self { settings, ..config })
    }

    /// Returns the error of an advertised address that no other host can reach. An agent on its own works with it. Agents
    /// that share a host use its loopback addresses, and bind gossip there.
    pub fn unreachable_address(&self) -> Option<ConfigError> {
        let advertised = self.advertise_ip.filter(IpAddr::is_loopback)?;
        (!self.gossip_bind.ip().is_loopback()).then(|| ConfigError {
            name: "SIDECAR_ADVERTISE_IP".to_owned(),
            value: advertised.to_string(),
            expected: ADVERTISED.to_owned(),
        })
    }
}

/// Returns whether a variable of this name is read, or ignored for a known reason.
fn is_known(name: &str) -> bool {
    let is_read = |it: &variables::Variable| it.name == name || it.fallbacks.contains(&name);
    VARIABLES.iter().any(is_read) || WITHOUT_EFFECT.contains(&name) || COMMAND_LINE.contains(&name)
}

fn warnings(environment: &BTreeMap<String, String>) -> Vec<String> {
    let mut warnings = Vec::new();
    let ours = VARIABLES.iter().map(|it| it.name);
    let ours: Vocabulary<'_> = ours.filter(|it| it.starts_with(PREFIX)).collect();
    for name in environment.keys().filter(|name| !is_known(name)) {
        let remedy = match ours.closest(name) {
            Some(meant) => format!("did you mean {meant}?"),
            None if name.starts_with(PREFIX) => "`sidecar help variables` lists all".to_owned(),
            None => continue,
        };
        let name = name.escape_debug();
        warnings.push(format!("{name} is not a known setting; {remedy}"));
    }
    let unused = WITHOUT_EFFECT.iter();
    let unused = unused.filter(|name| environment.contains_key(**name));
    warnings.extend(unused.map(|name| format!("{name} of Go Sidecar has no effect; remove it")));
    if environment.contains_key("BIND_IP")
        && !["SIDECAR_BIND_IP", "HAPROXY_BIND_IP", "ENVOY_BIND_IP"]
            .iter()
            .any(|name| environment.contains_key(*name))
    {
        warnings.push("BIND_IP is deprecated; use SIDECAR_BIND_IP".to_owned());
    }
    warnings
}

/// Returns a warning about the settings for HAProxy, if another data plane is in use.
fn unused_haproxy_settings(settings: &[Setting]) -> Option<String> {
    let is_unused = |it: &&Setting| {
        let is_given = it.origin != Origin::Default && !it.is_default();
        is_given && it.name.starts_with("HAPROXY_") && it.name != "HAPROXY_DISABLE"
    };
    let names = settings
        .iter()
        .filter(is_unused)
        .map(|setting| setting.name);
    let names: Vec<&str> = names.collect();
    (!names.is_empty()).then(|| {
        let names = names.join(", ");
        format!("without SIDECAR_PROXY=haproxy, these settings have no effect: {names}")
    })
}

#[cfg(test)]
mod tests;
