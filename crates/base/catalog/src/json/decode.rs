//! JSON decoder for records, exactly as tolerant as Go's.

use serde_json::{Map, Value};

use crate::{
    InstanceRecord, InvalidService, LocalityPolicy, Port, PortReachability, ServicePortOwnership,
    Status, Tags, Timestamp,
};

/// Reason for rejecting a record or state document.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input is not valid JSON.
    #[error("not JSON: {0}")]
    Syntax(#[from] serde_json::Error),
    /// A JSON value has the wrong type or is out of range.
    #[error("field {field} is {found}, expected {expected}")]
    Shape {
        /// JSON name of the field.
        field: &'static str,
        /// The rejected value, truncated to 60 characters.
        found: String,
        /// Description of the expected value.
        expected: &'static str,
    },
    /// A record that fails validation.
    #[error(transparent)]
    Invalid(#[from] InvalidService),
}

/// Reads one record.
///
/// # Errors
/// When the text is not a JSON object, a field has another type, or validation fails.
pub fn decode_record(bytes: &[u8]) -> Result<InstanceRecord, DecodeError> {
    record_from_json(&parse_json_lossy(bytes)?)
}

/// Reads the records of a state document. The names, timestamps and map keys outside the records
/// are ignored. An invalid record is returned as an error in the list, so that the others can still
/// be used.
///
/// # Errors
/// When the document itself is not a JSON object of servers.
pub fn decode_state_records(
    bytes: &[u8],
) -> Result<Vec<Result<InstanceRecord, DecodeError>>, DecodeError> {
    let document = parse_json_lossy(bytes)?;
    let Some(servers) = find_field(expect_object("state", &document)?, "Servers") else {
        return Ok(Vec::new());
    };
    let mut records = Vec::new();
    for server in expect_object("Servers", servers)?.values() {
        let instances = server
            .as_object()
            .and_then(|server| find_field(server, "Services"));
        let Some(instances) = instances.and_then(Value::as_object) else {
            continue;
        };
        records.extend(instances.values().map(record_from_json));
    }
    Ok(records)
}

/// Reads a list of records. An invalid record is returned as its error and does not hide the
/// others.
///
/// # Errors
/// When the text is not a JSON array.
pub fn decode_records(
    bytes: &[u8],
) -> Result<Vec<Result<InstanceRecord, DecodeError>>, DecodeError> {
    match parse_json_lossy(bytes)? {
        Value::Array(records) => Ok(records.iter().map(record_from_json).collect()),
        other => Err(shape_error("records", &other, "an array")),
    }
}

/// Parses JSON. Invalid UTF-8 becomes U+FFFD, as in Go: one peer's odd label must not make a whole
/// state document unreadable.
fn parse_json_lossy(bytes: &[u8]) -> Result<Value, DecodeError> {
    Ok(serde_json::from_str(&String::from_utf8_lossy(bytes))?)
}

/// A field by exact name, else by name without regard to case; `null` counts as absent.
fn find_field<'a>(map: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    map.get(name)
        .or_else(|| {
            map.iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))
                .map(|(_, value)| value)
        })
        .filter(|value| !value.is_null())
}

fn expect_object<'a>(
    field: &'static str,
    value: &'a Value,
) -> Result<&'a Map<String, Value>, DecodeError> {
    value
        .as_object()
        .ok_or_else(|| shape_error(field, value, "an object"))
}

fn shape_error(field: &'static str, value: &Value, expected: &'static str) -> DecodeError {
    let mut found = value.to_string();
    if let Some((end, _)) = found.char_indices().nth(60) {
        found.truncate(end);
        found.push('…');
    }
    DecodeError::Shape {
        field,
        found,
        expected,
    }
}

fn string_field(map: &Map<String, Value>, field: &'static str) -> Result<String, DecodeError> {
    match find_field(map, field) {
        None => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(other) => Err(shape_error(field, other, "a string")),
    }
}

fn integer_field(map: &Map<String, Value>, field: &'static str) -> Result<i64, DecodeError> {
    match find_field(map, field) {
        None => Ok(0),
        Some(value) => value
            .as_i64()
            .ok_or_else(|| shape_error(field, value, "a whole number")),
    }
}

fn port_number_field(map: &Map<String, Value>, field: &'static str) -> Result<u16, DecodeError> {
    let number = integer_field(map, field)?;
    u16::try_from(number).map_err(|_| shape_error(field, &number.into(), "a port from 0 to 65535"))
}

fn timestamp_field(
    map: &Map<String, Value>,
    field: &'static str,
) -> Result<Timestamp, DecodeError> {
    let Some(value) = find_field(map, field) else {
        return Ok(Timestamp::go_zero());
    };
    let parsed = value.as_str().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| shape_error(field, value, "an RFC 3339 time"))
}

fn record_from_json(value: &Value) -> Result<InstanceRecord, DecodeError> {
    let map = expect_object("Service", value)?;
    let mut ports = port_list_field(map, "Ports", PortReachability::Public)?;
    let tags = ports.as_mut().and_then(Tags::take_from_gossip_ports);
    let tags = tags.unwrap_or_else(|| tags_from_field(map));
    if let Some(private) = port_list_field(map, "PrivatePorts", PortReachability::Local)? {
        ports.get_or_insert_default().extend(private);
    }
    let record = InstanceRecord {
        id: string_field(map, "ID")?,
        name: string_field(map, "Name")?,
        image: string_field(map, "Image")?,
        created: timestamp_field(map, "Created")?,
        hostname: string_field(map, "Hostname")?,
        ports,
        updated: timestamp_field(map, "Updated")?,
        proxy_mode: string_field(map, "ProxyMode")?,
        status: Status::from_wire(integer_field(map, "Status")?),
        weight: weight_field(map),
        locality: locality_field(map),
        tags,
    };
    record.validate()?;
    Ok(record)
}

/// Reads the `Weight` field. An invalid weight becomes `None`, so that the rest of the record is
/// still accepted.
fn weight_field(map: &Map<String, Value>) -> Option<u8> {
    let number = find_field(map, "Weight")?.as_u64()?;
    u8::try_from(number).ok().filter(|weight| *weight > 0)
}

/// Reads the `Locality` field. An unknown policy becomes `None`, so that the rest of the record is
/// still accepted.
fn locality_field(map: &Map<String, Value>) -> Option<LocalityPolicy> {
    let text = find_field(map, "Locality")?.as_str()?;
    LocalityPolicy::parse(text).ok().flatten()
}

fn tags_from_field(map: &Map<String, Value>) -> Tags {
    let words = find_field(map, "Traits").and_then(Value::as_str);
    Tags(words.unwrap_or_default().into())
}

fn port_list_field(
    map: &Map<String, Value>,
    field: &'static str,
    access: PortReachability,
) -> Result<Option<Vec<Port>>, DecodeError> {
    match find_field(map, field) {
        None => Ok(None),
        Some(Value::Array(entries)) => entries
            .iter()
            .map(|entry| port_from_json(entry, access))
            .collect::<Result<_, _>>()
            .map(Some),
        Some(other) => Err(shape_error(field, other, "an array")),
    }
}

fn port_from_json(value: &Value, access: PortReachability) -> Result<Port, DecodeError> {
    let map = expect_object("Port", value)?;
    Ok(Port::from_gossip_port_entry(Port {
        kind: string_field(map, "Type")?,
        port: port_number_field(map, "Port")?,
        service_port: port_number_field(map, "ServicePort")?,
        ip: string_field(map, "IP")?,
        reachability: access,
        claim_state: ServicePortOwnership::from_name(
            find_field(map, "Standing").and_then(Value::as_str),
        ),
    }))
}
