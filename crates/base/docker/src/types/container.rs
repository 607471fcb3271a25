//! Containers of a listing (`GET /containers/json`).

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{mount::ContainerMount, state::ContainerState};
use sys::text::invisible::is_invisible;

/// Prefix of the labels that give a container port its service port, such as `ServicePort_80`.
pub const SERVICE_PORT_LABEL_PREFIX: &str = "ServicePort_";
/// Length of the short ID of a container or an image.
const SHORT_ID_DIGITS: usize = 12;

/// Values of labels by name.
pub(super) type Labels = BTreeMap<String, Option<String>>;

/// A JSON response of which only the ID field is read.
#[derive(Deserialize)]
pub(crate) struct IdResponse {
    #[serde(rename = "Id")]
    pub(crate) id: String,
}

/// One container of `GET /containers/json`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    /// Full ID, 64 hex digits from Docker.
    pub id: String,
    /// The container's names, each with a leading slash.
    names: Option<Vec<String>>,
    image: Option<String>,
    /// ID of the container's image.
    #[serde(rename = "ImageID")]
    pub image_id: Option<String>,
    command: Option<String>,
    /// Creation time, in Unix seconds.
    pub created: Option<i64>,
    #[serde(default, deserialize_with = "deserialize_trimmed_labels")]
    labels: Option<Labels>,
    ports: Option<Vec<PublishedPort>>,
    state: Option<ContainerState>,
    /// Human-readable status, such as `Up 3 minutes (healthy)`.
    status: Option<String>,
    network_settings: Option<NetworkSettings>,
    /// The container's host settings; Podman sends `null`.
    host_config: Option<HostConfig>,
    /// The container's mounts, kept as raw JSON: their shape differs between daemons, and must not
    /// make the container undecodable.
    #[serde(default)]
    mounts: Value,
}

/// Reads labels without the invisible characters around their names and values.
fn deserialize_trimmed_labels<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Labels>, D::Error> {
    let visible = |text: String| match text.trim_matches(is_invisible) {
        trimmed if trimmed.len() < text.len() => trimmed.to_owned(),
        _ => text,
    };
    let labels: Option<Labels> = Option::deserialize(deserializer)?;
    let trimmed = |(name, value): (String, Option<String>)| (visible(name), value.map(visible));
    Ok(labels.map(|labels| labels.into_iter().map(trimmed).collect()))
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    network_mode: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkSettings {
    networks: Option<BTreeMap<String, Option<NetworkAttachment>>>,
}

/// A container's addresses and names in a network.
#[derive(Debug, Clone, Deserialize)]
struct NetworkAttachment {
    #[serde(rename = "IPAddress")]
    ipv4: Option<String>,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: Option<String>,
    #[serde(rename = "IPPrefixLen")]
    ipv4_prefix: Option<u8>,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    ipv6_prefix: Option<u8>,
    #[serde(rename = "Gateway")]
    ipv4_gateway: Option<String>,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: Option<String>,
    #[serde(rename = "IPAMConfig")]
    static_addresses: Option<StaticAddressConfig>,
    #[serde(rename = "Aliases")]
    aliases: Option<Vec<String>>,
    #[serde(rename = "Links")]
    links: Option<Vec<String>>,
}

#[derive(Debug, Clone, Deserialize)]
struct StaticAddressConfig {
    #[serde(rename = "IPv4Address")]
    ipv4: Option<String>,
    #[serde(rename = "IPv6Address")]
    ipv6: Option<String>,
}

/// A port in a container listing. It is published on the host only if `public` is set.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PublishedPort {
    #[serde(rename = "IP")]
    pub(super) ip: Option<String>,
    #[serde(rename = "PrivatePort")]
    pub(super) private: Option<u16>,
    #[serde(rename = "PublicPort")]
    pub(super) public: Option<u16>,
    #[serde(rename = "Type")]
    pub(super) kind: Option<String>,
}

impl Container {
    /// The image reference as listed.
    pub fn image(&self) -> &str {
        self.image.as_deref().unwrap_or_default()
    }

    /// The first argument of the container's command.
    pub fn first_command_argument(&self) -> Option<&str> {
        self.command.as_deref()?.split(' ').nth(1)
    }

    /// Whether this is a Podman pod's infra container, which only holds the pod's network. Podman 5
    /// lists no image for an infra container, and older versions list a `pause` image.
    ///
    /// Returns `false` for an infra container that has a `ServicePort_` label, because that
    /// container represents the pod's service.
    fn is_pod_infra_container(&self) -> bool {
        let has_pause = self.image().is_empty() || self.image().contains("pause:");
        has_pause && self.command.as_deref() == Some("") && !self.has_service_port_labels()
    }

    /// Whether Docker lists the container's image by its ID instead of its name, as happens once
    /// the tag has moved to another image.
    pub fn is_image_listed_by_id(&self) -> bool {
        is_image_id(self.image())
    }

    /// Replaces the image reference.
    pub fn set_image(&mut self, image: String) {
        self.image = Some(image);
    }

    /// Sets or removes a label, to simulate recreating the container with that change.
    pub fn set_label(&mut self, name: &str, value: Option<&str>) {
        let labels = self.labels.get_or_insert_default();
        match value {
            Some(value) => labels.insert(name.to_owned(), Some(value.to_owned())),
            None => labels.remove(name),
        };
    }

    /// Adds a port, as if the container was recreated with this value of `-p`.
    pub fn add_published_port(&mut self, option: &str) {
        let port = option.rsplit(':').next().unwrap_or_default();
        let ports = self.ports.get_or_insert_default();
        ports.extend(PublishedPort::for_stopped_container(port, None, None));
    }

    /// The display name, without its slash; the short ID if there is no name.
    pub fn display_name(&self) -> &str {
        match self.full_name().trim_start_matches('/') {
            "" => short_id(&self.id),
            name => name,
        }
    }

    /// Returns `NAME (SHORT_ID)`, which identifies the container in problem reports.
    pub fn name_with_short_id(&self) -> String {
        format!("{} ({})", self.display_name(), short_id(&self.id))
    }

    /// Returns the value of a label. A label that exists without a value yields an empty string.
    pub fn label(&self, name: &str) -> Option<&str> {
        let value = self.labels.as_ref()?.get(name)?;
        Some(value.as_deref().unwrap_or_default())
    }

    /// All labels in order of their names.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels
            .iter()
            .flatten()
            .map(|(name, value)| (name.as_str(), value.as_deref().unwrap_or_default()))
    }

    /// Whether the container has any `ServicePort_` label.
    pub fn has_service_port_labels(&self) -> bool {
        let mut labels = self.labels();
        labels.any(|(label, _)| label.starts_with(SERVICE_PORT_LABEL_PREFIX))
    }

    /// The value of the `ServicePort_` label for a port in the container.
    pub fn service_port_label(&self, port: u16) -> Option<&str> {
        self.label(&format!("{SERVICE_PORT_LABEL_PREFIX}{port}"))
    }

    pub fn mounts(&self) -> Vec<ContainerMount> {
        ContainerMount::parse_list(&self.mounts)
    }

    /// Whether the container may store data in a volume, named or not. Bind mounts do not count.
    pub fn has_data_volume(&self) -> bool {
        self.mounts()
            .iter()
            .any(ContainerMount::is_writable_non_temp_volume)
    }

    /// Ports in the Docker daemon's order.
    pub fn ports(&self) -> &[PublishedPort] {
        self.ports.as_deref().unwrap_or_default()
    }

    /// Returns the container's name with its leading slash, or an empty string if it has no name.
    /// The slash is kept because the user's regex for service names is matched against it.
    pub fn full_name(&self) -> &str {
        let mut names = self.names.iter().flatten();
        names.next().map_or("", String::as_str)
    }

    /// Whether the container is waiting for a restart: listed, but not running and without its
    /// ports.
    pub fn is_restarting(&self) -> bool {
        self.state == Some(ContainerState::Restarting)
    }

    /// Whether the container was created, and has never run.
    pub fn is_unstarted(&self) -> bool {
        self.state == Some(ContainerState::Created)
    }

    /// Whether the container is paused: it keeps its ports but responds to no requests.
    pub fn is_paused(&self) -> bool {
        self.state == Some(ContainerState::Paused)
    }

    /// Whether the container is running. A missing state counts as running, because daemons that
    /// omit the state list only running containers.
    pub fn is_running(&self) -> bool {
        matches!(self.state, None | Some(ContainerState::Running))
    }

    /// Whether the container has exited or was never started.
    pub fn is_stopped(&self) -> bool {
        !(self.is_running() || self.is_paused() || self.is_restarting())
    }

    /// The exit code of an exited or restarting container, parsed from a status such as
    /// `Exited (1) 3 minutes ago`.
    pub fn exit_code(&self) -> Option<i64> {
        let status = self.status.as_deref()?;
        let ended = ["Exited (", "Restarting ("];
        let mut codes = ended.iter().filter_map(|start| status.strip_prefix(start));
        codes.next()?.split_once(')')?.0.parse().ok()
    }

    /// Whether the container has run for less than a minute, judging by a status such as
    /// `Up 3 seconds` or `Up Less than a second`.
    pub fn is_up_under_a_minute(&self) -> bool {
        let status = self.status.as_deref().unwrap_or_default();
        status.starts_with("Up ") && status.contains("second")
    }

    /// Returns a copy of the container as if it were running with these ports.
    pub fn as_running_with_ports(&self, ports: Vec<PublishedPort>) -> Self {
        Self {
            state: None,
            ports: Some(ports),
            ..self.clone()
        }
    }

    /// The human-readable status, such as `Exited (1) 3 minutes ago`, or else the state, such as
    /// `exited`.
    pub fn status_text(&self) -> &str {
        let status = self.status.as_deref().filter(|status| !status.is_empty());
        let state = self.state.as_ref().map(ContainerState::as_str);
        status.or(state).unwrap_or("unknown")
    }

    /// Returns a copy that counts as running. It is used when an event has reported that the
    /// container was unpaused, which the listing may not show yet.
    pub fn clone_as_unpaused(&self) -> Self {
        Self {
            state: None,
            ..self.clone()
        }
    }

    /// Returns a copy whose wildcard port bindings cover both IPv4 and IPv6. This is needed for
    /// daemons that list such a port only as `0.0.0.0`, although they serve both families on it.
    pub fn with_dual_stack_bindings(&self) -> Self {
        let mut container = self.clone();
        for port in container.ports.iter_mut().flatten() {
            let ip = port.ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());
            if ip.is_some_and(|ip| ip.is_unspecified()) {
                port.ip = None;
            }
        }
        container
    }

    /// The full ID of the container whose network namespace this one shares
    /// (`--network container:ID`), if any.
    pub fn network_namespace_owner(&self) -> Option<&str> {
        let mode = self.host_config.as_ref()?.network_mode.as_deref()?;
        mode.strip_prefix("container:")
    }

    /// Returns a copy of this container as it appears when it shares the network namespace of
    /// `owner`. The copy gets all of the owner's networks. It gets one of the owner's ports only if
    /// this container has a `ServicePort_` label for that port, because the remaining ports belong
    /// to other containers.
    pub fn with_network_of(&self, owner: &Self) -> Self {
        let is_named =
            |port: &&PublishedPort| self.service_port_label(port.container_port()).is_some();
        Self {
            ports: Some(owner.ports().iter().filter(is_named).cloned().collect()),
            network_settings: owner.network_settings.clone(),
            ..self.clone()
        }
    }

    /// Returns the result of Docker's health check: `None` if there is no check, and `Some(None)`
    /// while the container is starting. Podman's container listings never include the result.
    pub fn healthcheck_result(&self) -> Option<Option<bool>> {
        let (_, note) = self.status.as_deref()?.rsplit_once('(')?;
        match note {
            "healthy)" => Some(Some(true)),
            "unhealthy)" => Some(Some(false)),
            "health: starting)" | "starting)" => Some(None),
            _ => None,
        }
    }

    /// The names of the container's networks, each with its address there, if it has one.
    pub fn addresses_by_network(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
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

    /// The container's own addresses in all networks.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses_with_prefix()
            .map(|(_, address)| address.addr())
    }

    /// Returns the container's addresses with their prefix lengths, each with the name of its
    /// network.
    pub fn addresses_with_prefix(&self) -> impl Iterator<Item = (&str, IpNet)> {
        self.network_settings
            .iter()
            .flat_map(NetworkSettings::addresses_with_prefix)
    }

    /// Whether the container can reach `ip`: it is in one of the container's subnets, or a network
    /// has a gateway for its IP family.
    pub fn has_route_to(&self, ip: IpAddr) -> bool {
        let attachments = self
            .network_settings
            .iter()
            .flat_map(NetworkSettings::attachments);
        let mut gateways = attachments.filter_map(|attachment| match ip {
            IpAddr::V4(_) => attachment.ipv4_gateway.as_deref(),
            IpAddr::V6(_) => attachment.ipv6_gateway.as_deref(),
        });
        gateways.any(|gateway| !gateway.is_empty())
            || self
                .addresses_with_prefix()
                .any(|(_, subnet)| subnet.contains(&ip))
    }

    /// Returns a copy in which these ports are exposed but not published.
    pub fn with_unpublished_ports(&self, ports: &[u16]) -> Self {
        let mut container = self.clone();
        for port in container.ports.iter_mut().flatten() {
            if ports.contains(&port.container_port()) {
                (port.ip, port.public) = (None, None);
            }
        }
        container
    }

    /// Returns a copy with the `exposed` ports added, unless the container already lists them.
    pub fn with_exposed_ports<'a>(&self, exposed: impl Iterator<Item = &'a PublishedPort>) -> Self {
        let mut ports = self.ports().to_vec();
        for port in exposed {
            if !ports
                .iter()
                .any(|listed| listed.private == port.private && listed.kind == port.kind)
            {
                ports.push(PublishedPort {
                    ip: None,
                    public: None,
                    ..port.clone()
                });
            }
        }
        Self {
            ports: Some(ports),
            ..self.clone()
        }
    }
}

impl NetworkSettings {
    /// The container's current addresses in all networks.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses_with_prefix()
            .map(|(_, subnet)| subnet.addr())
    }

    /// The static addresses that the container is configured with.
    pub fn static_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let configured = self
            .attachments()
            .flat_map(|attachment| &attachment.static_addresses);
        let addresses = configured.flat_map(|configured| [&configured.ipv4, &configured.ipv6]);
        addresses.filter_map(|address| address.as_ref()?.parse().ok())
    }

    /// Returns the container's aliases in all networks. Only an inspect response has them; a
    /// container list does not.
    pub fn aliases(&self) -> impl Iterator<Item = &String> {
        self.attachments()
            .flat_map(|attachment| &attachment.aliases)
            .flatten()
    }

    /// Returns the container's legacy links in all networks, as `target:name`. Only an inspect
    /// response has them; a container list does not.
    pub fn links(&self) -> impl Iterator<Item = &String> {
        self.attachments()
            .flat_map(|attachment| &attachment.links)
            .flatten()
    }

    fn attachments(&self) -> impl Iterator<Item = &NetworkAttachment> {
        self.networks.iter().flat_map(BTreeMap::values).flatten()
    }

    /// See [`Container::addresses_with_prefix`].
    fn addresses_with_prefix(&self) -> impl Iterator<Item = (&str, IpNet)> {
        self.networks
            .iter()
            .flatten()
            .flat_map(|(name, attachment)| {
                let addresses = attachment.iter().flat_map(NetworkAttachment::addresses);
                addresses.map(|address| (name.as_str(), address))
            })
    }
}

impl NetworkAttachment {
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
    /// Builds the entry for a container port such as `80/tcp` while the container is not running.
    /// If no host port is configured, Docker will choose one at random. The entry then uses the
    /// container port's number as a placeholder for the host port.
    pub(super) fn for_stopped_container(
        private: &str,
        ip: Option<String>,
        public: Option<u16>,
    ) -> Option<Self> {
        let (number, kind) = private.split_once('/').unwrap_or((private, "tcp"));
        let number = number.parse().ok()?;
        Some(Self {
            ip,
            private: Some(number),
            public: public.or(Some(number)),
            kind: Some(kind.to_owned()),
        })
    }

    /// The port on the host; `None` when it is not published.
    pub fn host_port(&self) -> Option<u16> {
        self.public.filter(|port| *port != 0)
    }

    /// The port inside the container.
    pub fn container_port(&self) -> u16 {
        self.private.unwrap_or_default()
    }

    /// The port's protocol, such as `tcp` or `udp`.
    pub fn protocol_name(&self) -> &str {
        self.kind.as_deref().unwrap_or_default()
    }

    /// The host address at which the port is published, as listed.
    pub fn ip(&self) -> &str {
        self.ip.as_deref().unwrap_or_default()
    }
}

/// Whether an image reference is an ID instead of a name.
pub fn is_image_id(reference: &str) -> bool {
    let id = reference.strip_prefix("sha256:").unwrap_or(reference);
    id.len() >= SHORT_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The short ID, by which users and records name a container: the first 12 characters.
pub fn short_id(id: &str) -> &str {
    id.char_indices()
        .nth(SHORT_ID_DIGITS)
        .map_or(id, |(end, _)| &id[..end])
}

/// A decoded container list, with the containers that could not be decoded kept separately.
#[derive(Debug, Default)]
pub struct ContainerListing {
    pub containers: Vec<Container>,
    pub undecodable: Vec<UndecodableContainer>,
}

/// A listed container that could not be decoded.
#[derive(Debug)]
pub struct UndecodableContainer {
    /// The container's full ID, if at least that could be read.
    pub id: Option<String>,
    pub reason: String,
}

/// Parses the response of `GET /containers/json`. Leaves out Podman's infra containers, which only
/// hold a pod's network.
///
/// # Errors
/// Fails if the input is not a JSON array.
pub fn parse_listing(bytes: &[u8]) -> Result<ContainerListing, serde_json::Error> {
    let mut listing = ContainerListing::default();
    // Some daemons encode an empty list as null.
    for value in serde_json::from_slice::<Option<Vec<Value>>>(bytes)?.unwrap_or_default() {
        let reason = match Container::deserialize(&value) {
            Ok(container) if container.id.is_empty() => "its Id is empty".to_owned(),
            Ok(container) if container.is_pod_infra_container() => continue,
            Ok(container) => {
                listing.containers.push(container);
                continue;
            }
            Err(error) => error.to_string(),
        };
        let id = value["Id"].as_str().filter(|id| !id.is_empty());
        let id = id.map(str::to_owned);
        listing
            .undecodable
            .push(UndecodableContainer { id, reason });
    }
    Ok(listing)
}
