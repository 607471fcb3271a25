//! JSON types of the engine's API, as far as they are used: containers, one by one and listed, and events.
//!
//! Not the engine's schema: only the fields read here are declared, each may be absent or `null`, enumerations
//! are kept as text, and one unreadable container does not hide the others. Shapes are those of the Docker
//! Engine API 1.24 to 1.51 and of Podman's compatible API.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use catalog::Protocol;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::stop;
use crate::{Edit, EngineHealth, binding::HostAddress};
use net::invisible::is_invisible;

/// Prefix of the labels for a container's ports.
pub(super) const SERVICE_PORT: &str = "ServicePort_";
/// Length of the short ID of a container or an image.
const SHORT_ID_DIGITS: usize = 12;
/// Maximum length of the output of the engine's check that is kept, in characters.
const HEALTH_OUTPUT_CHARS_MAX: usize = 512;

/// Values of labels by name.
type Labels = BTreeMap<String, Option<String>>;

/// One container of `GET /containers/json`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    /// Full ID, 64 hex digits from Docker.
    pub(super) id: String,
    /// Names with a leading slash.
    names: Option<Vec<String>>,
    image: Option<String>,
    command: Option<String>,
    /// Seconds since the epoch.
    pub(super) created: Option<i64>,
    #[serde(default, deserialize_with = "visible_labels")]
    labels: Option<Labels>,
    ports: Option<Vec<PublishedPort>>,
    state: Option<String>,
    /// For people: `Up 3 minutes (healthy)`.
    status: Option<String>,
    network_settings: Option<NetworkSettings>,
    /// `null` from Podman.
    host_config: Option<HostConfig>,
}

/// Reads labels without the invisible characters around their names and values.
fn visible_labels<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Labels>, D::Error> {
    let visible = |text: String| match text.trim_matches(is_invisible) {
        trimmed if trimmed.len() < text.len() => trimmed.to_owned(),
        _ => text,
    };
    let labels: Option<Labels> = Option::deserialize(deserializer)?;
    let labels = labels.map(|labels| {
        let labels = labels.into_iter();
        let labels = labels.map(|(name, value)| (visible(name), value.map(visible)));
        labels.collect()
    });
    Ok(labels)
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    network_mode: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Option<Attachment>>>,
}

/// A container's addresses in a network.
#[derive(Debug, Clone, Deserialize)]
struct Attachment {
    #[serde(rename = "IPAddress")]
    ipv4: Option<String>,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: Option<String>,
    #[serde(rename = "IPPrefixLen")]
    ipv4_prefix: Option<u8>,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    ipv6_prefix: Option<u8>,
}

/// One port of a container; published when it has a public port.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct PublishedPort {
    #[serde(rename = "IP")]
    ip: Option<String>,
    #[serde(rename = "PrivatePort")]
    private: Option<u16>,
    #[serde(rename = "PublicPort")]
    public: Option<u16>,
    #[serde(rename = "Type")]
    kind: Option<String>,
}

impl Container {
    /// The image reference as listed.
    pub(super) fn image(&self) -> &str {
        self.image.as_deref().unwrap_or_default()
    }

    /// Whether it only holds the network of a Podman pod. Podman 5 lists no image for such a container, older versions one
    /// for pauses. With a ServicePort among the labels of the pod, it stands for the pod's service.
    fn is_infra(&self) -> bool {
        let has_pause = self.image().is_empty() || self.image().contains("pause:");
        let mut labels = self.labels();
        has_pause
            && self.command.as_deref() == Some("")
            && !labels.any(|(label, _)| label.starts_with(SERVICE_PORT))
    }

    /// Whether the listing has an ID in place of the image reference.
    pub(super) fn has_image_id(&self) -> bool {
        let image = self.image();
        let id = image.strip_prefix("sha256:").unwrap_or(image);
        id.len() >= SHORT_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    /// Replaces the image reference.
    pub(super) fn set_image(&mut self, image: String) {
        self.image = Some(image);
    }

    /// Changes the container as if it was recreated so.
    pub(super) fn apply(&mut self, edit: &Edit) {
        let labels = self.labels.get_or_insert_default();
        match edit {
            Edit::Label(label, None) => drop(labels.remove(label)),
            Edit::Label(label, value) => drop(labels.insert(label.clone(), value.clone())),
            Edit::Publish(_, option) => {
                let port = option.rsplit(':').next().unwrap_or_default();
                self.ports
                    .get_or_insert_default()
                    .extend(PublishedPort::of_stopped(port, None));
            }
        }
    }

    /// The display name, without its slash; the short ID if there is no name.
    pub(super) fn display_name(&self) -> &str {
        let name = self
            .names
            .iter()
            .flatten()
            .next()
            .map(|name| name.trim_start_matches('/'));
        name.filter(|name| !name.is_empty())
            .unwrap_or_else(|| short_id(&self.id))
    }

    /// Name and short ID, as the subject of its problems.
    pub(super) fn subject(&self) -> String {
        format!("{} ({})", self.display_name(), short_id(&self.id))
    }

    /// A label's value; a label without one is empty.
    pub(super) fn label(&self, name: &str) -> Option<&str> {
        let value = self.labels.as_ref()?.get(name)?;
        Some(value.as_deref().unwrap_or_default())
    }

    /// All labels in order of their names.
    pub(super) fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels
            .iter()
            .flatten()
            .map(|(name, value)| (name.as_str(), value.as_deref().unwrap_or_default()))
    }

    /// Ports in the engine's order.
    pub(super) fn ports(&self) -> &[PublishedPort] {
        self.ports.as_deref().unwrap_or_default()
    }

    /// Its name with the leading slash, as patterns for names expect it; empty without one.
    pub(super) fn full_name(&self) -> &str {
        let mut names = self.names.iter().flatten();
        names.next().map_or("", String::as_str)
    }

    /// Whether it is waiting for a restart: listed, but not running and without its ports.
    pub(super) fn is_restarting(&self) -> bool {
        self.state.as_deref() == Some("restarting")
    }

    /// Whether it is paused: it has its ports and answers no requests.
    pub(super) fn is_paused(&self) -> bool {
        self.state.as_deref() == Some("paused")
    }

    /// Whether it runs. Engines that do not list the state list only running containers.
    pub(super) fn is_running(&self) -> bool {
        self.state.as_deref().is_none_or(|state| state == "running")
    }

    /// Whether it has ended, or was never started. Listings of running containers leave it out.
    pub(super) fn is_stopped(&self) -> bool {
        !(self.is_running() || self.is_paused() || self.is_restarting())
    }

    /// The exit code of a container that has ended, from `Exited (1) 3 minutes ago`.
    pub(super) fn exit_code(&self) -> Option<i64> {
        let status = self.status.as_deref()?;
        let ended = ["Exited (", "Restarting ("];
        let mut codes = ended.iter().filter_map(|start| status.strip_prefix(start));
        codes.next()?.split_once(')')?.0.parse().ok()
    }

    /// The same container as if it ran with these ports.
    pub(super) fn running_with(&self, ports: Vec<PublishedPort>) -> Self {
        Self {
            state: None,
            ports: Some(ports),
            ..self.clone()
        }
    }

    /// `Exited (1) 3 minutes ago`, or at least `exited`.
    pub(super) fn state_for_people(&self) -> &str {
        let status = self.status.as_deref().filter(|status| !status.is_empty());
        status.or(self.state.as_deref()).unwrap_or("unknown")
    }

    /// The same container without its state: an event has reported that the pause is over.
    pub(super) fn resumed(&self) -> Self {
        Self {
            state: None,
            ..self.clone()
        }
    }

    /// The same container on an engine that lists a port bound to all addresses as `0.0.0.0` alone, and serves
    /// both families at that number.
    pub(super) fn bound_to_both_families(&self) -> Self {
        let mut container = self.clone();
        for port in container.ports.iter_mut().flatten() {
            let ip = port.ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());
            if ip.is_some_and(|ip| ip.is_unspecified()) {
                port.ip = None;
            }
        }
        container
    }

    /// The full ID of the container that owns its network, if that is another one.
    pub(super) fn network_owner(&self) -> Option<&str> {
        let mode = self.host_config.as_ref()?.network_mode.as_deref()?;
        mode.strip_prefix("container:")
    }

    /// The same container with the networks of `owner`, and with those of the owner's ports that its own labels
    /// name: the others belong to other containers.
    pub(super) fn in_network_of(&self, owner: &Self) -> Self {
        let is_named = |port: &&PublishedPort| {
            let label = format!("{SERVICE_PORT}{}", port.private());
            self.label(&label).is_some()
        };
        Self {
            ports: Some(owner.ports().iter().filter(is_named).cloned().collect()),
            network_settings: owner.network_settings.clone(),
            ..self.clone()
        }
    }

    /// Result of the engine's own check: `None` without a check, `Some(None)` while it starts. Podman's
    /// listings never contain it.
    pub(super) fn health(&self) -> Option<Option<bool>> {
        let (_, note) = self.status.as_deref()?.rsplit_once('(')?;
        match note {
            "healthy)" => Some(Some(true)),
            "unhealthy)" => Some(Some(false)),
            "health: starting)" | "starting)" => Some(None),
            _ => None,
        }
    }

    /// Its networks, by name; the address is `None` where it has none of its own.
    pub(super) fn networks(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let networks = self.network_settings.iter();
        let networks = networks.flat_map(|settings| settings.networks.iter().flatten());
        networks.map(|(name, attachment)| {
            let addresses = attachment
                .iter()
                .flat_map(|attachment| [&attachment.ipv4, &attachment.ipv6]);
            let mut addresses = addresses.flatten().map(String::as_str);
            (name.as_str(), addresses.find(|ip| !ip.is_empty()))
        })
    }

    /// Its own addresses in all networks.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.subnets().map(|(_, address)| address.addr())
    }

    /// The same with the lengths of their prefixes, and the names of their networks.
    pub(super) fn subnets(&self) -> impl Iterator<Item = (&str, IpNet)> {
        let networks = self.network_settings.iter();
        let networks = networks.flat_map(|settings| settings.networks.iter().flatten());
        networks.flat_map(|(name, attachment)| {
            let addresses = attachment.iter().flat_map(Attachment::addresses);
            addresses.map(|address| (name.as_str(), address))
        })
    }

    /// The same container with those of the `exposed` ports that its labels name and its listing lacks. Docker lists none
    /// for a container in the network of another one.
    pub(super) fn exposing(&self, exposed: &[PublishedPort]) -> Self {
        let is_missing = |port: &&PublishedPort| {
            let mut listed = self.ports().iter();
            self.label(&format!("{SERVICE_PORT}{}", port.private()))
                .is_some()
                && port.public().is_none()
                && !listed
                    .any(|listed| (listed.private, &listed.kind) == (port.private, &port.kind))
        };
        let ports = self.ports().iter().chain(exposed.iter().filter(is_missing));
        Self {
            ports: Some(ports.cloned().collect()),
            ..self.clone()
        }
    }
}

impl Attachment {
    fn addresses(&self) -> impl Iterator<Item = IpNet> {
        let families = [
            (&self.ipv4, self.ipv4_prefix),
            (&self.ipv6, self.ipv6_prefix),
        ];
        families.into_iter().filter_map(|(ip, prefix)| {
            let ip: IpAddr = ip.as_deref()?.parse().ok()?;
            let prefix = prefix.filter(|prefix| *prefix != 0);
            let subnet = prefix.and_then(|prefix| IpNet::new(ip, prefix).ok());
            Some(subnet.unwrap_or_else(|| ip.into()))
        })
    }
}

impl PublishedPort {
    /// Port `private`, such as `80/tcp`, of a container that does not run.
    fn of_stopped(private: &str, binding: Option<&RawPortBinding>) -> Option<Self> {
        let (number, kind) = private.split_once('/').unwrap_or((private, "tcp"));
        let number = number.parse().ok()?;
        let fixed = binding.and_then(|binding| PortBinding::read(private, binding));
        Some(Self {
            ip: binding.and_then(|binding| binding.host_ip.clone()),
            private: Some(number),
            public: Some(fixed.map_or(number, |fixed| *fixed.numbers.start())),
            kind: Some(kind.to_owned()),
        })
    }

    /// The port on the host; `None` when it is not published.
    pub(super) fn public(&self) -> Option<u16> {
        self.public.filter(|port| *port != 0)
    }

    /// The port inside the container.
    pub(super) fn private(&self) -> u16 {
        self.private.unwrap_or_default()
    }

    /// `tcp`, `udp`, or the name of another protocol.
    pub(super) fn kind(&self) -> &str {
        self.kind.as_deref().unwrap_or_default()
    }

    /// The host address of its binding, as listed.
    pub(super) fn ip(&self) -> &str {
        self.ip.as_deref().unwrap_or_default()
    }
}

/// The short ID, by which users and records name a container: the first 12 characters.
pub(super) fn short_id(id: &str) -> &str {
    id.char_indices()
        .nth(SHORT_ID_DIGITS)
        .map_or(id, |(end, _)| &id[..end])
}

/// A listing, with unreadable containers set aside.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) containers: Vec<Container>,
    pub(super) unreadable: Vec<Unreadable>,
}

/// A container with an unexpected description.
#[derive(Debug)]
pub(super) struct Unreadable {
    /// Its full ID, if at least that could be read.
    pub(super) id: Option<String>,
    pub(super) reason: String,
}

/// Parses a listing. Leaves out infra containers of Podman.
///
/// # Errors
/// When it is not a JSON array.
pub(super) fn listing(bytes: &[u8]) -> Result<Listing, serde_json::Error> {
    let mut listing = Listing::default();
    // An engine that marshals an empty list as null means an empty list.
    for value in serde_json::from_slice::<Option<Vec<Value>>>(bytes)?.unwrap_or_default() {
        match Container::deserialize(&value) {
            Ok(container) if container.id.is_empty() => {
                listing.unreadable.push(Unreadable {
                    id: None,
                    reason: "its Id is empty".into(),
                });
            }
            Ok(container) if container.is_infra() => {}
            Ok(container) => listing.containers.push(container),
            Err(error) => {
                let id = value
                    .get("Id")
                    .and_then(Value::as_str)
                    .filter(|id| !id.is_empty());
                let id = id.map(str::to_owned);
                listing.unreadable.push(Unreadable {
                    id,
                    reason: error.to_string(),
                });
            }
        }
    }
    Ok(listing)
}

/// An event of the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EngineEvent {
    /// Its meaning for this source.
    pub(super) action: EventAction,
    /// Time of the event by the engine's clock, in nanoseconds since the epoch.
    pub(super) at: Option<i64>,
}

/// Meaning of an event for this source. Unnamed texts are full IDs of containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EventAction {
    /// A container was created, which may publish ports when it starts.
    Created {
        /// Its full ID.
        id: String,
        /// The ServicePorts in its labels.
        service_ports: BTreeSet<u16>,
    },
    /// A container was started, possibly with new ports.
    Started(String),
    /// A container has ended without an error, was stopped, or was removed.
    Ended(String),
    /// A container has ended with an error.
    Failed {
        /// Its full ID.
        id: String,
        /// The exit code; never 0.
        exit_code: i64,
        /// Its name, if the event contains it.
        name: Option<String>,
    },
    /// A container has received a signal, which may end it.
    Signalled {
        /// Its full ID.
        id: String,
        /// The signal, if the event contains it.
        signal: Option<u8>,
    },
    /// A container was paused.
    Paused(String),
    /// A container was resumed.
    Resumed(String),
    /// A container was renamed.
    Renamed(String),
    /// The engine's check of a container has a new result.
    Health(String),
    /// A container joined or left a network.
    Network(String),
    /// A process of a container was killed for lack of memory, not necessarily the first one.
    OutOfMemory(String),
    /// The engine has read its configuration again.
    Reloaded,
    /// No change of a running container.
    Other,
    /// The event could not be parsed; it may have had any meaning.
    Unreadable(String),
}

#[derive(Deserialize)]
struct RawEvent {
    #[serde(rename = "Type")]
    kind: Option<String>,
    #[serde(rename = "Action")]
    action: Option<String>,
    #[serde(rename = "Actor")]
    actor: Option<RawActor>,
    #[serde(rename = "timeNano")]
    at: Option<i64>,
    /// `Action`, from engines before API 1.22.
    status: Option<String>,
    /// `Actor.ID`, from engines before API 1.22.
    id: Option<String>,
}

#[derive(Default, Deserialize)]
struct RawActor {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "Attributes")]
    attributes: Option<BTreeMap<String, Value>>,
}

impl RawActor {
    fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.as_ref()?.get(name)?.as_str()
    }

    /// The exit code of a container that has ended, unless it is 0.
    fn failure(&self) -> Option<i64> {
        let podman = || self.attribute("containerExitCode");
        let code = self.attribute("exitCode").or_else(podman)?;
        code.parse().ok().filter(|code| *code != 0)
    }
}

/// Parses one line of the event stream.
pub(super) fn event(line: &[u8]) -> EngineEvent {
    if line.iter().all(u8::is_ascii_whitespace) {
        let action = EventAction::Other;
        return EngineEvent { action, at: None };
    }
    match serde_json::from_slice::<RawEvent>(line) {
        Ok(event) => EngineEvent {
            at: event.at,
            action: event_action(event),
        },
        Err(error) => EngineEvent {
            action: EventAction::Unreadable(error.to_string()),
            at: None,
        },
    }
}

fn event_action(event: RawEvent) -> EventAction {
    let action = event.action.or(event.status).unwrap_or_default();
    let actor = event.actor.unwrap_or_default();
    let id = actor.id.clone().or(event.id).unwrap_or_default();
    let names_container = !id.is_empty();
    let of_container = match (event.kind.as_deref(), action.as_str()) {
        (Some("network"), "connect" | "disconnect") => {
            // Docker's actor is the network, Podman's the container.
            let container = actor.attribute("container").or(actor.id.as_deref());
            return container.map_or(EventAction::Other, |id| EventAction::Network(id.to_owned()));
        }
        (Some("daemon"), "reload") => return EventAction::Reloaded,
        (Some(kind), _) if kind != "container" => return EventAction::Other,
        (_, "create") => {
            let labels = actor.attributes.iter().flatten();
            let ports = labels.filter(|(label, _)| label.starts_with(SERVICE_PORT));
            let service_ports = ports.filter_map(|(_, port)| port.as_str()?.parse().ok());
            let service_ports = service_ports.collect();
            EventAction::Created { id, service_ports }
        }
        (_, "start") => EventAction::Started(id),
        // Podman has its own names for the end of a container.
        (_, "die" | "died") => match actor.failure() {
            None => EventAction::Ended(id),
            Some(exit_code) => EventAction::Failed {
                id,
                exit_code,
                name: actor.attribute("name").map(str::to_owned),
            },
        },
        (_, "stop" | "destroy" | "remove") => EventAction::Ended(id),
        (_, "pause") => EventAction::Paused(id),
        (_, "unpause") => EventAction::Resumed(id),
        (_, "rename") => EventAction::Renamed(id),
        (_, "oom") => EventAction::OutOfMemory(id),
        (_, "kill") => {
            let signal = actor.attribute("signal").and_then(stop::parse_signal);
            EventAction::Signalled { id, signal }
        }
        (_, action) if action.starts_with("health_status") => EventAction::Health(id),
        _ => return EventAction::Other,
    };
    if !names_container {
        return EventAction::Unreadable("it names no container".into());
    }
    of_container
}

/// Details from `GET /containers/ID/json` that the listing lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Inspected {
    /// Start of the current run by the engine's clock, in nanoseconds since the epoch; `None` if the container
    /// does not run.
    pub(super) running_since: Option<i64>,
    /// The container's stop signal, if it is not the default one.
    pub(super) stop_signal: Option<u8>,
    /// Grace period after the stop signal, in seconds, if it is not the default one; negative means no limit.
    pub(super) stop_timeout: Option<i64>,
    /// Result of the engine's check, if the container has one.
    pub(super) health: Option<EngineHealth>,
    /// The image reference with which it was created.
    pub(super) image: Option<String>,
    /// Ports that the container publishes under fixed numbers, also while it does not run.
    pub(super) port_bindings: Vec<PortBinding>,
    /// All ports that it has when it runs. One that is published without a fixed number has that of the container's port.
    pub(super) ports: Vec<PublishedPort>,
    /// End of the last run by the engine's clock, in nanoseconds since the epoch.
    pub(super) ended_at: Option<i64>,
    /// Whether the last run ended for lack of memory.
    pub(super) is_out_of_memory: bool,
    /// Whether the engine has started it again by its restart policy.
    pub(super) is_restarted: bool,
    /// Its first process, in the engine's PID namespace; `None` if the container does not run.
    pub(super) process: Option<u32>,
    /// The value of `--network`; empty if it is unknown.
    pub(super) network_mode: String,
}

/// A port of the host that a container publishes by its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PortBinding {
    pub(super) host: HostAddress,
    protocol: Protocol,
    /// The engine selects one of these.
    numbers: RangeInclusive<u16>,
}

impl PortBinding {
    /// Reads a binding of the container's port `private`, such as `80/tcp`; `None` for a random port.
    fn read(private: &str, binding: &RawPortBinding) -> Option<Self> {
        let protocol = private
            .split_once('/')
            .map_or("tcp", |(_, protocol)| protocol);
        let numbers = binding.host_port.as_deref()?;
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        let first = first.parse().ok().filter(|port| *port != 0)?;
        Some(Self {
            host: HostAddress::parse(binding.host_ip.as_deref().unwrap_or_default())?,
            protocol: Protocol::parse(protocol)?,
            numbers: first..=last.parse().ok()?,
        })
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let protocol = self.protocol;
        self.numbers.clone().map(move |number| (protocol, number))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawInspected {
    restart_count: Option<u64>,
    state: Option<RawState>,
    config: Option<RawConfig>,
    host_config: Option<RawHostConfig>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawHostConfig {
    port_bindings: Option<BTreeMap<String, Option<Vec<RawPortBinding>>>>,
    publish_all_ports: Option<bool>,
    network_mode: Option<String>,
}

impl RawHostConfig {
    fn bindings(&self) -> impl Iterator<Item = (&str, &RawPortBinding)> {
        let ports = self.port_bindings.iter().flatten();
        ports.flat_map(|(private, bindings)| {
            let bindings = bindings.iter().flatten();
            bindings.map(|binding| (private.as_str(), binding))
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawPortBinding {
    host_ip: Option<String>,
    host_port: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawState {
    running: Option<bool>,
    pid: Option<u32>,
    started_at: Option<String>,
    finished_at: Option<String>,
    #[serde(rename = "OOMKilled")]
    is_out_of_memory: Option<bool>,
    health: Option<RawHealth>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawHealth {
    status: Option<String>,
    log: Option<Vec<RawHealthResult>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawHealthResult {
    output: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawConfig {
    /// A number or a name.
    stop_signal: Option<Value>,
    stop_timeout: Option<i64>,
    image: Option<String>,
    exposed_ports: Option<BTreeMap<String, Value>>,
}

/// Parses the description of one container.
///
/// # Errors
/// When it has another shape.
pub(super) fn inspected(bytes: &[u8]) -> Result<Inspected, serde_json::Error> {
    let raw: RawInspected = serde_json::from_slice(bytes)?;
    let state = raw.state.unwrap_or_default();
    let config = raw.config.unwrap_or_default();
    let host_config = raw.host_config.unwrap_or_default();
    let nanos = |time: Option<String>| {
        let time = time?.parse::<jiff::Timestamp>().ok()?;
        i64::try_from(time.as_nanosecond()).ok()
    };
    let bindings = || host_config.bindings();
    let port_bindings =
        bindings().filter_map(|(private, binding)| PortBinding::read(private, binding));
    let fixed = bindings()
        .filter_map(|(private, binding)| PublishedPort::of_stopped(private, Some(binding)));
    let publishes_all = host_config.publish_all_ports == Some(true);
    let exposed = config.exposed_ports.iter().flatten();
    let others = exposed
        .filter(|(private, _)| bindings().all(|(bound, _)| bound != *private))
        .filter_map(|(private, _)| PublishedPort::of_stopped(private, None))
        .map(|port| PublishedPort {
            public: port.public.filter(|_| publishes_all),
            ..port
        });
    Ok(Inspected {
        is_restarted: raw.restart_count > Some(0),
        process: state.pid.filter(|process| *process != 0),
        network_mode: host_config.network_mode.clone().unwrap_or_default(),
        port_bindings: port_bindings.collect(),
        ports: fixed.chain(others).collect(),
        ended_at: nanos(state.finished_at),
        is_out_of_memory: state.is_out_of_memory == Some(true),
        running_since: nanos(state.started_at).filter(|_| state.running == Some(true)),
        stop_signal: config.stop_signal.and_then(|signal| match signal {
            Value::String(text) => stop::parse_signal(&text),
            other => stop::parse_signal(&other.to_string()),
        }),
        stop_timeout: config.stop_timeout,
        image: config.image,
        health: state.health.and_then(RawHealth::read),
    })
}

impl RawHealth {
    /// Podman describes the health of every container, with an empty status if it has no check.
    fn read(self) -> Option<EngineHealth> {
        let healthy = match self.status.as_deref() {
            Some("healthy") => Some(true),
            Some("unhealthy") => Some(false),
            Some("starting") => None,
            _ => return None,
        };
        let output = self.log.and_then(|mut log| log.pop()?.output);
        let output = output.unwrap_or_default();
        let output = output.trim().chars().take(HEALTH_OUTPUT_CHARS_MAX);
        Some(EngineHealth {
            healthy,
            output: output.collect(),
        })
    }
}

/// A network, listed or inspected.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
    pub(super) driver: String,
    /// Whether it leads only to other containers.
    #[serde(default, rename = "Internal")]
    pub(super) is_internal: bool,
    #[serde(rename = "IPAM")]
    addresses: Option<NetworkAddresses>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkAddresses {
    config: Option<Vec<Subnet>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Subnet {
    subnet: Option<String>,
}

impl Network {
    /// Its subnets, such as `172.17.0.0/16`.
    pub(super) fn subnets(&self) -> impl Iterator<Item = &str> {
        let configs = self.addresses.iter().flat_map(|ipam| &ipam.config);
        configs
            .flatten()
            .filter_map(|config| config.subnet.as_deref())
    }
}

#[cfg(test)]
mod tests;
