//! Gossip metadata of a member, a JSON object. It has the two fields that Go Sidecar requires, plus
//! this agent's own fields, which Go Sidecar ignores.
//!
//! Released agents search the text for fields, so the order and spelling of [`MemberMeta::encode`]
//! are fixed.
//!
//! [`MemberMeta::parse`] reads all fields. [`software_kind`], [`host_key`] and the other functions
//! read a single field more cheaply, for use on every gossip message and when searching all
//! members.

use std::{borrow::Cow, net::SocketAddr, time::Duration};

use bytes::Bytes;
use catalog::{Fingerprint, Locality, MemberImplementation, Timestamp, TunnelHost, json};
use memberlist::{ClusterAffiliation, ClusterId, ClusterIdCodec, Member, node::META_BYTES_MAX};
use serde_json::value::RawValue;
use sys::version::Version;

/// Version of the replication protocol between agents: records are valid while their host is a
/// member, and state exchanges compare digests first. An incompatible protocol needs another
/// number.
const PROTOCOL_GENERATION: &str = "1";
/// The feature level of this agent, which grows with each new query. It is a single number because
/// metadata is limited in size, and one field per feature would leave less space for the cluster
/// name.
const FEATURE_LEVEL: u64 = 10;
/// The feature level of [`sys::version::PREVIOUS_RELEASE`].
const PREVIOUS_FEATURE_LEVEL: u64 = 9;

/// Start of the field with the value of [`TunnelMode`].
const TUNNELS_FIELD_PREFIX: &str = ",\"Tunnels\":";
/// Start of the field with the fingerprint of the host's key.
const HOST_KEY_FIELD_PREFIX: &str = ",\"HostKey\":\"";
/// Start of the `Cluster` field. Its value is `IDENTITY-HASH` in hexadecimal: the cluster's ID
/// (zeros if there is none yet) and the hash of the seed list.
const CLUSTER_FIELD_PREFIX: &str = ",\"Cluster\":\"";

/// Reads and writes the cluster affiliation in this metadata format.
pub const AFFILIATION_CODEC: ClusterIdCodec = ClusterIdCodec {
    read: read_affiliation,
    write: replace_affiliation,
};

/// A cluster name that does not fit into gossip metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "SIDECAR_CLUSTER_NAME={name:?} takes {bytes} bytes as JSON in gossip metadata: expected at \
     most {META_BYTES_MAX}; use only printable characters"
)]
pub struct ClusterNameTooLong {
    name: String,
    bytes: usize,
}

/// Whether tunnels are optional or required, for a member that accepts them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelMode {
    /// The member's instances can also be reached directly.
    Accepted = 1,
    /// All traffic to the member must use tunnels.
    Required = 2,
}

/// What a member announces about itself. A field that is absent or malformed is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberMeta<'a> {
    /// The software that the member runs.
    pub kind: MemberImplementation,
    /// Name of the member's cluster.
    pub cluster_name: Cow<'a, str>,
    /// The member's zone, not validated; see [`Self::locality`].
    pub zone: &'a str,
    /// The member's region, not validated.
    pub region: &'a str,
    /// Whether tunnels to the member are optional or required; `None` if it accepts none.
    pub tunnels: Option<TunnelMode>,
    /// Fingerprint of the member's host key; unverified until a connection proves it. A member that
    /// has one accepts the `keys` crate's peer connections.
    pub host_key: Option<Fingerprint>,
    /// Start time of the agent, in whole seconds; see `replica::restart_records`.
    pub started: Option<Timestamp>,
    /// The announced version, which is only displayed.
    pub version: Option<Version<'a>>,
    /// The member's feature level, from the JSON field `Queries`.
    pub level: u64,
    /// The member's cluster identity and the hash of its seeds.
    pub affiliation: Option<ClusterAffiliation>,
}

/// The metadata fields as raw JSON, so that one field of an unexpected type does not make the
/// others unreadable.
#[derive(Default, serde::Deserialize)]
#[serde(rename_all = "PascalCase", bound(deserialize = "'de: 'a"))]
struct RawMemberMetaFields<'a> {
    cluster_name: Option<&'a RawValue>,
    generation: Option<&'a RawValue>,
    zone: Option<&'a RawValue>,
    region: Option<&'a RawValue>,
    tunnels: Option<&'a RawValue>,
    host_key: Option<&'a RawValue>,
    started: Option<&'a RawValue>,
    version: Option<&'a RawValue>,
    queries: Option<&'a RawValue>,
    cluster: Option<&'a RawValue>,
}

impl<'a> RawMemberMetaFields<'a> {
    /// Parses the metadata and detects which software wrote it. Metadata that is empty, or a JSON
    /// object without this agent's `Generation`, comes from Go Sidecar.
    fn parse(meta: &'a [u8]) -> (MemberImplementation, Self) {
        if meta.is_empty() {
            return (MemberImplementation::Go, Self::default());
        }
        let text = str::from_utf8(meta).unwrap_or_default();
        match sys::json::decode::<Self>(text) {
            Ok(fields) if raw_json_text(fields.generation) == PROTOCOL_GENERATION => {
                (MemberImplementation::Ours, fields)
            }
            Ok(fields) => (MemberImplementation::Go, fields),
            Err(_) => (MemberImplementation::Foreign, Self::default()),
        }
    }
}

fn raw_json_text(field: Option<&RawValue>) -> &str {
    field.map_or("", RawValue::get)
}

/// Returns the contents of a JSON string, without unescaping them.
fn unquoted_json_string(field: Option<&RawValue>) -> &str {
    let rest = raw_json_text(field).strip_prefix('"');
    rest.and_then(|rest| rest.strip_suffix('"'))
        .unwrap_or_default()
}

impl<'a> MemberMeta<'a> {
    /// Returns metadata that announces all features of this agent version, and leaves the optional
    /// fields empty.
    pub fn new(cluster_name: &'a str) -> Self {
        Self {
            kind: MemberImplementation::Ours,
            cluster_name: cluster_name.into(),
            zone: "",
            region: "",
            tunnels: None,
            host_key: None,
            started: None,
            version: None,
            level: FEATURE_LEVEL,
            affiliation: None,
        }
    }

    /// Parses the metadata of any member, whatever software it runs.
    pub fn parse(meta: &'a [u8]) -> Self {
        let (kind, fields) = RawMemberMetaFields::parse(meta);
        let cluster_name = match unquoted_json_string(fields.cluster_name) {
            name if name.contains('\\') => Cow::Owned(
                sys::json::decode(raw_json_text(fields.cluster_name)).unwrap_or_default(),
            ),
            name => Cow::Borrowed(name),
        };
        let started = raw_json_text(fields.started).parse::<u32>().ok();
        let started = started.filter(|_| kind == MemberImplementation::Ours);
        let version = unquoted_json_string(fields.version).split_once('+');
        Self {
            kind,
            cluster_name,
            zone: unquoted_json_string(fields.zone),
            region: unquoted_json_string(fields.region),
            tunnels: match raw_json_text(fields.tunnels) {
                "1" => Some(TunnelMode::Accepted),
                "2" => Some(TunnelMode::Required),
                _ => None,
            },
            host_key: fields
                .host_key
                .and_then(|key| unquoted_json_string(Some(key)).parse().ok()),
            started: started
                .map(|seconds| Timestamp::EPOCH.plus(Duration::from_secs(seconds.into()))),
            version: version.map(|(number, commit)| Version { number, commit }),
            level: raw_json_text(fields.queries).parse().unwrap_or(0),
            affiliation: parse_affiliation(unquoted_json_string(fields.cluster)),
        }
    }

    /// Writes the metadata of an agent. Optional fields are left out if a long cluster name leaves
    /// no space for them.
    ///
    /// # Errors
    /// The cluster name is too long.
    pub fn encode(&self) -> Result<Bytes, ClusterNameTooLong> {
        let mut meta = self.encode_required_fields();
        let bytes = meta.len() + "}".len();
        let Some(mut bytes_left) = META_BYTES_MAX.checked_sub(bytes) else {
            let name = self.cluster_name.to_string();
            return Err(ClusterNameTooLong { name, bytes });
        };
        let mut take_if_fits = |field: Option<String>| {
            let field = field
                .filter(|field| field.len() <= bytes_left)
                .unwrap_or_default();
            bytes_left -= field.len();
            field
        };
        // If space is short, the fields take priority in this order.
        let level = take_if_fits((self.level > 0).then(|| encode_feature_level_field(self.level)));
        // The previous release asks for no reachability test without this field.
        let tests_reach = take_if_fits(Some(",\"TestsReach\":1".to_owned()));
        let tunnels = take_if_fits(
            self.tunnels
                .map(|tunnels| format!("{TUNNELS_FIELD_PREFIX}{}", tunnels as u8)),
        );
        let host_key = take_if_fits(self.host_key.map(encode_host_key_field));
        let affiliation = take_if_fits(self.affiliation.map(encode_affiliation_field));
        let started =
            take_if_fits(self.started.map(|started| {
                format!(",\"Started\":{}", started.since(Timestamp::EPOCH).as_secs())
            }));
        let version = take_if_fits(
            self.version
                .map(|Version { number, commit }| format!(",\"Version\":\"{number}+{commit}\"")),
        );

        for field in [
            tunnels,
            host_key,
            started,
            version,
            level,
            affiliation,
            tests_reach,
        ] {
            meta.push_str(&field);
        }
        meta.push('}');
        Ok(meta.into())
    }

    /// Returns the start of the JSON object, with the fields that are never omitted to save space.
    fn encode_required_fields(&self) -> String {
        // Use the same keys in the same order as Go Sidecar, whose `State` is always `Running`.
        let mut meta = String::from("{\"ClusterName\":");
        json::write_json_string(&mut meta, &self.cluster_name);
        meta.push_str(",\"State\":\"Running\",\"Generation\":");
        meta.push_str(PROTOCOL_GENERATION);
        for (key, name) in [("Zone", self.zone), ("Region", self.region)] {
            if !name.is_empty() {
                meta.push_str(&format!(",\"{key}\":\"{name}\""));
            }
        }
        meta
    }

    /// Whether the member is an agent from before the previous release.
    pub fn is_outdated(&self) -> bool {
        self.kind == MemberImplementation::Ours && self.level < PREVIOUS_FEATURE_LEVEL
    }

    /// Whether the member responds to the queries of [`crate::port_confirmation`].
    pub fn confirms_ports(&self) -> bool {
        self.kind == MemberImplementation::Ours && self.level > PREVIOUS_FEATURE_LEVEL
    }

    /// Returns the member's zone and region, if it has announced valid ones.
    pub fn locality(&self) -> Option<Locality> {
        let is_known = !(self.zone.is_empty() && self.region.is_empty());
        let is_valid = Locality::is_valid_name(self.zone) && Locality::is_valid_name(self.region);
        (is_known && is_valid).then(|| Locality {
            zone: self.zone.to_owned(),
            region: self.region.to_owned(),
        })
    }

    /// Returns how to open tunnels to the member at `address`, or `None` if the member accepts no
    /// tunnels.
    pub fn tunnel_host(&self, address: SocketAddr) -> Option<TunnelHost> {
        let is_private = self.tunnels? == TunnelMode::Required;
        Some(TunnelHost {
            address,
            is_private,
        })
    }
}

/// Returns which software a member runs; cheaper than a full [`MemberMeta::parse`].
pub fn software_kind(meta: &[u8]) -> MemberImplementation {
    RawMemberMetaFields::parse(meta).0
}

/// Whether the metadata comes from this agent (any version), rather than from Go Sidecar or other
/// software.
pub fn is_agent(meta: &[u8]) -> bool {
    software_kind(meta) == MemberImplementation::Ours
}

/// Returns the fingerprint of a member's host key, without parsing the other fields.
pub fn host_key(meta: &[u8]) -> Option<Fingerprint> {
    find_string_field(meta, HOST_KEY_FIELD_PREFIX)?.parse().ok()
}

/// Whether [`MemberMeta::tunnels`] is set, without parsing the other fields.
pub fn accepts_tunnels(meta: &[u8]) -> bool {
    str::from_utf8(meta).is_ok_and(|text| text.contains(TUNNELS_FIELD_PREFIX))
}

/// Returns a member's cluster ID and seed hash, without parsing the other fields.
pub fn read_affiliation(meta: &[u8]) -> Option<ClusterAffiliation> {
    parse_affiliation(find_string_field(meta, CLUSTER_FIELD_PREFIX)?)
}

/// Returns the cluster ID that the member `name` announces.
pub fn cluster_id_of(name: &str, members: &[Member]) -> Option<ClusterId> {
    read_affiliation(&members.iter().find(|member| member.name == name)?.meta)?.cluster
}

/// Returns the string value after the field prefix `start`, without parsing the other fields.
fn find_string_field<'a>(meta: &'a [u8], start: &str) -> Option<&'a str> {
    // Quotes inside other values are escaped, so a match can only be the key.
    let (_, value) = str::from_utf8(meta).ok()?.split_once(start)?;
    Some(value.split_once('"')?.0)
}

/// Returns the part of the metadata by which a member announces this key.
pub fn encode_host_key_field(fingerprint: Fingerprint) -> String {
    format!("{HOST_KEY_FIELD_PREFIX}{fingerprint}\"")
}

fn encode_feature_level_field(level: u64) -> String {
    format!(",\"Queries\":{level}")
}

fn encode_affiliation_field(ClusterAffiliation { cluster, seeds }: ClusterAffiliation) -> String {
    let cluster = cluster
        .map(|cluster| cluster.to_string())
        .unwrap_or_default();
    format!("{CLUSTER_FIELD_PREFIX}{cluster:0>16}-{seeds:08x}\"")
}

fn parse_affiliation(text: &str) -> Option<ClusterAffiliation> {
    let (cluster, seeds) = text.split_once('-')?;
    Some(ClusterAffiliation {
        cluster: ClusterId::parse(cluster),
        seeds: u32::from_str_radix(seeds, 16).ok()?,
    })
}

/// Returns this host's metadata `meta` with its cluster affiliation replaced. Returns `meta`
/// unchanged if it cannot be re-encoded.
fn replace_affiliation(meta: &[u8], affiliation: ClusterAffiliation) -> Bytes {
    let mut own = MemberMeta::parse(meta);
    own.affiliation = Some(affiliation);
    match own.encode() {
        Ok(encoded) if own.kind == MemberImplementation::Ours => encoded,
        _ => Bytes::copy_from_slice(meta),
    }
}

#[cfg(test)]
mod tests;
