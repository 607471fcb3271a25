//! JSON encoder for records and snapshots.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::{
    CatalogInstanceChange, InstanceRecord, Port, ServicePortOwnership, Snapshot, Timestamp,
};

/// Characters that Go escapes in strings, in addition to those that JSON requires.
const GO_ESCAPED_CHARS: [char; 5] = ['<', '>', '&', '\u{2028}', '\u{2029}'];

/// Appends `text` as a JSON string, escaped as Go escapes it.
pub fn write_json_string(out: &mut String, text: &str) {
    out.push_str(&to_compact_json(&text));
}

fn to_compact_json(document: &impl Serialize) -> String {
    escape_like_go(serde_json::to_string(document))
}

/// Indents by two spaces a level, as Go's `json.MarshalIndent` does.
fn to_indented_json(document: &impl Serialize) -> String {
    escape_like_go(serde_json::to_string_pretty(document))
}

fn escape_like_go(document: serde_json::Result<String>) -> String {
    let mut document = document.expect("invariant: all keys are strings");
    // In JSON these characters occur only inside strings, so they can be replaced throughout the
    // document. A search for one character is many times faster than one for any of them.
    for character in GO_ESCAPED_CHARS {
        if document.contains(character) {
            document = document.replace(character, &format!("\\u{:04x}", u32::from(character)));
        }
    }
    document
}

impl Serialize for Port {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_map(None)?;
        fields.serialize_entry("Type", &self.kind)?;
        fields.serialize_entry("Port", &self.port)?;
        fields.serialize_entry("ServicePort", &self.service_port)?;
        fields.serialize_entry("IP", &self.ip)?;
        if let Some(claim_state) = self.claim_state.name() {
            fields.serialize_entry("Standing", claim_state)?;
        }
        fields.end()
    }
}

/// Serializes the record in the API's format.
impl Serialize for InstanceRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RecordJson(self, JsonAudience::Client).serialize(serializer)
    }
}

/// Who the JSON is for. This determines how private ports (those whose address is valid only on
/// their own host) are written; see [`crate::port`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonAudience {
    Client,
    Peer,
}

struct RecordJson<'a>(&'a InstanceRecord, JsonAudience);

impl Serialize for RecordJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(record, reader) = *self;
        let (mut ports, mut private) = (Vec::new(), Vec::new());
        for port in record.port_list() {
            let mut port = Cow::Borrowed(port);
            if reader == JsonAudience::Peer {
                if let Some(Cow::Owned(entry)) = port.to_gossip_port_entry() {
                    port = Cow::Owned(entry);
                }
            } else if record.is_tombstone() && port.claim_state != ServicePortOwnership::Holding {
                // For a removed instance, do not tell API clients whether it owned its service port
                // or was waiting for it. Only peers need to know that.
                port.to_mut().claim_state = ServicePortOwnership::Holding;
            }
            match port.has_host_only_address() {
                true => private.push(port),
                false => ports.push(port),
            }
        }
        let tags_entry = record
            .tags_port_entry()
            .filter(|_| reader == JsonAudience::Peer);
        ports.extend(tags_entry.as_ref().map(Cow::Borrowed));
        let mut fields = serializer.serialize_map(None)?;
        fields.serialize_entry("ID", &record.id)?;
        fields.serialize_entry("Name", &record.name)?;
        fields.serialize_entry("Image", &record.image)?;
        fields.serialize_entry("Created", &record.created)?;
        fields.serialize_entry("Hostname", &record.hostname)?;
        fields.serialize_entry("Ports", &record.ports.as_ref().map(|_| ports))?;
        fields.serialize_entry("Updated", &record.updated)?;
        fields.serialize_entry("ProxyMode", &record.proxy_mode)?;
        fields.serialize_entry("Status", &record.status.to_wire_number())?;
        if let Some(weight) = record.weight {
            fields.serialize_entry("Weight", &weight)?;
        }
        if let Some(locality) = record.locality {
            fields.serialize_entry("Locality", locality.as_str())?;
        }
        if tags_entry.is_none() && !record.tags.0.is_empty() {
            fields.serialize_entry("Traits", &record.tags.0)?;
        }
        if !private.is_empty() {
            fields.serialize_entry("PrivatePorts", &private)?;
        }
        fields.end()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StateJson<'a> {
    servers: BTreeMap<&'a str, HostRecordsJson<'a>>,
    last_changed: Timestamp,
    cluster_name: &'a str,
    hostname: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostRecordsJson<'a> {
    name: &'a str,
    services: BTreeMap<&'a str, RecordJson<'a>>,
    last_updated: Timestamp,
    last_changed: Timestamp,
}

fn state_json(snapshot: &Snapshot, reader: JsonAudience) -> StateJson<'_> {
    let include_derived = reader == JsonAudience::Client;
    let hosts = snapshot.hosts.values();
    let hosts =
        hosts.filter(|host| include_derived || host.records_as_announced().next().is_some());
    let servers = hosts.map(|host| {
        let entries = host.entries.iter();
        let records = entries.filter_map(|(id, entry)| {
            let record = match include_derived {
                true => entry.visible_record(),
                false if entry.is_inferred_tombstone() => return None,
                false => &entry.record,
            };
            Some((&**id, RecordJson(record, reader)))
        });
        let server = HostRecordsJson {
            name: &host.name,
            services: records.collect(),
            last_updated: host.last_updated,
            last_changed: host.last_changed,
        };
        (&*host.name, server)
    });
    StateJson {
        servers: servers.collect(),
        last_changed: snapshot.last_changed,
        cluster_name: &snapshot.cluster_name,
        hostname: &snapshot.hostname,
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServicesJson<'a> {
    services: BTreeMap<&'a str, Vec<&'a Arc<InstanceRecord>>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    cluster_members: BTreeMap<&'a str, ClusterMemberJson<'a>>,
    cluster_name: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ClusterMemberJson<'a> {
    name: &'a str,
    last_updated: Timestamp,
    service_count: usize,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct WebhookBodyJson<'a> {
    state: StateJson<'a>,
    change_event: ChangeEventJson<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ChangeEventJson<'a> {
    #[serde(rename = "Service")]
    record: &'a InstanceRecord,
    previous_status: u8,
    time: Timestamp,
}

/// Encodes one record as compact JSON: the payload of a gossip message.
pub fn encode_record(record: &InstanceRecord) -> String {
    to_compact_json(&RecordJson(record, JsonAudience::Peer))
}

/// Encodes the whole state, as snapshots show it, as compact JSON for `/api/state.json`.
pub fn encode_state(snapshot: &Snapshot) -> String {
    to_compact_json(&state_json(snapshot, JsonAudience::Client))
}

/// Encodes the whole state as compact JSON for a memberlist push/pull, with each record as its own
/// host wrote it. Omits the tombstones that this host only inferred from a host's death or a missed
/// refresh, so that no peer mistakes them for real records.
pub fn encode_push_pull_state(snapshot: &Snapshot) -> String {
    to_compact_json(&state_json(snapshot, JsonAudience::Peer))
}

/// Encodes the instances grouped by service name as compact JSON, without an enclosing object: one
/// message of `/api/watch`.
pub fn encode_services_by_name(snapshot: &Snapshot) -> String {
    to_compact_json(&snapshot.instances_by_service())
}

/// Encodes the instances by service name, and the cluster's members, as indented JSON for
/// `/api/services.json`.
pub fn encode_services_and_members(snapshot: &Snapshot) -> String {
    let members = snapshot.members.keys().map(|name| {
        let host = snapshot.hosts.get(name);
        let member = ClusterMemberJson {
            name,
            last_updated: host.map_or(Timestamp::EPOCH, |host| host.last_updated),
            service_count: host.map_or(0, |host| host.instances().len()),
        };
        (&**name, member)
    });
    to_indented_json(&ServicesJson {
        services: snapshot.instances_by_service(),
        cluster_members: members.collect(),
        cluster_name: &snapshot.cluster_name,
    })
}

/// Encodes the instances of one service as indented JSON for `/api/services/NAME.json`. `None` when
/// there are none.
pub fn encode_service_list(snapshot: &Snapshot, name: &str) -> Option<String> {
    let instances = snapshot.instances().filter(|record| record.name == name);
    let instances: Vec<_> = instances.collect();
    (!instances.is_empty()).then(|| {
        to_indented_json(&ServicesJson {
            services: BTreeMap::from([(name, instances)]),
            cluster_members: BTreeMap::new(),
            cluster_name: &snapshot.cluster_name,
        })
    })
}

/// Encodes a webhook's request body as compact JSON: the whole state and the change that led to it.
pub fn encode_change_event(snapshot: &Snapshot, change: &CatalogInstanceChange) -> String {
    to_compact_json(&WebhookBodyJson {
        state: state_json(snapshot, JsonAudience::Client),
        change_event: ChangeEventJson {
            record: &change.record,
            previous_status: change.previous.to_wire_number(),
            time: change.time,
        },
    })
}
