//! The record of one instance of a service, as its own host announces it. Gossip spreads these
//! records one by one.
//!
//! Weight and locality are separate fields that are present only if they were set for the instance,
//! so that all other fields stay as Go Sidecar writes them. Go Sidecar drops both fields when it
//! relays a record. If two records have the same timestamp, the one that has these fields therefore
//! wins.

use std::{fmt, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{LocalityPolicy, Port, Protocol, ServicePortOwnership, Tags, Timestamp};

/// Health of an instance. The numbers are those on the wire and keep Go Sidecar's order.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[repr(u8)]
pub enum Status {
    /// 0: healthy; the only status that receives traffic.
    Alive = 0,
    /// 1: gone. Unknown numbers on the wire also read as this status.
    Tombstone = 1,
    /// 2: the instance failed its health check.
    Unhealthy = 2,
    /// 3: the instance has not been checked yet, or its health check could not be run.
    Unknown = 3,
    /// 4: the instance is being drained, as requested on its own host.
    Draining = 4,
}

impl Status {
    /// The status for a number on the wire; unknown numbers read as [`Status::Tombstone`], which
    /// is also how Go Sidecar prints them.
    pub fn from_wire(number: i64) -> Self {
        match number {
            0 => Self::Alive,
            2 => Self::Unhealthy,
            3 => Self::Unknown,
            4 => Self::Draining,
            _ => Self::Tombstone,
        }
    }

    /// Returns the number that represents this status in JSON records.
    pub fn to_wire_number(self) -> u8 {
        self as u8
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "Alive",
            Self::Tombstone => "Tombstone",
            Self::Unhealthy => "Unhealthy",
            Self::Unknown => "Unknown",
            Self::Draining => "Draining",
        })
    }
}

/// Proxy mode of a service.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ProxyMode {
    /// HTTP/1.1; the default, also for an empty value.
    #[default]
    Http,
    /// Plain TCP.
    Tcp,
    /// HTTP with WebSocket upgrades.
    Ws,
}

impl ProxyMode {
    /// Parses `http`, `tcp` or `ws`, ignoring case and surrounding white space. An empty text means
    /// `http`. Returns `None` for any other value.
    pub fn parse(text: &str) -> Option<Self> {
        match text.trim().to_ascii_lowercase().as_str() {
            "" | "http" => Some(Self::Http),
            "tcp" => Some(Self::Tcp),
            "ws" => Some(Self::Ws),
            _ => None,
        }
    }

    /// Returns the mode's name in JSON records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Tcp => "tcp",
            Self::Ws => "ws",
        }
    }
}

/// One running copy of a service. Go Sidecar calls this a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceRecord {
    /// The instance's ID, unique on its host: the first 12 hex digits of a container ID, or a hash
    /// for static services.
    pub id: String,
    /// Name of the service.
    pub name: String,
    /// Image reference, or free text.
    pub image: String,
    /// When the container was created.
    pub created: Timestamp,
    /// Name of the owning host, equal to that host's node name in gossip.
    pub hostname: String,
    /// The instance's ports. `None` is JSON `null`, and otherwise means the same as an empty list.
    pub ports: Option<Vec<Port>>,
    /// Version of this record: a timestamp from the clock of the host that wrote it. The newest
    /// wins.
    pub updated: Timestamp,
    /// Proxy mode as written; see [`InstanceRecord::parsed_proxy_mode`].
    pub proxy_mode: String,
    /// The instance's health, as reported by its own host.
    pub status: Status,
    /// Share of the traffic relative to other instances of the service, 1 to 255; see
    /// [`InstanceRecord::weight`]. Go Sidecar neither writes nor forwards it.
    pub weight: Option<u8>,
    /// Whether the service's clients prefer nearby instances. Go Sidecar neither writes nor
    /// forwards this field.
    pub locality: Option<LocalityPolicy>,
    /// Tags with further properties, which all agent versions relay unchanged.
    pub tags: Tags,
}

/// Weight of an instance without an explicit one.
pub const DEFAULT_WEIGHT: u8 = 100;

/// Maximum length of a text field in a record, in bytes. Go Sidecar has no limit; a longer text
/// cannot be a name, an image reference or an address.
pub const TEXT_FIELD_BYTES_MAX: usize = 1024;
/// Maximum number of ports of one instance.
pub const PORTS_PER_INSTANCE_MAX: usize = 1024;

/// Why an instance record fails validation.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum InvalidService {
    /// A required field is empty.
    #[error("field {field} is empty")]
    Empty {
        /// JSON name of the field.
        field: &'static str,
    },
    /// A field holds characters that could break a configuration file or a page.
    #[error("field {field} holds a control character")]
    ControlCharacter {
        /// JSON name of the field.
        field: &'static str,
    },
    /// A field is too long.
    #[error("field {field} is {length} long, more than {max}")]
    TooLong {
        /// JSON name of the field.
        field: &'static str,
        /// The field's length, in bytes or items.
        length: usize,
        /// The maximum allowed length.
        max: usize,
    },
}

impl InstanceRecord {
    /// The ports, or an empty slice.
    pub fn port_list(&self) -> &[Port] {
        self.ports.as_deref().unwrap_or_default()
    }

    /// The ports that other hosts can connect to without a tunnel.
    pub fn public_ports(&self) -> impl Iterator<Item = &Port> {
        self.port_list()
            .iter()
            .filter(|port| !port.has_host_only_address())
    }

    /// Returns the extra entry that carries the tags in the gossiped `Ports` list. Returns `None`
    /// if there are no tags or no port list, or if a port is reachable only on its own host. Any
    /// tags are then sent under their own JSON key.
    pub(crate) fn tags_port_entry(&self) -> Option<Port> {
        let entry = self.tags.to_gossip_port_entry()?;
        let mut ports = self.ports.as_ref()?.iter();
        ports
            .all(|port| port.reachability != crate::PortReachability::Local)
            .then_some(entry)
    }

    /// Name of the instance's Compose project, if it is [part of one](Tags::is_in_compose_project).
    pub fn compose_project_name(&self) -> Option<&str> {
        let (project, _) = self.name.rsplit_once('/')?;
        self.tags.is_in_compose_project().then_some(project)
    }

    /// Parses the `proxy_mode` field. Returns `None` if the mode is unknown.
    pub fn parsed_proxy_mode(&self) -> Option<ProxyMode> {
        ProxyMode::parse(&self.proxy_mode)
    }

    /// Share of the traffic, relative to the weights of other instances of the service.
    pub fn weight(&self) -> u8 {
        self.weight.unwrap_or(DEFAULT_WEIGHT)
    }

    /// Returns whether the instance is healthy and not drained.
    pub fn is_alive(&self) -> bool {
        self.status == Status::Alive
    }

    /// Whether the status shows that the instance serves or has served.
    pub fn is_alive_or_draining(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Draining)
    }

    /// Whether the instance is unhealthy only because its latest checks timed out. It keeps its HTTP
    /// traffic while its service has no healthy instance. Its own host limits that time.
    pub fn is_late(&self) -> bool {
        self.status == Status::Unhealthy && self.tags.has_late_tag()
    }

    /// Whether the instance is alive or [late](Self::is_late).
    pub fn may_get_traffic(&self) -> bool {
        self.is_alive() || self.is_late()
    }

    /// Whether the instance has a port that other hosts cannot reach. That happens if the port's
    /// address is valid only on its own host, and that host has no gossip key and therefore cannot
    /// accept tunnels.
    pub fn has_port_without_tunnel(&self) -> bool {
        self.port_list()
            .iter()
            .any(|port| port.reachability == crate::PortReachability::Local)
    }

    /// Whether the instance has an ephemeral port, which Docker may give to another container after
    /// a restart.
    pub fn has_ephemeral_port(&self) -> bool {
        self.port_list().iter().any(Port::is_ephemeral)
    }

    /// Returns whether the instance is gone.
    pub fn is_tombstone(&self) -> bool {
        self.status == Status::Tombstone
    }

    /// The real port behind `service_port`, if one is mapped.
    pub fn port_for_service_port(&self, service_port: u16, protocol: Protocol) -> Option<&Port> {
        self.port_list()
            .iter()
            .find(|port| port.service_port == service_port && port.protocol() == Some(protocol))
    }

    /// Returns the record with all its service ports set to `claim_state`, which says whether the
    /// service gets to use them.
    #[must_use]
    pub fn with_claim_state(mut self, claim_state: ServicePortOwnership) -> Self {
        let ports = self.ports.iter_mut().flatten();
        for port in ports.filter(|port| port.service_port != 0) {
            port.claim_state = claim_state;
        }
        self
    }

    /// The tag of the image reference, or an empty string. Shown as the instance's version in
    /// `/api/v2`.
    pub fn image_tag(&self) -> &str {
        let tag = self.image.rsplit_once(':').map(|(_, tag)| tag);
        // A colon before the last slash belongs to the port of a registry.
        tag.filter(|tag| !tag.contains('/')).unwrap_or_default()
    }

    /// The version part of the image reference: the tag after the last `/`, a shortened digest, or
    /// the whole reference.
    pub fn image_version(&self) -> &str {
        let last = self.image.rfind('/').map_or(0, |slash| slash + 1);
        if let Some(at) = self.image[last..].find('@') {
            let digest = &self.image[last + at + 1..];
            let hex = digest.find(':').map_or(0, |colon| colon + 1);
            return digest.get(hex..hex + 12).unwrap_or(digest);
        }
        self.image[last..]
            .find(':')
            .map_or(&self.image, |colon| &self.image[last + colon + 1..])
    }

    /// Returns whether any field but the timestamp differs.
    pub fn differs_ignoring_timestamp(&self, other: &Self) -> bool {
        self.status != other.status || !self.has_same_content(other)
    }

    /// Returns whether all fields but status and timestamp are equal.
    pub fn has_same_content(&self, other: &Self) -> bool {
        let Self {
            id,
            name,
            image,
            created,
            hostname,
            ports,
            updated: _,
            proxy_mode,
            status: _,
            weight,
            locality,
            tags,
        } = self;
        *id == other.id
            && *name == other.name
            && *image == other.image
            && *created == other.created
            && *hostname == other.hostname
            && *ports == other.ports
            && *proxy_mode == other.proxy_mode
            && *weight == other.weight
            && *locality == other.locality
            && *tags == other.tags
    }

    /// Returns whether this record replaces `stored`. The newer timestamp wins; on equal timestamps
    /// a tombstone wins and otherwise the greater content, so that every merge order has the same
    /// result.
    pub fn supersedes(&self, stored: &Self) -> bool {
        (self.updated, self.is_tombstone(), self) > (stored.updated, stored.is_tombstone(), stored)
    }

    /// Validates an untrusted record. Must run before any other use of the record.
    ///
    /// # Errors
    /// Names the first field that is empty, too long or holds a control character.
    pub fn validate(&self) -> Result<(), InvalidService> {
        for (field, value) in [("ID", &self.id), ("Hostname", &self.hostname)] {
            if value.is_empty() {
                return Err(InvalidService::Empty { field });
            }
        }
        let tags_entry = self.tags.to_gossip_port_entry();
        let ports = self.port_list().iter().chain(&tags_entry);
        let length = ports.clone().count();
        if length > PORTS_PER_INSTANCE_MAX {
            return Err(InvalidService::TooLong {
                field: "Ports",
                length,
                max: PORTS_PER_INSTANCE_MAX,
            });
        }
        let own = [
            ("ID", &self.id),
            ("Name", &self.name),
            ("Image", &self.image),
            ("Hostname", &self.hostname),
            ("ProxyMode", &self.proxy_mode),
        ];
        let ports = ports.flat_map(|port| [("Type", &port.kind), ("IP", &port.ip)]);
        for (field, value) in own.into_iter().chain(ports) {
            validate_text_field(field, value)?;
        }
        Ok(())
    }

    /// IP address of a port, if its text is a valid one.
    pub fn port_ip_address(port: &Port) -> Option<IpAddr> {
        port.ip.parse().ok()
    }
}

fn validate_text_field(field: &'static str, value: &str) -> Result<(), InvalidService> {
    let length = value.len();
    if length > TEXT_FIELD_BYTES_MAX {
        return Err(InvalidService::TooLong {
            field,
            length,
            max: TEXT_FIELD_BYTES_MAX,
        });
    }
    if value.chars().any(char::is_control) {
        return Err(InvalidService::ControlCharacter { field });
    }
    Ok(())
}

/// Returns an image reference without its tag and digest.
pub fn image_repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    // A colon before the last slash belongs to the port of a registry.
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.map_or(name, |(repository, _)| repository)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn service(host: &str, id: &str, updated: i128, status: Status) -> InstanceRecord {
        InstanceRecord {
            id: id.into(),
            name: "web".into(),
            image: "web:1.0".into(),
            created: Timestamp::EPOCH,
            hostname: host.into(),
            ports: Some(vec![Port {
                kind: "tcp".into(),
                port: 32768,
                service_port: 8080,
                ip: "10.0.0.1".into(),
                reachability: crate::PortReachability::Public,
                claim_state: ServicePortOwnership::Holding,
            }]),
            updated: Timestamp::from_unix_nanos(updated),
            proxy_mode: "http".into(),
            weight: None,
            locality: None,
            tags: Tags::default(),
            status,
        }
    }

    #[test]
    fn version_is_the_image_tag_even_with_a_registry_port() {
        let mut record = service("a", "1", 1, Status::Alive);
        for (image, version) in [
            ("nginx:1.25", "1.25"),
            ("nginx", "nginx"),
            ("registry:5000/x:1", "1"),
            ("registry:5000/x", "registry:5000/x"),
            ("a/b@sha256:0123456789abcdef", "0123456789ab"),
        ] {
            record.image = image.into();
            assert_eq!(record.image_version(), version, "{image}");
        }
    }

    #[test]
    fn tombstone_beats_alive_of_same_time() {
        let alive = service("a", "1", 5, Status::Alive);
        let tombstone = service("a", "1", 5, Status::Tombstone);
        assert!(tombstone.supersedes(&alive));
        assert!(!alive.supersedes(&tombstone));
        assert!(!alive.supersedes(&alive));
    }

    #[test]
    fn control_characters_and_empty_identities_are_rejected() {
        let mut record = service("a", "1", 5, Status::Alive);
        record.name = "web\n\tbind *:80".into();
        assert!(matches!(
            record.validate(),
            Err(InvalidService::ControlCharacter { field: "Name" })
        ));
        record.name = "web".into();
        record.id.clear();
        assert_eq!(
            record.validate(),
            Err(InvalidService::Empty { field: "ID" })
        );
    }
}
