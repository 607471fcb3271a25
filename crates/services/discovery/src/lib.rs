//! Discovers this host's service instances from Docker, Kubernetes or a static file. All sources
//! send the same events, and none depends on another.

mod balancing;
pub mod binding;
mod containers;
pub mod containers_file;
mod diagnostic;
pub mod docker;
pub mod kubernetes;
pub mod static_file;
mod status;
mod supervise;

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    pub use crate::{
        docker::labels::CHECK_LABEL_BYTES_MAX,
        kubernetes::store::OBJECTS_PER_KIND_MAX,
        static_file::STATIC_FILE_BYTES_MAX,
        static_file::schema::{CHECK_ARGS_BYTES_MAX, STATIC_FILE_ENTRIES_MAX},
    };
}

pub use ::docker::DockerHealthResult;
pub use containers::{CallerIndex, CallerKey};
pub use diagnostic::{ContainerEdit, Diagnostic, TroubleshootingHints};
pub use status::{DiscoveryStatus, SourceStatus, SubjectDiagnostics, rfc3339_from_now};
pub use supervise::{detect_available_sources, run};

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

use catalog::{InstanceRecord, LocalHost, Port, Timestamp};
use tokio::sync::watch;

use self::binding::PublishedTcpPort;
use net::http_client::without_credentials;
use sys::text::invisible::is_invisible;

/// The discovery source that an instance comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SourceName {
    /// The Docker daemon's API.
    Docker,
    /// The API of a Kubernetes cluster.
    Kubernetes,
    /// The static file.
    Static,
}

impl SourceName {
    /// All sources.
    pub const ALL: [Self; 3] = [Self::Docker, Self::Kubernetes, Self::Static];

    /// Parses a source name. `None` for an unknown one, which a newer agent's response may contain.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|source| source.as_str() == name)
    }

    /// The component name under which the source's problems are reported.
    pub fn problem_component_name(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Kubernetes => "pods",
            Self::Static => "static",
        }
    }

    /// A human-readable description of what the source reads.
    pub fn description(self) -> &'static str {
        match self {
            Self::Docker => "the Docker daemon",
            Self::Kubernetes => "the Kubernetes API",
            Self::Static => "the static file",
        }
    }

    /// The source's name in environment variables and API responses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Kubernetes => "kubernetes_api",
            Self::Static => "static",
        }
    }
}

/// A service instance as a discovery source reports it, before any health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// Identity, ports and proxy mode. The status is [`catalog::Status::Unknown`] and `updated` is
    /// [`Timestamp::EPOCH`]; the health checker and the catalog writer fill them in.
    pub record: InstanceRecord,
    /// The ports as written in the static file, with DNS names. Only set if `record` has resolved
    /// addresses in place of those names.
    pub written_ports: Option<Vec<Port>>,
    /// The health check, as the user configured it.
    pub check: CheckSpec,
    /// Result of Docker's health check, or a pod's readiness; `None` if there is neither.
    pub docker_health: Option<DockerHealthResult>,
    /// URL of the instance's webhook, which is notified of every change in the cluster.
    pub listener: Option<String>,
    /// The TCP ports of a container that are reachable from outside, sorted by their port number in
    /// the container. Empty if the instance is not a container.
    pub bindings: Vec<PublishedTcpPort>,
    /// The TCP ports inside the container, whether published or only exposed. Empty if the instance
    /// is not a container, or is a worker that listens on none of them.
    pub container_ports: BTreeSet<u16>,
    /// The listening TCP sockets of the container. Only set if it is part of a multi-host project
    /// and the agent can see its sockets.
    pub sockets: Vec<SocketAddr>,
    /// The container's own network namespace; `None` if the instance shares the agent's network.
    pub own_network: Option<ContainerNetworkInfo>,
    /// Whether this is a container with no service name and no Sidecar labels, or with only those of
    /// an image that may not name a service. The user has not asked for it to be discovered, so no
    /// problems are reported about its check.
    pub is_unlabelled: bool,
    /// Whether the instance is stopping or paused. It then only gets traffic if its service has no
    /// other instance.
    pub is_leaving: bool,
    /// The container's crash, until it starts again. A crashed instance is only shown if its
    /// service has no other instance.
    pub crash: Option<Crash>,
    /// The Compose project name, if the instance is a container that has one.
    pub project: Option<String>,
    /// Compose project and service of a container, such as `shop/db`.
    pub compose_service: Option<String>,
    /// The container's name, if the instance is a container.
    pub container_name: Option<String>,
    /// Troubleshooting hints to include in health check problems.
    pub hints: TroubleshootingHints,
}

impl Instance {
    /// Creates a running instance from an instance record and a check. All other fields are empty.
    pub fn new(record: InstanceRecord, check: CheckSpec) -> Self {
        Self {
            record,
            written_ports: None,
            check,
            docker_health: None,
            listener: None,
            bindings: Vec::new(),
            container_ports: BTreeSet::new(),
            sockets: Vec::new(),
            own_network: None,
            is_unlabelled: false,
            is_leaving: false,
            crash: None,
            project: None,
            compose_service: None,
            container_name: None,
            hints: TroubleshootingHints::default(),
        }
    }

    /// Returns the names that stay the same when this instance is replaced, and so identify its
    /// replacement. For a container, these are its name and its Compose `PROJECT/SERVICE`; only the
    /// latter contains a slash. For a static service with DNS names, they are its ports as
    /// `NAME:PORT`.
    pub fn stable_names(&self) -> Vec<String> {
        let names = self.container_name.iter().chain(&self.compose_service);
        let ports = self.written_ports.iter().flatten();
        let targets = ports.map(|port| format!("{}:{}", port.ip, port.port));
        names.cloned().chain(targets).collect()
    }

    /// Returns a copy of this instance whose ports have their DNS names instead of the resolved
    /// addresses; `None` if no name was resolved.
    pub fn with_dns_names(&self) -> Option<Self> {
        self.written_ports.is_some().then(|| {
            let mut written = self.clone();
            written.record.ports = written.written_ports.take();
            written
        })
    }
}

/// A container's own network namespace, in which `localhost` is not the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerNetworkInfo {
    /// Names by which other containers resolve the container, in lower case.
    pub names: Vec<String>,
    /// The container's addresses; empty if Docker lists none.
    pub addresses: Vec<IpAddr>,
    /// The host ports that the container publishes, sorted.
    pub published: Vec<u16>,
}

/// The exit of a container that was not stopped on purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crash {
    /// Exit code of the main process; never 0.
    pub exit_code: i64,
    /// Whether Docker reported an OOM kill during that run.
    pub is_out_of_memory: bool,
    /// Name of the container.
    pub container: String,
    /// Time of the exit, by the Docker daemon's clock.
    pub ended: Timestamp,
    /// For a `--rm` container, the time until which the crash stays announced.
    pub kept_until: Option<tokio::time::Instant>,
}

/// Shows the exit code, and the command that prints the container's log.
impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (exit, container) = (
            describe_exit(self.exit_code, self.is_out_of_memory),
            &self.container,
        );
        match self.kept_until {
            Some(_) => write!(f, "{exit}, and --rm has removed its log"),
            None => write!(f, "{exit} (see `docker logs {container}`)"),
        }
    }
}

/// Describes an exit as `exited with code N`, to follow a container's name in a sentence.
pub fn describe_exit(code: i64, is_out_of_memory: bool) -> String {
    let reason = if is_out_of_memory {
        " (out of memory)"
    } else {
        ""
    };
    format!("exited with code {code}{reason}")
}

/// Like [`describe_exit`], for a run whose exit code may be unknown.
pub fn describe_last_exit(run: &::docker::LastContainerRun) -> String {
    run.exit_code.map_or_else(
        || "exited".to_owned(),
        |code| describe_exit(code, run.is_out_of_memory),
    )
}

/// A health check as written in labels or in the static file, not interpreted yet.
#[derive(Clone, PartialEq, Eq, Default, derive_more::Debug)]
pub struct CheckSpec {
    /// The type of check, such as `HttpGet`, `External` or `AlwaysSuccessful`; `None` means the
    /// default check.
    pub kind: Option<String>,
    /// Template of the check's argument.
    #[debug("{:?}", args.as_deref().map(without_credentials))]
    pub args: Option<String>,
    /// Header fields of an HTTP check.
    pub headers: CheckHeaders,
    /// Interval between checks, a duration such as `3s`; `None` means the agent's default.
    pub interval: Option<String>,
    /// Timeout of a check, as a duration; `None` means the agent's default.
    pub timeout: Option<String>,
    /// Number of consecutive successes that make the instance alive; `None` means the agent's
    /// default.
    pub rise: Option<String>,
    /// Number of consecutive failures that make the instance unhealthy; `None` means the agent's
    /// default.
    pub fall: Option<String>,
}

/// Header fields of a check's request: values by name. They may hold credentials, so only the names
/// can be printed.
#[derive(Clone, PartialEq, Eq, Default, derive_more::Debug)]
#[debug("{:?}", self.0.keys())]
pub struct CheckHeaders(pub BTreeMap<String, String>);

/// Webhooks of this host's instances: URL by name.
pub type WebhookUrls = BTreeMap<String, String>;

/// Returns the URL of an instance's webhook for cluster changes. It has the same path as in Go
/// Sidecar.
pub fn webhook_url(ip: &str, port: u16) -> String {
    format!(
        "http://{}/sidecar/update",
        catalog::join_host_port(ip, port)
    )
}

/// Parses a boolean label value (true/yes/1 or false/no/0), ignoring case; `None` for any other
/// value.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "1" => Some(true),
        "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// Characters that are special in HTML, templates or configuration files, and that no service name
/// needs.
const FORBIDDEN_CHARS: [char; 11] = ['<', '>', '"', '\'', '`', '{', '}', '\\', ';', '#', '$'];

/// Finds a forbidden or invisible character in a service's name, proxy mode or image. Returns that
/// field's value and the character.
fn find_forbidden_char(record: &InstanceRecord) -> Option<(&str, char)> {
    let texts = [&record.name, &record.proxy_mode, &record.image];
    texts.into_iter().find_map(|text| {
        let is_unfit = |char: &char| FORBIDDEN_CHARS.contains(char) || is_invisible(*char);
        let unfit = text.chars().find(is_unfit)?;
        Some((text.as_str(), unfit))
    })
}

/// An event in which a discovery source reports its instances.
///
/// A complete listing consists of `Init`, any number of `InitApply`, and `InitDone`. Instances that
/// are missing from the listing are removed at `InitDone`, and not before. `Apply` and `Delete`
/// report the changes between listings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceEvent {
    /// A complete listing begins.
    Init,
    /// One instance of the listing.
    InitApply(Instance),
    /// The listing is complete.
    InitDone,
    /// An instance appeared or changed.
    Apply(Instance),
    /// An instance is gone.
    Delete {
        /// The instance's [`InstanceRecord::id`].
        id: String,
    },
}

/// The channel on which discovery sources send their events. It is bounded, so that sources wait
/// when the health checker falls behind.
pub type SourceSender = tokio::sync::mpsc::Sender<(SourceName, SourceEvent)>;

/// Settings of all discovery sources.
#[derive(Debug, Clone)]
pub struct DiscoverySettings {
    /// Address of the Docker daemon.
    pub docker: docker::DaemonEndpoint,
    /// How a container's service name is derived.
    pub docker_naming: docker::ServiceNaming,
    /// Agent settings against which container labels are validated.
    pub docker_rules: docker::LabelValidationRules,
    /// Which images' labels count.
    pub docker_images: docker::ImageLabelPolicy,
    /// How long containers stay announced while the Docker daemon is unreachable; `None` means
    /// forever.
    pub docker_hold: Option<std::time::Duration>,
    /// Settings for the discovery of pods.
    pub kubernetes: kubernetes::KubernetesConfig,
    /// Path of the static file.
    pub static_file: std::path::PathBuf,
    /// This host's name in instance records.
    pub hostname: String,
    /// This host's address in instance records. When it changes, sources send a new complete
    /// listing.
    pub advertise_rx: watch::Receiver<IpAddr>,
    /// Whether this host has a gossip key, which lets other hosts tunnel to its private ports
    /// (those whose address is only valid on this host).
    pub has_gossip_key: bool,
    /// Publishes the status of the discovery sources.
    pub status_tx: watch::Sender<DiscoveryStatus>,
    /// Shares with routing the ports that this host's containers publish, and the network
    /// namespaces of containers that the host cannot reach directly.
    pub host_tx: watch::Sender<LocalHost>,
    /// Publishes the state of Compose jobs (services that run to completion).
    pub jobs_tx: watch::Sender<docker::jobs::LocalComposeJobs>,
    /// Changes whenever a reload is requested, so that files are reread immediately.
    pub reload_rx: watch::Receiver<u64>,
}
